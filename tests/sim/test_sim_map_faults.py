"""Single faults that must not cost a map any key: crashes, restored backups and evictions."""

from itertools import combinations

import pytest

from meshnet.core.engine.config import EngineConfig
from meshnet.core.engine.engine import PERSIST_INTERVAL_S
from meshnet.core.gossip.state import replica
from meshnet.core.topology.records import ADOPTS
from meshnet.crdt import Batch, OrMap
from meshnet.events import ChannelChanged
from meshnet.ids import EPHEMERAL
from meshnet.testing import Cluster, MemoryJournal
from support.locked_cluster import add_members


def open_map(host):
    return host.channel("shared", OrMap)


def put_all(host, keys, value):
    batch = Batch()
    for key in keys:
        batch.add(OrMap.put, key, value)
    host.update(open_map(host), batch)
    host.cluster.run_for(1)


def list_removed_keys(host):
    changes = (change for event in host.events_of(ChannelChanged) for change in event.changes)
    return [change.key for change in changes if change.after is None]


def connect_all(hosts):
    for host, other in combinations(hosts, 2):
        other.connect(host)
    hosts[0].cluster.run_for(2)
    return hosts


def back_up(host):
    """Stop and start a host. Return the function that crashes it, and restores that state."""
    host.stop()
    generation, records = host.disk.generation, host.disk.journal.records()
    host.start()
    open_map(host)
    host.cluster.run_for(2)

    def restore(*, is_same_generation=True):
        host.crash()
        if is_same_generation:
            host.disk.generation = generation
        host.disk.journal = MemoryJournal()
        host.disk.journal.append(records)
        host.was_set_back = True

    return restore


def write_and_depart(host):
    """Leave a fragment that the next writer of "big" collects, and whose key "kept" it adopts."""
    put_all(host, ["kept"], b"")
    put_all(host, ["big"], bytes(9000))
    host.stop()
    host.cluster.run_for(3)


def test_crash_after_a_compaction_keeps_the_overwritten_keys():
    replica, job = connect_all(Cluster().add_many(2))
    keys = [f"key{number}" for number in range(300)]
    put_all(replica, keys, b"old")
    replica.restart()
    put_all(job, keys, b"new")
    put_all(replica, ["other"], b"")
    assert len(open_map(replica).tree) < 10, "the replica has compacted its fragment"
    job.crash()
    replica.restart()
    assert open_map(replica).value.keys() == {*keys, "other"}


@pytest.mark.parametrize(
    ("count", "offline_writes"),
    [(100, 0), (100, 1), (100, 5), pytest.param(600, 1, marks=pytest.mark.slow)],
)
@pytest.mark.parametrize("is_same_generation", [False, True])
def test_restored_backup_shows_and_causes_no_removal(count, offline_writes, is_same_generation):
    cluster = Cluster(delay_s=0.005)
    restored, other = connect_all(cluster.add_many(2))
    ours, theirs = ([f"{name}{number}" for number in range(count)] for name in "ab")
    put_all(restored, ours, b"1")
    put_all(other, theirs, b"1")
    restore = back_up(restored)

    # Each overwrites the keys of the other, and compacts its own.
    put_all(other, ours, bytes(200))
    put_all(restored, theirs, bytes(200))
    for host in restored, other:
        put_all(host, [f"{host.nickname}-{number}" for number in range(3 * count)], b"")
    expected = dict(open_map(other).value)

    restore(is_same_generation=is_same_generation)
    cluster.cut(restored, other)
    restored.start()
    open_map(restored)
    cluster.run_for(1)
    for number in range(offline_writes):
        put_all(restored, keys := [f"late{number}-{each}" for each in range(count)], b"")
        restored.engine.gossip.start_epoch(open_map(restored).id)  # As after a compaction.
        expected |= dict.fromkeys(keys, b"")
    cluster.mend()
    cluster.run_for(40)
    for host in restored, other:
        assert open_map(host).value == expected
        assert list_removed_keys(host) == []


@pytest.mark.parametrize("downtime_s", [1, 255])  # The later start has higher or lower sequences.
@pytest.mark.parametrize("is_same_generation", [False, True])
def test_restored_backup_that_writes_through_a_newcomer_causes_no_removal(
    downtime_s, is_same_generation
):
    cluster = Cluster(delay_s=0.005)
    restored, other = connect_all(cluster.add_many(2))
    open_map(other)
    put_all(restored, "a", b"")
    restore = back_up(restored)
    put_all(restored, "b", b"")
    restore(is_same_generation=is_same_generation)
    cluster.run_for(downtime_s)
    newcomer = cluster.add("newcomer")
    cluster.partition([other])
    restored.start()
    open_map(restored)
    open_map(newcomer)
    newcomer.connect(restored)
    cluster.run_for(3)
    for key in "cdef":
        put_all(restored, key, b"")
    cluster.mend()
    other.connect(newcomer)
    cluster.run_for(40)
    for host in restored, other, newcomer:
        assert open_map(host).value.keys() == set("abcdef")
        assert list_removed_keys(host) == []


def test_lost_version_confirms_no_write_of_a_restored_backup():
    cluster = Cluster(delay_s=0.005)
    restored, other = connect_all(cluster.add_many(2))
    put_all(restored, "a", b"")
    restore = back_up(restored)
    put_all(restored, "b", b"")
    restore()
    cluster.run_for(255)  # The next start has lower sequences than the lost one.
    cluster.cut(restored, other)
    restored.start()
    put_all(restored, "c", b"")
    gossip = restored.engine.gossip
    sequences = gossip.get_own_sequences()
    cluster.mend()

    def is_confirmed():
        confirming = gossip.confirm(sequences)
        restored.drain()
        return bool(confirming)

    cluster.run_until(is_confirmed, within_s=60, every_s=0.002)
    assert open_map(other).value.keys() == set("abc")


def test_restored_backup_stores_its_lost_writes_without_opening_the_map():
    cluster = Cluster(delay_s=0.005)
    restored, other = connect_all(cluster.add_many(2))
    put_all(other, ["key"], bytes(500))
    put_all(restored, ["early"], b"")
    restore = back_up(restored)
    put_all(restored, ["key"], b"new")
    put_all(other, [f"filler{number}" for number in range(100)], b"")  # It compacts "key".
    restore()
    restored.start()
    cluster.run_for(2 * PERSIST_INTERVAL_S)
    other.crash()
    restored.restart()
    assert open_map(restored).value["key"] == b"new"


@pytest.mark.parametrize("delay_s", [0, 0.025, 0.05])
def test_collection_on_a_new_link_causes_no_removal(delay_s):
    cluster = Cluster(delay_s=0.03)
    collector, reader, departed = connect_all(cluster.add_many(3))
    open_map(reader)
    put_all(collector, ["own"], b"")
    collector.restart()
    open_map(collector)
    cluster.run_for(5)
    write_and_depart(departed)
    cluster.reset(collector, reader)
    neighbours = collector.engine.gossip.neighbours
    cluster.run_until(lambda: not neighbours, within_s=5, every_s=0.001)
    cluster.run_until(lambda: bool(neighbours), within_s=60, every_s=0.001)
    cluster.run_for(delay_s)
    put_all(collector, ["big"], b"")
    assert departed.name not in open_map(reader).trees
    assert list_removed_keys(reader) == []


def test_eviction_undoes_a_collection_that_the_admin_has_missed():
    cluster = Cluster(delay_s=0.005)
    admin, evicted, member, departed = connect_all(add_members(cluster, 4))
    evicted.ignores_evictions = True
    open_map(member)
    write_and_depart(departed)
    cluster.partition([admin])
    put_all(evicted, ["big"], b"later")
    assert departed.name not in open_map(member).trees
    admin.evict(evicted)
    cluster.mend()
    cluster.run_for(4 * PERSIST_INTERVAL_S)
    assert open_map(member).value == {"kept": b"", "big": bytes(9000)}
    assert "kept" not in list_removed_keys(member)


def test_ephemeral_peer_collects_nothing_that_release_0_5_would_delete_with_it(monkeypatch):
    def describe(config, describe=EngineConfig.description.fget):
        capabilities = describe(config).capabilities & ~(ADOPTS if config.nickname == "old" else 0)
        return describe(config).replaced(capabilities=capabilities)

    monkeypatch.setattr(EngineConfig, "description", property(describe))
    cluster = Cluster(delay_s=0.005)
    old, author, departed = map(cluster.add, ["old", "author", "departed"])
    job = cluster.add("job", capabilities=EPHEMERAL)
    connect_all([old, author, departed, job])
    put_all(author, ["revoked"], b"")
    departed.update(open_map(departed), OrMap.remove, "revoked")
    put_all(departed, ["key"], bytes(9000))
    departed.stop()
    cluster.run_for(2)
    put_all(job, ["key"], b"")
    job.stop()
    cluster.run_for(3)
    old.engine.remove_peer(job.name, cluster.now, data=True)
    old.drain()
    cluster.run_for(15)
    assert open_map(author).value.keys() == {"key"}


def test_peer_syncs_although_two_sides_of_a_partition_exceed_the_limit(monkeypatch):
    monkeypatch.setattr(replica, "MAX_TOTAL_BYTES", 200_000)
    cluster = Cluster(delay_s=0.005)
    first, second, small = connect_all(cluster.add_many(3))
    put_all(first, [f"shared{number}" for number in range(10)], bytes(8000))
    cluster.partition([second])
    for host in first, second:
        put_all(host, [f"{host.nickname}-{number}" for number in range(8)], bytes(8000))
    second.stop()
    put_all(small, ["before"], b"")
    small.restart()
    open_map(small)
    cluster.run_for(5)
    put_all(small, ["after"], b"")  # This version fits, but needs a snapshot that does not.
    cluster.mend()
    second.start()
    cluster.run_until(lambda: second.engine.gossip.has_synced, within_s=30, every_s=1)
    assert second.engine.gossip.parked.fragments


def test_eviction_keeps_exactly_what_the_admin_had():
    cluster = Cluster(delay_s=0.005)
    hosts = admin, evicted, uninformed, newcomer = add_members(cluster, 4)
    evicted.ignores_evictions = True
    connect_all(hosts[:3])
    put_all(evicted, ["key"], b"before")
    cluster.partition([admin])
    admin.engine.channels.persist_remote()
    admin.evict(evicted)
    put_all(evicted, ["key"], b"after")
    assert open_map(uninformed).value == {"key": b"after"}
    cluster.mend()
    newcomer.connect(uninformed)
    admin.restart()
    cluster.run_for(90)
    for host in admin, uninformed, newcomer:
        assert open_map(host).value == {"key": b"before"}


def test_member_keeps_an_older_version_until_an_admin_sends_the_sealed_one():
    cluster = Cluster(delay_s=0.005)
    admin, evicted, member = connect_all(add_members(cluster, 3))
    put_all(evicted, ["old"], b"")
    cluster.partition([member])
    put_all(evicted, ["new"], b"")
    member.publish(admin.evict(evicted))
    cluster.run_for(4 * PERSIST_INTERVAL_S)
    assert open_map(member).value.keys() == {"old"}
    cluster.mend()
    cluster.run_until(lambda: len(open_map(member).value) == 2, within_s=120, every_s=1)
    assert list_removed_keys(member) == []


def test_killed_writer_is_collected_once_it_has_been_lost_for_a_while():
    cluster = Cluster()
    writer, killed = connect_all(cluster.add_many(2))
    put_all(killed, "abcdefgh", bytes(1000))
    killed.crash()
    put_all(writer, "bcdefgh", b"")
    assert killed.name in open_map(writer).trees
    cluster.run_for(40)
    put_all(writer, "b", b"")
    assert killed.name not in open_map(writer).trees
    assert open_map(writer).value.keys() == set("abcdefgh")
    assert list_removed_keys(writer) == []
