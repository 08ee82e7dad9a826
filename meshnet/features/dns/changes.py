"""The messages of the DNS change feed, and their encoding as events of ``/v1/dns/changes``.

Hosts are peer names, and addresses are in hexadecimal. The encoding must not change, because during
a package upgrade, a node can start the DNS server of another release. A class's ``tag`` is its
event's name, and the order of its fields is part of the encoding.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, get_args

from msgspec.structs import astuple

from meshnet.values import Value


class ServedHosts(Value, tag="reachable"):
    """The hosts whose names are served."""

    hosts: Sequence[str]


class RestartingHosts(Value, tag="restarting"):
    """The served hosts that are unreachable, but expected to return."""

    hosts: Sequence[str]


class SyncStatus(Value, tag="syncing"):
    """Whether the mesh may have names that the index lacks."""

    is_syncing: bool


class LockStatus(Value, tag="locked"):
    """Whether the mesh is locked, in which case only hosts have names below ``host``."""

    is_locked: bool


class UndescribedAddresses(Value, tag="undescribed"):
    """The addresses of new local containers whose Compose project may yet be reported."""

    addresses: Sequence[str]


class ExpectedServices(Value, tag="expected"):
    """The name and the project of each service that may be about to exist."""

    services: Sequence[tuple[str, str]]


class BalancerStatus(Value, tag="balancing"):
    """Whether this host can balance; None if unknown. If not, a service resolves to backends."""

    can_balance: bool | None


class ResolutionPolicy(Value, tag="policy"):
    """The settings that change what a name resolves to."""

    is_unscoped: bool
    merges_hosts: bool


class AddressOwners(Value, tag="owners"):
    """The first address, the last address and the host (or "") of each interval of the ranges."""

    intervals: Sequence[tuple[str, str, str]]


class PrivateEndpoints(Value, tag="private"):
    """The fields of each `LocalEndpoint` of the changed local containers; None if removed."""

    by_container: Mapping[str, Sequence[Sequence[object]] | None]


class FollowedRuntimes(Value, tag="followed"):
    """The runtimes whose containers on private networks will appear in `PrivateEndpoints`."""

    runtimes: Sequence[str]


class HostRecords(Value, tag="listed"):
    """A host's changed records by key, as the input of `parse_name_record`; None if removed."""

    host: str
    records: Mapping[str, object]


Change = (
    ServedHosts
    | RestartingHosts
    | SyncStatus
    | LockStatus
    | UndescribedAddresses
    | ExpectedServices
    | BalancerStatus
    | ResolutionPolicy
    | AddressOwners
    | PrivateEndpoints
    | FollowedRuntimes
    | HostRecords
)

_TYPES: dict[object, type[Change]] = {each.__struct_config__.tag: each for each in get_args(Change)}


def pack_change(change: Change) -> tuple[str, object]:
    """Return an event's name and JSON value, which is the only field, or else a list of all."""
    name, fields = str(change.__struct_config__.tag), list(astuple(change))
    if len(fields) == 1:
        return name, fields[0]
    return name, fields


def parse_change(name: str, value: Any) -> Change | None:
    """Decode an event. Return None for one that only another release knows."""
    kind = _TYPES.get(name)
    if kind is None:
        return None
    if len(kind.__match_args__) == 1:
        value = [value]
    return kind(*value)
