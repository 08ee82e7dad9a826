"""The node's view of the Kubernetes cluster, and its connection to the API helper process."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import socket
import sys
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from meshnet._util.signals import Signal
from meshnet.aio.process.helper import HelperProcess
from meshnet.aio.tasks import Tasks
from meshnet.features.kubernetes.api import messages
from meshnet.features.kubernetes.api.config import find_server_url, read_credential
from meshnet.features.kubernetes.api.errors import ApiStatusError, ApiUnreachableError
from meshnet.features.kubernetes.api.messages import CODEC, NODES, PODS, WatchStatus
from meshnet.features.kubernetes.api.records import KubernetesNode, KubernetesPod

# Longer than the helper's own timeouts, so it expires only if the helper has exited or stalled.
REQUEST_TIMEOUT_S = 15.0
_RECORD_TYPES = {NODES: KubernetesNode, PODS: KubernetesPod}


class Cluster:
    """The cluster's Nodes and this Node's pods, as last received from the API server.

    The records outlast an outage of the API server and a restart of the helper process.
    """

    def __init__(
        self,
        node_name: str,
        namespace: str,
        server: str,
        resources: Sequence[str],
        helper: HelperProcess,
        writer: asyncio.StreamWriter,
    ) -> None:
        self.node_name = node_name
        self.namespace = namespace
        """The namespace of the add-on's service account."""
        self.server = server
        self.helper = helper
        self.watches = {resource: WatchStatus(resource) for resource in resources}
        self.reporters: Signal[[], Mapping[str, object]] = Signal()
        """The functions that provide further keys of the feature's report section."""
        self.on_message: Signal[[tuple[Any, ...]], None] = Signal()
        """Emits each message of the helper, after it has been applied."""
        self._writer = writer
        self._records: dict[str, dict[str, Any]] = {resource: {} for resource in resources}
        self._changed = {resource: asyncio.Event() for resource in resources}
        self._request_ids = itertools.count()
        self._pending: dict[int, asyncio.Future[messages.Response]] = {}

    @property
    def nodes(self) -> Mapping[str, KubernetesNode]:
        """The Nodes by name. The mapping may change whenever the caller awaits."""
        return self._records[NODES]

    @property
    def own_node(self) -> KubernetesNode | None:
        """This host's Node, or None if it does not exist or has not been listed yet."""
        return self.nodes.get(self.node_name)

    @property
    def pods(self) -> Mapping[str, KubernetesPod]:
        """This Node's pods on the pod network, by ``NAMESPACE/NAME``."""
        return self._records[PODS]

    @property
    def is_synced(self) -> bool:
        """True while `nodes` is complete and watched. Only then does a missing Node not exist."""
        return self.is_watching(NODES)

    def is_watching(self, resource: str) -> bool:
        """Return True while the helper has listed ``resource`` and watches it."""
        return self.watches[resource].is_synced and bool(self.helper.report()["pid"])

    async def changes(
        self, resource: str = NODES, *, interval_s: float | None = None
    ) -> AsyncIterator[None]:
        """Yield immediately, after each change of ``resource``, and at least every ``interval_s``.

        A change of `is_synced` counts too. Changes that occur while the caller is busy are
        coalesced into one, and so are those of a list.
        """
        while True:
            changed = self._changed[resource]
            yield
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(interval_s):
                    await changed.wait()

    async def request(self, method: str, path: str, body: object = None) -> Any:
        """Execute an API request in the helper process, and return the decoded response.

        PATCH sends a strategic merge patch. Raises ApiStatusError or ApiUnreachableError.
        """
        id_, deadline = next(self._request_ids), time.monotonic() + REQUEST_TIMEOUT_S
        request = messages.Request(id_, deadline, method, path, json.dumps(body))
        self._pending[id_] = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                await self._writer.drain()
                self.send(request)
                response = await self._pending[id_]
        except TimeoutError:
            raise ApiUnreachableError(
                f"{method} {path} got no response within {REQUEST_TIMEOUT_S:g} s"
            ) from None
        finally:
            del self._pending[id_]
        if response.status:
            raise ApiStatusError(response.status, response.error, response.retry_after_s)
        if response.error:
            raise ApiUnreachableError(response.error)
        return json.loads(response.body)

    def send(self, message: tuple[Any, ...]) -> None:
        """Queue a message for the helper process."""
        if not self._writer.is_closing():
            self._writer.write(CODEC.pack(message))

    def handle_message(self, message: tuple[Any, ...]) -> None:
        """Apply a message from the helper process."""
        match message:
            case messages.Started():
                for resource in self.watches:
                    self._set_status(WatchStatus(resource))
            case WatchStatus():
                self._set_status(message)
            case messages.Updated(resource, key, record):
                if record is None:
                    self._records[resource].pop(key, None)
                else:
                    self._records[resource][key] = _RECORD_TYPES[resource](*record)
                if self.watches[resource].is_synced:
                    self._notify(resource)
            case messages.Listed(resource, keys):
                for key in self._records[resource].keys() - keys:
                    del self._records[resource][key]
                self._notify(resource)
            case messages.Response(id_) if id_ in self._pending and not self._pending[id_].done():
                self._pending[id_].set_result(message)
        self.on_message.emit(message)

    def _set_status(self, status: WatchStatus) -> None:
        previous, self.watches[status.resource] = self.watches[status.resource], status
        if status.is_synced != previous.is_synced:
            self._notify(status.resource)

    def _notify(self, resource: str) -> None:
        self._changed[resource].set()
        self._changed[resource] = asyncio.Event()


@contextlib.asynccontextmanager
async def open_cluster(
    node_name: str, server: str, credentials: Path, resources: Sequence[str]
) -> AsyncIterator[Cluster]:
    """Run the API helper process, without waiting for the API server. Raises ConfigError."""
    server, namespace = find_server_url(server), read_credential(credentials, "namespace")
    ours, theirs = socket.socketpair()
    arguments = [str(theirs.fileno()), node_name, server, str(credentials), *resources]
    command = [sys.executable, "-m", "meshnet.features.kubernetes.api.helper", *arguments]
    helper = HelperProcess(command, name="kubernetes", fds=[theirs.fileno()])
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(theirs)
        reader, writer = await asyncio.open_unix_connection(
            sock=ours, limit=messages.MAX_MESSAGE_BYTES
        )
        stack.callback(writer.transport.abort)
        await stack.enter_async_context(helper)
        cluster = Cluster(node_name, namespace, server, resources, helper, writer)
        tasks = Tasks("kubernetes")
        stack.push_async_callback(tasks.cancel_all)
        tasks.spawn(_receive_messages(reader, cluster))
        yield cluster


async def _receive_messages(reader: asyncio.StreamReader, cluster: Cluster) -> None:
    async for line in reader:
        if line != b"\n" and (message := CODEC.parse(line)) is not None:
            cluster.handle_message(message)
            await asyncio.sleep(0)  # Buffered lines are read without yielding to the data path.
