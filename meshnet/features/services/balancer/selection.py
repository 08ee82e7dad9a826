"""Decides which backends receive a frontend's new connections. Sans-IO."""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Collection, Sequence
from typing import NamedTuple

from meshnet.features.services import model
from meshnet.features.services.balancer.rules import AFFINITY_SLOTS, MAX_SLOTS, TARGET_PORT
from meshnet.features.services.model import Backend, Definition, ServicePort
from meshnet.ids import Address, Network, PeerName

_WEIGHTS = struct.Struct(f">{AFFINITY_SLOTS}I")


class Target(NamedTuple):
    """A backend's packed ``address``, and the map ``data`` that leads to its port there."""

    backend: Backend
    address: bytes
    data: bytes


def list_targets(
    backends: Sequence[Backend],
    port: ServicePort,
    version: int,
    vip: Address | None,
    networks: Collection[Network],
) -> list[Target]:
    """Return the backends that serve a port at an address of one IP version, whatever their state.

    An address must be in the host's ``networks``, or the host would route the connection out of the
    overlay. Of several, the one nearest to the ``vip`` is taken, which is that in the same subnet.
    """
    targets = []
    usable = [each for each in networks if each.version == version]
    for backend in backends:
        own = (each.target for each in backend.ports if each[:2] == port[:2])
        number = next(own, None) if backend.ports else port.target
        addresses = [a for a in backend.addresses if any(a in network for network in usable)]
        if number is not None and addresses:
            address = min(addresses, key=lambda each: int(each) ^ int(vip or 0)).packed
            targets.append(Target(backend, address, address + TARGET_PORT.pack(number)))
    return targets


def assign_slots(targets: Sequence[Target], definition: Definition, host: PeerName) -> list[Target]:
    """Return the target of each slot on ``host``; the list is empty if no backend is eligible."""
    # A retransmission reaches a restarting host's container, whereas a refusal is final.
    ready = [each for each in targets if each.backend.state == model.READY]
    eligible = ready or [each for each in targets if each.backend.state == model.RESTARTING]
    if definition.prefers_local:
        eligible = [each for each in eligible if each.backend.host == host] or eligible
    if definition.has_affinity and len(eligible) > 1:
        return _hash_rendezvous(eligible)
    if len(eligible) > MAX_SLOTS:
        # Each host takes a different subset, so the hosts together use all backends.
        eligible.sort(key=lambda each: _hash(each.backend, 8, host))
    return sorted(eligible[:MAX_SLOTS], key=lambda each: each.data)


def _hash_rendezvous(targets: Sequence[Target]) -> list[Target]:
    """Give each slot to the backend with the highest weight for it (rendezvous hashing).

    All hosts agree, and a change moves only the slots of the backend that comes or goes.
    """
    ordered = sorted(targets, key=lambda each: (each.backend.host, each.backend.id))
    weights = (_WEIGHTS.unpack(_hash(each.backend, _WEIGHTS.size)) for each in ordered)
    return [ordered[slot.index(max(slot))] for slot in zip(*weights, strict=True)]


def _hash(backend: Backend, size_bytes: int, salt: bytes = b"") -> bytes:
    return hashlib.shake_128(salt + backend.host + backend.id.encode()).digest(size_bytes)
