"""A peer whose state is rolled back loses no data that the mesh still holds."""

import copy

import pytest

from meshnet.core.gossip.state.fragments import Fragment
from meshnet.crdt import Counter, OrMap, OrSet
from meshnet.crdt.record_map import RecordMap
from meshnet.events import UpdatesLost
from meshnet.ids import POLICIES, SERVICES, ChannelId
from meshnet.testing import Cluster, Host, MemoryState


def write(host: Host, element: str) -> None:
    host.update(host.channel("things", OrSet), OrSet.add, element)
    host.update(host.channel("map", OrMap), OrMap.put, element, element.encode())
    host.update(host.channel("count", Counter), Counter.add, 1)


def read_values(host: Host) -> tuple[set[str], dict[str, bytes], int]:
    return (
        set(host.channel("things", OrSet).value),
        dict(host.channel("map", OrMap).value.items()),
        host.channel("count", Counter).value.value,
    )


def has_converged(cluster: Cluster, *elements: str) -> bool:
    expected = (set(elements), {e: e.encode() for e in elements}, len(elements))
    return all(read_values(host) == expected for host in cluster.hosts)


def restart_with_disk(host: Host, disk: MemoryState) -> None:
    host.crash()
    host.disk = disk
    host.start()


def write_with_backup(cluster: Cluster, host: Host) -> MemoryState:
    """Write two elements, and return a backup of the host's disk taken between them."""
    write(host, "before")
    cluster.run_for(1)
    backup = copy.deepcopy(host.disk)
    write(host, "after")
    cluster.run_for(1)
    return backup


def converge(cluster: Cluster) -> None:
    cluster.run_for(30)


def test_rollback_within_one_incarnation() -> None:
    cluster = Cluster(seed=5)
    a, b, c = cluster.add_many(3)
    for host in (b, c):
        host.connect(a)
    cluster.run_until(cluster.meshed, within_s=5)
    backup = write_with_backup(cluster, a)
    assert has_converged(cluster, "before", "after")
    # The host restarts from the backup, and writes before it has contacted any peer.
    restart_with_disk(a, backup)
    write(a, "again")
    converge(cluster)
    assert has_converged(cluster, "before", "after", "again")


def test_recovery_on_a_full_disk_is_rate_limited() -> None:
    cluster = Cluster(seed=5)
    a, b = cluster.add_many(2)
    b.connect(a)
    cluster.run_until(cluster.meshed, within_s=5)
    backup = write_with_backup(cluster, a)
    restart_with_disk(a, backup)
    write(a, "again")
    cluster.run_for(0.004)  # The write is persisted but not yet published.
    a.disk.journal.disk_full = True
    cluster.run_for(20)
    failures = [event for event in a.events if isinstance(event, UpdatesLost)]
    assert 3 <= len(failures) <= 3 * 25
    a.disk.journal.disk_full = False
    converge(cluster)
    assert has_converged(cluster, "before", "after", "again")


def test_rollback_across_several_incarnations() -> None:
    cluster = Cluster(seed=6)
    a, b = cluster.add_many(2)
    b.connect(a)
    cluster.run_until(cluster.meshed, within_s=5)
    write(a, "one")
    cluster.run_for(1)
    backup = copy.deepcopy(a.disk)
    for element in ("two", "three"):
        a.restart()
        cluster.run_until(cluster.meshed, within_s=10)
        write(a, element)
        cluster.run_for(1)
    restart_with_disk(a, backup)
    write(a, "four")
    converge(cluster)
    assert has_converged(cluster, "one", "two", "three", "four")


def test_emptied_journal_does_not_undo_removals() -> None:
    cluster = Cluster(seed=7)
    a, b = cluster.add_many(2)
    b.connect(a)
    cluster.run_until(cluster.meshed, within_s=5)
    write(a, "x")
    cluster.run_for(1)
    b.update(b.channel("things", OrSet), OrSet.remove, "x")
    cluster.run_for(1)
    a.crash()
    a.disk.journal = type(a.disk.journal)()
    a.start()
    a.update(a.channel("things", OrSet), OrSet.add, "y")
    converge(cluster)
    # The removed element stays removed, and the removal does not affect the new one.
    for host in (a, b):
        assert set(host.channel("things", OrSet).value) == {"y"}


def test_recovery_survives_a_link_failure() -> None:
    cluster = Cluster(seed=10)
    a, b = cluster.add_many(2)
    b.connect(a)
    cluster.run_until(cluster.meshed, within_s=5)
    write(a, "before")
    cluster.run_for(1)

    def at_b() -> Fragment | None:
        return b.engine.gossip.replica.get(ChannelId("things", OrSet.name), a.name)

    known = at_b()
    a.crash()
    a.disk.journal = type(a.disk.journal)()
    a.start()
    write(a, "after")
    cluster.run_until(lambda: at_b() is not known, within_s=10)
    # Worst case: the only peer that holds the lost data has just accepted the new fragment.
    cluster.reset(a, b)
    converge(cluster)
    assert has_converged(cluster, "before", "after")


def test_clean_restart_triggers_no_rewrite() -> None:
    cluster = Cluster(seed=8)
    a, b = cluster.add_many(2)
    b.connect(a)
    cluster.run_until(cluster.meshed, within_s=5)
    write(a, "x")
    cluster.run_for(1)
    a.restart()
    cluster.run_until(cluster.meshed, within_s=10)
    write(a, "y")
    converge(cluster)
    assert has_converged(cluster, "x", "y")
    assert a.engine.local_state.superseded_counts.total() == 0


@pytest.mark.slow
def test_remote_state_is_persisted_despite_continuous_local_writes() -> None:
    cluster = Cluster(seed=9)
    a, b = cluster.add_many(2)
    b.connect(a)
    cluster.run_until(cluster.meshed, within_s=5)
    write(b, "theirs")
    cluster.run_for(1)
    # A local write is always pending, so the journal is never idle.
    for number in range(400):
        a.update(a.channel("busy", OrSet), OrSet.add, str(number))
        cluster.run_for(0.1)
    records = a.disk.journal.records()
    assert any(b"theirs" in record for record in records)


def test_received_policies_and_services_survive_a_crash_soon_after() -> None:
    cluster = Cluster(seed=5)
    a, b = cluster.add_many(2)
    b.connect(a)
    cluster.run_until(cluster.meshed, within_s=5)
    for channel in (POLICIES, SERVICES):
        a.update(a.channel(channel.name, RecordMap), RecordMap.write, {"db": b"x"}, ())
        cluster.run_for(0.1)
    cluster.run_for(2)
    a.crash()
    restart_with_disk(b, b.disk)
    for channel in (POLICIES, SERVICES):
        assert b.channel(channel.name, RecordMap).value.records == {"db": b"x"}


def test_only_soft_state_is_published_without_the_disk_and_is_persisted_later() -> None:
    cluster = Cluster(seed=5)
    a, b = cluster.add_many(2)
    b.connect(a)
    cluster.run_until(cluster.meshed, within_s=5)
    a.channel("things", OrSet).is_soft_state = True
    a.disk.journal.disk_full = True
    write(a, "refused")
    cluster.run_for(2)
    assert read_values(a) == read_values(b) == ({"refused"}, {}, 0)
    a.disk.journal.disk_full = False
    a.update(a.channel("count", Counter), Counter.add, 1)
    cluster.run_for(2)
    b.crash()
    restart_with_disk(a, a.disk)
    assert read_values(a) == ({"refused"}, {}, 1)
