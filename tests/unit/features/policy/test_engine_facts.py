"""How the policy engine turns facts into workloads, policies and its status."""

import json
import tomllib
from ipaddress import ip_address

import pytest

from meshnet.containers.labels import POD_NAME, POD_NAMESPACE, POD_UID
from meshnet.features.endpoints import PROGRAM_ID, Entry
from meshnet.features.policy import NAMESPACE, NETWORK_POLICY, NODE, POD, PodFact
from meshnet.features.policy.engine.engine import PolicyEngine
from meshnet.features.policy.messages import PortFact, Status
from meshnet.features.policy.model import BridgePort, ProxiedPorts, SecondaryPort
from support.networkpolicy import overlay
from support.networkpolicy.kinds import ENDPOINT, HOST, NATIVE, PORT, SETTINGS
from support.nft_interpreter import Trace, build_packet
from support.samples import mac

OURS, THEIRS = overlay.PEERS.values()
DB, POD_ID = "port/docker/db", f"{overlay.SETTINGS.pod_prefix}1"
POD_LABELS = (POD_NAME, "a"), (POD_NAMESPACE, "x"), (POD_UID, "uid")
OWN, OTHER, OUTSIDE = map(ip_address, ("10.0.1.1", "10.0.2.1", "192.0.2.1"))


@pytest.fixture
def engine():
    return PolicyEngine(OURS, overlay.SETTINGS)


def apply(engine, *facts):
    """Compile the facts, and return all workloads by key."""
    for fact in facts:
        engine.handle_fact(*fact)
    engine.compile()
    return engine.compiler.index.workloads


def build_record(id_=DB, peer=OURS, slot=1, **fields):
    fields = {"kind": "container", "addresses": (OWN if peer == OURS else OTHER,)} | fields
    return ENDPOINT, f"{peer}/{slot}", overlay.pack_slot(Entry(id_, **fields))


def build_port(id_=DB, **fields):
    return PORT, id_, PortFact(7, "veth7", mac(7).hex(), (str(OWN),), 0, False)._replace(**fields)


def build_native(name="policy", **fields):
    return NATIVE, name, json.dumps(fields)


def build_settings(**fields):
    return SETTINGS, "", overlay.SETTINGS._replace(**fields)


def delete(fact):
    return *fact[:2], None


def judge(engine, direction="ingress", source=OTHER, destination=OWN, port=80):
    return engine.judge(direction, source.packed, destination.packed, "tcp", port).reason


DENY_ALL = build_native(select={}, accept=[])


@pytest.mark.parametrize(
    ("rule", "kind", "reason"),
    [
        ({}, "host", "rule"),
        ({"ports": ["80"]}, "container", "rule"),
        ({"ports": ["81"]}, "container", "isolated"),
        ({"from": "10.0.2.0/24"}, "container", "rule"),
        ({"from": "10.0.3.0/24"}, "container", "isolated"),
        ({"from": {"host": "red"}}, "container", "rule"),
        ({"from": {"host": "red"}}, "host", "isolated"),
        ({"from": {"host": "red", "kind": "host"}}, "host", "rule"),
        ({"from": {"name": "api", "network": "net", "project": "shop"}}, "container", "rule"),
        ({"from": {"service": "web", "label:service": "web"}}, "container", "rule"),
        ({"from": {"name": "api", "project": "blog"}}, "container", "isolated"),
    ],
)
def test_native_rule_selects_containers_unless_it_names_hosts(engine, rule, kind, reason):
    scope = {"network": "net", "project": "shop", "labels": (("service", "web"),)}
    client = build_record("c", THEIRS, kind=kind, names=("API",), **scope)
    apply(engine, build_record(), build_port(), client, build_native(select={}, accept=[rule]))
    apply(engine, (HOST, THEIRS, "Red"))
    assert (judge(engine), judge(engine, "egress", OWN, OTHER)) == (reason, "open")


def test_pod_is_a_peer_but_never_a_subject_of_a_native_policy(engine):
    policy = build_native(select={}, accept=[{"from": {"kind": "container"}}])
    pod = build_record(POD_ID, slot=2, addresses=(OTHER,))
    apply(engine, build_record(), build_port(), pod, policy)
    assert (judge(engine), engine.list_subjects()) == ("rule", {"policy": [DB]})


def test_status_follows_the_policies_and_their_local_subjects(engine):
    invalid = (NETWORK_POLICY, "x/bad", ""), build_native("bad")
    policy = build_native(select={"name": "db"}, accept=[])
    apply(engine, build_port(), build_record(peer=THEIRS, names=("db",)), policy, *invalid)
    assert engine.build_status() == Status(3, 1, 1, pending=(DB,), invalid=("bad", "x/bad"))
    apply(engine, build_record(names=("db", "alias")))
    assert engine.list_subjects() == {"policy": ["db"], "bad": [], "x/bad": []}
    apply(engine, *map(delete, invalid), build_native(select={}, accept=[], audit=True))
    assert (engine.build_status(), judge(engine)) == (Status(1), "audited")
    apply(engine, delete(policy))
    assert (engine.build_status(), judge(engine)) == (Status(), "open")


@pytest.mark.parametrize(("table_error", "module_error"), [("cause", ""), ("", "cause")])
def test_host_that_cannot_filter_blocks_and_says_why(engine, table_error, module_error):
    engine.table_error = table_error
    apply(engine, build_record(), build_port(), build_settings(br_netfilter_error=module_error))
    assert engine.build_status() == Status()
    apply(engine, DENY_ALL)
    assert judge(engine) == "blocked"
    assert "cause" in engine.build_status().blocking_error


def test_policies_stay_in_force_without_the_guards(engine):
    engine.guards_error = "cause"
    apply(engine, build_record(), build_port(), DENY_ALL)
    assert engine.build_status() == Status(1, 1, 0, guards_error="cause")
    assert judge(engine) == "isolated"


@pytest.mark.parametrize(
    ("on", "off"),
    [
        (build_native("/guards", guards=True), (NATIVE, "/guards", None)),
        (build_settings(has_guards=True), build_settings()),
        (DENY_ALL, build_native("/guards", unguarded=[{"name": "db"}])),
    ],
)
def test_only_a_guarded_port_forwards_link_local_groups_to_the_hooks(engine, on, off):
    apply(engine, build_record(names=("db",)), build_port())
    for fact, changes in (
        (on, {DB: 0xFFFD}),
        (build_port(group_fwd_mask=0xFFFD), {}),
        (build_port(), {DB: 0xFFFD}),
        (build_port(group_fwd_mask=0xFFFD), {}),
        (off, {DB: 0}),
    ):
        apply(engine, fact)
        assert dict(engine.list_mask_changes()) == changes


@pytest.mark.parametrize(("namespace", "guarded"), [("x", set()), ("y", {POD_ID})])
def test_only_its_namespace_exempts_a_pod_from_the_guards(engine, namespace, guarded):
    apply(
        engine,
        build_record(POD_ID, labels=POD_LABELS, names=("db",)),
        build_port(POD_ID),
        build_record(slot=2, names=("db",)),
        build_port(interface_index=8, name="veth8", addresses=(str(OTHER),)),
        build_native("/guards", guards=True, unguarded=[{"name": "db"}]),
        build_settings(unguarded_namespaces=(namespace,)),
    )
    assert engine.compiler.guarded == guarded


def test_hosts_egress_policy_applies_only_to_the_overlay(engine):
    policy = build_native(select={"kind": "host"}, connect=[])
    apply(engine, build_record("host", kind="host"), policy)
    assert [judge(engine, "egress", OWN, each) for each in (OTHER, OUTSIDE)] == ["isolated", "open"]
    apply(engine, build_record("other"), build_native(select={}, connect=[]))
    assert judge(engine, "egress", OWN, OUTSIDE) == "isolated"


@pytest.mark.parametrize(
    ("is_dedicated", "filters_ping"), [(True, True), (True, False), (False, True)]
)
def test_settings_reach_the_rules(engine, is_dedicated, filters_ping):
    policy = build_native(select={"kind": "host"}, accept=[])
    settings = build_settings(is_dedicated=is_dedicated, filters_ping=filters_ping)
    apply(engine, build_record("host", kind="host"), policy, settings)
    ping = build_packet(OUTSIDE, OWN, "icmp") | {"icmp type": "echo-request", "iifname": "meshbr0"}
    trace = Trace(engine.compiler.filter, "input", ping)
    assert trace.is_accepted != (is_dedicated and filters_ping)


@pytest.mark.parametrize(
    ("facts", "is_pending"),
    [
        ([build_record()], True),
        ([build_port()], True),
        ([build_record(), build_port(is_undescribed=True)], True),
        ([build_record(), build_port(has_labels=True)], False),
        ([build_record("address")], False),
        ([build_record(peer=THEIRS)], False),
    ],
)
def test_local_container_is_pending_without_its_record_port_or_labels(engine, facts, is_pending):
    [workload] = apply(engine, *facts).values()
    assert (workload.is_pending, workload.has_labels) == (is_pending, False)
    assert workload.undescribed_bridges == ("docker_gwbridge",) * is_pending
    assert apply(engine, *map(delete, facts)) == {}


def test_port_describes_a_local_container(engine):
    proxied = ("tcp", "", 1, 2, 3), ("tcp", "::", 4, 5, 6), ("udp", str(OUTSIDE), 7, 8, 9)
    port = build_port(is_undescribed=True, has_labels=True, bridges=("br0",), proxied=proxied)
    workload = apply(engine, build_record(addresses=(OTHER,)), port)[DB]
    assert (workload.addresses, workload.port) == ((OWN.packed,), BridgePort(7, "veth7", mac(7)))
    assert (workload.has_labels, workload.undescribed_bridges) == (True, ("docker_gwbridge", "br0"))
    assert [each.host_address for each in workload.proxied[:2]] == [b"", b""]
    assert workload.proxied[2] == ProxiedPorts("udp", OUTSIDE.packed, 7, 8, 9)


@pytest.mark.parametrize("peer", [OURS, THEIRS], ids=["local", "remote"])
def test_only_a_local_record_makes_a_program_or_a_secondary_address(engine, peer):
    [workload] = apply(engine, build_record(PROGRAM_ID, peer, local_addresses=(OUTSIDE,))).values()
    assert workload.is_local == workload.is_program == bool(workload.secondary) == (peer == OURS)


def test_containers_but_no_pods_follow_their_secondary_ports(engine):
    inventory, port = engine.inventory, BridgePort(9, "veth9", mac(9))
    assert apply(engine, build_port(), build_port(POD_ID))[POD_ID].undescribed_bridges == ()
    assert list(inventory.list_container_ports()) == [(DB, 7)]
    found = {DB: (SecondaryPort(port, (OUTSIDE.packed,)),)}
    assert [inventory.put_secondary_ports(found) for _ in range(2)] == [True, False]
    workload = apply(engine)[DB]
    assert (workload.secondary, workload.secondary_ports) == ((OUTSIDE.packed,), (port,))
    assert inventory.put_secondary_ports({})
    assert (apply(engine)[DB].secondary, inventory.released) == ((), {OUTSIDE.packed})


def test_node_outside_a_cluster_has_no_pods():
    engine = PolicyEngine(OURS, overlay.SETTINGS._replace(pod_prefix=""))
    assert not apply(engine, build_port(POD_ID))[POD_ID].is_pod
    assert list(engine.inventory.list_container_ports()) == [(POD_ID, 7)]


def test_only_a_host_has_the_addresses_of_its_node(engine):
    apply(engine, build_record("host", kind="host"), build_record(slot=2))
    workloads = apply(engine, (NODE, OURS, (str(OUTSIDE),)))
    assert (workloads["host"].underlay, workloads[DB].underlay) == ((OUTSIDE.packed,), ())
    assert apply(engine, (NODE, OURS, None))["host"].underlay == ()


def test_record_may_move_to_another_slot_and_a_slot_to_another_record(engine):
    assert apply(engine, build_record(), build_record(slot=2), delete(build_record())).keys() == {
        DB
    }
    assert apply(engine, build_record("next", slot=2)).keys() == {"next"}


@pytest.mark.parametrize(
    ("before", "after", "is_released"),
    [
        (build_port(), build_port(addresses=(str(OWN), str(OTHER))), False),
        (build_port(), build_port(addresses=(str(OTHER),)), True),
        (build_port(), build_port(interface_index=8), True),
        (build_record(), build_record(names=("renamed",)), False),
        (build_record(), build_record(since=1), True),
    ],
)
def test_address_is_released_when_it_leaves_its_interface(engine, before, after, is_released):
    apply(engine, before)
    apply(engine, after)
    assert engine.inventory.released == ({OWN.packed} if is_released else set())
    assert engine.former_holders == {}


def test_reused_address_belongs_to_its_latest_holder(engine):
    record = build_record("old", local_addresses=(OUTSIDE,))
    former = apply(engine, record, build_native(select={"name": "new"}, accept=[]))["old"]
    apply(engine, build_record("new", slot=2, names=("new",)))
    assert judge(engine) == "isolated"
    apply(engine, delete(record))
    assert engine.inventory.holders == {OWN.packed: "new"}
    assert engine.former_holders == {OWN.packed: former, OUTSIDE.packed: former}


@pytest.mark.parametrize("peer", [OURS, THEIRS], ids=["local", "remote"])
def test_pod_is_pending_until_the_api_shows_it_and_its_namespace(engine, peer):
    [pod] = apply(engine, build_record(POD_ID, peer, labels=POD_LABELS)).values()
    trusted = ("x/a", ("x",)) if peer == OURS else (POD_ID, None)
    assert (pod.is_pending, pod.name, pod.attributes.get("namespace")) == (True, *trusted)
    object_ = POD, "uid", PodFact("y", "b", ports=(("http", "tcp", 80), ("http", "tcp", 81)))
    namespace = NAMESPACE, "y", ()
    for fact, is_pending in (
        (object_, True),
        (namespace, False),
        (delete(object_), True),
        (object_, False),
        (delete(namespace), True),
    ):
        [pod] = apply(engine, fact).values()
        assert pod.is_pending == is_pending
    assert (pod.name, pod.attributes["namespace"]) == ("y/b", ("y",))
    assert pod.attributes["port:tcp/http"] == ("80", "81")


def test_pod_is_identified_by_its_address_only_if_it_has_no_uid(engine):
    old, new = ((POD, uid, PodFact("y", uid, addresses=(str(OWN),))) for uid in ("old", "new"))
    assert apply(engine, build_record(POD_ID), old, new, delete(old))[POD_ID].name == "y/new"
    assert apply(engine, (POD, "new", PodFact("y", "new")))[POD_ID].name == POD_ID
    assert apply(engine, new, build_record(POD_ID, labels=POD_LABELS))[POD_ID].name == "x/a"


def test_each_address_leads_to_its_own_workload_and_pod(engine):
    pods = [
        (POD, str(each), PodFact("x", str(each), (), (), (str(each),))) for each in (OWN, OTHER)
    ]
    workloads = apply(engine, *pods, build_record(POD_ID), build_record(POD_ID, THEIRS))
    for address in (OWN, OTHER):
        assert workloads[engine.inventory.holders[address.packed]].name == f"x/{address}"


def test_label_may_name_the_project_and_empty_attributes_are_absent(engine):
    attributes = apply(engine, build_record(labels=(("project", "shop"),)))[DB].attributes
    assert attributes.keys() == {"kind", "pod", "project", "label:project"}
    assert attributes["project"] == ("shop",)


def test_verdict_quotes_the_native_rule_as_a_policy_file_has_it(engine):
    rule = {"from": "10.0.2.0/24", "ports": ["80", "53/udp"]}
    apply(engine, build_record(), build_port(), build_native(select={}, accept=[rule]))
    verdict = engine.judge("ingress", OTHER.packed, OWN.packed, "tcp", 80)
    assert tomllib.loads(f"rule = {verdict.rule}")["rule"] == rule | {"ports": [80, "53/udp"]}


@pytest.mark.parametrize("kind", [NATIVE, NETWORK_POLICY, ENDPOINT, PORT, HOST, POD, NAMESPACE])
def test_deletion_of_an_unknown_fact_changes_nothing(engine, kind):
    assert (apply(engine, (kind, "x/unknown", None)), engine.build_status()) == ({}, Status())


def test_network_policy_does_not_hold_back_a_starting_container(engine):
    apply(engine, build_port(), (NETWORK_POLICY, "x/deny", "{}"))
    assert judge(engine) == "open"


def test_former_holders_accumulate(engine):
    records = build_record(), build_record(peer=THEIRS)
    apply(engine, *records)
    apply(engine, *map(delete, records))
    assert engine.former_holders.keys() == {OWN.packed, OTHER.packed}
