"""Leases outlive the hosts that started them, and many dead hosts cause little work."""

from unittest.mock import patch

import pytest

from meshnet.core.discovery.dial_queue import MAX_DIALS, UNREACHABLE_INTERVAL_S
from meshnet.core.engine.diagnostics import find_troubles
from meshnet.core.engine.symptoms import Symptoms
from meshnet.core.gossip.state.fragments import sign_fragment
from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.core.membership import manager
from meshnet.core.membership.manager import AbsenceExchange
from meshnet.core.topology.records import MANY_CHANNELS, TOPOLOGY, Description, build_record_entries
from meshnet.ids import Endpoint, PeerName
from meshnet.testing import Cluster, Host
from meshnet.troubles import MAX_OF_SOURCE, MORE
from meshnet.wire.identity import Identity


def join(contact: Host, nickname: str) -> Host:
    host = contact.cluster.add(nickname, discovery=False)
    host.connect(contact)
    contact.cluster.run_for(15)
    return host


def get_age_s(host: Host, dead: Host) -> float:
    return host.engine.membership.leases.durations(host.cluster.now)[dead.name]


@pytest.mark.parametrize("restarts", [False, True])
def test_lease_expires_although_no_host_lives_that_long(restarts: bool) -> None:
    cluster = Cluster(config={"peer_lease_s": 150.0})
    dead = cluster.add("dead", discovery=False)
    host = join(dead, "first")
    dead.crash()
    for number in range(3):
        cluster.run_for(30)
        if restarts:
            host.stop()
            host.start()
        former, host = host, join(host, f"newcomer{number}")
        former.crash()
    assert get_age_s(host, dead) == pytest.approx(135, abs=5)
    cluster.run_for(60)
    assert dead.name not in host.engine.parts.records


def test_isolated_peer_does_not_shorten_the_lease_of_a_recently_seen_host() -> None:
    cluster = Cluster()
    witness = cluster.add("witness", discovery=False)
    dead, isolated = join(witness, "dead"), join(witness, "isolated")
    cluster.run_for(60)
    cluster.cut(isolated, witness)
    cluster.cut(isolated, dead)
    cluster.run_for(150)
    misled = join(isolated, "misled")
    assert get_age_s(misled, dead) > 120
    dead.crash()
    cluster.run_for(1)
    cluster.mend()
    cluster.run_for(30)
    for host in (witness, isolated, misled):
        assert get_age_s(host, dead) == pytest.approx(31, abs=5)
    with patch.object(AbsenceExchange, "receive") as receive:
        cluster.run_for(30)
    receive.assert_not_called()


def publish_dead_host(host: Host, number: int) -> PeerName:
    identity = Identity.of_seed(number.to_bytes(32))
    description = Description(
        "dead", 1376, MANY_CHANNELS, 1, (Endpoint(host.address.host, 10000 + number),)
    )
    tree = MerkleTree.from_entries(build_record_entries(description, {host.name: 100}).items())
    network_id = host.engine.config.network_id
    fragment = sign_fragment(identity, network_id, TOPOLOGY, tree, incarnation=1, sequence=1)
    host.engine.gossip.publish(TOPOLOGY, fragment)
    return identity.name


@pytest.mark.slow
def test_work_does_not_grow_with_the_dead_hosts() -> None:
    cluster = Cluster()
    holder, newcomer = cluster.add("holder", discovery=False), cluster.add("newcomer")
    dead = [publish_dead_host(holder, number) for number in range(300)]
    newcomer.connect(holder)
    engine = newcomer.engine
    cluster.run_for(60)
    dials = sum(target.dials for target in engine.parts.targets)
    assert 0 < dials <= MAX_DIALS + 2 * 60 / UNREACHABLE_INTERVAL_S

    troubles = find_troubles(engine.parts, Symptoms(), cluster.now)
    assert {each.id for each in troubles} == {"peer-lost", MORE}
    assert len(troubles) <= MAX_OF_SOURCE
    assert len(engine.reports.connections(5)) == 1 + 5
    assert len(engine.reports.connections()) == 1 + len(dead)
    assert engine.reports.explain(dead[0], cluster.now)["connection"] is not None

    with patch.object(manager, "find_present_peers", wraps=manager.find_present_peers) as search:
        for peer in dead:
            engine.remove_peer(peer, cluster.now)
    assert search.call_count <= 1
