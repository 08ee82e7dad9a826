"""Implements ``--view``: the node listens, and starts the view server on the first connection."""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import Iterator
from ipaddress import ip_address
from typing import NoReturn

from meshnet.aio.net.sockets import listen_tcp
from meshnet.aio.process.helper import HelperProcess
from meshnet.aio.shield import call_in_thread
from meshnet.aio.tasks import wait_readable
from meshnet.errors import ListenError
from meshnet.feature import Node
from meshnet.features.dns import DOMAIN
from meshnet.features.view import VIEW
from meshnet.features.view.auth import TOKEN_VARIABLE, build_url, generate_token, list_host_names
from meshnet.features.view.recorder import Recorder
from meshnet.ports import StatePort
from meshnet.settings.core import API
from meshnet.troubles import Trouble

JOURNAL = "view"
_POLL_INTERVAL_S = 1.0
# `--address auto` assigns an address within this time.
_ADDRESS_GRACE_S = 15.0


class ViewService:
    """Serves the persistent live view page at ``address``, by default the overlay address."""

    def __init__(self, node: Node, recorder: Recorder, address: tuple[str, int]) -> None:
        self._node = node
        self._recorder = recorder
        self._configured_host, self._port = address
        self._helper: HelperProcess | None = None
        self._trouble: Trouble | None = None

    async def run(self) -> NoReturn:
        """Serve the live view; rebind on address changes. Raises StateError if saving fails."""
        token = await call_in_thread(lambda: _load_token(self._node.mesh.state))
        self._node.mesh.troubles.follow("view", self._list_troubles)
        while True:
            host = self._select_host()
            if (listener := self._listen(host)) is None:
                await asyncio.sleep(_POLL_INTERVAL_S)
                continue
            with listener:
                async with asyncio.TaskGroup() as tasks:
                    serving = tasks.create_task(self._serve(listener, token))
                    while self._select_host() == host:
                        address = self._get_public_address(listener)
                        self._recorder.page_url = build_url(*address, token)
                        await asyncio.sleep(_POLL_INTERVAL_S)
                    self._recorder.page_url = ""
                    serving.cancel()

    def _select_host(self) -> str:
        overlay = sorted(self._recorder.sampler.overlay, key=lambda address: address.version)
        return self._configured_host or next(map(str, overlay), "")

    def _listen(self, host: str) -> socket.socket | None:
        self._trouble = None
        if not host:
            text = "the live view is not served: this host has no overlay address"
            advice = "Start the node with --address auto, or with --view HOST:PORT."
            self._trouble = Trouble(
                "view-not-listening", text, advice=advice, lasts_s=_ADDRESS_GRACE_S
            )
            return None
        try:
            return listen_tcp(host, self._port, VIEW.option)
        except ListenError as error:
            text = f"the live view is not served: {error}"
            self._trouble = Trouble("view-not-listening", text, advice="The node keeps retrying.")
            return None

    def _get_public_address(self, listener: socket.socket) -> tuple[str, int]:
        host, port = listener.getsockname()[:2]
        if ip_address(host).is_unspecified:
            host = next((each.host for each in self._node.mesh.advertised), "127.0.0.1")
        return host, port

    async def _serve(self, listener: socket.socket, token: str) -> None:
        """Start and supervise the live view's server process once the first client connects."""
        fd, nickname = listener.fileno(), self._node.mesh.config.nickname
        await wait_readable([fd])
        command = [sys.executable, "-m", "meshnet.features.view.server", str(fd)]
        variables = {API.variable: str(self._node.settings[API]), TOKEN_VARIABLE: token}
        domain = self._node.settings[DOMAIN]
        command += list_host_names(nickname, self._configured_host, domain=domain)
        helper = HelperProcess(command, name="live view", variables=variables, fds=[fd])
        async with helper:
            self._helper = helper
            await asyncio.Event().wait()

    def _list_troubles(self) -> Iterator[Trouble]:
        yield from filter(None, [self._trouble])
        yield from self._helper.troubles() if self._helper else ()


def _load_token(state: StatePort | None) -> str:
    """Load or create the live view's access token, persisted so that bookmarks survive restarts."""
    if state is None:
        return generate_token()
    journal = state.journal_of(JOURNAL)
    if records := journal.records():
        return records[0].decode()
    token = generate_token()
    journal.append([token.encode()])
    return token
