"""Every cause of `meshnet explain`, reproduced with simulated peers."""

import itertools
from collections.abc import Callable
from typing import Any

import pytest

from meshnet.core.engine.explain import explain_routes
from meshnet.core.fastpath.manager import FastPaths
from meshnet.core.roster.rules import Roster
from meshnet.core.sessions.failure_detector import LOST_IDLE_S
from meshnet.core.sessions.prober import KEEPALIVE_LATE_FALLBACK_S, KEEPALIVE_S
from meshnet.ids import Endpoint
from meshnet.report import CauseReport, ExplainCause, Explanation, RouteNote
from meshnet.testing import Cluster, Host, Nat, NatRule
from meshnet.testing.sim.connections import DIAL_TIMEOUT_S
from meshnet.wire.identity import Identity
from meshnet.wire.roster import Lock, Promotion, sign_record
from meshnet.wire.roster_messages import sign_join
from meshnet.wire.tokens import Token
from support.samples import OTHER_PSK
from support.traffic import explain

Case = Callable[[Cluster], Explanation]


def explain_address(host: Host, other: Host) -> Explanation:
    at = other.address
    found = host.engine.reports.explain_address(at.host, at.port, host.cluster.now)
    assert found is not None
    return found


def get_state(host: Host, other: Host) -> str:
    connection = explain_address(host, other)["connection"]
    assert connection is not None
    return connection["state"]


def pair(cluster: Cluster, **config: Any) -> tuple[Host, Host]:
    """Return two hosts; the first dials the second, which has ``config``."""
    a, b = cluster.add("a"), cluster.add("b", **config)
    a.connect(b)
    return a, b


def meshed_pair(cluster: Cluster, **config: Any) -> tuple[Host, Host]:
    a, b = pair(cluster, **config)
    cluster.run_until(cluster.meshed, within_s=2)
    cluster.run_for(1)
    return a, b


def build_line(cluster: Cluster, **config: Any) -> tuple[Host, Host, Host]:
    """Return hosts a, b and c, where a reaches c only via b; ``config`` applies to c."""
    a, b, c = cluster.add("a"), cluster.add("b"), cluster.add("c", **config)
    cluster.cut(a, c)
    a.connect(b)
    c.connect(b)
    return a, b, c


def block_udp(cluster: Cluster) -> None:
    """Block UDP but not TCP."""
    cluster.datagram_filter = lambda _source, _to, _data: False


def direct(cluster: Cluster) -> Explanation:
    return explain(*meshed_pair(cluster))


def over_tcp(cluster: Cluster, **config: Any) -> Explanation:
    block_udp(cluster)
    hosts = pair(cluster, **config)
    cluster.run_for(10)
    return explain(*hosts)


def behind_nats(cluster: Cluster, mapping=NatRule.ENDPOINT_INDEPENDENT, **config) -> Explanation:
    hub, *hosts = cluster.add("hub"), cluster.add("a"), cluster.add("b", **config)
    for number, host in enumerate(hosts, start=1):
        cluster.put_behind(Nat(f"203.0.113.{number}", mapping), host)
        host.connect(hub)
    cluster.run_for(5)
    return explain(*hosts)


def without_direct_path(cluster: Cluster, hub: Host, one: Host, other: Host) -> Explanation:
    """Relay two hosts through a hub, and check that both ends give the same reason."""
    cluster.cut(one, other)
    one.connect(hub)
    other.connect(hub)
    cluster.run_for(15)
    assert names(explain(one, other)["causes"]) == names(explain(other, one)["causes"])
    return explain(one, other)


def behind_one_nat(cluster: Cluster) -> Explanation:
    hub, one, other = cluster.add_many(3)
    cluster.put_behind(Nat("203.0.113.1"), one, other)
    return without_direct_path(cluster, hub, one, other)


def behind_firewalls(cluster: Cluster) -> Explanation:
    hub, one, other = cluster.add_many(3)
    cluster.put_behind(Nat("203.0.113.1"), one)
    cluster.put_behind(Nat("203.0.113.2"), other)
    return without_direct_path(cluster, hub, one, other)


def without_observer(cluster: Cluster) -> Explanation:
    # The hub shares a private network with one host, and so sees it untranslated.
    hub, one, other = cluster.add_many(3)
    cluster.put_behind(Nat("203.0.113.2"), other)
    return without_direct_path(cluster, hub, one, other)


def with_other_ip_version(cluster: Cluster) -> Explanation:
    hub, one, other = cluster.add_many(3)
    cluster.move(other, Endpoint("2001:db8::3", 6783), noticed=True)
    return without_direct_path(cluster, hub, one, other)


def relayed(cluster: Cluster) -> Explanation:
    a, _, c = build_line(cluster)
    cluster.run_until(cluster.meshed, within_s=5)
    cluster.run_for(DIAL_TIMEOUT_S)
    return explain(a, c)


def on_demand(cluster: Cluster) -> Explanation:
    hosts = [cluster.add(f"host{number}", degree=1) for number in range(3)]
    cluster.cut(hosts[0], hosts[2])
    for one, other in itertools.pairwise(hosts):
        one.connect(other)
    cluster.run_for(2)
    return explain(hosts[0], hosts[2])


def dialling(cluster: Cluster) -> Explanation:
    return explain_address(*pair(cluster))


def dial_failed(cluster: Cluster) -> Explanation:
    a, b = pair(cluster)
    b.crash()
    cluster.run_for(0.1)
    return explain_address(a, b)


def dial_failed_and_retried(cluster: Cluster) -> Explanation:
    a, b = pair(cluster)
    b.crash(silent=True)
    cluster.run_until(lambda: get_state(a, b) == "retrying", within_s=2 * DIAL_TIMEOUT_S)
    first = explain_address(a, b)
    cluster.run_until(lambda: get_state(a, b) == "connecting", within_s=5)
    again = explain_address(a, b)
    assert names(again["causes"]) == names(first["causes"])
    assert again["causes"][0]["text"].endswith(f"(retrying at {b.address})")
    return again


def own_address(cluster: Cluster) -> Explanation:
    a = cluster.add("a")
    a.connect(a)
    cluster.run_for(1)
    explained = explain_address(a, a)
    assert (explained["peer"], explained["nickname"]) == (str(a.name), "a")
    return explained


def link_refused(cluster: Cluster) -> Explanation:
    a, b = pair(cluster, psk=OTHER_PSK)
    cluster.run_for(1)
    return explain_address(a, b)


def explain_outsider(cluster: Cluster, seed: bytes | None) -> Explanation:
    """Explain a dial to a locked mesh, with the token of an unknown invitation or without one."""
    outsider, admin = cluster.add("outsider"), cluster.add("admin")
    key = Identity.of_seed(bytes(32))
    owner, roster = key.public_key, Roster(key.public_key, admin.name)
    roster.merge(sign_record(key, owner, body) for body in (Promotion(admin.name, "admin"), Lock()))
    admin.engine.use_roster(roster, cluster.now)
    join = seed and sign_join(Token(owner, seed), outsider.name, "outsider")
    outsider.engine.use_roster(Roster(owner, outsider.name), cluster.now, join)
    outsider.connect(admin)
    cluster.run_for(1)
    return explain_address(outsider, admin)


def link_refused_as_too_many(cluster: Cluster) -> Explanation:
    a, b = cluster.add("a"), cluster.add("b", conn_limit=1)
    c = cluster.add("c")
    for host in (a, c):
        host.connect(b)
        cluster.run_for(1)
    explained = explain(c, b)
    assert "--conn-limit" in explained["causes"][-1]["text"]
    return explained


def link_lost(cluster: Cluster) -> Explanation:
    a, b = meshed_pair(cluster)
    b.crash()
    cluster.run_until(lambda: not a.engine.routes(), within_s=1)
    return explain(a, b)


def conn_limit(cluster: Cluster) -> Explanation:
    a = cluster.add("a", conn_limit=1)
    b, c = cluster.add("b"), cluster.add("c")
    a.connect(b)
    cluster.run_for(1)
    a.connect(c)
    explained = explain_address(a, c)
    assert "--conn-limit" in explained["causes"][0]["text"]
    return explained


def not_needed(cluster: Cluster) -> Explanation:
    """Build six peers on two rings, so that each has at most four neighbours."""
    hosts = [cluster.add(f"host{number}", degree=4) for number in range(6)]
    for host in hosts[1:]:
        host.connect(hosts[0])
    cluster.run_until(lambda: all(len(host.engine.routes()) == 5 for host in hosts), within_s=5)
    cluster.run_for(2)
    one, other = next(
        (one, other)
        for one in hosts
        for other in hosts
        if other is not one and other.name not in one.engine.links.by_peer
    )
    [row] = [row for row in one.engine.reports.targets(cluster.now) if row["state"] == "resting"]
    assert (row["peer"], row["next_try_s"]) == (str(other.name), None)
    assert "--degree" in row["reason"]
    return explain(one, other)


def not_dialled(cluster: Cluster) -> Explanation:
    a, b = cluster.add("a", discovery=False), cluster.add("b", discovery=False)
    c = cluster.add("c", discovery=False)
    a.connect(b)
    c.connect(b)
    cluster.run_until(cluster.meshed, within_s=5)
    return explain(a, c)


def no_address(cluster: Cluster) -> Explanation:
    a, _, c = build_line(cluster, endpoints=())
    cluster.run_until(cluster.meshed, within_s=5)
    return explain(a, c)


def no_route(cluster: Cluster) -> Explanation:
    a, b, c = build_line(cluster)
    cluster.run_until(cluster.meshed, within_s=5)
    b.crash()
    cluster.run_for(15)
    return explain(a, c)


def peer_left(cluster: Cluster) -> Explanation:
    a, b = meshed_pair(cluster)
    b.stop()
    b.up = False
    cluster.run_for(1)
    return explain(a, b)


def session_starting(cluster: Cluster) -> Explanation:
    block_udp(cluster)
    a, b = pair(cluster)
    cluster.run_until(lambda: bool(a.engine.routes()), within_s=1)
    return explain(a, b)


def no_udp_answer(cluster: Cluster) -> Explanation:
    block_udp(cluster)
    a, b = pair(cluster)
    cluster.run_for(3)
    return explain(a, b)


def no_udp_answer_though_relayed(cluster: Cluster) -> Explanation:
    a, _, c = build_line(cluster)
    cluster.run_for(30)
    explained = explain(a, c)
    assert ExplainCause.RELAYED in names(explained["causes"])
    assert {"address": str(c.address), "transport": "udp", "result": "no answer"} in explained[
        "attempts"
    ]
    return explained


def probes_lost(cluster: Cluster) -> Explanation:
    a, b = meshed_pair(cluster)
    block_udp(cluster)
    cluster.run_until(
        lambda: not a.peers, within_s=KEEPALIVE_S + KEEPALIVE_LATE_FALLBACK_S + LOST_IDLE_S + 0.5
    )
    return explain(a, b)


def probe_loss(cluster: Cluster) -> Explanation:
    a, b = meshed_pair(cluster)
    cluster.impair(loss=0.2)
    cluster.run_for(30 * KEEPALIVE_S)
    return explain(a, b)


def not_offloaded(cluster: Cluster) -> Explanation:
    a, b = meshed_pair(cluster)
    data_path = a.engine.data_path
    data_path.receiver.fast_paths = FastPaths(
        a.name,
        data_path,
        vni=1,
        port=6784,
        can_seal=False,
        any_port=True,
        rng=cluster.rng,
        now=cluster.now,
    )
    return explain(a, b)


def mtu_mismatch(cluster: Cluster) -> Explanation:
    return explain(*meshed_pair(cluster, overlay_mtu=1400))


def routed_over_the_overlay(cluster: Cluster) -> Explanation:
    a, b = meshed_pair(cluster)
    explained = explain(a, b)
    explained["causes"] += explain_routes(explained, [note(f"{b.address.host}/31")])
    return explained


def note(network: str, *, is_wrong: bool = True) -> RouteNote:
    return {"network": network, "text": f"{network} is routed oddly", "is_wrong": is_wrong}


CASES: list[tuple[ExplainCause, Case]] = [
    (ExplainCause.DIRECT, direct),
    (ExplainCause.RELAYED, relayed),
    (ExplainCause.DIALLING, dialling),
    (ExplainCause.DIAL_FAILED, dial_failed),
    (ExplainCause.DIAL_FAILED, dial_failed_and_retried),
    (ExplainCause.DIAL_FAILED, relayed),
    (ExplainCause.OWN_ADDRESS, own_address),
    (ExplainCause.LINK_REFUSED, link_refused),
    (ExplainCause.NOT_A_MEMBER, lambda cluster: explain_outsider(cluster, None)),
    (ExplainCause.JOIN_DEFERRED, lambda cluster: explain_outsider(cluster, b"s" * 32)),
    (ExplainCause.LINK_REFUSED, link_refused_as_too_many),
    (ExplainCause.LINK_LOST, link_lost),
    (ExplainCause.CONN_LIMIT, conn_limit),
    (ExplainCause.NOT_NEEDED, not_needed),
    (ExplainCause.NOT_DIALLED, not_dialled),
    (ExplainCause.NO_ADDRESS, no_address),
    (ExplainCause.NO_ROUTE, no_route),
    (ExplainCause.PEER_LEFT, peer_left),
    (ExplainCause.PEER_GONE, peer_left),
    (ExplainCause.PEER_GONE, no_route),
    (ExplainCause.ON_DEMAND, on_demand),
    (ExplainCause.SESSION_STARTING, session_starting),
    (ExplainCause.NO_UDP_ANSWER, no_udp_answer),
    (ExplainCause.NO_UDP_ANSWER, no_udp_answer_though_relayed),
    (ExplainCause.PROBES_LOST, probes_lost),
    (ExplainCause.PROBE_LOSS, probe_loss),
    (ExplainCause.FASTPATH, not_offloaded),
    (ExplainCause.ROUTE, routed_over_the_overlay),
    (ExplainCause.TCP_FALLBACK, over_tcp),
    (ExplainCause.NO_TCP_FALLBACK, lambda cluster: over_tcp(cluster, tcp_fallback=False)),
    (ExplainCause.NAT_TRAVERSED, behind_nats),
    (
        ExplainCause.NAT_INCOMPATIBLE,
        lambda cluster: behind_nats(cluster, NatRule.ADDRESS_AND_PORT_DEPENDENT),
    ),
    (ExplainCause.NAT_NOT_TRAVERSED, lambda cluster: behind_nats(cluster, nat_traversal=False)),
    (ExplainCause.NAT_NOT_TRAVERSED, behind_firewalls),
    (ExplainCause.NAT_NO_HAIRPIN, behind_one_nat),
    (ExplainCause.NAT_NO_OBSERVER, without_observer),
    (ExplainCause.NO_COMMON_IP_VERSION, with_other_ip_version),
    (ExplainCause.MTU_MISMATCH, mtu_mismatch),
]


def names(causes: list[CauseReport]) -> list[ExplainCause]:
    return [row["cause"] for row in causes]


@pytest.mark.parametrize(
    ("cause", "case"), CASES, ids=[f"{cause}-{case.__name__}" for cause, case in CASES]
)
def test_each_cause_is_reported_when_it_applies(cause: ExplainCause, case: Case) -> None:
    causes = case(Cluster(seed=7))["causes"]
    assert cause in names(causes), causes
    assert len(set(names(causes))) == len(causes)
    assert all(row["text"] and "\n" not in row["text"] for row in causes)


def test_discovery_is_not_blamed_if_another_peer_has_the_announced_address() -> None:
    def get_text(explained: Explanation) -> str:
        [row] = [row for row in explained["causes"] if row["cause"] is ExplainCause.NOT_DIALLED]
        return row["text"]

    cluster = Cluster(seed=7)
    a, b, c = build_line(cluster)
    c.engine.set_endpoints((b.address,))
    cluster.run_for(10)
    assert "discovery" not in get_text(explain(a, c))
    assert "discovery" in get_text(not_dialled(Cluster(seed=7)))


def test_every_cause_has_a_case() -> None:
    assert {cause for cause, _ in CASES} == set(ExplainCause)


def test_only_route_notes_that_cover_the_peer_are_reported() -> None:
    a, b = pair(cluster := Cluster(seed=7))
    cluster.cut(a, b)
    cluster.run_for(DIAL_TIMEOUT_S + 1)
    here, elsewhere = f"{b.address.host}/32", "2001:db8:ffff::/48"
    harmless = note(here, is_wrong=False)
    [cause] = explain_routes(explain_address(a, b), [note(here), note(elsewhere), harmless])
    assert cause["text"] == f"{here} is routed oddly; {here} is routed oddly"
    cluster.mend(a, b)
    cluster.run_until(cluster.meshed, within_s=20)
    assert explain_routes(explain(a, b), [harmless, note(elsewhere)]) == []


def test_healthy_peer_has_only_the_direct_cause() -> None:
    explained = direct(Cluster(seed=7))
    assert names(explained["causes"]) == [ExplainCause.DIRECT]
    assert explained["link"] == "up"
    assert explained["connection"] is not None
    assert explained["connection"]["state"] == "established"
    assert explained["route"] is not None
    assert explained["route"]["hops"] == 1
    results = {(row["transport"], row["result"]) for row in explained["attempts"]}
    assert results == {("tcp", "linked"), ("udp", "answered")}


@pytest.mark.parametrize("silent", [False, True], ids=["node", "host"])
def test_first_cause_for_a_dead_peer_is_no_route(silent: bool) -> None:
    cluster = Cluster(seed=7)
    a, b = meshed_pair(cluster)
    b.crash(silent=silent)
    cluster.run_until(lambda: not a.engine.routes(), within_s=20)
    for _ in range(60):
        causes = explain(a, b)["causes"]
        assert causes[0]["cause"] is ExplainCause.NO_ROUTE
        assert ExplainCause.NO_UDP_ANSWER not in names(causes)
        cluster.run_for(0.2)


def test_relayed_peer_is_explained_with_next_hop_and_hop_count() -> None:
    explained = relayed(Cluster(seed=7))
    [text] = [r["text"] for r in explained["causes"] if r["cause"] is ExplainCause.RELAYED]
    assert "via b, 2 hops" in text
    assert explained["link"] == "down"


def test_previously_working_address_is_marked_as_such() -> None:
    cluster = Cluster(seed=7)
    a, _, c = build_line(cluster)
    cluster.mend(a, c)

    def udp_result() -> str:
        rows = explain(a, c)["attempts"]
        at = (str(c.address), "udp")
        return "".join(r["result"] for r in rows if (r["address"], r["transport"]) == at)

    cluster.run_until(lambda: udp_result() == "answered", within_s=60)
    cluster.cut(a, c)
    cluster.run_until(lambda: udp_result() != "answered", within_s=30)
    assert udp_result() == "answered before"


def test_configured_and_announced_address_is_listed_once() -> None:
    cluster = Cluster(seed=7)
    a, b = meshed_pair(cluster)
    b.crash()
    cluster.run_for(60)
    at = str(b.address)

    def by_tcp() -> list[tuple[str, str]]:
        rows = explain(a, b)["attempts"]
        return [(row["address"], row["result"]) for row in rows if row["transport"] == "tcp"]

    [(address, failed)] = by_tcp()
    assert address == at
    b.start()
    b.connect(a)
    cluster.run_until(cluster.meshed, within_s=5.0)
    # The peer dialled us, so our last failed attempt is marked as stale.
    assert by_tcp() in ([(at, f"{failed}, before the link came up")], [(at, "linked")])


def test_peer_is_never_both_reachable_and_gone() -> None:
    """A relayed session outlives the last route to its peer by ten seconds."""
    cluster = Cluster(seed=7)
    a, _, c = build_line(cluster)
    cluster.run_until(cluster.meshed, within_s=5)
    cluster.run_for(DIAL_TIMEOUT_S)
    c.crash(silent=True)
    was_gone = False
    for _ in range(200):
        cluster.run_for(0.2)
        [row] = [row for row in a.engine.reports.peers(cluster.now) if row["nickname"] == "c"]
        assert not (row["reachable"] and row["gone"])
        was_gone = was_gone or row["gone"] is not None
        for connection in a.engine.reports.connections():
            if connection["nickname"] == "c" and connection["state"] == "established":
                assert row["reachable"]
    assert was_gone


def test_address_that_is_not_a_target_has_no_explanation() -> None:
    cluster = Cluster(seed=7)
    a, _ = meshed_pair(cluster)
    assert a.engine.reports.explain_address("10.9.9.9", 1, cluster.now) is None


def test_address_of_a_known_peer_is_explained_as_that_peer() -> None:
    a, b = meshed_pair(Cluster(seed=7))
    assert explain_address(a, b) == explain(a, b)
