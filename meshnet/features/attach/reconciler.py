"""Syncs the ports whenever one changes, and repairs containers that have lost connectivity.

Only `meshnet attach` can reconfigure a container. The node runs it if it has CAP_SYS_ADMIN.
Otherwise, as under the shipped systemd unit, a trouble tells the operator to run it.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import shlex
import subprocess
import sys
from collections.abc import Iterable, Iterator
from typing import NoReturn

from meshnet.aio import clock
from meshnet.feature import Node
from meshnet.features.attach.auditor import AddressAuditor
from meshnet.features.attach.nameserver import is_dns_server_gone
from meshnet.features.attach.ports import Ports
from meshnet.features.ipam import HOST
from meshnet.linux.attachments import PORT_PREFIX, Attachment
from meshnet.linux.links import Link
from meshnet.linux.monitor import Changes
from meshnet.linux.privileges import list_missing_capabilities
from meshnet.linux.watcher import ChangeWatcher
from meshnet.settings.core import API
from meshnet.troubles import Trouble

# Grace period before a trouble: the command brings a port up well within it.
_SETUP_GRACE_S = 3.0
# Longer than the command waits for the container runtime and for an address.
_COMMAND_TIMEOUT_S = 60.0
# Catches changes that raise no event, such as endpoints restored by the mesh after state loss.
_FULL_SYNC_INTERVAL_S = 120.0

_log = logging.getLogger("meshnet")


class PortReconciler:
    """Watches a node's container ports, and reports or repairs broken attachments."""

    def __init__(self, node: Node, ports: Ports) -> None:
        self._node = node
        self._ports = ports
        self._changed: set[str] = set()
        self._broken: dict[str, str] = {}
        """Maps each broken port to the reason."""
        self._down: set[str] = set()
        self._host_state: object = None
        """The host's settings as of the last diagnosis of all ports; None requests another."""
        self._synced = asyncio.Event()

    async def run(self) -> None:
        if not self._node.mesh.interface:
            return
        self._node.mesh.troubles.follow("attach", self._troubles)
        with ChangeWatcher(self._record_changes) as watcher:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._sync_forever(watcher))
                tasks.create_task(AddressAuditor(self._ports).run())
                if not list_missing_capabilities("SYS_ADMIN"):
                    tasks.create_task(self._repair_forever())
                async for _ in self._ports.service.addresses.lost():
                    self._request_full_sync()
                    watcher.wake()

    def _record_changes(self, changes: Changes) -> bool:
        ports, bridge = self._ports, self._node.mesh.interface
        names = {n for n in changes.devices if n.startswith(PORT_PREFIX) or n in ports.attached}
        names.update(filter(None, map(ports.find_name, changes.indexes)))  # It may be renamed.
        if changes.addresses or bridge in changes.devices:
            names.add(bridge)
        self._changed |= names
        if changes.missed:
            self._request_full_sync()
        return bool(names) or changes.missed

    def _request_full_sync(self) -> None:
        self._ports.needs_full_sync, self._host_state = True, None

    async def _sync_forever(self, watcher: ChangeWatcher) -> NoReturn:
        ports, full_sync_at = self._ports, 0.0
        while True:
            if clock.now() >= full_sync_at or not watcher.is_subscribed:
                self._request_full_sync()
                full_sync_at = clock.now() + _FULL_SYNC_INTERVAL_S
            changed, self._changed = self._changed, set()
            is_full = ports.needs_full_sync or self._host_state is None
            try:
                await ports.sync(changed)
            except OSError as error:
                # The port was just deleted; the kernel sends an event for that too.
                if error.errno != errno.ENODEV:
                    raise
            previous, self._host_state = self._host_state, self._get_host_state()
            if is_full or previous != self._host_state:
                changed = {*ports.attached, *self._broken, *self._down}
            self._diagnose_ports(changed)
            self._synced.set()
            await watcher.wait()

    def _get_host_state(self) -> object:
        """Return everything besides the port itself on which a port's diagnosis depends."""
        bridge, service = self._ports.bridge, self._ports.service
        mtu = bridge.mtu if bridge is not None else None
        return mtu, service.host.all, tuple(service.addresses.lookup(HOST))

    def _diagnose_ports(self, names: Iterable[str]) -> None:
        for name in names:
            self._broken.pop(name, None)
            self._down.discard(name)
            if (port := self._ports.attached.get(name)) is None:
                continue
            if reason := self._diagnose(*port):
                self._broken[name] = reason
            elif not port.link.is_up:
                self._down.add(name)

    def _diagnose(self, link: Link, attachment: Attachment) -> str:
        """Return the reason why a container's mesh attachment is broken, or an empty string."""
        ports, gateway = self._ports, attachment.gateway
        if ports.bridge is None:
            return ""  # The node reports the missing bridge itself.
        if attachment.id in ports.displaced or not attachment.addresses:
            return "an older allocation on another host has its address"
        if link.mtu != ports.bridge.mtu:
            return "the bridge's MTU has changed"
        if attachment.name_server and is_dns_server_gone(attachment.name_server, self._node, ports):
            return "its DNS server is gone"
        if gateway is None or gateway in ports.service.addresses.lookup(HOST):
            return ""
        return "" if ports.choose_gateway(attachment) == gateway else "its gateway is gone"

    async def _repair_forever(self) -> NoReturn:
        retry_at: dict[str, float] = {}
        while True:
            await self._synced.wait()
            self._synced.clear()
            retry_at = {name: retry_at.get(name, 0.0) for name in self._broken}
            for name, deadline in retry_at.items():
                port, reason = self._ports.attached.get(name), self._broken.get(name)
                if port and port.attachment.target and reason and clock.now() >= deadline:
                    output = await _reattach(self._node, name, port.attachment.target)
                    fields = {"device": name, "reason": reason, "text": output}
                    _log.warning("container attached again", extra=fields)
                    retry_at[name] = clock.now() + _COMMAND_TIMEOUT_S

    def _troubles(self) -> Iterator[Trouble]:
        for name in (*self._broken, *self._down):
            if (port := self._ports.attached.get(name)) is not None:
                attachment, reason = port.attachment, self._broken.get(name, "its port is down")
                label = attachment.target or self._ports.get_display_name(attachment.id)
                advice, command = "Restart the container.", ""
                if attachment.target:
                    advice = "Reattach the container."
                    command = shlex.join(["meshnet", "attach", attachment.target])
                text = f"{label} may be disconnected: {reason}"
                yield Trouble(
                    "container-cut-off",
                    text,
                    about=name,
                    advice=advice,
                    command=command,
                    lasts_s=_SETUP_GRACE_S,
                )


async def _reattach(node: Node, port: str, target: str) -> str:
    command = [sys.executable, "-P", "-m", "meshnet", "attach", f"--port={port}"]
    command += [f"--api={node.settings[API]}", "--", target]
    process = await asyncio.create_subprocess_exec(
        *command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )
    try:
        output, _ = await asyncio.wait_for(process.communicate(), _COMMAND_TIMEOUT_S)
        return " ".join(output.decode(errors="replace").split())
    except TimeoutError:
        return "the command timed out"
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
