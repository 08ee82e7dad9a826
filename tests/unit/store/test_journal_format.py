"""Tests of the journal format: torn writes, corruption and forged groups."""

import hashlib
import re

import pytest

from meshnet.errors import LocalProtocolError
from meshnet.ports import MAX_JOURNAL_RECORD_BYTES
from meshnet.store import journal_format as form
from support.pages import page, section, tables
from support.samples import flip

HEAD = form.FileHeader(7, b"marker-1")
GROUPS = [[b"one"], [b"two", b"", b"three"], [b"four" * 20]]


def build_journal(groups: list[list[bytes]], head: form.FileHeader = HEAD) -> bytes:
    packed = [
        form.pack_group(head.marker, head.sequence + 1 + number, group)
        for number, group in enumerate(groups)
    ]
    return form.pack_header(form.JOURNAL_MAGIC, head) + b"".join(packed)


def compute_ends(groups: list[list[bytes]]) -> list[int]:
    return [len(build_journal(groups[:count])) for count in range(len(groups) + 1)]


WHOLE = build_journal(GROUPS)
ENDS = compute_ends(GROUPS)


def test_journal_yields_its_records_in_order() -> None:
    groups = form.parse_journal(WHOLE)
    assert groups.records == [b"one", b"two", b"", b"three", b"four" * 20]
    assert (groups.sequence, groups.end, groups.last) == (10, len(WHOLE), ENDS[2])


def test_empty_journal_continues_from_its_header() -> None:
    groups = form.parse_journal(build_journal([]))
    assert (groups.records, groups.sequence, groups.last) == ([], 7, 0)
    assert groups.end == form.HEADER_BYTES


def test_truncated_journal_ends_at_the_last_complete_group() -> None:
    for size in range(form.HEADER_BYTES, len(WHOLE)):
        whole = max(number for number, end in enumerate(ENDS) if end <= size)
        groups = form.parse_journal(WHOLE[:size])
        assert groups.records == [record for group in GROUPS[:whole] for record in group]
        assert (groups.end, groups.sequence) == (ENDS[whole], 7 + whole)


@pytest.mark.parametrize("rest", [b"\x00", b"\xff"], ids=["zeros", "ones"])
def test_torn_last_group_is_ignored(rest: bytes) -> None:
    for size in range(ENDS[2], len(WHOLE)):
        torn = WHOLE[:size].ljust(len(WHOLE) + 100, rest)
        assert form.parse_journal(torn).end == ENDS[2], size


def test_flipped_bit_in_the_last_group_discards_that_group() -> None:
    for bit in range(8 * ENDS[2], 8 * len(WHOLE)):
        assert form.parse_journal(flip(WHOLE, bit)).end == ENDS[2], bit


def test_flipped_bit_before_the_last_group_is_corruption() -> None:
    for bit in range(8 * form.HEADER_BYTES, 8 * ENDS[2]):
        with pytest.raises(form.CorruptFileError, match=r"at byte \d+.*byte \d+"):
            form.parse_journal(flip(WHOLE, bit))


def test_flipped_bit_in_the_header_is_corruption() -> None:
    for bit in range(8 * form.HEADER_BYTES):
        with pytest.raises(form.CorruptFileError, match=r"^(damaged: |in format )"):
            form.parse_journal(flip(WHOLE, bit))


def test_missing_group_is_corruption() -> None:
    for at, end in ((ENDS[0], ENDS[1]), (ENDS[1], ENDS[2])):
        with pytest.raises(form.CorruptFileError, match=f"damaged at byte {at}"):
            form.parse_journal(WHOLE[:at] + WHOLE[end:])


def test_duplicate_group_is_corruption() -> None:
    with pytest.raises(form.CorruptFileError, match="damaged at byte"):
        form.parse_journal(WHOLE + WHOLE[ENDS[0] : ENDS[1]])


def test_trailing_groups_of_another_journal_are_ignored() -> None:
    other = build_journal([[b"x"]] * 5, form.FileHeader(9, b"marker-2"))
    groups = form.parse_journal(WHOLE + other[form.HEADER_BYTES :])
    assert groups.end == len(WHOLE)


def test_record_cannot_forge_a_group() -> None:
    forged = form.pack_group(b"a-guess.", 12, [b"forged"])
    journal = build_journal([[b"one"], [forged]])
    assert form.parse_journal(journal).records == [b"one", forged]
    assert form.parse_journal(journal[:-1]).records == [b"one"]


def test_length_beyond_the_end_of_the_file_is_not_read() -> None:
    marker, size = HEAD.marker, (2**32 - 1).to_bytes(4, "big")
    head = marker + (8).to_bytes(8, "big") + size
    checksum = hashlib.blake2b(head + b"x", digest_size=8).digest()
    journal = build_journal([]) + head + checksum + b"x"
    assert form.parse_journal(journal).end == form.HEADER_BYTES


@pytest.mark.parametrize("version", [0, 3])
def test_unknown_format_version_is_named_in_the_error(version: int) -> None:
    changed = bytearray(WHOLE)
    changed[8:12] = version.to_bytes(4, "big")
    with pytest.raises(form.CorruptFileError, match=f"format {version}"):
        form.parse_journal(bytes(changed))


def build_snapshot(records: list[bytes]) -> bytes:
    return form.pack_header(form.SNAPSHOT_MAGIC, HEAD) + form.pack_group(
        HEAD.marker, HEAD.sequence, records
    )


@pytest.mark.parametrize("records", [[], [b""], [b"one", b"", bytes(range(256))]])
def test_snapshot_yields_its_records(records: list[bytes]) -> None:
    groups = form.parse_snapshot(build_snapshot(records))
    assert (groups.records, groups.sequence) == (records, 7)


def test_any_defect_in_a_snapshot_is_corruption() -> None:
    snapshot = build_snapshot([b"one", b"two"])
    broken = [snapshot[:size] for size in range(len(snapshot))]
    broken += [flip(snapshot, bit) for bit in range(8 * len(snapshot))]
    broken += [snapshot + b"\0", WHOLE]
    for data in broken:
        with pytest.raises(form.CorruptFileError):
            form.parse_snapshot(data)


def test_record_size_is_limited() -> None:
    form.pack_group(HEAD.marker, 1, [bytes(MAX_JOURNAL_RECORD_BYTES)])
    with pytest.raises(LocalProtocolError, match="record of"):
        form.pack_group(HEAD.marker, 1, [bytes(MAX_JOURNAL_RECORD_BYTES + 1)])


def test_group_size_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(form, "MAX_GROUP_BYTES", 20)
    form.pack_group(HEAD.marker, 1, [bytes(8), bytes(4)])
    with pytest.raises(LocalProtocolError, match="21 bytes"):
        form.pack_group(HEAD.marker, 1, [bytes(8), bytes(5)])


# The tables and the worked example of docs/internals/state.md.

PAGE = section(page("internals/state.md"), "Journal and snapshot")
HEAD_TABLE, GROUP_TABLE = ({row[0]: row[1] for row in table} for table in tables(PAGE))


def test_documented_field_sizes_match_the_format() -> None:
    head = {field: int(size) for field, size in HEAD_TABLE.items()}
    assert (
        sum(head.values()) == form.HEADER_BYTES == len(form.pack_header(form.JOURNAL_MAGIC, HEAD))
    )
    group = {field: int(size) for field, size in GROUP_TABLE.items() if size.isdigit()}
    assert sum(group.values()) == form.GROUP_HEADER_BYTES


def test_documented_example_matches_the_format() -> None:
    example = PAGE.partition("```\n")[2].partition("```")[0]
    written = bytes.fromhex("".join(re.findall(r"^((?:[0-9a-f]{2} ?)+) ", example, re.MULTILINE)))
    head = form.FileHeader(0, bytes(range(8)))
    assert written == build_journal([[b"hi", b""]], head)
