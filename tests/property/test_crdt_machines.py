"""Tests that replicas which exchange only their own fragments converge to reference models.

Like a channel, each replica stores every writer's newest fragment and applies the entries that
changed. Versions arrive in any order or not at all. Replicas restart from their stored state as a
new incarnation, and retire earlier incarnations at any time.
"""

from collections import Counter as Tally
from typing import Any
from unittest.mock import patch

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from meshnet.crdt import incarnations
from meshnet.crdt.base import KeyChange, Lattice, ValueChange
from meshnet.crdt.counter import Counter
from meshnet.crdt.dots import Dot, Origin
from meshnet.crdt.lww import LwwMap
from meshnet.crdt.orset import OrMap, OrSet
from meshnet.ids import PeerName
from meshnet.testing.crdt_strategies import WRITERS

Entries = dict[bytes, bytes]

PEERS = st.sampled_from(WRITERS)
KEYS = st.sampled_from(["a", "b", "c"])
VALUES = st.sampled_from([b"x", b"y", b"z"])


class Replica[L: Lattice[Any]]:
    """One peer's state: the newest entries of each known writer, and their merged value."""

    def __init__(self, kind: type[L], name: PeerName) -> None:
        self.kind, self.name = kind, name
        self.origin = Origin(name, 6)
        self.stored: dict[PeerName, Entries] = {writer: {} for writer in WRITERS}
        self.version: Tally[PeerName] = Tally()
        self.history: list[Entries] = [{}]
        self.restart()

    def restart(self) -> None:
        self.origin = Origin(self.name, self.origin.incarnation + 1)
        self.own = self.kind.from_entries(self.stored[self.name], self.name)
        self.merged = self.kind()
        for writer, entries in self.stored.items():
            self.merged.apply(self.kind.from_entries(entries, writer))

    def write(self, delta: L) -> list[Any]:
        changes = self.merged.apply(delta)
        self.store(self.own.publish(delta, self.name))
        return changes

    def compact(self) -> None:
        self.store(self.own.settle(self.merged, self.name, self.own))

    def retire(self) -> None:
        assert self.write(self.merged.retire(self.origin)) == []

    def store(self, changed: dict[bytes, bytes | None]) -> None:
        entries = self.stored[self.name].copy()
        for key, value in changed.items():
            if value is None:
                del entries[key]
            else:
                entries[key] = value
        if changed:
            self.history.append(entries)
        self.stored[self.name] = entries

    def receive(self, writer: PeerName, version: int, entries: Entries) -> None:
        if writer == self.name or version <= self.version[writer]:
            return
        self.version[writer] = version
        known, self.stored[writer] = self.stored[writer], entries
        changed: dict[bytes, bytes | None] = dict.fromkeys(known.keys() - entries.keys())
        changed |= {key: value for key, value in entries.items() if known.get(key) != value}
        delta = self.kind.from_entries(changed, writer)
        self.merged.apply(delta)
        self.compact()


class Machine[L: Lattice[Any]](RuleBasedStateMachine):
    kind: type[L]

    def __init__(self) -> None:
        super().__init__()
        # All earlier incarnations may be retired, because no disk is rolled back in this test.
        self.retention_patch = patch.object(incarnations, "RETAINED_INCARNATIONS", 0)
        self.retention_patch.start()
        self.replicas = {name: Replica(self.kind, name) for name in WRITERS}

    @rule(writer=PEERS, reader=PEERS, back=st.integers(0, 2))
    def deliver(self, writer: PeerName, reader: PeerName, back: int) -> None:
        history = self.replicas[writer].history
        version = max(0, len(history) - 1 - back)
        self.replicas[reader].receive(writer, version, history[version])

    @rule(writer=PEERS)
    def compact(self, writer: PeerName) -> None:
        self.replicas[writer].compact()

    @rule(writer=PEERS)
    def retire(self, writer: PeerName) -> None:
        self.replicas[writer].retire()

    @rule(writer=PEERS)
    def restart(self, writer: PeerName) -> None:
        self.replicas[writer].restart()

    def deliver_all(self) -> None:
        # A receiver may compact its fragment, which propagates in the next round.
        for _ in range(4):
            for writer, sender in self.replicas.items():
                for reader in self.replicas.values():
                    reader.receive(writer, len(sender.history) - 1, sender.history[-1])

    def teardown(self) -> None:
        try:
            self.deliver_all()
            for replica in self.replicas.values():
                replica.restart()
                replica.retire()
            self.check()
        finally:
            self.retention_patch.stop()

    def check(self) -> None:
        self.deliver_all()
        first, *others = self.replicas.values()
        for other in others:
            assert other.merged == first.merged
            assert other.stored == first.stored
        newcomer = Replica(self.kind, WRITERS[0])
        newcomer.stored = first.stored
        newcomer.restart()
        assert newcomer.merged == first.merged, "incremental and full merges must agree"
        self.check_model(first.merged)

    def check_model(self, merged: L) -> None:
        raise NotImplementedError


class LwwMachine(Machine[LwwMap]):
    """Checks `LwwMap` against a model that keeps every write and picks the greatest."""

    kind = LwwMap

    def __init__(self) -> None:
        super().__init__()
        self.writes: dict[str, list[tuple[int, PeerName, bytes | None]]] = {}

    @rule(writer=PEERS, key=KEYS, value=VALUES)
    def put(self, writer: PeerName, key: str, value: bytes) -> None:
        replica = self.replicas[writer]
        before = replica.merged.get(key)
        self.record(replica, key, value, replica.merged.put(replica.origin, key, value), before)

    @rule(writer=PEERS, key=KEYS)
    def remove(self, writer: PeerName, key: str) -> None:
        replica = self.replicas[writer]
        before = replica.merged.get(key)
        if before is not None:
            self.record(replica, key, None, replica.merged.remove(replica.origin, key), before)

    def record(
        self,
        replica: Replica[LwwMap],
        key: str,
        value: bytes | None,
        delta: LwwMap,
        before: bytes | None,
    ) -> None:
        [written] = delta.to_entries(replica.name).values()
        lamport = int.from_bytes(written[:8], "big")
        self.writes.setdefault(key, []).append((lamport, replica.name, value))
        changes = replica.write(delta)
        assert changes == ([KeyChange(key, before, value)] if value != before else [])
        assert replica.merged.get(key) == value, "a writer must read its own write"

    def check_model(self, merged: LwwMap) -> None:
        winners = {key: max(writes)[2] for key, writes in self.writes.items()}
        assert dict(merged.items()) == {
            key: value for key, value in winners.items() if value is not None
        }
        entries = [len(self.replicas[WRITERS[0]].stored[writer]) for writer in WRITERS]
        assert sum(entries) == len(winners), "superseded writes must be compacted away"


class ObservedRemoveMachine[L: Lattice[Any]](Machine[L]):
    """Checks against a model that keeps every put, and every removal as the puts it observed."""

    def __init__(self) -> None:
        super().__init__()
        self.puts: dict[int, tuple[str, tuple[int, Dot], bytes]] = {}
        self.removed: set[int] = set()
        self.counts: Tally[Origin] = Tally()

    def live(self, merged: L) -> set[int]:
        """Return the numbers of the model's puts that are live according to a state's entries."""
        entries = {writer: merged.to_entries(writer) for writer in WRITERS}
        return {
            number
            for number, (_, (_, (peer, incarnation, counter)), _) in self.puts.items()
            if b"+" + incarnation.to_bytes(8, "big") + counter.to_bytes(8, "big") in entries[peer]
        }

    def find_observed(self, replica: Replica[L], key: str) -> set[int]:
        return {number for number in self.live(replica.merged) if self.puts[number][0] == key}

    def record_put(self, replica: Replica[L], key: str, value: bytes, delta: L) -> None:
        observed = self.find_observed(replica, key)
        lamport = 1 + max((self.puts[number][1][0] for number in observed), default=0)
        self.counts[replica.origin] += 1
        order = (lamport, Dot(*replica.origin, self.counts[replica.origin]))
        self.removed |= observed
        number = len(self.puts)
        self.puts[number] = (key, order, value)
        replica.write(delta)
        assert self.find_observed(replica, key) == {number}, (
            "a put must replace the puts it observed"
        )

    def record_removal(self, replica: Replica[L], key: str, delta: L) -> None:
        self.removed |= self.find_observed(replica, key)
        replica.write(delta)
        assert self.find_observed(replica, key) == set()

    def model(self) -> dict[str, bytes]:
        live_puts = [put for number, put in self.puts.items() if number not in self.removed]
        return {key: value for key, _, value in sorted(live_puts, key=lambda put: put[1])}

    def check_model(self, merged: L) -> None:
        assert self.live(merged) == self.puts.keys() - self.removed
        live_counts = Tally(self.puts[number][1][1].peer for number in self.live(merged))
        for replica in self.replicas.values():
            for entries in replica.stored.values():
                live = sum(key.startswith(b"+") for key in entries)
                assert live <= sum(live_counts.values())
                runs = Tally(key[1:17] for key in entries if key.startswith(b"-"))
                for peer, count in runs.items():
                    # Each incarnation with live dots may need one additional range.
                    assert count <= 2 * live_counts[PeerName(peer)], (
                        "retired ranges must be dropped"
                    )
            retirements = sum(key.startswith(b"*") for key in replica.stored[replica.name])
            assert retirements <= live_counts[replica.name] + 1, (
                "retirement entries must be coalesced"
            )


class OrSetMachine(ObservedRemoveMachine[OrSet]):
    kind = OrSet

    @rule(writer=PEERS, element=KEYS)
    def add(self, writer: PeerName, element: str) -> None:
        replica = self.replicas[writer]
        self.record_put(replica, element, b"", replica.merged.add(replica.origin, element))
        assert element in replica.merged

    @rule(writer=PEERS, element=KEYS)
    def remove(self, writer: PeerName, element: str) -> None:
        replica = self.replicas[writer]
        self.record_removal(replica, element, replica.merged.remove(replica.origin, element))
        assert element not in replica.merged

    def check_model(self, merged: OrSet) -> None:
        super().check_model(merged)
        assert set(merged) == self.model().keys()


class OrMapMachine(ObservedRemoveMachine[OrMap]):
    kind = OrMap

    @rule(writer=PEERS, key=KEYS, value=VALUES)
    def put(self, writer: PeerName, key: str, value: bytes) -> None:
        replica = self.replicas[writer]
        self.record_put(replica, key, value, replica.merged.put(replica.origin, key, value))
        assert replica.merged[key] == value

    @rule(writer=PEERS, key=KEYS)
    def remove(self, writer: PeerName, key: str) -> None:
        replica = self.replicas[writer]
        self.record_removal(replica, key, replica.merged.remove(replica.origin, key))
        assert key not in replica.merged

    def check_model(self, merged: OrMap) -> None:
        super().check_model(merged)
        assert dict(merged.items()) == self.model()


class CounterMachine(Machine[Counter]):
    """Checks `Counter` against an integer."""

    kind = Counter

    def __init__(self) -> None:
        super().__init__()
        self.total = 0

    @rule(writer=PEERS, amount=st.integers(-3, 3))
    def add(self, writer: PeerName, amount: int) -> None:
        replica = self.replicas[writer]
        self.total += amount
        before = replica.merged.value
        changes = replica.write(replica.merged.add(replica.origin, amount))
        assert changes == ([ValueChange(before, before + amount)] if amount else [])

    def check_model(self, merged: Counter) -> None:
        assert merged.value == self.total
        for replica in self.replicas.values():
            assert len(replica.stored[replica.name]) <= 1, (
                "retired incarnations must share one entry"
            )


TestLwwMachine = LwwMachine.TestCase
TestOrSetMachine = OrSetMachine.TestCase
TestOrMapMachine = OrMapMachine.TestCase
TestCounterMachine = CounterMachine.TestCase
