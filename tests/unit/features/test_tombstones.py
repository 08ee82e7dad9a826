"""The limits on the tombstones of stopped containers."""

from meshnet.crdt.dots import Origin
from meshnet.features.endpoints import Entry, stopped
from meshnet.features.endpoints.table import EndpointTable
from meshnet.ids import PEER_NAME_BYTES, PeerName

ORIGIN = Origin(PeerName(bytes(PEER_NAME_BYTES)), 1)


def stop(table, name, now_s):
    entry = Entry(f"id-{now_s}", names=(name,), network="test", hostname=f"host-{now_s}")
    table.apply(stopped.add_tombstones(table, ORIGIN, [stopped.build_tombstone(entry, now_s)]))


def list_names(table):
    return sorted(each.names[0] for each in table.of(ORIGIN.peer))


def test_recreated_container_reuses_its_tombstone_and_the_oldest_are_evicted(monkeypatch):
    monkeypatch.setattr(stopped, "MAX_TOMBSTONES", 3)
    table = EndpointTable()
    for now_s, name in enumerate("abaaacd"):
        stop(table, name, now_s)
    assert list_names(table) == ["a", "c", "d"]
    assert len(table.slots_of(ORIGIN.peer)) == 3


def test_tombstones_expire():
    table = EndpointTable()
    stop(table, "old", 100)
    stop(table, "new", 101)
    table.apply(stopped.expire_tombstones(table, ORIGIN, 100 + stopped.MAX_TOMBSTONE_AGE_S))
    assert list_names(table) == ["new"]


def test_container_without_a_scope_leaves_no_tombstone():
    assert stopped.build_tombstone(Entry("web", names=("web",)), 1) is None
