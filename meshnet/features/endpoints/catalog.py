"""The names and VIPs of a mesh's services, for DNS, `meshnet ps` and the live view.

The feature `services` writes the catalog. It depends on some of the readers, which therefore cannot
import it. The backends are not stored here, because their own records hold their memberships.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from ipaddress import ip_address
from typing import TYPE_CHECKING, NamedTuple
from weakref import WeakKeyDictionary

from meshnet.signals import Signal

if TYPE_CHECKING:
    from meshnet.aio.mesh import Mesh
    from meshnet.ids import Address, Network


class ServiceSummary(NamedTuple):
    """A service's name, scope and addresses. ``ports`` has the form of `Membership.ports`."""

    name: str
    project: str
    network: str
    addresses: tuple[Address, ...]
    advertised: tuple[Address, ...]
    """The addresses with which DNS answers."""
    ports: tuple[tuple[bool, int, int], ...]


class BackendSummary(NamedTuple):
    """A backend's addresses, and its state as this host's balancer sees it."""

    addresses: tuple[Address, ...]
    state: str
    reason: str


class ServiceCatalog:
    """The services of one mesh, by the key that `Membership.service` holds."""

    def __init__(self) -> None:
        self.services: dict[str, ServiceSummary] = {}
        self.packed_addresses: Counter[bytes] = Counter()
        """The number of services that have each VIP or twin."""
        self.cluster_ip_ranges: Collection[Network] = ()
        """The Service ranges of the host's Kubernetes cluster, which its range monitor sets."""
        self.is_loading = False
        """True while the mesh may have services that the catalog lacks."""
        self.can_balance: bool | None = True
        """None until the balancer has found out."""
        self.on_change: Signal[[Collection[str]], None] = Signal()
        """Emits the keys of the changed services."""
        self.on_backend_change: Signal[[Collection[str]], None] = Signal()
        """Emits the keys of the services whose backends may have changed."""
        self._list_backends: Callable[[str], Sequence[BackendSummary]] | None = None

    @contextmanager
    def follow(self, list_backends: Callable[[str], Sequence[BackendSummary]]) -> Iterator[None]:
        """Register the follower of `Services`, which calls `set_loaded` once it has all of them."""
        self._list_backends, self.is_loading = list_backends, True
        try:
            yield
        finally:
            self._list_backends, self.is_loading = None, False

    def set_loaded(self) -> None:
        """Record that the catalog has all of the mesh's services."""
        self.is_loading = False

    @property
    def has_follower(self) -> bool:
        """True while `Services` is open, which is then the only writer."""
        return self._list_backends is not None

    def list_backends(self, key: str) -> Sequence[BackendSummary]:
        """Return the backends of a service, which are unknown unless `has_follower` is true."""
        return self._list_backends(key) if self._list_backends is not None else ()

    def is_vip(self, packed: bytes) -> bool:
        """Return True if a packed address is a service's VIP or a ClusterIP."""
        ranges = self.cluster_ip_ranges
        return packed in self.packed_addresses or any(ip_address(packed) in each for each in ranges)

    def put(self, key: str, service: ServiceSummary | None) -> None:
        """Add, change or, for None, remove a service."""
        if (previous := self.services.get(key)) == service:
            return
        for address in self.services.pop(key).addresses if previous else ():
            self.packed_addresses[address.packed] -= 1
            if not self.packed_addresses[address.packed]:
                del self.packed_addresses[address.packed]
        if service is not None:
            self.services[key] = service
            self.packed_addresses.update(address.packed for address in service.addresses)
        self.on_change.emit((key,))

    def set_balancing(self, can_balance: bool | None) -> None:
        """Record whether this host balances. If it does not, DNS answers with the backends."""
        self.can_balance = can_balance
        self.on_change.emit(())


_catalogs: WeakKeyDictionary[Mesh, ServiceCatalog] = WeakKeyDictionary()


def get_catalog(mesh: Mesh) -> ServiceCatalog:
    """Return the catalog of a mesh, which is empty until its services are opened."""
    return _catalogs.setdefault(mesh, ServiceCatalog())
