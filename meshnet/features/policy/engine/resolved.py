"""Puts the addresses to which DNS names have resolved into the sets of the rules for the names."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from ipaddress import ip_address

from meshnet.features.policy.engine.compiler import Compiler
from meshnet.features.policy.model import DNS_NAME, Workload
from meshnet.features.policy.outside import translate_nat64
from meshnet.features.policy.updates import ResolvedUpdate
from meshnet.ids import Network


class ResolvedAddresses:
    """Represents each resolved address as a workload whose only attribute is `DNS_NAME`."""

    def __init__(self, compiler: Compiler, held: Collection[bytes]) -> None:
        """``held`` is a live view of the addresses of all other workloads."""
        self._compiler = compiler
        self._held = held
        self._current: dict[str, Workload] = {}
        self._expired: dict[str, Workload] = {}
        self._expired_by_address: dict[bytes, list[Workload]] | None = None
        """An index, which each update discards."""
        self._changed: set[str] = set()
        self._networks: Sequence[Network] = ()

    def apply(self, update: ResolvedUpdate) -> None:
        """Record an update, which takes effect with `compile`."""
        self._current.pop(update.key, None)
        self._expired.pop(update.key, None)
        if update.value is not None:
            address, patterns, is_expired = update.value
            workload = Workload("", {DNS_NAME: patterns}, (bytes.fromhex(address),))
            (self._expired if is_expired else self._current)[update.key] = workload
        self._changed.add(update.key)
        self._expired_by_address = None

    def compile(self, networks: Sequence[Network], moved: set[bytes]) -> None:
        """Update the sets, without the overlay's ``networks`` and the workloads' addresses.

        ``moved`` are the addresses that may have gained or lost their workload since the last call.
        """
        if networks != self._networks:
            self._changed.update(self._current)
        elif moved:
            self._changed.update(k for k, w in self._current.items() if w.addresses[0] in moved)
        changed, self._changed, self._networks = self._changed, set(), networks
        for key in changed:
            workload = self._current.get(key)
            if workload is not None and self._is_in_mesh(workload.addresses[0]):
                workload = None
            # `put_workload` would also bind the address, as it does that of an endpoint.
            previous = self._compiler.index.replace(key, workload)
            self._compiler.sets.replace_workload(previous, workload)

    def list_expired(self, address: bytes) -> list[Workload]:
        """Return the workloads that have left the sets, but whose connections may be open."""
        if self._expired_by_address is None:
            self._expired_by_address = {}
            for each in self._expired.values():
                self._expired_by_address.setdefault(each.addresses[0], []).append(each)
        found = self._expired_by_address.get(address, [])
        return [] if found and self._is_in_mesh(address) else found

    def _is_in_mesh(self, packed: bytes) -> bool:
        address = translate_nat64(ip_address(packed))
        return address.packed in self._held or any(address in each for each in self._networks)
