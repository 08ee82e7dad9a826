"""A simulated machine: a state directory, containers, and the real node."""

import asyncio
import contextlib
import contextvars
import itertools
import shutil
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from pathlib import Path
from typing import NamedTuple

from meshnet import Policies, Services
from meshnet.errors import MeshError
from meshnet.feature import Feature, Node, Parts
from meshnet.features.endpoints import ContainerStatus, Entry, endpoints_of
from meshnet.features.ipam import PORT_ID_PREFIX
from meshnet.ids import Address, Interface, PeerName
from meshnet.node.run import run
from support.lifecycle.network import Nic
from support.settings import parse_options

current_host: contextvars.ContextVar[Host] = contextvars.ContextVar("host")
"""The host on which the calling code runs."""

_container_numbers = itertools.count()


class Container(NamedTuple):
    address: Address
    since: float


class Host:
    """A machine from one boot until its power loss. A reboot is a new `Host` on a disk copy."""

    leave: Callable[[], object]
    """The node's handler of `meshnet reset`, which `uninstall` calls."""

    def __init__(
        self, nickname: str, nic: Nic, disk: Path, options: dict[str, str], *, is_ephemeral: bool
    ) -> None:
        self.nickname, self.nic, self.disk, self.options = nickname, nic, disk, options
        self.is_ephemeral = is_ephemeral
        self.names: list[PeerName] = []
        """The identities that the node has had, of which the last is current."""
        self.own_addresses: Sequence[Interface] = ()
        self.containers: dict[str, Container] = {}
        self.is_serving = False
        """True while the node's features run."""
        self.has_joined = False
        self.may_duplicate = False
        """True while the host is in a documented case of duplicate allocation."""
        self.process = self.execute(self._run_node())

    def __repr__(self) -> str:
        return f"{self.nickname}@{self.nic.address}"

    def execute(self, command: Coroutine) -> asyncio.Task:
        """Run a call of the node's objects on this host, whose sockets the call may use."""
        context = contextvars.copy_context()
        context.run(current_host.set, self)
        return asyncio.create_task(command, context=context)

    async def uninstall(self) -> None:
        self.has_joined = False
        self.containers.clear()
        self.own_addresses = ()
        self.leave()
        await self.process
        await asyncio.sleep(1)  # The kernel delivers what the node has written.

    async def _run_node(self) -> None:
        arguments = [f"--nickname={self.nickname}", f"--listen={self.nic.address}"]
        arguments += [f"--state-dir={self.disk / 'state'}", f"--api={self.disk / 'api'}"]
        arguments += ["--address=auto", "--offload=off", "--mtu=1400"]
        environment = {f"MESHNET_{name.upper()}": text for name, text in self.options.items()}
        config = parse_options(arguments, environment)
        await run(config, lambda: config)

    @contextlib.asynccontextmanager
    async def serve(self, node: Node) -> AsyncIterator[Parts]:
        """Run the control planes of services and policies, and stand in for `attach`."""
        self.mesh = node.mesh
        self.names.append(node.mesh.name)
        self.endpoints = await node.shared(endpoints_of).start()
        self.addresses = self.endpoints.addresses
        self.endpoints.get_status = lambda _: ContainerStatus()
        async with Services(self.endpoints) as self.services, Policies(self.mesh) as self.policies:
            self.is_serving = True
            try:
                await self.reconcile_containers()
                yield Parts()
            finally:
                self.is_serving = False

    async def reconcile_containers(self) -> None:
        """Release the containers that no longer exist, and publish those without a record."""
        for id_ in dict.fromkeys([*self.addresses.ids(), *self.endpoints.ids()]):
            if id_.startswith(PORT_ID_PREFIX) and id_ not in self.containers:
                await self.stop_container(id_)
        for id_ in list(self.containers):
            if self.endpoints.get(id_) is None:
                await self._publish(id_)

    async def start_container(self) -> str:
        """Start a backend of the service ``web``, and return its id. Raises TimeoutError."""
        id_ = await self.allocate()
        await self._publish(id_)
        return id_

    async def allocate(self) -> str:
        """Give an address to a new container, and return its id. Raises TimeoutError."""
        id_ = f"{PORT_ID_PREFIX}c{next(_container_numbers)}"
        address = await self.execute(self.addresses.allocate(id_))
        self.containers[id_] = Container(address, self.nic.network.loop.time())
        return id_

    async def _publish(self, id_: str) -> None:
        address, names = self.containers[id_].address, (id_.removeprefix(PORT_ID_PREFIX), "web")
        mac = b"\x02\x00" + address.packed
        entry = Entry(id_, "container", mac, (address,), names, project="shop")
        await self.execute(self.endpoints.put(entry))

    async def stop_container(self, id_: str) -> None:
        self.containers.pop(id_, None)
        with contextlib.suppress(MeshError):  # The node is restarting, and then reconciles.
            if self.endpoints.get(id_) is not None:
                await self.execute(self.endpoints.remove(id_))
            await self.execute(self.addresses.release(id_))

    def copy_disk(self, destination: Path) -> Path:
        return shutil.copytree(self.disk, destination)

    def power_off(self) -> None:
        """Cut the power. The node's shutdown reaches no peer, and no earlier copy of the disk."""
        self.nic.unplug()
        self.process.cancel()


WORKLOADS = Feature("workloads", lambda node: current_host.get().serve(node))
