"""Configured targets on a running engine: forgetting them, reporting them, and the link limit."""

from typing import Any

from meshnet.errors import CloseCode
from meshnet.events import LinkEstablished, LinkLost, LinkRefused
from meshnet.report import TargetReport
from meshnet.testing import Cluster, Host
from support.scripted_peer import ScriptedPeer, create_engine


def forget(host: Host, other: Host) -> bool:
    known = host.engine.forget(other.address.host, other.address.port, host.cluster.now)
    host.drain()
    return known


def get_targets(host: Host) -> list[TargetReport]:
    return host.engine.reports.targets(host.cluster.now)


def pair(**config: Any) -> tuple[Cluster, Host, Host]:
    """Return a cluster in which ``a`` has dialled ``b``; ``config`` applies to both."""
    cluster = Cluster(seed=3)
    a, b = cluster.add("a", **config), cluster.add("b", **config)
    a.connect(b)
    cluster.run_until(cluster.meshed, within_s=2)
    cluster.run_for(1)
    return cluster, a, b


# Forgetting.


def test_forgetting_an_address_closes_its_link_and_stops_dialling() -> None:
    cluster, a, b = pair(discovery=False)
    assert forget(a, b)
    cluster.run_for(30)
    assert get_targets(a) == []
    assert [event.reason for event in a.events_of(LinkLost)] == ["forgotten"]
    assert len(b.events_of(LinkLost)) == 1
    assert (a.peers, b.peers) == (set(), set())


def test_forget_keeps_the_link_to_a_discovered_peer() -> None:
    cluster, a, b = pair()
    assert forget(a, b)
    cluster.run_for(30)
    assert [row["given"] for row in get_targets(a)] == [False]
    assert a.events_of(LinkLost) == []
    assert a.peers == {b.name}


def test_forget_keeps_an_inbound_link() -> None:
    cluster = Cluster(seed=3)
    a, b = cluster.add("a", discovery=False), cluster.add("b", discovery=False)
    b.connect(a)
    cluster.run_until(cluster.meshed, within_s=2)
    a.connect(b)
    cluster.run_for(2)
    assert len([link for link in a.events_of(LinkEstablished) if not link.outbound]) == 1
    assert forget(a, b)
    cluster.run_for(5)
    assert a.peers == {b.name}


def test_forget_returns_false_for_an_unconfigured_address() -> None:
    _, a, b = pair()
    assert not forget(b, a)  # Discovered, not configured.
    assert forget(a, b)
    assert not forget(a, b)


def test_address_forgotten_during_the_dial_gets_no_link() -> None:
    cluster = Cluster(seed=3)
    a, b = cluster.add("a", discovery=False), cluster.add("b", discovery=False)
    a.connect(b)
    assert forget(a, b)
    cluster.run_for(5)
    assert a.events_of(LinkEstablished) + b.events_of(LinkEstablished) == []


def test_address_forgotten_during_the_handshake_gets_no_link() -> None:
    guest = ScriptedPeer(create_engine())
    guest.engine.connect(guest.at.host, guest.at.port, guest.now)
    guest.drain()
    guest.engine.link_opened(guest.link, guest.at, guest.dials[0].target_id, guest.now)
    assert guest.engine.forget(guest.at.host, guest.at.port, guest.now)
    guest.drain()
    assert guest.closed()


# The list of targets.


def test_targets_are_reported_with_their_last_result() -> None:
    cluster, a, b = pair(discovery=False)
    [row] = get_targets(a)
    assert (row["state"], row["given"], row["nickname"]) == ("established", True, "b")
    assert (row["next_try_s"], row["reason"]) == (None, "")
    b.crash()
    cluster.run_until(lambda: get_targets(a)[0]["failures"] == 2, within_s=5)
    [row] = get_targets(a)
    assert (row["state"], row["address"]) == ("retrying", str(b.address))
    assert row["reason"] == "connection refused"
    assert row["next_try_s"] is not None
    assert 0 <= row["next_try_s"] < 5


def test_inbound_link_resets_the_reported_failures() -> None:
    cluster, a, b = pair(discovery=False)
    b.crash()
    cluster.run_until(lambda: get_targets(a)[0]["failures"] > 4, within_s=30)
    b.start()
    b.connect(a)
    cluster.run_until(lambda: get_targets(a)[0]["state"] == "established", within_s=1)
    assert get_targets(a)[0]["failures"] == 0
    cluster.run_for(0.01)
    assert [link.outbound for link in a.events_of(LinkEstablished)] == [True, False]


def test_targets_list_all_addresses_with_configured_ones_first() -> None:
    cluster = Cluster(seed=3)
    a, b, c = (cluster.add(name) for name in "abc")
    for host in (a, b):
        c.connect(host)
    cluster.run_until(cluster.meshed, within_s=5)
    assert [row["given"] for row in get_targets(c)] == [True, True, False, False]
    assert {row["peer"] for row in get_targets(a)} == {str(b.name), str(c.name)}
    assert {address for row in get_targets(a) for address in row["addresses"]} == {
        str(b.address),
        str(c.address),
    }


# The link limit.


def build_star(count: int, limit: int) -> tuple[Cluster, Host, list[Host]]:
    """Return one host with a link limit, and ``count`` hosts that dial it."""
    cluster = Cluster(seed=3)
    full = cluster.add("full", conn_limit=limit, discovery=False)
    others = [cluster.add(f"other{n}", discovery=False) for n in range(count)]
    for other in others:
        other.connect(full)
    cluster.run_for(3)
    return cluster, full, others


def test_links_beyond_the_limit_are_rejected_and_reported_at_both_ends() -> None:
    _, full, others = build_star(4, limit=3)
    [refused] = full.events_of(LinkRefused)
    assert (refused.code, refused.by_peer) == (CloseCode.TOO_MANY_LINKS, False)
    assert "too many links" in refused.reason
    [rejected] = [other for other in others if not other.peers]
    assert get_targets(rejected)[0]["state"] == "failed"
    assert "too many links" in get_targets(rejected)[0]["reason"]


def test_rejected_peer_connects_once_a_slot_is_free() -> None:
    cluster, full, others = build_star(4, limit=3)
    [rejected] = [other for other in others if not other.peers]
    next(other for other in others if other.peers).stop()
    cluster.run_until(lambda: rejected.peers == {full.name}, within_s=40)


def test_linked_peer_can_reconnect_at_the_limit() -> None:
    cluster, full, others = build_star(3, limit=3)
    others[0].crash(silent=True)
    others[0].start()
    cluster.run_until(lambda: others[0].peers == {full.name}, within_s=3)


def test_engine_at_its_limit_does_not_dial_and_reports_why() -> None:
    cluster, full, others = build_star(3, limit=3)
    for other in others:
        full.connect(other)
    cluster.run_for(1)
    late = cluster.add("late")
    full.connect(late)
    cluster.run_for(10)
    assert late.events_of(LinkEstablished) == []
    [row] = [row for row in get_targets(full) if str(late.address) in row["addresses"]]
    assert "3 links" in row["reason"]
    assert "--conn-limit" in row["reason"]
    others[0].stop()
    cluster.run_until(lambda: late.peers == {full.name}, within_s=5)


def test_unauthenticated_connections_do_not_use_link_slots() -> None:
    cluster, full, others = build_star(2, limit=3)
    for number in range(10):
        full.engine.link_opened(1000 + number, others[0].address, None, cluster.now)
    late = cluster.add("late")
    late.connect(full)
    cluster.run_until(lambda: late.peers == {full.name}, within_s=3)
