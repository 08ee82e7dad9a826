"""Hole punching and NAT classification (wire.md section 4.5)."""

import itertools
from functools import partial

import pytest

from meshnet.core.datapath.tx import RELAY_BURST_BYTES
from meshnet.core.engine.diagnostics import find_troubles
from meshnet.core.engine.explain import has_only_data_path
from meshnet.core.engine.symptoms import Symptoms
from meshnet.core.nat.messages import Offer, Reflect, Request, pack_message
from meshnet.core.nat.puncher import LAST_STEP
from meshnet.errors import DropReason
from meshnet.events import SessionLost, SessionMoved
from meshnet.ids import Endpoint
from meshnet.testing import Cluster, Masquerade, Nat, NatRule, Transport
from meshnet.wire.datagram import DatagramType, PartType, pack_part
from support.matrix import IS_DEEP, deep_only, sample, seeds
from support.samples import ethernet, mac
from support.traffic import Conversation, explain, get_path, list_causes

pytestmark = pytest.mark.slow

NATS = {
    "full-cone": partial(Nat, filtering=NatRule.ENDPOINT_INDEPENDENT),
    "restricted": partial(Nat, filtering=NatRule.ADDRESS_DEPENDENT),
    "port-restricted": Nat,
    "masquerade": Masquerade,
    "symmetric": partial(Nat, mapping=NatRule.ADDRESS_AND_PORT_DEPENDENT),
}
PAIRS = list(itertools.product(NATS, repeat=2))
IMPOSSIBLE = [p for p in PAIRS if "symmetric" in p and not {"full-cone", "restricted"} & set(p)]
POSSIBLE = [pair for pair in PAIRS if pair not in IMPOSSIBLE]
# Each kind of NAT occurs at least once.
SAMPLED = [
    ("full-cone", "symmetric"),
    ("symmetric", "restricted"),
    ("port-restricted", "masquerade"),
]


def create_nats(*kinds: str) -> list[Nat]:
    return [NATS[kind](f"203.0.113.{number}") for number, kind in enumerate(kinds, start=1)]


def build_mesh(nats, seed: int = 1, delay_s: float = 0.01, **options):
    """Return a public hub, and a host behind each NAT that dials the hub."""
    cluster = Cluster(seed=seed, delay_s=delay_s, **options)
    hub, *hosts = cluster.add_many(1 + len(nats))
    for host, nat in zip(hosts, nats, strict=True):
        cluster.put_behind(nat, host)
        host.connect(hub)
    return hub, *hosts


def assert_kinds(one, other, kinds) -> None:
    expected = [kind.replace("masquerade", "port-restricted") for kind in kinds]
    for near, far, order in ((one, other, 1), (other, one, -1)):
        explained = explain(near, far)
        assert [explained["local_nat"]["kind"], explained["remote_nat"]["kind"]] == expected[
            ::order
        ]


def list_checks(cluster):
    packets = (each for each in cluster.trace if each.transport is Transport.UDP)
    return [each for each in packets if each.data[0] == DatagramType.CHECK]


@pytest.mark.parametrize("seed", seeds(1, first=0))
@pytest.mark.parametrize("kinds", POSSIBLE if IS_DEEP else SAMPLED, ids="/".join)
def test_path_becomes_direct_and_again_after_each_nat_forgets(kinds, seed) -> None:
    hub, one, other = build_mesh(nats := create_nats(*kinds), seed, jitter_s=0.002 * seed)
    conversation = Conversation(one, other)
    conversation.wait_for_path("direct", within_s=5.0)
    hub.cluster.run_for(6.0)
    assert_kinds(one, other, kinds)
    assert list_causes(one, other)[0] == "nat_traversed"
    for forgetting in (nats[:1], nats[1:], nats):
        conversation.run_for(1.0)
        for nat in forgetting:
            nat.rebind()
        conversation.wait_for_path("direct", within_s=10.0)
        hub.cluster.run_for(15.0)
    relayed = hub.engine.counters.datagrams_relayed
    conversation.count_lost()
    conversation.run_for(1.0)
    assert (conversation.count_lost(), hub.engine.counters.datagrams_relayed) == (0, relayed)


@pytest.mark.parametrize("kinds", sample(IMPOSSIBLE, 2), ids="/".join)
def test_incompatible_nats_stay_relayed_with_the_reason(kinds) -> None:
    hub, one, other = build_mesh(create_nats(*kinds))
    hub.cluster.run_for(5.0)
    assert_kinds(one, other, kinds)
    for near, far, public in ((one, other, "203.0.113.2:"), (other, one, "203.0.113.1:")):
        assert list_causes(near, far)[:2] == ["relayed", "nat_incompatible"]
        assert any(row["address"].startswith(public) for row in explain(near, far)["attempts"])
    hub.cluster.run_for(55.0)
    before = len(list_checks(hub.cluster))
    hub.cluster.run_for(120.0)
    assert len(list_checks(hub.cluster)) - before < 100
    Conversation(one, other).wait_for_path("relay", within_s=1.0)
    assert hub.events_of(SessionMoved) == one.events_of(SessionLost) == []


@pytest.mark.parametrize("seed", seeds(1))
def test_host_with_two_observers_classifies_its_nat_again_after_a_move(seed) -> None:
    hub, one, other = build_mesh(create_nats("port-restricted", "port-restricted"), seed)
    conversation = Conversation(one, other)
    conversation.wait_for_path("direct", within_s=5.0)
    hub.cluster.run_for(30.0)
    hub.cluster.put_behind(NATS["symmetric"]("203.0.113.77"), one)
    hub.cluster.move(one, Endpoint("10.9.9.9", 6783), noticed=True)
    conversation.run_for(20.0)
    assert_kinds(one, other, ("symmetric", "port-restricted"))
    assert list_causes(one, other)[:2] == ["relayed", "nat_incompatible"]


def test_host_classifies_its_nat_again_after_that_is_reconfigured() -> None:
    hub, one, other = build_mesh(nats := create_nats("port-restricted", "port-restricted"))
    conversation = Conversation(one, other)
    conversation.wait_for_path("direct", within_s=5.0)
    hub.cluster.run_for(30.0)
    nats[0].mapping = NatRule.ADDRESS_AND_PORT_DEPENDENT
    nats[0].rebind()
    conversation.run_for(45.0)
    assert_kinds(one, other, ("symmetric", "port-restricted"))


@deep_only(cases=["0.0", "0.3", "1.0", "1.3"])
@pytest.mark.parametrize("delay_s", [0.0, 0.3, 0.7, 1.0, 1.3])
def test_remapping_during_a_classification_causes_another(delay_s) -> None:
    hub, one, other = build_mesh(nats := create_nats("port-restricted", "port-restricted"))
    conversation, classifier = Conversation(one, other), one.engine.nat._classifier
    conversation.wait_for_path("direct", within_s=5.0)
    hub.cluster.run_for(40.0)
    nats[0].rebind()
    deadline = hub.cluster.now + 60.0
    while classifier._test is None:
        assert hub.cluster.now < deadline
        conversation.step()
    conversation.run_for(delay_s)
    nats[0].mapping = NatRule.ADDRESS_AND_PORT_DEPENDENT
    nats[0].rebind()
    conversation.run_for(50.0)
    assert_kinds(one, other, ("symmetric", "port-restricted"))


def test_inconclusive_classification_replaces_a_kind_that_it_contradicts() -> None:
    hub, one = build_mesh(nats := create_nats("symmetric"))
    hub.cluster.run_for(40.0)
    assert explain(one, hub)["local_nat"]["kind"] == "symmetric"
    nats[0].mapping = nats[0].filtering = NatRule.ENDPOINT_INDEPENDENT
    nats[0].rebind()
    hub.cluster.run_for(60.0)
    assert explain(one, hub)["local_nat"]["kind"] == "full-cone-or-restricted"


@pytest.mark.parametrize("delay_s", [0.01, 0.1])
def test_traffic_moves_from_the_relay_without_loss(delay_s) -> None:
    hub, one, other = build_mesh(create_nats("masquerade", "masquerade"), delay_s=delay_s)
    conversation = Conversation(one, other)
    hub.cluster.run_until(lambda: conversation.paths == {"relay"}, within_s=5.0)
    conversation.wait_for_path("direct", within_s=5.0)
    assert conversation.count_lost() == 0


@pytest.mark.parametrize("idle_s", sample(range(30, 52), 1))
@pytest.mark.parametrize("kind", ["port-restricted", "masquerade"])
def test_idle_host_is_reached_directly_soon_after_its_nat_forgets(kind, idle_s) -> None:
    hub, one, other = build_mesh(nats := create_nats(kind, kind))
    conversation = Conversation(one, other)
    conversation.wait_for_path("direct", within_s=5.0)
    hub.cluster.run_for(idle_s)
    nats[1].rebind()
    conversation.wait_for_path("direct", within_s=10.0)


@pytest.mark.parametrize("seed", seeds(1, first=0))
def test_distant_hosts_are_relayed_soon_after_their_route_returns(seed) -> None:
    hub, one, other = build_mesh(create_nats("symmetric", "symmetric"), seed, delay_s=0.1)
    conversation = Conversation(one, other)
    conversation.wait_for_path("relay", within_s=3.0)
    hub.cluster.partition([other])
    conversation.run_for(20.0)
    hub.cluster.mend()
    hub.cluster.run_until(lambda: other.name in one.engine.routes(), within_s=30.0)
    conversation.wait_for_path("relay", within_s=2.0)


def test_failing_attempts_pause_while_idle_and_resume_with_traffic() -> None:
    hub, one, other = build_mesh(create_nats("port-restricted", "port-restricted"))
    hub.cluster.cut(one, other)
    hub.cluster.run_for(60.0)
    checks = list_checks(hub.cluster)
    hub.cluster.run_for(120.0)
    assert list_checks(hub.cluster) == checks
    hub.cluster.mend()
    Conversation(one, other).wait_for_path("direct", within_s=30.0)


def test_masquerade_defeats_checks_with_the_default_ttl(monkeypatch) -> None:
    """This shows that the emulated masquerade has the behaviour that the TTL steps work around."""
    monkeypatch.setattr("meshnet.core.nat.puncher.STEP_TTLS", (0,) * LAST_STEP)
    hub, one, other = build_mesh(create_nats("masquerade", "masquerade"))
    hub.cluster.run_for(20.0)
    assert list_causes(one, other)[:2] == ["relayed", "nat_not_traversed"]


@pytest.mark.parametrize("hops", [(2, 2), (3, 3), (4, 4), (1, 2), (2, 1)])
def test_masquerade_beyond_the_first_hop_is_traversed(hops) -> None:
    nats = [Masquerade(f"203.0.113.{n}", hops=count) for n, count in enumerate(hops, start=1)]
    Conversation(*build_mesh(nats)[1:]).wait_for_path("direct", within_s=5.0)


@pytest.mark.parametrize("seed", seeds(1, first=0))
def test_punching_tolerates_loss(seed) -> None:
    nats = create_nats("masquerade", "masquerade")
    _, one, other = build_mesh(nats, seed, loss=0.1, jitter_s=0.02)
    Conversation(one, other).wait_for_path("direct", within_s=15.0)


@pytest.mark.parametrize("discovery", [True, False])
def test_hosts_behind_one_nat_use_their_lan_addresses(discovery) -> None:
    hub, one, other = build_mesh(create_nats("full-cone") * 2, config={"discovery": discovery})
    Conversation(one, other).wait_for_path("direct", within_s=5.0)
    hub.cluster.run_for(10.0)
    for near, far in ((one, other), (other, one)):
        assert explain(near, far)["connection"]["address"] == str(far.address)


def test_idle_path_on_a_spare_port_survives_rekeys_and_releases_the_port() -> None:
    hub, one, other = build_mesh(nats := create_nats("masquerade", "masquerade"))
    conversation = Conversation(one, other)
    conversation.wait_for_path("direct", within_s=5.0)
    nats[1].rebind()
    conversation.wait_for_path("direct", within_s=10.0)
    hub.cluster.run_for(30.0)
    one.events.clear()
    hub.cluster.run_for(400.0)
    assert (conversation.paths, one.events_of(SessionLost)) == ({"direct"}, [])
    assert [len(host.engine.nat.ports.open) for host in (hub, one, other)] == [0, 1, 1]
    other.stop()
    hub.cluster.run_for(30.0)
    assert not one.engine.nat.ports.open
    assert not one.engine.nat.puncher.states


@pytest.mark.parametrize("restarting", [0, 1, 2])
def test_path_is_direct_again_after_a_restart(restarting) -> None:
    hosts = build_mesh(create_nats("masquerade", "masquerade"))
    conversation = Conversation(*hosts[1:])
    conversation.wait_for_path("direct", within_s=5.0)
    hosts[restarting].restart()
    conversation.wait_for_path("direct", within_s=10.0)


@deep_only(cases=["True"])
@pytest.mark.parametrize("is_graceful", [True, False])
def test_punched_path_outlives_the_only_public_host(is_graceful) -> None:
    hub, one, other = build_mesh(create_nats("masquerade", "masquerade"))
    conversation = Conversation(one, other)
    conversation.wait_for_path("direct", within_s=5.0)
    hub.stop() if is_graceful else hub.crash(silent=True)
    hub.cluster.run_for(300.0)
    conversation.wait_for_path("direct", within_s=1.0)
    hub.start()
    hub.cluster.run_until(hub.cluster.meshed, within_s=120.0)
    conversation.wait_for_path("direct", within_s=1.0)
    assert all(event.peer == hub.name for event in one.events_of(SessionLost))
    hub.crash()
    other.crash()
    hub.cluster.run_for(40.0)
    assert list(one.engine.parts.sessions) == []


def test_peer_with_only_a_punched_path_is_not_proposed_for_removal() -> None:
    hub, one, other = build_mesh(create_nats("masquerade", "masquerade"))
    conversation = Conversation(one, other)
    conversation.wait_for_path("direct", within_s=5.0)
    hub.crash()
    conversation.run_for(40.0)
    troubles = find_troubles(one.engine.parts, Symptoms(), hub.cluster.now)
    is_removable = {each.about: bool(each.command) for each in troubles if each.id == "peer-lost"}
    assert is_removable == {str(hub.name): True, str(other.name): False}
    assert "peer_gone" not in list_causes(one, other)


@deep_only(cases=["100-expected1"])
@pytest.mark.parametrize(("relay_mbps", "expected"), [(1, ["relay-limited"]), (100, [])])
def test_relay_reports_its_rate_limit_while_it_drops(relay_mbps, expected) -> None:
    nats = create_nats("symmetric", "symmetric")
    hub, one, other = build_mesh(nats, config={"relay_mbps": relay_mbps})
    Conversation(one, other).wait_for_path("relay", within_s=5.0)
    for _ in range(20):
        one.send(*[ethernet(mac(3), mac(2), bytes(1000))] * 50)
        hub.cluster.run_for(0.05)
    for wait_s, ids in ((1.0, expected), (60.0, [])):
        hub.cluster.run_for(wait_s)
        assert [t.id for t in find_troubles(hub.engine.parts, Symptoms(), hub.cluster.now)] == ids


def test_relay_reports_the_fixed_limit_of_individual_datagrams() -> None:
    hub, one, _ = build_mesh([None, None])
    hub.cluster.run_for(5.0)
    transmitter, now = hub.engine.data_path.transmitter, hub.cluster.now
    for is_admitted, ids in ((True, []), (False, ["relay-limited"])):
        assert transmitter.may_relay(one.name, int(RELAY_BURST_BYTES), now) == is_admitted
        assert [each.id for each in find_troubles(hub.engine.parts, Symptoms(), now)] == ids


def test_crashed_peer_without_nat_is_never_said_to_exchange_frames() -> None:
    hub, one, other = build_mesh([None, None])
    hub.cluster.run_for(30.0)
    other.crash()
    for _ in range(20):
        hub.cluster.run_for(0.1)
        assert not has_only_data_path(one.engine.parts, other.name)


def test_two_sites_with_several_hosts_connect_directly() -> None:
    hub, *hosts = build_mesh(create_nats("masquerade", "masquerade") * 5)
    hub.cluster.run_for(5.0)
    assert {get_path(*pair) for pair in itertools.permutations(hosts, 2)} == {"direct"}


def test_path_returns_from_tcp_to_a_punched_one() -> None:
    hub, one, other = build_mesh(create_nats("masquerade", "masquerade"))
    conversation = Conversation(one, other)
    for host in (hub, other):
        hub.cluster.cut(one, host, only=Transport.UDP)
    conversation.wait_for_path("tcp", within_s=10.0)
    hub.cluster.run_for(60.0)
    assert explain(other, one)["remote_nat"]["kind"] == "unknown"
    hub.cluster.mend()
    conversation.wait_for_path("direct", within_s=30.0)


def test_working_address_is_found_among_many_announced_ones() -> None:
    cluster = Cluster(config={"discovery": False})
    hub, one, other = (
        cluster.add(f"h{k}", private=tuple(Endpoint(f"172.17.{n}.{k}", 6783) for n in range(8)))
        for k in (1, 2, 3)
    )
    one.connect(hub)
    other.connect(hub)
    Conversation(one, other).wait_for_path("direct", within_s=5.0)


def test_peer_without_traversal_stays_relayed_and_gets_no_checks() -> None:
    hub, one, other = build_mesh(create_nats("full-cone", "full-cone"))
    other.crash()
    other.start(nat_traversal=False)
    hub.cluster.run_for(30.0)
    assert list_causes(one, other)[:2] == ["relayed", "nat_not_traversed"]
    assert explain(one, other)["local_nat"]["kind"] == "full-cone-or-restricted"
    assert all(other.nickname not in (each.source, each.to) for each in list_checks(hub.cluster))


def test_mesh_without_nat_sends_no_checks() -> None:
    hub, one, other = build_mesh([None, None])
    hub.cluster.run_for(30.0)
    assert_kinds(one, other, ["none", "none"])
    assert list_checks(hub.cluster) == []


@pytest.mark.parametrize(
    ("reason", "kind"), [(DropReason.CHECK_RATE, kind) for kind in (Offer, Reflect)]
)
def test_member_cannot_use_a_peer_to_flood_an_address(reason, kind) -> None:
    member, peer = sorted(build_mesh([None]), key=lambda host: host.name)
    cluster = peer.cluster
    cluster.run_for(1.0)
    for number in range(1, 1001):
        victims = tuple(Endpoint("198.51.100.1", 3 * number + each) for each in range(3))
        message = (
            Offer(number, 0, LAST_STEP, victims) if kind is Offer else Reflect(number, victims[0])
        )
        part = pack_part(PartType.TRAVERSAL, pack_message(message))
        member.engine.data_path.transmitter.send_part(peer.name, part, cluster.now)
        member.drain()
        cluster.run_for(0.02)
    assert 0 < sum(each.to.startswith("198.51.100.1:") for each in cluster.trace) < 100
    assert peer.engine.counters.drops[reason] > 0


@pytest.mark.parametrize("is_spoofed", [True, False])
def test_responses_to_checks_are_limited_unless_they_go_to_the_sessions_host(is_spoofed) -> None:
    peer, member = build_mesh([None])
    cluster = peer.cluster
    cluster.run_for(1.0)
    session = member.engine.nat.observations.get_session(peer.name)
    own_host = peer.engine.nat.observations.get_session(member.name).remote.host
    for number in range(1, 1001):
        source = Endpoint("198.51.100.1" if is_spoofed else own_host, number)
        peer.receive_datagram(session.seal_check(pack_message(Request(number))), source)
        cluster.run_for(0.02)
    responses = len(list_checks(cluster))
    assert 0 < responses < 100 if is_spoofed else responses == 1000


def test_exhausted_limit_of_checks_does_not_suppress_responses() -> None:
    peer, member = build_mesh([None])
    cluster, site = peer.cluster, Endpoint("198.51.100.1", 9)
    cluster.run_for(1.0)
    for number in range(1, 101):
        part = pack_part(PartType.TRAVERSAL, pack_message(Reflect(number, site)))
        member.engine.data_path.transmitter.send_part(peer.name, part, cluster.now)
    member.drain()
    cluster.run_for(0.05)
    assert peer.engine.counters.drops[DropReason.CHECK_RATE] > 0
    sent = len(list_checks(cluster))
    session = member.engine.nat.observations.get_session(peer.name)
    peer.receive_datagram(session.seal_check(pack_message(Request(1))), site)
    assert len(list_checks(cluster)) == sent + 1


def test_replayed_or_modified_check_gets_no_response() -> None:
    hub, _ = build_mesh(create_nats("symmetric"))
    hub.cluster.run_for(5.0)
    checks = list_checks(hub.cluster)
    request, stranger = checks[0].data, Endpoint("198.51.100.1", 9)
    for datagram in (request, request[:-1], bytes((DatagramType.DATA,)) + request[1:]):
        hub.receive_datagram(datagram, stranger)
    drops = hub.engine.counters.drops
    assert (drops[DropReason.REPLAYED], drops[DropReason.BAD_TAG]) == (1, 2)
    assert list_checks(hub.cluster) == checks
