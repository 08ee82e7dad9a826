"""Checks that state levels off: leases expire, the departed are forgotten, and sizes are bounded.

`_LIMITS` names what grows by design. Any size that it omits must return to zero.
"""

import asyncio
import gc
from collections import Counter, defaultdict, deque
from collections.abc import Iterator
from typing import NamedTuple

from meshnet.core.gossip.state.removals import PERMANENT_CHANNELS
from meshnet.core.roster.rules import Roster
from meshnet.features.ipam import BOOK, DEFAULT_RANGES
from meshnet.ids import PeerName
from meshnet.values import Value
from support.lifecycle.fleet import Fleet, log
from support.lifecycle.host import Host

# A lease has jitter, is checked every 30 s, and does not end during a partition or a power loss.
_EXPIRY_SLACK_S = 150.0
# Outlasts the RPCs, handshakes and releases that were pending at the last removal.
_CLEANUP_S = 90.0
# The attributes that may name a peer after its removal.
_RETAINERS = {
    # These have a `MAX_…` limit.
    *("DeltaBases._replaced", "Handshakes._last_stamps", "ReliableMessaging._windows"),
    *("Neighbour.serving", "Removals._removals", "RosterGate.refused", "TokenBuckets._buckets"),
    # These expire, or are cleared by the next write, join or periodic check.
    *("Symptoms._hosts", "Symptoms._symptoms", "_Symptom.event", "Timers._heap"),
    *("ChannelManager._dirty", "JoinBurst._peers", "Reclaimer._since"),
    "SupersededFragments._fragments",
    # A configured target remembers its last peer.
    *("Target.former_peer", "Target.peer", "Targets._configured_by_peer"),
    # These index the fragments and records that `measure_host` counts.
    *("Fold._merged", "Neighbour.known", "OpenChannel.trees", "ReplicaPersister._persisted"),
    *("RangeMap._records", "RecordMap._versions", "Replica._by_short_id", "Replica._channels"),
}


class _Limit(NamedTuple):
    """A size's limit, per live host, per departed identity, and per `Fleet.changes`."""

    per_host: float = 0
    per_departure: float = 0
    per_change: float = 0


def _limit_channel(name: str, entries: _Limit, entry_bytes: int) -> dict[str, _Limit]:
    return {
        # The fragment of a permanent channel outlives its writer.
        f"{name} fragments": _Limit(per_host=1, per_change=min(1, entries.per_change)),
        f"{name} entries": entries,
        f"{name} bytes": _Limit(*(each * entry_bytes for each in entries)),
    }


_LIMITS = {
    **_limit_channel("topology", _Limit(per_host=10), 100),
    **_limit_channel("macs", _Limit(per_host=1), 80),
    **_limit_channel("endpoints", _Limit(per_host=8), 200),
    **_limit_channel("addresses", _Limit(per_host=40), 110),
    "addresses fragments": _Limit(per_host=2),
    "owner map records": _Limit(per_host=15),
    "owners": _Limit(per_host=1),
    "roster members": _Limit(per_host=1),
    "superseded fragments": _Limit(per_host=5, per_change=1),
    "targets": _Limit(per_host=2),
    # A live host keeps the names of its last 1,024 containers for 14 days.
    **_limit_channel("stopped-names", _Limit(per_host=20, per_departure=3), 220),
    # A node keeps 4,096 removals for 14 days: one for each fragment of a departed host.
    "removals": _Limit(per_departure=5),
    # Evictions and promotions never expire.
    "roster records": _Limit(per_host=4, per_departure=2),
    "roster bytes": _Limit(per_host=700, per_departure=400),
    # Each key keeps a version per writer, even once it is removed. In a locked mesh, each admin may
    # adopt a copy.
    **_limit_channel("policies", _Limit(per_host=3, per_change=5), 180),
    **_limit_channel("commanded-services", _Limit(per_host=3, per_change=5), 180),
    **_limit_channel("services", _Limit(per_host=6, per_change=10), 180),
}


def check_limits(fleet: Fleet, sizes: Counter[str]) -> None:
    """Check a census that follows `wait_forgotten`."""
    for name, size in sizes.items():
        rates = _LIMITS.get(name, _Limit())
        limit = rates.per_host * len(fleet.hosts) + rates.per_change * fleet.changes
        limit += rates.per_departure * len(fleet.departures)
        if size > limit:
            fleet.report("growth", f"a host has {size} {name}, of at most {limit:g}")


def measure_host(host: Host) -> Counter[str]:
    """Return the sizes of a node's replicated state, including tombstones, and of its tables."""
    engine, sizes = host.mesh._engine, Counter[str]()
    for (channel, _), fragment in engine.gossip.replica:
        sizes[f"{channel.name} fragments"] += 1
        sizes[f"{channel.name} entries"] += len(fragment.tree)
        sizes[f"{channel.name} bytes"] += fragment.tree.size_bytes
    sizes["removals"] = len(engine.gossip.removals)
    sizes["superseded fragments"] = len(engine.gossip._context.superseded)
    sizes["leases"] = len(engine.membership.leases)
    sizes["targets"] = len(host.mesh.targets())
    owner_map = host.addresses._channel.value
    sizes["owner map records"] = sum(len(list(owner_map[each])) for each in owner_map)
    sizes["owners"] = len(host.addresses.owners())
    if (gate := engine.parts.gate) is not None:
        sizes["roster members"] = len(gate.roster.members)
        sizes["roster records"] = len(gate.roster.records)
        sizes["roster bytes"] = sum(len(each.raw) for each in gate.roster.records.values())
    return sizes


def take_census(fleet: Fleet) -> Counter[str]:
    """Check that leases have expired in time, and return each size's maximum over all hosts."""
    overdue = {
        name: host
        for name, (host, since) in fleet.departures.items()
        if fleet.now - max(since, fleet.leases_restarted_at) > _compute_retention_s(fleet, host)
    }
    sizes = Counter[str]()
    for host in fleet.hosts:
        sizes |= measure_host(host)
        for name in overdue.keys() & host.mesh.nicknames().keys():
            fleet.report("growth", f"{host} still lists {overdue[name]} ({name.short})")
    log.info("census: %s", dict(sorted(sizes.items())))
    return sizes


def _compute_retention_s(fleet: Fleet, host: Host) -> float:
    lease_s = fleet.ephemeral_lease_s if host.is_ephemeral else fleet.peer_lease_s
    return lease_s + _EXPIRY_SLACK_S


async def wait_forgotten(fleet: Fleet) -> None:
    """Wait until only what is retained by design remains of the departed hosts."""
    # After the lease, the features need up to two periodic checks, which are a lease apart.
    timeout_s = 3 * fleet.peer_lease_s + _EXPIRY_SLACK_S
    await fleet.expect("growth", lambda: next(_iter_remains(fleet), ""), timeout_s)


async def check_memory(fleet: Fleet) -> None:
    """Check, after `wait_forgotten`, that no node leaks references to departed peers."""
    await asyncio.sleep(_CLEANUP_S)
    for host in fleet.hosts:
        references = find_references(host, set(fleet.departures))
        if leaks := {key: len(references[key]) for key in references.keys() - _RETAINERS}:
            fleet.report("growth", f"{host} keeps departed peers in {leaks}")


def _iter_remains(fleet: Fleet) -> Iterator[str]:
    live = {host.mesh.name for host in fleet.hosts}
    for host in fleet.hosts:
        for (channel, writer), _ in host.mesh._engine.gossip.replica:
            if writer in live or channel in PERMANENT_CHANNELS:
                continue
            # A slow joiner's guessed range remains on record, even without a live owner.
            if channel != BOOK or DEFAULT_RANGES[0] not in host.addresses._channel.parts().get(
                writer, ()
            ):
                yield f"{host} stores the {channel.name} of {writer.short}"
        for member in host.mesh.members()["members"]:
            if PeerName.parse(member["name"]) not in live:
                yield f"{host} lists the member {member}"
        segments = host.addresses._allocator.ownership.segments(fleet.range)
        owned = sum(each.last - each.first + 1 for each in segments if each.owner in live)
        if owned != fleet.range.num_addresses:
            yield f"according to {host}, the live hosts own {owned} addresses"


def find_references(host: Host, names: set[PeerName]) -> dict[str, set[PeerName]]:
    """Return those of ``names`` that a node has in memory, by the attribute that holds them."""
    found, seen = defaultdict(set), set()
    pending = deque(("", root) for root in (host.mesh, host.services, host.policies))
    while pending:
        attribute, item = pending.popleft()
        if isinstance(item, PeerName):
            if item in names:
                found[attribute].add(item)
        elif id(item) not in seen:
            seen.add(id(item))
            if isinstance(item, dict | list | tuple | set | frozenset | deque | Value):
                pending += ((attribute, each) for each in gc.get_referents(item))
            elif type(item).__module__.startswith("meshnet.") and not isinstance(item, Roster):
                for key in (*getattr(item, "__dict__", ()), *getattr(item, "__slots__", ())):
                    pending.append((f"{type(item).__name__}.{key}", getattr(item, key, None)))
    return found
