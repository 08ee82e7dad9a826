"""`TroubleTable` reports each trouble once when raised and once when cleared, and damps
flapping."""

from meshnet.troubles import (
    BACK_WITHIN_S,
    LONGEST_STAY_AWAY_S,
    MAX_OF_SOURCE,
    MORE,
    Trouble,
    TroubleTable,
)

PORT = Trouble("port-taken", "port 53 is taken")
SLOW = Trouble("relayed", "frames go through b", "b", lasts_s=30.0)


def drain_changes(table: TroubleTable) -> list[tuple[str, bool]]:
    found = []
    while (item := table.next_news()) is not None:
        found.append((item[0].id, item[1]))
    return found


def test_repeated_trouble_keeps_its_identity_and_updates_its_text() -> None:
    table = TroubleTable()
    table.tell("names", [PORT], 1.0)
    table.tell("names", [PORT.replaced(text="by dnsmasq")], 5.0)
    [entry] = table.current()
    assert (entry.trouble.text, entry.since) == ("by dnsmasq", 1.0)
    assert drain_changes(table) == [("port-taken", True)]


def test_trouble_clears_when_its_source_omits_it() -> None:
    table = TroubleTable()
    table.tell("names", [PORT], 1.0)
    table.tell("names", [], 2.0)
    assert not table.current()
    assert drain_changes(table) == [("port-taken", True), ("port-taken", False)]


def test_sources_are_independent() -> None:
    table = TroubleTable()
    table.tell("names", [PORT], 1.0)
    table.tell("addresses", [], 2.0)
    assert [entry.trouble for entry in table.current()] == [PORT]


def test_trouble_is_raised_only_after_its_minimum_duration() -> None:
    table = TroubleTable()
    table.tell("mesh", [SLOW], 0.0)
    table.tell("mesh", [], 10.0)
    table.tell("mesh", [SLOW], 20.0)
    table.follow(49.0)
    assert not table.current()
    table.follow(50.0)
    assert [entry.since for entry in table.current()] == [20.0]
    assert drain_changes(table) == [("relayed", True)]


def test_trouble_that_flaps_every_second_is_damped() -> None:
    table = TroubleTable()
    for second in range(3600):
        table.tell("names", [PORT] if second % 2 else [], float(second))
    assert len(drain_changes(table)) == 3
    assert table.current()
    table.tell("names", [], 3600.0)
    table.follow(3600.0 + LONGEST_STAY_AWAY_S)
    assert not table.current()


def test_hold_down_grows_for_a_trouble_that_flaps_every_minute() -> None:
    table = TroubleTable()
    for minute in range(60):
        table.tell("names", [PORT], minute * 60.0)
        table.tell("names", [], minute * 60.0 + 1.0)
        table.follow(minute * 60.0 + 59.0)
    assert len(drain_changes(table)) < 10


def test_damping_resets_after_a_quiet_period() -> None:
    table = TroubleTable()
    for at in (0.0, 2.0, 4.0 + 2 * BACK_WITHIN_S):
        table.tell("names", [PORT], at)
        table.tell("names", [], at + 1.0)
        table.follow(at + 1.0 + BACK_WITHIN_S / 2)
    assert [is_raised for _, is_raised in drain_changes(table)] == [True, False] * 3


def test_overflow_keeps_some_of_each_id_and_counts_the_rest() -> None:
    table = TroubleTable()
    lost = [Trouble("peer-lost", f"{number} was lost", str(number)) for number in range(1000)]
    table.tell("mesh", [*lost, PORT], 0.0)
    listed = [entry.trouble for entry in table.current()]
    assert len(listed) == MAX_OF_SOURCE
    assert PORT in listed
    [more] = [trouble for trouble in listed if trouble.id == MORE]
    assert str(1001 - MAX_OF_SOURCE + 1) in more.text
    drain_changes(table)
    table.tell("mesh", [*reversed(lost), PORT], 1.0)
    assert not drain_changes(table), "the same troubles stay listed"
