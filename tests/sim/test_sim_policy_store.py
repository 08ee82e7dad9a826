"""Policies survive partitions, restarts and the removal of hosts, and none is resurrected."""

import random
from typing import NamedTuple

import pytest

from meshnet.crdt.record_map import RecordMap
from meshnet.ids import POLICIES
from meshnet.testing import Cluster, Host
from support.clusters import remove_peer
from support.matrix import seeds

LEASE_S = 40.0
NAMES = ("db", "web", "api")


class Write(NamedTuple):
    """One put or removal of a policy, with the earlier writes of that policy that it replaces."""

    author: str
    number: int
    name: str
    value: bytes | None
    replaces: frozenset[int]


class Model:
    """The history of all writes, from which it derives what each host may show.

    Every update also stores its number under the key ``log/AUTHOR``. A host's records thus reveal
    which writes it has received, independently of the versions that `RecordMap` keeps.
    """

    def __init__(self) -> None:
        self.writes: list[Write] = []
        self._received: dict[str, set[int]] = {}

    def list_received(self, host: Host) -> list[Write]:
        records = get_records(host)
        return [w for w in self.writes if w.number <= int(records.get(f"log/{w.author}", -1))]

    def write(self, host: Host, name: str, *, is_removal: bool) -> None:
        number = len(self.writes)
        seen = [write for write in self.list_received(host) if write.name == name]
        replaces = frozenset().union(*({write.number, *write.replaces} for write in seen))
        value = None if is_removal else b"version %d" % number
        self.writes.append(Write(host.nickname, number, name, value, replaces))
        put = {f"log/{host.nickname}": b"%d" % number} | ({} if value is None else {name: value})
        write(host, put, [name] if is_removal else [])

    def check(self, host: Host) -> None:
        if host.channel(POLICIES.name, RecordMap).is_behind:
            return
        received = self.list_received(host)
        numbers = {write.number for write in received}
        assert numbers >= self._received.get(host.life, set()), f"{host} has lost a write"
        self._received[host.life] = numbers
        replaced = frozenset().union(*(write.replaces for write in received))
        for name in NAMES:
            live = {w.value for w in received if w.name == name and w.number not in replaced}
            assert get_records(host).get(name) in (live - {None} or {None}), (host, name)


def get_records(host: Host) -> dict[str, bytes]:
    return host.channel(POLICIES.name, RecordMap).value.records


def write(host: Host, put: dict[str, bytes], remove: list[str]) -> None:
    channel = host.channel(POLICIES.name, RecordMap)
    ticket = host.update(channel, RecordMap.write, put, remove)
    host.cluster.run_until(lambda: channel.kept >= ticket, within_s=1.0)


def build_cluster(count: int, seed: int) -> Cluster:
    cluster = Cluster(seed=seed)
    for number in range(count):
        host = cluster.add(f"host{number}", peer_lease_s=LEASE_S)
        for other in cluster.hosts[:-1]:
            host.connect(other)
    cluster.run_until(cluster.meshed, within_s=5.0)
    return cluster


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1))
def test_every_host_shows_exactly_the_writes_that_are_not_replaced(seed: int) -> None:
    cluster, model, rng = build_cluster(4, seed), Model(), random.Random(seed)
    hosts = cluster.hosts

    def check_all() -> bool:
        for host in hosts:
            if host.up:
                model.check(host)
        return False

    def run_checked(duration_s: float) -> None:
        end = cluster.now + duration_s
        cluster.clock.call_at(end, lambda: None)
        cluster.run_until(lambda: check_all() or cluster.now >= end, within_s=duration_s + 1)

    for _ in range(50):
        host, draw = rng.choice(hosts), rng.random()
        if not host.up:
            host.start()
        elif draw < 0.5:
            name = rng.choice(NAMES)
            model.write(host, name, is_removal=name in get_records(host) and rng.random() < 0.4)
        elif draw < 0.6:
            cluster.partition(rng.sample(hosts, rng.randint(1, 2)))
        elif draw < 0.7:
            cluster.mend()
        elif draw < 0.8:
            rng.choice((host.crash, host.stop))()
        else:
            for other in hosts:
                if not host.engine.membership.is_alive(other.name) and other is not host:
                    remove_peer(host, other.name, data=True)
        run_checked(rng.choice((0.001, 0.001, 0.05, 0.5, 8.0)))
    cluster.mend()
    for host in hosts:
        if not host.up:
            host.start()
    cluster.run_until(
        lambda: check_all() or all(model.list_received(host) == model.writes for host in hosts),
        within_s=300.0,
    )
    assert all(get_records(host) == get_records(hosts[0]) for host in hosts)


@pytest.mark.parametrize("departure", ["rmpeer --data", "reset", "lease"])
def test_a_new_host_receives_the_writes_of_a_departed_one(departure: str) -> None:
    cluster = build_cluster(2, seed=1)
    survivor, author = cluster.hosts
    write(survivor, {"replaced": b"old", "deleted": b"old"}, [])
    cluster.run_for(1.0)
    write(author, {"added": b"new", "replaced": b"new"}, ["deleted"])
    cluster.run_for(1.0)
    if departure == "reset":
        author.engine.leave(cluster.now)
        author.drain()
    author.crash()
    cluster.run_for(2 * LEASE_S if departure == "lease" else 1.0)
    if departure == "rmpeer --data":
        remove_peer(survivor, author.name, data=True)
    assert author.name not in survivor.engine.views.nicknames()
    survivor.stop()
    survivor.start()
    newcomer = cluster.add("newcomer")
    newcomer.connect(survivor)
    cluster.run_until(lambda: newcomer.engine.gossip.has_synced, within_s=5.0)
    assert get_records(newcomer) == get_records(survivor) == {"added": b"new", "replaced": b"new"}


def test_a_host_that_removed_all_others_brings_no_old_policy_back() -> None:
    cluster = build_cluster(3, seed=2)
    loner, editor, survivor = cluster.hosts
    write(loner, {"replaced": b"old", "deleted": b"old"}, [])
    write(editor, {"deleted too": b"old", "kept": b"old"}, [])
    cluster.run_for(1.0)
    before = dict(get_records(loner))
    cluster.partition([loner])
    write(editor, {"replaced": b"new"}, ["deleted", "deleted too"])
    cluster.run_for(1.0)
    editor.crash()
    cluster.run_for(3 * LEASE_S)
    assert list(loner.engine.views.nicknames()) == [loner.name]
    for at, peer in (loner, editor), (loner, survivor), (survivor, editor), (survivor, loner):
        remove_peer(at, peer.name, data=True)
    cluster.run_for(1.0)
    assert get_records(loner) == before
    cluster.mend()
    expected = {"replaced": b"new", "kept": b"old"}

    def has_converged() -> bool:
        assert get_records(survivor) == expected
        return get_records(loner) == expected

    cluster.run_until(has_converged, within_s=300.0)
