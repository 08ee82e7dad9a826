"""Multiple PSKs: the first is offered, all are accepted, and they can change at run time."""

import itertools

import pytest

from meshnet.errors import CloseCode
from meshnet.events import LinkLost, LinkRefused, SessionLost
from meshnet.testing import Cluster, Host
from meshnet.wire.key_lifetime import REKEY_AFTER_S
from support.samples import BROADCAST, ethernet, mac

ONE, TWO, THREE = (bytes((number,)) * 32 for number in (1, 2, 3))
SETS = [sets for size in (1, 2) for sets in itertools.permutations((ONE, TWO), size)]


def with_psks(cluster: Cluster, name: str, psks: tuple[bytes, ...]) -> Host:
    return cluster.add(name, psk=psks[0], other_psks=psks[1:])


@pytest.mark.parametrize("dialler", SETS, ids=repr)
@pytest.mark.parametrize("listener", SETS, ids=repr)
def test_peers_connect_if_the_listener_accepts_the_diallers_psk(
    dialler: tuple[bytes, ...], listener: tuple[bytes, ...]
) -> None:
    cluster = Cluster()
    a, b = with_psks(cluster, "a", listener), with_psks(cluster, "b", dialler)
    b.connect(a)
    if dialler[0] not in listener:
        cluster.run_for(2.0)
        assert [event.code for event in b.events_of(LinkRefused)][:1] == [CloseCode.WRONG_PASSWORD]
        assert not b.peers
    else:
        # If the dialler's session handshake fails on the PSK, the listener's succeeds.
        cluster.run_until(cluster.meshed, within_s=5.0)


@pytest.mark.slow
def test_three_step_psk_rotation_loses_no_traffic() -> None:
    cluster = Cluster(jitter_s=0.01)
    hosts = [with_psks(cluster, name, (ONE,)) for name in "abc"]
    for host in hosts[1:]:
        host.connect(hosts[0])
    cluster.run_until(cluster.meshed, within_s=5.0)
    cluster.run_for(1.0)
    sent = 0
    for psks in ((ONE, TWO), (TWO, ONE), (TWO,)):
        for host in hosts:
            host.engine.set_psks(psks, cluster.now)
            # Long enough for every link and session to rekey between steps.
            for _ in range(70):
                hosts[0].send(ethernet(BROADCAST, mac(1), sent.to_bytes(4, "big")))
                sent += 1
                cluster.run_for(REKEY_AFTER_S / 50)
    cluster.run_for(1.0)
    for host in hosts[1:]:
        assert len(host.frames) == sent
    for host in hosts:
        assert host.events_of(SessionLost) == []
        assert host.events_of(LinkLost) == []
        assert host.engine.counters.drops == {}
    late = with_psks(cluster, "late", (TWO,))
    late.connect(hosts[0])
    cluster.run_until(cluster.meshed, within_s=5.0)
    old = with_psks(cluster, "old", (ONE,))
    old.connect(hosts[0])
    cluster.run_for(2.0)
    assert not old.peers


@pytest.mark.slow
def test_peer_with_only_a_removed_psk_is_excluded_within_three_minutes() -> None:
    cluster = Cluster()
    hosts = [with_psks(cluster, name, (ONE, TWO)) for name in "ab"]
    left = with_psks(cluster, "left", (ONE,))
    for host in (hosts[1], left):
        host.connect(hosts[0])
    cluster.run_until(cluster.meshed, within_s=5.0)
    for host in hosts:
        host.engine.set_psks((TWO,), cluster.now)
    cluster.run_for(185.0)
    assert not left.peers
    assert hosts[0].peers == {hosts[1].name}
    assert hosts[1].peers == {hosts[0].name}
    reasons = {event.code for event in left.events_of(LinkRefused)}
    assert reasons == {CloseCode.WRONG_PASSWORD}


def test_rejected_peer_joins_immediately_once_it_has_the_right_psk() -> None:
    cluster = Cluster()
    a, b = with_psks(cluster, "a", (ONE,)), with_psks(cluster, "b", (TWO,))
    b.connect(a)
    cluster.run_for(2.0)
    assert b.events_of(LinkRefused)
    b.engine.set_psks((ONE,), cluster.now)
    b.drain()
    cluster.run_until(cluster.meshed, within_s=1.0)


def test_unshared_extra_psk_has_no_effect() -> None:
    cluster = Cluster()
    a = with_psks(cluster, "a", (ONE, THREE, TWO))
    b = with_psks(cluster, "b", (TWO, ONE))
    a.connect(b)
    cluster.run_until(cluster.meshed, within_s=2.0)
