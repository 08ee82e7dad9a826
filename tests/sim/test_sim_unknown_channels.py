"""A peer stores and relays channels that it has not opened (docs/guides/library.md)."""

from typing import Any

import pytest

from meshnet.crdt import LwwMap, OrSet
from meshnet.ids import ChannelId
from meshnet.testing import Cluster, Host

NAME = "things"


def build_line() -> tuple[Host, Host, Host]:
    """Build a line in which ``b``, which opens no channel, connects ``a`` and ``c``."""
    cluster = Cluster(seed=1)
    a, b, c = (cluster.add(name) for name in "abc")
    cluster.cut(a, c)
    a.connect(b)
    c.connect(b)
    cluster.run_until(cluster.meshed, within_s=10.0, every_s=0.1)
    return a, b, c


def get_elements(host: Host) -> set[Any]:
    return set(host.channel(NAME, OrSet).value)


def add(host: Host, element: str) -> None:
    host.update(host.channel(NAME, OrSet), OrSet.add, element)


def wait_for_elements(host: Host, *elements: str) -> None:
    host.cluster.run_until(lambda: get_elements(host) == set(elements), within_s=10.0, every_s=0.05)


def test_updates_propagate_both_ways_through_peer_without_channel() -> None:
    a, b, c = build_line()
    add(a, "by a")
    wait_for_elements(c, "by a")
    add(c, "by c")
    wait_for_elements(a, "by a", "by c")
    a.update(a.channel(NAME, OrSet), OrSet.remove, "by c")
    wait_for_elements(c, "by a")
    assert not b.engine.channels._open, "b must relay the channel without opening it"


def check_relay_across_restarts() -> None:
    """``a`` and ``c`` are never up together, so the update can only travel via ``b``'s disk."""
    a, b, c = build_line()
    cluster = a.cluster
    add(c, "by c")
    wait_for_elements(a, "by c")
    c.crash()
    add(a, "by a")
    cluster.run_for(40.0)  # Remote updates are persisted within 30 s.
    a.crash()
    b.restart()
    c.start()
    wait_for_elements(c, "by c", "by a")
    a.start()
    wait_for_elements(a, "by c", "by a")


def test_unopened_channel_is_persisted_across_restart() -> None:
    check_relay_across_restarts()


def test_update_is_lost_if_relay_does_not_persist_it(monkeypatch: pytest.MonkeyPatch) -> None:
    def start_without_journal(host: Host, **changes: Any) -> None:
        if host.nickname == "b" and host.lives:
            host.disk.journal = type(host.disk.journal)()
        start(host, **changes)

    start = Host.start
    monkeypatch.setattr(Host, "start", start_without_journal)
    with pytest.raises(AssertionError, match="not met within"):
        check_relay_across_restarts()


def test_channel_opened_later_is_complete_and_writable() -> None:
    a, b, c = build_line()
    add(a, "by a")
    wait_for_elements(c, "by a")
    b.restart()
    a.cluster.run_until(a.cluster.meshed, within_s=10.0, every_s=0.1)
    assert get_elements(b) == {"by a"}, "b must have loaded or resynced the channel"
    add(b, "by b")
    for host in (a, c):
        wait_for_elements(host, "by a", "by b")


def test_same_name_with_different_type_is_a_separate_channel() -> None:
    a, b, c = build_line()
    add(a, "by a")
    other = b.channel(NAME, LwwMap)
    b.update(other, LwwMap.put, "key", b"by b")
    wait_for_elements(c, "by a")
    assert other.value.get("key") == b"by b"
    kinds = {channel.type for channel in c.engine.gossip.replica.channels()}
    assert {OrSet.name, LwwMap.name} <= kinds
    assert ChannelId(NAME, LwwMap.name) in c.engine.gossip.replica.channels()
