"""A journal or snapshot yields the groups before its torn tail, or raises CorruptFileError.

The first byte selects what the rest is: a complete file, or records from which a file is built and
then corrupted.
"""

from collections.abc import Iterator

from fuzz.plan import Plan, pack_sized
from meshnet.store.journal_format import (
    JOURNAL_MAGIC,
    SNAPSHOT_MAGIC,
    CorruptFileError,
    FileHeader,
    Groups,
    pack_group,
    pack_header,
    parse_journal,
    parse_snapshot,
)

COVERS = ("meshnet.store.journal_format",)

_JOURNAL, _SNAPSHOT, _GENERATED = 0, 1, 2
_HEAD = FileHeader(7, b"a marker")


def check(data: bytes) -> None:
    plan = Plan(data)
    kind = plan.read_int()
    if kind & _GENERATED:
        _check_generated(plan, snapshot=bool(kind & _SNAPSHOT))
    else:
        _parse(plan.read_rest(), snapshot=bool(kind & _SNAPSHOT))


def _parse(data: bytes, *, snapshot: bool) -> Groups | None:
    try:
        groups = parse_snapshot(data) if snapshot else parse_journal(data)
    except CorruptFileError as error:
        assert "\n" not in str(error)
        return None
    assert groups.last <= groups.end <= len(data)
    return groups


def _check_generated(plan: Plan, *, snapshot: bool) -> None:
    groups = [
        [plan.read_sized() for _ in range(plan.read_int() % 4)]
        for _ in range(1 if snapshot else plan.read_int() % 4)
    ]
    data = pack_header(SNAPSHOT_MAGIC if snapshot else JOURNAL_MAGIC, _HEAD)
    ends = [len(data)]
    for number, records in enumerate(groups, 0 if snapshot else 1):
        data += pack_group(_HEAD.marker, _HEAD.sequence + number, records)
        ends.append(len(data))
    whole = _parse(data, snapshot=snapshot)
    assert whole is not None
    assert whole.records == [record for records in groups for record in records]
    at, mask, truncated_bytes = plan.read_int(2) % len(data), plan.read_int(), plan.read_int(2)
    damaged = data[:at] + bytes((data[at] ^ mask,)) + data[at + 1 :]
    damaged = damaged[: max(0, len(damaged) - truncated_bytes)] + plan.read_rest()
    found = _parse(damaged, snapshot=snapshot)
    # The parser must either detect the corruption or return all records that precede it.
    if found is not None and not snapshot:
        intact_bytes = _common_prefix_length(data, damaged)
        untouched = max((i for i, end in enumerate(ends) if end <= intact_bytes), default=0)
        expected = [record for records in groups[:untouched] for record in records]
        assert found.records[: len(expected)] == expected


def _common_prefix_length(one: bytes, other: bytes) -> int:
    """Return the length of the common prefix of two byte strings."""
    pairs = zip(one, other, strict=False)
    return next((at for at, (a, b) in enumerate(pairs) if a != b), min(len(one), len(other)))


def seeds() -> Iterator[bytes]:
    for kind, magic in ((_JOURNAL, JOURNAL_MAGIC), (_SNAPSHOT, SNAPSHOT_MAGIC)):
        head, start = pack_header(magic, _HEAD), bytes((kind,))
        group = pack_group(_HEAD.marker, _HEAD.sequence + 1 - kind, [b"one", b"", b"three"])
        yield start + head + group
        yield start + head
        yield start + head + group[:-1]
        yield start + head + group + b"torn"
        yield start + head + group + group
        yield start + head + b"\0" + group
        yield start + head[:-1] + b"\0"
        yield start + head[:-1]
        yield start + b"another" + head[7:]
        yield start + head[:8] + b"\0\0\0\2" + head[12:]
        yield start + head[:8] + b"\0\0\0\3" + head[12:]
        records = b"\2" + pack_sized(b"first") + pack_sized(b"second")
        generated = bytes((kind | _GENERATED,)) + (
            records if kind else b"\2" + records + b"\1" + pack_sized(b"x")
        )
        yield generated
        yield generated + b"\0\0\0\0\3"
        yield generated + b"\0\x30\1\0\0"
