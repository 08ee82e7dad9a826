"""Election of a MAC address's owner among competing claims."""

import pytest

from meshnet.core.switch.mac_owners import MacOwners, pack_moves, parse_moves
from meshnet.wire.cursor import MalformedError
from support.samples import ALICE, BOB, BROADCAST, CAROL, mac

ONE = mac(1)


def owners() -> MacOwners:
    table = MacOwners(ALICE.name)
    table.reachable = {BOB.name, CAROL.name}
    return table


def test_highest_move_count_wins() -> None:
    table = owners()
    table.announce(ONE, BOB.name, 0)
    assert table[ONE] == BOB.name
    assert table.next_move_count(ONE) == 1
    table.announce(ONE, CAROL.name, 1)
    assert table[ONE] == CAROL.name
    table.announce(ONE, BOB.name, None)
    assert table[ONE] == CAROL.name
    table.announce(ONE, CAROL.name, None)
    assert table == {}
    assert table.next_move_count(ONE) == 0


def test_next_move_count_ignores_the_local_claim() -> None:
    table = owners()
    table.announce(ONE, ALICE.name, 5)
    assert table[ONE] is None
    assert table.next_move_count(ONE) == 0
    table.announce(ONE, BOB.name, 5)
    assert table[ONE] == (BOB.name if BOB.name > ALICE.name else None)
    assert table.next_move_count(ONE) == 6


def test_unreachable_peer_owns_nothing() -> None:
    table = owners()
    table.announce(ONE, BOB.name, 0)
    table.announce(ONE, CAROL.name, 7)
    table.reachable = {BOB.name}
    table.elect(ONE)
    assert table[ONE] == BOB.name
    table.reachable = set()
    table.elect(ONE)
    assert ONE not in table
    # The peer may return at any time, so its move count must still be exceeded.
    assert table.next_move_count(ONE) == 8


def test_move_count_wraps_around() -> None:
    table = owners()
    last = 2**32 - 1
    table.announce(ONE, CAROL.name, last)
    assert table.next_move_count(ONE) == 0
    table.announce(ONE, BOB.name, 0)
    assert table[ONE] == BOB.name
    assert parse_moves(ONE, pack_moves(last)) == last


def test_subscriber_sees_only_changes_of_owner() -> None:
    table = owners()
    table.announce(ONE, BOB.name, 0)
    table.changed = {}
    version = table.version
    table.announce(ONE, BOB.name, 3)
    assert (table.changed, table.version) == ({}, version)
    table.announce(ONE, CAROL.name, 4)
    assert list(table.changed) == [ONE]
    assert table.version == version + 1


def test_entries_are_parsed_and_validated() -> None:
    assert parse_moves(ONE, b"\0\0\0\7") == 7
    assert parse_moves(ONE, b"\0\0\0\7 and more") == 7
    assert parse_moves(ONE, None) is None
    assert parse_moves(b"another key", b"") is None
    for key, value in ((BROADCAST, bytes(4)), (bytes(6), bytes(4)), (ONE, bytes(3))):
        with pytest.raises(MalformedError):
            parse_moves(key, value)
