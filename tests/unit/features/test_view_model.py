"""The live view's data model, built from the records of all hosts."""

import asyncio
import json
from itertools import chain, combinations, repeat
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from meshnet._util.trouble_kinds import get_kind
from meshnet.containers.targets import Target
from meshnet.features.view.codec import ChangeLogOverflow, RecordEncoder, encode_line
from meshnet.features.view.collector import Collector
from meshnet.features.view.facts import (
    NETWORK,
    AddressFact,
    Backend,
    EndpointFact,
    NetworkFact,
    ServiceFact,
    TranslationFact,
    TroubleFact,
)
from meshnet.features.view.flows.rows import FlowTable
from meshnet.features.view.flows.subscription import follow_mesh
from meshnet.features.view.model.cluster_state import INVENTORY
from meshnet.features.view.model.deltas import DeltaEncoder
from meshnet.features.view.model.entities import get_service_name
from meshnet.features.view.model.history import FlowHistory
from meshnet.features.view.model.snapshot import MAX_HOSTS, MAX_LINKS, Graph
from meshnet.features.view.model.timeline import build_timeline
from meshnet.features.view.model.traffic import TrafficModel
from meshnet.features.view.record import MAX_FLOWS, MAX_LOGGED_CHANGES, FactStore, Record
from meshnet.features.view.series import STEPS
from meshnet.http.streams import pack_event
from meshnet.ids import TRANSIENT
from support.view_client import PageState
from support.view_records import FakeCluster, get_peer_name

FLOW = "tcp 10.32.0.1 10.32.0.2 5432"
SHOWN = ("web", "db", "tcp", 5432)


@pytest.fixture
def cluster():
    fake = FakeCluster("ash", "birch", "cedar")
    fake.add("ash", "web", "10.32.0.1")
    fake.add("birch", "db", "10.32.0.2")
    fake.now += 1000
    return fake


def total(cluster: FakeCluster):
    return [
        round(value, -4)
        for value in TrafficModel(cluster.build_state(), {}).series(lambda _end: True)
    ]


class TestTraffic:
    def test_flow_reported_by_both_ends_and_flooded_host_counts_once(self, cluster: FakeCluster):
        rates = {FLOW: (4e6, 1e6)}
        cluster.advance(3, ash=rates, birch=rates, cedar=rates)
        assert (
            cluster.build_page_state().flows()
            == cluster.build_page_state(5).flows()
            == {SHOWN: [4e6, 1e6]}
        )
        assert total(cluster) == [0] * (STEPS - 3) + [5e6] * 3

    def test_flow_counts_once_if_hosts_disagree_on_direction(self, cluster: FakeCluster):
        reversed_flow = {"tcp 10.32.0.2 10.32.0.1 1000": (0, 4e6)}
        cluster.advance(1, ash={FLOW: (4e6, 0)}, birch=reversed_flow)
        assert cluster.build_page_state().flows() == {SHOWN: [4e6, 0]}

    @pytest.mark.parametrize("restarted", ["ash", "birch"])
    def test_flow_counts_once_across_host_restart(self, cluster: FakeCluster, restarted):
        rates = {FLOW: (4e6, 0)}
        cluster.advance(4, ash=rates, birch=rates)
        cluster.start(restarted)
        cluster.advance(4, ash=rates, birch=rates)
        assert (
            cluster.build_page_state().flows()
            == cluster.build_page_state(30).flows()
            == {SHOWN: [4e6, 0]}
        )
        assert total(cluster)[-9:] == [0] + [4e6] * 8

    def test_other_end_is_used_if_host_is_not_sampling(self, cluster: FakeCluster):
        cluster.start("ash", measures_since=None, blind="No access.")
        cluster.advance(1, birch={FLOW: (4e6, 0)})
        page = cluster.build_page_state()
        assert page.flows() == {SHOWN: [4e6, 0]}
        assert [host.get("blind") for host in page.named("hosts").values()].count("No access.") == 1

    def test_other_end_is_used_for_flow_that_busy_host_omits(self, cluster: FakeCluster):
        cluster.advance(2, ash={"udp 10.32.0.1 outside 53": (8e3, 0)}, birch={FLOW: (4e6, 0)})
        assert cluster.build_page_state().flows()[SHOWN] == [4e6, 0]
        assert total(cluster)[-1] == 4.01e6

    @pytest.mark.parametrize(("host", "gateway"), [("birch", "ash"), ("ash", "birch")])
    def test_egress_through_another_host_counts_once_at_gateway(
        self, cluster: FakeCluster, host, gateway
    ):
        address = {"ash": "10.32.0.1", "birch": "10.32.0.2"}[host]
        far, outside = (f"tcp {address} {endpoint} 80" for endpoint in ("198.51.100.2", "outside"))
        cluster.advance(1, **{host: {far: (4e6, 0)}, gateway: {outside: (4e6, 0)}})
        page = cluster.build_page_state()
        assert (list(page.flows().values()), total(cluster)[-1]) == ([[4e6, 0]], 4e6)
        assert page.named("things")["outside"]["host"] == get_peer_name(gateway)

    def test_past_traffic_stays_with_previous_address_holder(self, cluster: FakeCluster):
        def get_series(service):
            series = TrafficModel(cluster.build_state(), {}).series(
                lambda endpoint: endpoint["service"] == service
            )
            return [round(value, -4) for value in series[-5:]]

        rates = {FLOW: (4e6, 0)}
        cluster.advance(2, ash=rates, birch=rates)
        cluster.put(INVENTORY, "thing/birch/db", None)
        assert cluster.build_page_state().flows() == {}
        cluster.advance(1)
        assert get_series("db") == total(cluster)[-5:] == [0, 0, 4e6, 4e6, 0]
        cluster.add("birch", "cache", "10.32.0.2")
        cluster.advance(1, ash=rates, birch=rates)
        assert (get_series("db"), get_series("cache")) == ([0, 4e6, 4e6, 0, 0], [0, 0, 0, 0, 4e6])

    def test_static_address_is_shown_at_its_host_while_active(self, cluster: FakeCluster):
        cluster.put("cedar", "address/x", AddressFact("10.32.7.7"))
        assert set(cluster.build_page_state().named("things")) == {"web", "db"}
        cluster.advance(1, ash={"udp 10.32.0.1 10.32.7.7 53": (800, 0)})
        assert cluster.build_page_state().named("things")["10.32.7.7"]["host"] == get_peer_name(
            "cedar"
        )

    def test_underlay_datagrams_are_not_a_flow(self, cluster: FakeCluster):
        cluster.start("ash", 0.0, underlay=("192.0.2.1:6783",), overlay=("192.0.2.1",))
        cluster.start("birch", 1.0, underlay=("192.0.2.2:6783",), overlay=("192.0.2.2",))
        cluster.advance(1, ash={"udp 192.0.2.1 192.0.2.2 6783": (4e6, 0)})
        assert cluster.build_page_state().flows() == {}

    def test_idle_flow_keeps_its_number_until_it_expires(self, cluster: FakeCluster):
        encoder = DeltaEncoder()
        cluster.advance(1, ash={FLOW: (4e6, 0)})
        [flow] = encoder.update(cluster.build_state(), with_rates=True)["flows"]["put"]
        cluster.advance(1, ash={FLOW: (4.1e6, 0)})
        delta = encoder.update(cluster.build_state(), with_rates=True)
        assert (delta.keys(), delta["rates"]) == ({"seq", "at", "rates", "means"}, [])
        cluster.advance(1)
        assert encoder.update(cluster.build_state(), with_rates=True)["rates"] == [flow["n"], 0, 0]
        cluster.advance(6)
        assert encoder.update(cluster.build_state(), with_rates=True)["flows"]["gone"] == [
            flow["n"]
        ]


class TestHealthChecks:
    ASH, BIRCH, VIP = "10.32.0.101", "10.32.0.102", "10.34.0.1"
    CHECK = f"tcp {BIRCH} 10.32.0.2 5432"

    @pytest.fixture
    def cluster(self, cluster: FakeCluster):
        cluster.start("ash", overlay=(self.ASH,))
        cluster.start("birch", overlay=(self.BIRCH,))
        cluster.add("birch", "job", "10.32.0.3")
        backends = (Backend("10.32.0.2", "ready"),)
        service = ServiceFact("db", "db", addresses=(self.VIP,), backends=backends)
        cluster.put(INVENTORY, "service/db", service)
        return cluster

    def test_neither_the_check_nor_its_host_is_drawn(self, cluster: FakeCluster):
        for rates in {self.CHECK: (400, 1000)}, {}:
            cluster.advance(2, birch=rates)
            page = cluster.build_page_state()
            assert page.flows() == {}
            assert page.named("things").keys() == {"web", "db", "job"}

    @pytest.mark.parametrize(
        ("flow", "rate"),
        [
            pytest.param(CHECK, 1e6, id="bulk"),
            pytest.param(f"udp {BIRCH} 10.32.0.2 5432", 1000, id="udp"),
            pytest.param(f"tcp {ASH} 10.32.0.2 5432", 1000, id="other-host"),
            pytest.param("tcp 10.32.0.3 10.32.0.2 5432", 1000, id="container"),
            pytest.param(f"tcp {BIRCH} 10.32.0.3 5432", 1000, id="no-backend"),
        ],
    )
    def test_other_flows_are_drawn(self, cluster: FakeCluster, flow, rate):
        cluster.advance(2, birch={flow: (0, rate)})
        assert len(cluster.build_page_state().flows()) == 1

    def test_the_command_flows_lists_what_may_be_a_check(self, cluster: FakeCluster):
        cluster.advance(2, birch={self.CHECK: (400, 1000)})
        history = FlowHistory(60)
        assert len(FlowTable(Graph(cluster.build_state(), history), history).rows) == 1

    def test_flow_of_the_host_through_the_vip_is_drawn(self, cluster: FakeCluster):
        cluster.put("birch", "translation/db", TranslationFact(self.CHECK, self.VIP, 5432))
        cluster.advance(2, birch={self.CHECK: (400, 1000)})
        assert len(cluster.build_page_state().flows()) == 1


class TestHistory:
    def test_past_snapshot_has_lost_host_with_containers_and_traffic(self, cluster: FakeCluster):
        cluster.advance(2, ash={FLOW: (4e6, 0)})
        cluster.lose("birch")
        cluster.trouble("ash", "peer-lost", "birch was lost", get_peer_name("birch"))
        cluster.advance(60)
        now, then = cluster.build_page_state(), cluster.build_page_state(302)
        assert now.named("hosts")["birch"]["state"] == "gone"
        assert (now.flows(), "db" in now.named("things")) == ({}, True)
        assert then.named("hosts")["birch"]["state"] == "up"
        assert (then.flows(), then.trouble_messages()) == ({SHOWN: [4e6, 0]}, [])

    def test_time_before_the_local_node_started_has_no_data(self, cluster: FakeCluster):
        cluster.trouble("birch", "peer-lost", "ash was lost", get_peer_name("ash"))
        cluster.advance(10)
        cluster.put(INVENTORY, NETWORK, NetworkFact("shop", get_peer_name("ash"), cluster.now))
        assert "ash" in cluster.build_page_state(0).named("hosts")
        cluster.advance(10)
        for ago_s in 45, 75, 800:
            assert not any(cluster.build_page_state(ago_s).items.values())
        assert "ash" in cluster.build_page_state(30).named("hosts")

    def test_host_that_has_returned_is_not_reported_as_lost(self, cluster: FakeCluster):
        cluster.lose("birch")
        cluster.trouble("cedar", "peer-lost", "birch was lost", get_peer_name("birch"))
        cluster.advance(4)
        cluster.start("birch")
        cluster.set_up("birch", is_up=True)
        assert not cluster.build_page_state().items["troubles"]
        assert cluster.build_page_state(10).items["troubles"]

    def test_replay_of_a_marker_shows_a_trouble_with_a_grace_period(self, cluster: FakeCluster):
        cluster.put("ash", "trouble/disk/", TroubleFact("disk", cluster.now - 30, "full"))
        cluster.advance(4)
        [mark] = [m for m in build_timeline(cluster.build_state())["marks"] if m["level"] != "note"]
        assert cluster.build_page_state(cluster.time - mark["at"]).items["troubles"]

    def test_timeline_marks_hosts_troubles_and_rollouts(self, cluster: FakeCluster):
        cluster.lose("cedar")
        cluster.advance(1)
        for host, other in (("ash", "birch"), ("birch", "ash")):
            cluster.trouble(host, "relayed", "", get_peer_name(other))
        cluster.sync()
        cluster.now += 1
        for number in (1, 2):
            cluster.add("ash", f"api-{number}", f"10.32.1.{number}")
        cluster.advance(20)
        for number in (1, 2):
            cluster.put(INVENTORY, f"thing/ash/api-{number}", None)
            cluster.add("ash", f"api-{number + 2}", f"10.32.1.{number}")
            cluster.advance(1)
        marks = [
            (mark["level"], mark["text"]) for mark in build_timeline(cluster.build_state())["marks"]
        ]
        assert marks == [
            ("bad", "cedar down"),
            ("note", "ash and birch: relayed"),
            ("note", "api: 2 containers replaced"),
        ]
        assert {"api-1", "api-2"} < set(cluster.build_page_state(20).named("things"))

    def test_record_evicts_expired_and_smallest_flows(self):
        record = Record()
        record.add_step(1, {f"udp 10.0.0.1 10.0.0.2 {n}": (n, 0) for n in range(MAX_FLOWS + 9)})
        assert min(int(flow.split()[3]) for flow in record.flows) == 9
        record.add_step(STEPS, {FLOW: (1e13, 1)})
        assert len(record.flows) == MAX_FLOWS
        record.add_step(STEPS + 1, {})
        assert list(record.flows) == [FLOW]

    def test_lagging_subscriber_gets_no_partial_update(self):
        facts = FactStore()
        encoder = RecordEncoder(facts)
        for number in range(MAX_LOGGED_CHANGES + 1):
            facts.put(f"address/{number}", AddressFact("::1"), 0.0)
        with pytest.raises(ChangeLogOverflow):
            list(encoder.encode_updates(0.0))


class TestTroubles:
    def test_trouble_from_several_hosts_is_listed_once_with_advice(self, cluster: FakeCluster):
        cluster.lose("birch")
        for host in ("ash", "cedar"):
            remedy = {"advice": "Start it.", "command": "meshnet rmpeer birch"}
            cluster.trouble(host, "peer-lost", "birch was lost", get_peer_name("birch"), **remedy)
        page = cluster.build_page_state()
        [message] = page.trouble_messages()
        assert message.startswith("birch is unreachable with its container")
        assert message.endswith(" a while.")
        [trouble] = page.items["troubles"].values()
        assert (trouble["level"], trouble["todo"], trouble["command"], trouble["on"]) == (
            *("bad", "Start it.", "meshnet rmpeer birch", "any host"),
        )

    def test_relayed_trouble_is_shown_in_full_and_refers_to_link_and_relay(
        self, cluster: FakeCluster
    ):
        text = "frames to cedar are relayed via ash, because UDP is blocked between the hosts"
        for host, other in (("birch", "cedar"), ("cedar", "birch")):
            cluster.link(
                host, other, path="relay", via=get_peer_name("ash"), reason="no UDP response"
            )
            cluster.trouble(host, "relayed", text, get_peer_name(other))
        page = cluster.build_page_state()
        [message], [trouble] = page.trouble_messages(), page.items["troubles"].values()
        assert message == f"{page.name(trouble['about'][1])}: {text}."
        assert trouble["about"][3:] == [get_peer_name("ash")]
        assert page.items["links"][trouble["about"][0]]["via"] == [get_peer_name("ash")]

    @pytest.mark.parametrize(("path", "kinds"), [("direct", ["packets-lost"]), ("relay", [])])
    def test_only_a_direct_path_is_reported_as_lossy(self, cluster: FakeCluster, path, kinds):
        cluster.link("ash", "birch", path=path, loss=0.25)
        troubles = cluster.build_page_state().items["troubles"].values()
        assert [each["kind"] for each in troubles] == kinds

    def test_link_shows_the_worse_of_its_two_reports(self, cluster: FakeCluster):
        cluster.link("ash", "birch", loss=0.0)
        cluster.link("birch", "ash", loss=0.2)
        assert [link["loss"] for link in cluster.build_page_state().items["links"].values()] == [
            0.2
        ]

    def test_endpoints_sharing_an_address_are_flagged(self, cluster: FakeCluster):
        cluster.add("cedar", "cron", "10.32.0.2")
        cluster.trouble(
            "ash", "address-conflict", "used twice", f"10.32.0.2 {get_peer_name('birch')}"
        )
        page = cluster.build_page_state()
        states = {name: endpoint["state"] for name, endpoint in page.named("things").items()}
        assert states == {"web": "up", "db": "conflict", "cron": "conflict"}
        assert page.trouble_messages()[0].startswith("db and cron both use 10.32.0.2")

    def test_refused_host_is_shown_by_address(self, cluster: FakeCluster):
        cluster.trouble("ash", "link-refused", "no link to it: wrong password", "192.0.2.9:6783")
        assert cluster.build_page_state().named("hosts")["192.0.2.9:6783"]["state"] == "refused"

    def test_three_troubles_with_distinct_commands_are_not_collapsed(self, cluster: FakeCluster):
        for name in "abc":
            cluster.trouble("ash", "container-cut-off", f"{name} is detached", name, command=name)
        assert {
            each["command"] for each in cluster.build_page_state().items["troubles"].values()
        } == set("abc")

    @pytest.mark.parametrize("hosts", [("birch", "ash"), ("birch", "ash", "cedar")])
    def test_each_note_is_listed_once_and_keeps_its_id(self, cluster: FakeCluster, hosts):
        ids = []
        for host in hosts:
            for feature in "ESP", "VXLAN":
                cluster.trouble(host, "kernel-feature-missing", f"no {feature}", feature)
            cluster.now += 10
            notes = cluster.build_page_state().items["troubles"]
            ids.append(set(notes))
        assert [set(each["about"]) for each in notes.values()] == 2 * [{*map(get_peer_name, hosts)}]
        assert ids[0] == ids[-1]

    def test_trouble_without_advice_has_the_remedy_of_its_kind(self, cluster: FakeCluster):
        cluster.trouble("ash", "kernel-feature-missing", "no ESP")
        [item] = cluster.build_page_state().items["troubles"].values()
        assert item["todo"] == get_kind("kernel-feature-missing").advice != ""

    def test_note_of_two_hosts_names_both(self, cluster: FakeCluster):
        for host in "ash", "birch":
            cluster.trouble(host, "kernel-feature-missing", "no ESP")
        [message] = cluster.build_page_state().trouble_messages()
        assert "ash" in message
        assert "birch" in message

    def test_three_similar_troubles_are_collapsed(self):
        cluster = FakeCluster("ash", "a1", "a2", "a3")
        for name in ("a1", "a2", "a3"):
            cluster.start(name, labels={"site": "ams"})
            cluster.lose(name)
            cluster.trouble("ash", "peer-lost", "lost", get_peer_name(name))
        [message] = cluster.build_page_state().trouble_messages()
        assert message.startswith("3 hosts at site ams")


class TestUntrustedInput:
    def test_placeholders_control_and_bidi_characters_are_neutralised(self, cluster: FakeCluster):
        cluster.trouble("birch", "disk", "{0} {ago} {9}\x1b[2J\u202e")
        assert cluster.build_page_state().trouble_messages() == ["birch: {0} {ago} {9} [2J ."]

    @pytest.mark.parametrize("page", ["javascript:alert(1)", 'http://a/?token=b"><x', "//a/"])
    def test_invalid_view_url_of_another_host_is_dropped(self, cluster: FakeCluster, page):
        cluster.start("birch", page=page)
        assert "page" not in cluster.build_page_state().named("hosts")["birch"]

    def test_unsafe_nickname_is_not_put_into_command(self):
        cluster = FakeCluster("ash", "x; reboot")
        cluster.link("ash", "x; reboot")
        cluster.trouble("ash", "no-frames", "none pass", get_peer_name("x; reboot"))
        [trouble] = cluster.build_page_state().items["troubles"].values()
        assert trouble["command"] == f"meshnet explain {get_peer_name('x; reboot')}"

    def test_invalid_record_is_reported_and_other_hosts_are_shown(self, cluster: FakeCluster):
        cluster.advance(1, ash={FLOW: (4e6, 0)})
        invalid_line = encode_line(cluster.now, "rates", {FLOW: [-1, 0]}).decode()
        cluster.state.receive(get_peer_name("birch"), invalid_line, cluster.time - 1)
        page = cluster.build_page_state()
        assert "invalid" in page.named("hosts")["birch"]["blind"]
        assert page.flows() == {SHOWN: [4e6, 0]}
        cluster.trouble("birch", "disk", "full")
        assert cluster.build_page_state().trouble_messages() == ["birch: full."]

    @pytest.mark.parametrize("control", ["\\u001b", "\\n", "\x7f", "\u202e"])
    def test_control_characters_are_replaced_whether_escaped_or_not(self, cluster, control):
        cluster.sync()
        host = {"since": 1.0, "version": "a?b", "labels": {}}
        line = encode_line(cluster.now, "changes", {"host": host}).decode().replace("?", control)
        cluster.state.receive(get_peer_name("birch"), line, cluster.time)
        assert cluster.build_page_state().named("hosts")["birch"]["version"] == "a b"

    def test_unknown_kinds_and_fields_are_ignored(self, cluster: FakeCluster):
        cluster.sync()
        host = {"since": 1.0, "version": "9", "labels": {}, "mood": "fine"}
        for record_line in (
            ("weather", [1]),
            ("changes", {"host": host, "policy/1": {"a": 1}, "link/1": {"peer": []}}),
        ):
            cluster.state.receive(
                get_peer_name("birch"),
                encode_line(cluster.now, *record_line).decode(),
                cluster.time,
            )
        assert cluster.build_page_state().named("hosts")["birch"]["version"] == "9"


@pytest.mark.parametrize(
    ("name", "labels", "service"),
    [
        ("shop-web-1", {"com.docker.compose.service": "web"}, "web"),
        ("api.3.x7", {"com.docker.swarm.service.name": "shop_api"}, "shop_api"),
        ("x", {"io.kubernetes.pod.name": "cart-7d9c8b6f5d-x2k9q"}, "cart"),
        ("x", {"io.kubernetes.pod.name": "db-0"}, "db"),
        ("worker_12", {}, "worker"),
        ("42", {}, "42"),
    ],
)
def test_service_comes_from_label_or_name_without_suffix(name, labels, service):
    assert get_service_name(EndpointFact("", "id", "container", 0, labels, (name,))) == service


def test_large_mesh_draws_troubled_and_busiest_hosts_but_searches_all():
    names = [f"h{number}" for number in range(MAX_HOSTS + 20)]
    cluster = FakeCluster(*names)
    for number, name in enumerate(names):
        cluster.add(name, f"c{number}", f"10.32.1.{number}", labels={"tier": f"t{number % 2}"})
    cluster.trouble("h1", "disk", "full")
    own = {name: {f"tcp 10.32.1.{n} outside 80": (1e6 * n, 0)} for n, name in enumerate(names)}
    cluster.advance(1, **own)
    page = cluster.build_page_state()
    omitted = {name for name, host in page.named("hosts").items() if "drawn" in host}
    assert omitted == set(names[2:22])
    assert page.rest["left_out"] == dict.fromkeys(("hosts", "things", "flows"), 20) | {
        "links": 0,
        "failures": 0,
        "rate": 230e6,
    }
    assert "c5" not in page.named("things")
    encoder = DeltaEncoder()
    encoder.update(cluster.build_state(), with_rates=True)
    found = encoder.search.find("TIER=t1 h5 !c53")
    assert {endpoint["name"] for endpoint in found["things"]} == {"c5", "c51", "c55", "c57", "c59"}


def test_omitted_links_are_counted():
    names = [f"h{number}" for number in range(60)]
    cluster, pairs = FakeCluster(*names), list(combinations(names, 2))
    for pair in pairs:
        cluster.link(*pair)
    page = cluster.build_page_state()
    assert len(page.items["links"]) == MAX_LINKS
    assert page.rest["left_out"]["links"] == len(pairs) - MAX_LINKS


def test_deltas_add_up_to_the_snapshot(cluster: FakeCluster):
    encoder = DeltaEncoder()
    encoder.update(cluster.build_state(), with_rates=True)
    page = PageState(json.loads(json.dumps(encoder.snapshot())))
    for change in (
        lambda: cluster.advance(1, ash={FLOW: (4e6, 0)}),
        lambda: cluster.add("cedar", "cron", "10.32.0.3"),
        lambda: cluster.link("ash", "birch", rtt_ms=1.0),
        lambda: cluster.trouble("ash", "disk", "full"),
        lambda: cluster.put(INVENTORY, "thing/birch/db", None),
        lambda: cluster.lose("birch"),
        lambda: cluster.put(INVENTORY, "peer/birch", None),
        lambda: cluster.advance(9),
    ):
        change()
        page.apply(json.loads(json.dumps(encoder.update(cluster.build_state(), with_rates=True))))
        assert vars(page) == vars(PageState(json.loads(json.dumps(encoder.snapshot()))))


def test_name_that_was_cut_ends_with_an_ellipsis(cluster: FakeCluster):
    id_ = Target.named("n" * 80).id
    cluster.add("ash", id_, "10.32.0.9", names=())
    assert f"{id_}…" in cluster.build_page_state().named("things")


def test_flows_wait_for_the_record_of_a_node_but_not_of_a_program(cluster: FakeCluster):
    events = [SimpleNamespace(name="silent", value=[get_peer_name("program"), ""])]
    cluster.state = Mock(
        receive=lambda *line: events.append(SimpleNamespace(name="said", value=line[:2]))
    )
    cluster.set_up("program", is_up=True)
    cluster.sync()
    cluster.sync()
    client = Mock(follow=lambda _: chain(events, repeat(SimpleNamespace(name="heartbeat"))))
    state = next(follow_mesh(client, Mock()))
    assert state.facts.keys() == state.hosts.keys() - {get_peer_name("program")}
    assert not any("blind" in each for each in state.hosts.values())


def test_host_is_silent_only_while_the_view_expects_its_record(cluster: FakeCluster):
    cluster.sync()
    cluster.state.end_stream(get_peer_name("birch"), "It does not respond.", cluster.time)
    for name in "late", "program":
        cluster.set_up(name, is_up=True)
    cluster.state.end_stream(get_peer_name("program"), "", cluster.time)
    hosts = cluster.build_page_state().named("hosts")
    assert {name for name, host in hosts.items() if host.get("silent")} == {"birch", "late"}


def test_collector_reports_once_that_a_program_sends_no_record():
    mesh = Mock(connected_peers=lambda: ["p"], get_capabilities=lambda: {"p": TRANSIENT})
    collector = Collector(mesh, Mock(), "view")
    for _ in range(2):
        asyncio.run(collector._reconcile_subscriptions(Mock()))
    assert collector._events.get_nowait() == pack_event("silent", ["p", ""])
    assert collector._events.empty()
