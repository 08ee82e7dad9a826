"""Attaches containers to the mesh with `meshnet attach`; see docs/guides/containers.md.

The node may lack the privilege to enter namespaces, so the command (`operations`) or a plugin
creates the veth pair and configures its container end (`meshnet.containers`). The node
allocates the addresses (`api`), and then tracks the bridge ports (`ports`, `reconciler`).

- Offers: `provide_attach_hooks`, to delay, refuse or observe attachments; `provide_ports`, the
  table of the containers' bridge ports, and `has_ports`; `provide_runtime_watcher`, for runtimes'
  descriptions; `attach` and `choose_dns_server`, for a driver in the node; and ``POST /v1/attach``,
  for a plugin.
- Needs: `dns` for the containers' DNS server; `endpoints` for their records; `firewall` for their
  rules; `ipam` for their addresses.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    suppress,
)
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, Protocol

from meshnet._util.exports import import_lazily
from meshnet._util.signals import Signal
from meshnet.errors import MeshError
from meshnet.feature import Feature, Lazy, LazyList, Node, Parts
from meshnet.features.firewall import provide_firewall
from meshnet.features.ipam import service_of

if TYPE_CHECKING:
    from meshnet.features.attach.api import AttachBody as AttachBody
    from meshnet.features.attach.api import attach as attach
    from meshnet.features.attach.nameserver import choose_dns_server as choose_dns_server
    from meshnet.features.attach.ports import Ports as Ports
    from meshnet.features.attach.runtimes import RuntimeWatcher
    from meshnet.features.endpoints import Entry
    from meshnet.linux.attachments import Attachment, AttachmentId
    from meshnet.linux.links import Link
else:
    __getattr__ = import_lazily(
        __name__,
        {
            ".api": ["AttachBody", "attach"],
            ".nameserver": ["choose_dns_server"],
            ".ports": ["Ports"],
        },
    )

_ROUTES = (("GET", "/v1/attach"), ("POST", "/v1/attach"), ("POST", "/v1/detach"))
_HANDLE_REQUEST = Lazy("meshnet.features.attach.api:handle_request")


class Port(NamedTuple):
    """The host end of a container's veth pair, and the attachment state in its interface alias."""

    link: Link
    attachment: Attachment

    @property
    def is_guarded(self) -> bool:
        """True if the port has a guard of either kind, for which the enforcer sets this mask."""
        return bool(self.link.group_fwd_mask)


class Preview(NamedTuple):
    """What is known of an undescribed container.

    If its record ``has_labels``, it lacks only names and addresses. The container may have an
    unknown address on each of the runtime's ``bridges``, and on Docker's gateway bridge.
    """

    has_labels: bool = False
    bridges: tuple[str, ...] = ()


class PortReader(Protocol):
    """Read access to the containers' bridge ports, as of their last sync; see `Ports`."""

    def find_port(self, name: str) -> Port | None: ...
    def iter_ports(self) -> Iterator[Port]: ...
    def get_entry(self, id_: AttachmentId) -> Entry | None: ...


class AttachHooks:
    """The interface through which network policy and services control and observe attachments."""

    def __init__(self) -> None:
        self.admission_hooks: list[Callable[[PortReader, str], Awaitable[None]]] = []
        """Awaited in order with a port's name, before the port comes up. An exception fails the
        attach. A runtime describes a container only after the hooks have returned."""
        self.on_change: Signal[[], None] = Signal()
        """Emitted after each sync of the ports, and after a runtime has changed a local record."""
        self.is_enforcing = False
        """True while there are policies, which justifies extra requests to a runtime."""
        self.label_keys: frozenset[str] = frozenset()
        """The label keys that selectors name. These labels are replicated before all others."""
        self.keys_added: Signal[[], None] = Signal()
        """Emitted when `label_keys` has gained a key."""
        self.declaration_hooks: Signal[[str, Sequence[Entry]], Awaitable[None]] = Signal()
        """Awaited before a container is described, with the id of its record, and with the records
        of the containers that are about to join its network and that declare a service."""
        self._keys_by_feature: dict[str, frozenset[str]] = {}

    def add_hook(
        self, hook: Callable[[PortReader, str], Awaitable[None]], *, is_first: bool = False
    ) -> None:
        """Add an admission hook for the node's lifetime, so that an attach fails closed."""
        self.admission_hooks.insert(0 if is_first else len(self.admission_hooks), hook)

    def set_enforcing(self, is_enforcing: bool) -> None:
        """Record whether there are policies."""
        self.is_enforcing = is_enforcing

    def set_label_keys(self, keys: Iterable[str], feature: str = "policy") -> None:
        """Replace a feature's `label_keys`. A new key reselects the truncated label sets."""
        previous, self._keys_by_feature[feature] = self.label_keys, frozenset(keys)
        self.label_keys = frozenset().union(*self._keys_by_feature.values())
        if not self.label_keys <= previous:
            self.keys_added.emit()


@asynccontextmanager
async def provide_attach_hooks(_node: Node) -> AsyncIterator[AttachHooks]:
    """Create the node's `AttachHooks`, as a resource shared between features."""
    yield AttachHooks()


def provide_ports(node: Node) -> AbstractAsyncContextManager[Ports]:
    """Open the node's table of container bridge ports, as a resource shared between features."""
    from meshnet.features.attach.ports import open_ports

    return open_ports(node)


def has_ports(node: Node) -> bool:
    """Return True if the node's table of ports is open, and lists a container."""
    ports = node.shared(provide_ports).running
    return ports is not None and bool(ports.attached)


@asynccontextmanager
async def provide_runtime_watcher(node: Node) -> AsyncIterator[RuntimeWatcher]:
    """Share the watcher of Docker's and podman's containers between features."""
    from meshnet.aio.tasks import Tasks
    from meshnet.features.attach.members import apply_offline_detaches
    from meshnet.features.attach.runtimes import RuntimeWatcher

    tasks, ports = Tasks(FEATURE.name), await node.shared(provide_ports).start()
    with suppress(OSError, MeshError):  # The reconciler retries and reports.
        await ports.sync()
    await apply_offline_detaches(ports)
    watcher = RuntimeWatcher(ports, tasks)
    node.mesh.troubles.follow("attach.runtimes", watcher.iter_troubles)
    tasks.spawn(watcher.resume())
    try:
        with (
            ports.hooks.keys_added.subscribe(watcher.reselect_labels),
            ports.endpoints.local_changes.subscribe(watcher.watch_backend),
        ):
            yield watcher
    finally:
        await tasks.cancel_all()


@asynccontextmanager
async def _run(node: Node) -> AsyncIterator[Parts]:
    shared, has_earlier_ports = node.shared(provide_ports), _has_earlier_ports(node)
    watcher = node.shared(provide_runtime_watcher)
    if has_earlier_ports:
        (await node.shared(provide_firewall).start()).expect(FEATURE.name)

    async def work() -> None:
        if not has_earlier_ports:
            await node.shared(service_of).started()
        from meshnet.features.attach.reconciler import PortReconciler

        if has_earlier_ports:
            await watcher.start()
        await PortReconciler(node, await shared.start()).run()

    handle = partial(_HANDLE_REQUEST, node, shared, watcher)
    yield Parts(routes=dict.fromkeys(_ROUTES, handle), work=work())


def _has_earlier_ports(node: Node) -> bool:
    """Return True if containers from an earlier run are attached, even if the state is lost."""
    if node.mesh.port is None or node.mesh.port.name == node.mesh.interface:
        return False
    from meshnet.linux.attachments import list_bridge_attachments

    with suppress(OSError):
        return bool(list_bridge_attachments(node.mesh.interface))
    return False


def _around_reset() -> AbstractContextManager[object]:
    from meshnet.containers.container_dns import restore_dns_on_detach

    return restore_dns_on_detach()


FEATURE = Feature(
    "attach",
    _run,
    commands=LazyList(
        "meshnet.features.attach.commands:attach",
        "meshnet.features.attach.commands:detach",
        "meshnet.features.attach.commands:ps",
    ),
    around_reset=_around_reset,
)
