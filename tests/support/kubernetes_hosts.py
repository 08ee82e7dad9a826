"""Hosts of a mock cluster: the real bootstrap, mesh, IPAM and membership, in one event loop.

Each host has its own loopback address. Requests go to a `MockApiServer` over TLS, but Nodes are
read from its store instead of being watched, which saves a helper process per host.
"""

import asyncio
import base64
import contextlib
import socket
from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from meshnet._util.signals import Signal
from meshnet.aio.mesh import Mesh
from meshnet.feature import Feature, Node, Parts
from meshnet.features import ipam, load
from meshnet.features.ipam.addresses import Addresses
from meshnet.features.kubernetes.api.client import KubernetesApi
from meshnet.features.kubernetes.api.errors import ApiUnreachableError
from meshnet.features.kubernetes.api.records import KubernetesNode, parse_node
from meshnet.features.kubernetes.bootstrap import prepare_node
from meshnet.features.kubernetes.membership.service import run_membership
from meshnet.features.kubernetes.range_monitor import run_range_monitor
from meshnet.node.feature_supervisor import FeatureSupervisor
from meshnet.settings.options import NodeConfig, parse_options
from meshnet.store.state import FileState
from support import polling
from support.kubernetes_api import MockApiServer
from support.kubernetes_objects import make_namespace, make_node, make_secret

TIMEOUT_S = 30.0


wait_until = partial(polling.until, timeout_s=TIMEOUT_S)


def install_add_on(server: MockApiServer) -> None:
    """Create the objects that exist after `kubectl apply`."""
    server.put(make_namespace("kube-system"))
    write_secret(server, {})


def write_secret(server: MockApiServer, fields: dict[str, bytes]) -> None:
    """Replace the Secret, as `kubectl replace` does."""
    server.put(make_secret("meshnet", "meshnet", fields))


def patch_secret(server: MockApiServer, fields: dict[str, bytes | None]) -> None:
    data = {name: value and base64.b64encode(value).decode() for name, value in fields.items()}
    server.patch("secrets", "meshnet", {"data": data}, "meshnet")


def read_secret(server: MockApiServer) -> dict[str, bytes]:
    data = server.get("secrets", "meshnet", "meshnet").get("data", {})
    return {name: base64.b64decode(value) for name, value in data.items()}


def find_free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


class Host:
    """A host with a Node. It also serves as the `Cluster` of its tasks."""

    namespace = "meshnet"

    def __init__(self, server: MockApiServer, directory: Path, number: int, port: int) -> None:
        self.server, self.directory = server, directory / f"n{number}"
        self.node_name, self.address, self.port = f"n{number}", f"127.0.39.{number}", port
        self.is_synced = True
        """Set to False to cut this host off from the API server."""
        self.reporters: Signal[[], Mapping[str, object]] = Signal()
        self._stack = contextlib.AsyncExitStack()
        self.register()

    def register(self) -> None:
        self.server.put(make_node(self.node_name, self.address))

    async def start(self, *options: str, **environment: str) -> None:
        arguments = [
            *self.server.node_options(self.node_name),
            *("--no-tap", f"--listen={self.address}:{self.port}", f"--nickname={self.node_name}"),
            *(f"--state-dir={self.directory / 'state'}", f"--pod-dir={self.directory / 'pod'}"),
            *options,
        ]
        variables = environment | await asyncio.to_thread(prepare_node, arguments, environment)
        self.read_config: Callable[[], NodeConfig] = lambda: parse_options(
            arguments, variables, load
        )
        await self.start_node()

    async def start_node(self) -> None:
        """Start the node from the result of the last bootstrap."""
        config, stack = self.read_config(), self._stack
        self._api = stack.enter_context(KubernetesApi(self.server.url, self.server.credentials))
        self._requests: set[asyncio.Future[Any]] = set()
        stack.push_async_callback(lambda: asyncio.gather(*self._requests, return_exceptions=True))
        state = stack.enter_context(FileState(config.state_dir))
        self.mesh = await stack.enter_async_context(Mesh(config.mesh, state=state))
        features = [ipam.FEATURE, Feature("kubernetes", self._run_feature)]
        supervisor = FeatureSupervisor(features, self.mesh, config.settings, contextlib.ExitStack())
        stack.push_async_callback(supervisor.stop)
        await supervisor.start()
        self.addresses: Addresses = (await supervisor.shared(ipam.service_of).start()).addresses

    async def stop(self) -> None:
        await self._stack.aclose()

    @contextlib.asynccontextmanager
    async def _run_feature(self, node: Node) -> AsyncIterator[Parts]:
        async def work() -> None:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(run_membership(node, self))
                tasks.create_task(run_range_monitor(node, self))

        yield Parts(work=work())

    @property
    def troubles(self) -> set[str]:
        return {trouble.id for trouble in self.mesh.troubles.current()}

    @property
    def dialled(self) -> set[str]:
        """The hosts of all dial targets, configured or discovered."""
        rows = self.mesh.targets()
        return {address.rpartition(":")[0] for row in rows for address in row["addresses"]}

    # The interface of `Cluster`

    @property
    def nodes(self) -> dict[str, KubernetesNode]:
        return {node.name: node for node in map(parse_node, self.server.list_objects("nodes"))}

    @property
    def own_node(self) -> KubernetesNode | None:
        return self.nodes.get(self.node_name)

    async def changes(self, *, interval_s: float | None = None) -> AsyncIterator[None]:
        while True:
            yield
            await asyncio.sleep(0.02)

    async def request(self, method: str, path: str, body: object = None) -> Any:
        if not self.is_synced:
            raise ApiUnreachableError("cut off by the test")
        request = asyncio.ensure_future(asyncio.to_thread(self._api.request, method, path, body))
        self._requests.add(request)
        return await asyncio.shield(request)
