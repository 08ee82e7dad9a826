"""A CRDT entry merges and round-trips, or raises MalformedError and leaves the state unchanged.

The first byte selects the CRDT type. Entries follow, each with its writer; some are deletions.
"""

from collections.abc import Iterator
from typing import Any

from fuzz.plan import Plan, pack_sized
from meshnet.crdt.base import MAX_COUNTER, Lattice
from meshnet.crdt.counter import Counter
from meshnet.crdt.dots import Origin
from meshnet.crdt.lww import LwwMap, LwwRegister
from meshnet.crdt.orset import OrMap, OrSet
from meshnet.crdt.record_map import RecordMap
from meshnet.ids import ADOPTING_TYPES
from meshnet.wire.cursor import MalformedError
from support.samples import ALICE, BOB

_TYPES: tuple[type[Lattice[Any]], ...] = (Counter, LwwRegister, LwwMap, OrSet, OrMap, RecordMap)

COVERS = (
    "meshnet.crdt.base:Lattice.from_entries",
    "meshnet.crdt.base:Lattice._join_each",
    "meshnet.crdt.base:read_counter",
    "meshnet.crdt.base:read_value",
    "meshnet.crdt.counter:Counter.join_entry",
    "meshnet.crdt.counter:Counter._join",
    "meshnet.crdt.counter:Counter._join_retired",
    "meshnet.crdt.lww:LwwRegister.join_entry",
    "meshnet.crdt.lww:LwwMap.join_entry",
    "meshnet.crdt.lww:_parse_write",
    "meshnet.crdt.observed_remove:ObservedRemove.join_entry",
    "meshnet.crdt.dot_store:DotStore.join_live",
    "meshnet.crdt.dot_store:DotStore.join_removed",
    "meshnet.crdt.dot_store:DotStore.join_retired",
    "meshnet.crdt.puts:parse_keys",
    "meshnet.crdt.orset:OrSet._parse_puts",
    "meshnet.crdt.orset:OrMap._parse_puts",
    "meshnet.crdt.observed_remove:_parse_live_keys",
    "meshnet.crdt.observed_remove:_parse_last",
    "meshnet.crdt.record_map:RecordMap.join_entry",
    "meshnet.crdt.record_map:_parse_version",
)

_DELETED, _FROM_BOB = 1, 2
_MAX = MAX_COUNTER.to_bytes(8, "big")


def check(data: bytes) -> None:
    plan = Plan(data)
    kind = _TYPES[plan.read_int() % len(_TYPES)]
    state = kind()
    fragments: dict[Any, dict[bytes, bytes | None]] = {ALICE.name: {}, BOB.name: {}}
    while not plan.exhausted:
        form = plan.read_int()
        writer = BOB.name if form & _FROM_BOB else ALICE.name
        key, value = plan.read_sized(), (None if form & _DELETED else plan.read_sized(2))
        fragments[writer][key] = value
        before = state.copy()
        try:
            state.join_entry(writer, key, value)
        except MalformedError:
            assert state == before
        else:
            repeated = state.copy()
            repeated.join_entry(writer, key, value)
            assert repeated == state
    for writer, entries in fragments.items():
        _check_fragment(kind, writer, entries)


def _check_fragment(
    kind: type[Lattice[Any]], writer: Any, entries: dict[bytes, bytes | None]
) -> None:
    bad: list[bytes] = []
    merged = kind.from_entries(entries, writer, lambda key, _error: bad.append(key))
    try:
        assert kind.from_entries(entries, writer) == merged
        assert not bad
    except MalformedError:
        assert bad
    assert set(bad) <= entries.keys()
    written = merged.to_entries(writer)
    assert kind.from_entries(written, writer) == merged
    # A counter at its maximum would block all later writes.
    assert not any(value[:8] == _MAX or value[8:] == _MAX for value in written.values())
    assert issubclass(kind, Counter) or not any(key[-8:] == _MAX for key in written)
    # Merging is order-independent and idempotent.
    backwards = dict(reversed(entries.items()))
    again = kind.from_entries(backwards, writer, lambda _key, _error: None)
    assert again == merged
    assert again.apply(merged) == []


def _packed(entries: dict[bytes, bytes], form: int = 0) -> bytes:
    return b"".join(bytes((form,)) + pack_sized(k) + pack_sized(v, 2) for k, v in entries.items())


def seeds() -> Iterator[bytes]:
    origin = Origin(ALICE.name, 7)
    a_set, a_map, keys = OrSet(), OrMap(), LwwMap()
    for text in ("a", "b", "c"):
        a_set.apply(a_set.add(origin, text))
        a_map.apply(a_map.put(origin, text, b"value"))
        keys.apply(keys.put(origin, text, b"value"))
    a_set.apply(a_set.remove(origin, "b"))
    a_map.apply(a_map.remove(origin, "b"))
    keys.apply(keys.remove(origin, "b"))
    policies = RecordMap().write(origin, {"a": b"value", "b": b"value"}, ())
    policies.apply(policies.write(origin, {}, ["b"]))
    states: tuple[Lattice[Any], ...] = (
        Counter().add(origin, -3),
        LwwRegister().put(origin, b"value"),
        keys,
        a_set,
        a_map,
        policies,
    )
    for number, state in enumerate(states):
        entries = state.to_entries(ALICE.name)
        start = bytes((number,))
        yield start + _packed(entries)
        yield start + _packed(entries) * 2
        yield start + _packed(entries) + _packed(entries, _FROM_BOB)
        yield start + b"".join(bytes((_DELETED,)) + pack_sized(key) for key in entries)
        yield start + _packed(dict.fromkeys(entries, b""))
        yield start + _packed({key: value + b"\0" for key, value in entries.items()})
        yield start + _packed({key + b"\0": value for key, value in entries.items()})
        yield start + _packed(dict.fromkeys(entries, (MAX_COUNTER).to_bytes(8, "big") * 2))
        yield start + _packed(dict.fromkeys(entries, bytes(16)))
        yield start + _packed(dict.fromkeys(entries, bytes(7) + b"\1" + bytes(17 * 1024)))
        yield start + _packed(dict.fromkeys(entries, bytes(7) + b"\1\2"))
        yield start + _packed({b"": b"", b"?": b""})
        if state.name in ADOPTING_TYPES:
            adopted = state.to_entries(BOB.name)
            yield start + _packed(adopted, _FROM_BOB) + _packed(entries) + _packed(adopted)
            yield start + b"".join(bytes((_DELETED | _FROM_BOB,)) + pack_sized(k) for k in adopted)
    # Another writer may retire only the lower half of the incarnations.
    for last in 7, 2**63:
        totals = {b"=" + ALICE.name + b"<": last.to_bytes(8) + bytes(7) + b"\1" + bytes(8)}
        yield b"\0" + _packed(totals, _FROM_BOB)
        yield b"\3" + _packed({b"/" + ALICE.name + bytes(8): last.to_bytes(8)}, _FROM_BOB)
    # Retired incarnations, merged both before and after their writes.
    retired = {b"<": (7).to_bytes(8, "big") + bytes(7) + b"\1" + bytes(8)}
    counted = Counter().add(origin, -3).to_entries(ALICE.name)
    yield b"\0" + _packed(retired) + _packed(counted) + _packed(retired)
    yield b"\0" + _packed(counted) + _packed(retired) + _packed({b"<": bytes(23) + b"\1"})
    retirement = {b"*" + bytes(8): bytes(7) + b"\7"}
    yield b"\3" + _packed(retirement) + _packed(a_set.to_entries(ALICE.name)) + _packed(retirement)
    yield (
        b"\3"
        + _packed(a_set.to_entries(ALICE.name))
        + _packed(retirement)
        + _packed(retirement, _DELETED)
    )
    removed = LwwRegister()
    removed.apply(removed.put(origin, None))
    yield b"\1" + _packed(removed.to_entries(ALICE.name))
    yield b"\4" + _packed({b"+" + bytes(15) + b"\1": bytes(7) + b"\1\1a" + bytes(17 * 1024)})
    one = b"+" + bytes(15) + b"\1"
    yield b"\4" + _packed({one: bytes(7) + b"\1\1a"}) + _packed({one: bytes(7) + b"\2\1b"})
    yield b"\3" + _packed({b"-" + ALICE.name + bytes(15) + b"\1": b"\x7f" + bytes(7)})
