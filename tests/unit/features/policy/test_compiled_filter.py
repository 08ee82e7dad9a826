"""What the compiled filter table does with a packet."""

from ipaddress import ip_network

import pytest

from meshnet.features.dns import WELL_KNOWN_ADDRESS
from meshnet.features.policy.engine.address_sets import pack_service
from meshnet.features.policy.engine.proxies import find_container_port
from meshnet.features.policy.engine.rules import is_client_port
from meshnet.features.policy.model import (
    DIRECTIONS,
    Block,
    NamedPort,
    NodeSelector,
    ProxiedPorts,
    Rule,
    Verdict,
    build_selector,
)
from meshnet.linux.firewall.probes import PROBE_MAC
from meshnet.linux.firewall.tables import OUTSIDER_DSCP
from support.compiled_host import (
    BRIDGE,
    NETWORKS,
    CompiledHost,
    allow,
    build_workload,
    pack_addresses,
)

ACK = {"tcp flags": "ack"}
INGRESS_DROP, EGRESS_DROP = "drop refused_ingress", "drop refused_egress"
each_direction = pytest.mark.parametrize("direction", DIRECTIONS)
each_subject = pytest.mark.parametrize("subject", ["db", "host"])


@pytest.fixture(params=[4, 6], ids=["IPv4", "IPv6"])
def host(request):
    return CompiledHost(request.param)


def orient(direction, subject, peer):
    """Return the client and the server."""
    return (peer, subject) if direction == "ingress" else (subject, peer)


def isolate_fully(host, *subjects):
    for subject in subjects:
        for direction in DIRECTIONS:
            host.isolate(subject, direction, name=f"{subject} {direction}")


@each_direction
@each_subject
def test_policy_limits_only_its_subject_and_its_direction(host, subject, direction):
    host.isolate(subject, direction, allow("api", "80"))
    allowed, refused = (orient(direction, subject, peer) for peer in ("api", "other"))
    assert host.connects(*allowed)
    assert not host.connects(*allowed, "tcp", 81)
    assert not host.connects(*allowed, "udp", 80)
    assert not host.connects(*refused)
    assert host.connects(*reversed(refused))
    assert host.connects(*orient(direction, "web", "other"))
    assert host.judge(direction, *allowed) == Verdict("rule", (direction,), "text")
    assert host.judge(direction, *refused) == Verdict("isolated", (direction,))


@each_direction
@each_subject
def test_only_established_and_related_packets_bypass_the_policy(host, subject, direction):
    host.isolate(subject, direction)
    for state in ("established", "related", "new", "invalid", "untracked"):
        trace = host.trace(*orient(direction, subject, "api"), fields={"ct state": state})
        assert trace.is_accepted == (state in ("established", "related"))


@pytest.mark.parametrize("server", ["db", "host"])
def test_both_local_ends_must_allow(host, server):
    host.isolate("web", "egress", allow(None, "1-2"))
    host.isolate(server, "ingress", allow(None, "2-3"))
    assert [port for port in range(5) if host.connects("web", server, "tcp", port)] == [2]
    assert host.send("web", server, fields={"ct state": "established"}) == "accept"


def test_port_ranges_are_merged_without_gaining_or_losing_a_port(host):
    ports = "9", "3", "2-5", "3-4/udp", "6-7", "11-12", "12-13", "sctp"
    host.isolate("db", "ingress", allow("api", *ports))
    expected = {"tcp": [2, 3, 4, 5, 6, 7, 9, 11, 12, 13], "udp": [3, 4], "sctp": [*range(15)]}
    for protocol, allowed in expected.items():
        assert [n for n in range(15) if host.connects("api", "db", protocol, n)] == allowed
    assert "{ 2-7, 9, 11-13 }" in host.compiler.filter.format_table()


@pytest.mark.parametrize("peers", [None, ()])
@pytest.mark.parametrize("ports", [None, ()])
def test_none_allows_all_and_an_empty_tuple_allows_nothing(host, peers, ports):
    host.isolate("db", "ingress", Rule(peers, ports))
    assert host.connects("outside", "db") == (peers is None and ports is None)


@each_direction
def test_block_omits_its_exceptions_and_its_excepted_nodes(host, direction):
    host.change("gateway", underlay=pack_addresses("outside"))
    nodes = NodeSelector((Block(ip_network(host.get_address("outside"))),))
    excepted = tuple(map(ip_network, pack_addresses("other")))
    host.isolate("db", direction, allow(Block(NETWORKS[host.version == 6], excepted, nodes)))
    peers = "api", "other", "gateway", "outside"
    assert [each for each in peers if host.connects(*orient(direction, "db", each))] == ["api"]


@each_direction
def test_named_port_is_that_of_the_server(host, direction):
    named = NamedPort("tcp", "http")
    client, server = orient(direction, "db", "api")
    host.change(client, {named.key: ("81",)})
    host.isolate("db", direction, allow("api", named))
    host.change(server, {named.key: ("80", "82")})
    assert [n for n in range(79, 84) if host.connects(client, server, "tcp", n)] == [80, 82]
    assert not host.connects(client, server, "udp", 80)
    assert host.send(server, client, "tcp", 50000, 80, fields=ACK) == "accept"


@pytest.mark.parametrize(
    ("peer", "source", "is_accepted"),
    [
        (None, "gateway", True),
        (Block(ip_network("0.0.0.0/0")), "gateway", True),
        (Block(NETWORKS[0]), "gateway", False),
        (NodeSelector((Block(ip_network("192.0.2.0/24")),)), "gateway", False),
        (build_selector(kind="host", pod="no"), "gateway", False),
        (build_selector(name="gateway"), "gateway", False),
        ("api", "api", True),
    ],
)
def test_rule_for_a_host_does_not_admit_the_clients_that_it_masquerades(peer, source, is_accepted):
    host, marked = CompiledHost(), {"ip dscp": OUTSIDER_DSCP}
    host.change("gateway", underlay=pack_addresses("outside"))
    host.isolate("db", "ingress", allow(peer))
    host.isolate("web", "egress", allow(peer))
    assert host.connects(source, "db")
    trace = host.trace(source, "db", fields=marked)
    assert trace.is_accepted == is_accepted
    assert ("refused_ingress_masqueraded4" in trace.updates) != is_accepted
    assert host.send("web", source, fields=marked) == "accept"
    assert host.send(source, "web", "tcp", 50000, 80, fields=marked | ACK) == "accept"


@each_direction
@each_subject
@pytest.mark.parametrize(("verdict", "log"), [("drop", "refused"), ("accept", "audited")])
def test_unmatched_flow_is_logged(host, subject, direction, verdict, log):
    is_audit = log == "audited"
    host.isolate(subject, direction, is_audit=is_audit)
    ends, name = orient(direction, subject, "api"), f"{log}_{direction}"
    addresses = tuple(map(host.get_address, ends))
    for protocol, suffix, service in (("udp", "", (17, 80)), (47, "_portless", (47,))):
        trace = host.trace(*ends, protocol)
        assert trace.outcome == f"{verdict} {name}"
        assert trace.updates == {f"{name}{suffix}{host.version}": addresses + service}
    assert host.send(*ends, fields={"ether saddr": PROBE_MAC.hex(":")}) == verdict
    assert host.send(*ends, "igmp") == ("accept" if is_audit else "drop dropped_control")
    assert host.trace(*reversed(ends), "tcp", 50000, 80, fields=ACK).is_accepted == is_audit
    assert host.connects(*ends) == is_audit


def test_container_reaches_itself_and_is_reached_by_its_own_host(host):
    isolate_fully(host, "db", "host")
    assert host.connects("db", "secondary")
    for source, reason in (("db", "itself"), ("host", "own-host")):
        assert host.connects(source, "db")
        assert host.judge("ingress", source, "db") == Verdict(reason)
    assert host.send("host", "host", fields={"iif": "lo"}) == "accept"
    for ends in (("db", "host"), ("gateway", "db"), ("web", "db"), ("outside", "secondary")):
        assert not host.connects(*ends)


def test_model_treats_every_address_of_the_host_as_the_host(host):
    isolate_fully(host, "db", "host")
    own = pack_addresses("outside")
    assert host.judge("ingress", "outside", "db", host_addresses=own).reason == "own-host"
    assert host.judge("ingress", "outside", "host", host_addresses=own).reason == "itself"


@pytest.mark.parametrize("is_pod", [False, True])
def test_container_but_no_pod_always_reaches_its_hosts_dns_server(host, is_pod):
    host.change("db", {"pod": ("yes" if is_pod else "no",)})
    isolate_fully(host, "db", "host")
    for protocol in ("tcp", "udp"):
        assert host.connects("db", "host", protocol, 53) != is_pod
    assert host.trace("host", "db", "tcp", 50000, 53, fields=ACK).is_accepted != is_pod
    assert not host.connects("db", "host", "sctp", 53)
    assert not host.connects("db", "host", "udp", 54)
    for ends in (("db", "web"), ("db", "gateway"), ("api", "host")):
        assert not host.connects(*ends, "udp", 53)


def test_well_known_resolver_address_is_exempt_only_for_a_local_containers_queries():
    host = CompiledHost()
    isolate_fully(host, "db", "host")
    dnat = {"ct status": "dnat", "ct original ip daddr": WELL_KNOWN_ADDRESS}
    assert host.send("db", "host", fields=dnat) == "accept"
    assert host.send("api", "host", fields=dnat) == INGRESS_DROP
    for change in ({"ct original ip daddr": "10.32.9.9"}, {"ct status": "confirmed"}):
        assert host.send("db", "host", fields=dnat | change) == EGRESS_DROP
    assert host.judge("egress", "db", WELL_KNOWN_ADDRESS, "udp", 53).reason == "dns"
    assert not host.judge("egress", "db", WELL_KNOWN_ADDRESS, "udp", 54).is_allowed
    assert not host.judge("ingress", WELL_KNOWN_ADDRESS, "db", "udp", 53).is_allowed


@each_direction
@each_subject
def test_ping_is_exempt_unless_it_is_filtered(host, subject, direction):
    host.isolate(subject, direction)
    icmp = "icmp" if host.version == 4 else "icmpv6"

    def passes(kind):
        ends = orient(direction, subject, "api")
        return host.trace(*ends, icmp, fields={f"{icmp} type": kind}).is_accepted

    assert passes("echo-request")
    assert not passes("echo-reply")
    host.use_skeleton(filters_ping=True)
    assert not passes("echo-request")


def send_ping(host, source, destination, **fields):
    icmp = "icmp" if host.version == 4 else "icmpv6"
    return host.trace(source, destination, icmp, fields={f"{icmp} type": "echo-request"} | fields)


@each_subject
def test_ping_leaves_the_overlay_only_by_a_rule_without_ports(host, subject):
    """The interface is the overlay's, as with a subnet route or a gateway on another host."""
    assert send_ping(host, subject, "outside").is_accepted
    host.isolate(subject, "egress", allow(None, "80"))
    refused = send_ping(host, subject, "outside")
    assert refused.outcome == EGRESS_DROP
    assert list(refused.updates) == [f"refused_egress_portless{host.version}"]
    host.isolate(subject, "egress", allow(None))
    assert send_ping(host, subject, "outside").is_accepted


def test_ping_is_exempt_while_it_stays_on_the_overlay_or_on_the_host(host):
    isolate_fully(host, "db")
    on_link = {4: ("224.0.0.1", "255.255.255.255"), 6: ("ff02::1", "fe80::1")}[host.version]
    for destination in ("api", *on_link):
        assert send_ping(host, "db", destination).is_accepted
        assert not send_ping(host, "db", destination, oifname="eth0").is_accepted
    assert send_ping(host, "outside", "secondary", iifname="eth0", oifname="docker0").is_accepted
    underlay = {f"{'ip' if host.version == 4 else 'ip6'} daddr": host.get_address("outside")}
    assert send_ping(host, "db", "host", **underlay).is_accepted
    host.use_skeleton(is_dedicated=False)  # The bridge also leads to a LAN.
    assert send_ping(host, "db", "api").is_accepted
    assert not any(send_ping(host, "db", each).is_accepted for each in on_link)


@pytest.mark.parametrize(
    ("destination", "fields", "is_accepted"),
    [
        ("ff02::1", {"icmpv6 type": "nd-neighbor-solicit"}, True),
        ("ff02::1", {"icmpv6 type": "nd-neighbor-advert"}, True),
        ("ff02::1", {"icmpv6 type": "nd-router-advert", "ip6 hoplimit": 1}, False),
        ("ff02::16", {"icmpv6 type": "mld2-listener-report", "ip6 hoplimit": 1}, True),
        ("ff02::16", {"icmpv6 type": "mld2-listener-report", "ip6 hoplimit": 2}, False),
        ("239.0.0.22", {"ip ttl": 1}, True),
        ("239.0.0.22", {"ip ttl": 2}, False),
        ("239.0.0.22", {"ip ttl": 1, "ip protocol": "udp"}, False),
        ("api", {"ip ttl": 1}, False),
    ],
)
def test_neighbour_discovery_and_group_membership_are_exempt(destination, fields, is_accepted):
    version, protocol = (6, "icmpv6") if ":" in destination else (4, "igmp")
    host = CompiledHost(version)
    host.isolate("db", "egress")
    outcome = host.send("db", destination, protocol, fields=fields)
    assert outcome == ("accept" if is_accepted else "drop dropped_control")


@each_direction
def test_policy_covers_the_link_local_address(direction):
    host = CompiledHost(6)
    host.isolate("db", direction)
    assert host.send(*orient(direction, "fe80::ff:fe00:2", "api")) == f"drop refused_{direction}"


def test_hosts_policy_never_filters_the_underlay(host):
    isolate_fully(host, "host")
    assert host.send("outside", "host", fields={"iifname": "eth0"}) == "accept"
    assert host.send("host", "outside", fields={"oifname": "eth0"}) == "accept"
    assert host.send("secondary", "host", fields={"iifname": "docker0"}) == INGRESS_DROP

    def exchange(peer):
        return host.send(peer, "host"), host.send("host", peer)

    assert exchange("outside") == (INGRESS_DROP, EGRESS_DROP)
    host.use_skeleton(is_dedicated=False)
    assert exchange("outside") == ("accept", "accept")
    assert exchange("api") == (INGRESS_DROP, EGRESS_DROP)
    host.use_skeleton((NETWORKS[host.version == 4],), is_dedicated=False)
    assert exchange("api") == ("accept", "accept")


def test_packet_that_the_host_balances_is_judged_by_its_client(host):
    host.isolate("db", "ingress", allow("api"))
    assert host.send("api", "db", hook="output") == "accept"
    reset = {"ct state": "invalid", "tcp flags": "syn | ack"}
    assert host.send("other", "db", hook="output", fields=reset) == "accept"
    for change in (ACK, {"ct state": "new"}, {"tcp flags": "syn"}):
        assert host.send("other", "db", hook="output", fields=reset | change) == INGRESS_DROP


@pytest.mark.parametrize("destination", ["api", "host"])
def test_secondary_address_opens_no_connection_on_the_overlay(host, destination):
    host.isolate("web", "ingress")
    assert host.send("secondary", destination) == "drop dropped_misrouted"
    assert host.send("secondary", destination, fields={"iifname": "docker0"}) == "accept"


@pytest.mark.parametrize(("destination", "route"), [("api", BRIDGE), ("secondary", "docker0")])
def test_overlay_source_on_another_interface_needs_a_reverse_path(host, destination, route):
    host.isolate("web", "ingress")
    forged = {"iifname": "docker0", "fib saddr . iif oif": "missing", "fib daddr oifname": route}

    def send(source, change):
        return host.send(source, destination, hook="prerouting", fields=forged | change)

    assert send("other", {}) == "drop dropped_misrouted"
    assert send("outside", {}) == send("other", {"fib saddr . iif oif": "exists"}) == "accept"
    for change in ({"iifname": BRIDGE}, {"iif": "lo"}, {"ct state": "established"}):
        assert send("other", change) == "accept"


@each_direction
@pytest.mark.parametrize("is_audit", [False, True])
def test_unknown_address_on_a_starting_containers_bridge_is_refused(host, direction, is_audit):
    host.change("web", undescribed_bridges=("docker0",))
    host.isolate("web", direction, is_audit=is_audit)
    on_bridge = {"oifname" if direction == "ingress" else "iifname": "docker0"}
    expected = "accept" if is_audit else "drop dropped_unlabelled"
    assert host.send(*orient(direction, "outside", "api"), fields=on_bridge) == expected
    assert host.send(*orient(direction, "secondary", "api"), fields=on_bridge) == "accept"
    if direction == "egress":
        dnat = {"ct status": "dnat", "ct original ip daddr": WELL_KNOWN_ADDRESS}
        assert host.send("outside", "host", fields=on_bridge) == expected
        assert host.send("outside", "host", "udp", 53, fields=on_bridge) == "accept"
        assert host.send("outside", "host", fields=on_bridge | dnat) == "accept"


@each_direction
@each_subject
@pytest.mark.parametrize("is_restricted", [False, True])
@pytest.mark.parametrize("port", [80, 40001, 40002], ids=["low", "odd", "ambiguous"])
def test_either_end_resumes_only_an_allowed_connection(
    host, subject, direction, port, is_restricted
):
    if is_restricted:
        isolate_fully(host, subject)
    host.isolate(subject, direction, allow("api", str(port)), allow("other", f"{port}/udp"))
    for peer in ("api", "other"):
        client, server = orient(direction, subject, peer)
        for flow in ((client, server, "tcp", port, 50000), (server, client, "tcp", 50000, port)):
            assert host.trace(*flow, fields=ACK).is_accepted == (peer == "api"), flow


@each_direction
def test_allowed_connection_of_a_secondary_address_resumes(host, direction):
    isolate_fully(host, "db")
    host.isolate("db", direction, allow(None, "40002"))
    client, server = orient(direction, "secondary", "outside")
    fields = ACK | {"iifname": "docker0"}
    for flow in ((client, server, "tcp", 40002, 50000), (server, client, "tcp", 50000, 40002)):
        assert host.trace(*flow, fields=fields).is_accepted, flow


@each_direction
@each_subject
def test_connection_in_the_open_direction_resumes_but_a_syn_is_no_reply(host, subject, direction):
    host.isolate(subject, direction)
    server, client = orient(direction, subject, "api")
    assert host.send(client, server, fields=ACK) == "accept"
    for flags in ("ack", "syn | ack", "syn"):
        trace = host.trace(server, client, "tcp", 50000, 80, fields={"tcp flags": flags})
        assert trace.is_accepted == (flags != "syn")


@each_direction
def test_refused_reply_is_logged_as_its_connection(host, direction):
    isolate_fully(host, "db")
    client, server = orient(direction, "db", "api")
    reply = host.trace(server, client, "tcp", 50000, 80, fields=ACK)
    request = host.trace(client, server)
    assert (reply.outcome, reply.updates) == (request.outcome, request.updates)


def test_connections_between_a_container_and_its_host_resume_by_the_same_rules(host):
    isolate_fully(host, "db", "host")
    host.isolate("db", "egress", allow(None, "80"))
    assert host.send("db", "host", "tcp", 50000, 22, fields=ACK) == "accept"
    assert host.send("db", "host", "tcp", 50000, 22) == EGRESS_DROP
    assert host.send("db", "host", "tcp", 22, fields=ACK) == EGRESS_DROP
    assert host.send("host", "db", "tcp", 50000, 80, fields=ACK) == "accept"
    assert host.send("host", "db", "tcp", 50000, 22, fields=ACK) == EGRESS_DROP
    assert host.send("host", "web", "tcp", 50000, 22, fields=ACK) == INGRESS_DROP


def test_rules_and_enforcer_take_the_same_end_for_the_client():
    host, ports = CompiledHost(), (32766, 32767, 32768, 32769)
    host.isolate("db", "ingress")
    clients = {(32768, 32766), (32768, 32767), (32768, 32769), (32769, 32766), (32769, 32767)}
    for pair in ((ours, theirs) for ours in ports for theirs in ports):
        is_reply = host.trace("api", "db", "tcp", *pair, fields=ACK).is_accepted
        assert is_reply == is_client_port(*pair) == (pair in clients), pair


@each_direction
def test_cut_connection_is_refused_from_both_ends_but_may_be_opened_again(host, direction):
    host.isolate("web", direction)
    ends = ("api", 50000), ("db", 80)
    key = b"".join(host.get_address(end).packed + port.to_bytes(2) + bytes(2) for end, port in ends)
    host.compiler.filter.add_element(f"cut_{direction}{host.version}", key)
    assert host.send("api", "db", fields=ACK) == f"drop refused_{direction}"
    assert host.send("db", "api", "tcp", 50000, 80, fields=ACK) == f"drop refused_{direction}"
    assert host.send("api", "db") == "accept"


def test_masqueraded_segment_cannot_pass_as_a_servers(host):
    host.isolate("db", "egress")
    ip = "ip" if host.version == 4 else "ip6"
    original = ACK | {f"ct original {ip} saddr": host.get_address("db")}
    snat = original | {"ct status": "snat"}
    assert host.send("host", "outside", hook="postrouting", fields=snat) == EGRESS_DROP
    established = snat | {"ct state": "established"}
    assert host.send("host", "outside", hook="postrouting", fields=established) == "accept"
    for ends in (("db", "api"), ("api", "db")):
        assert host.send(*ends, hook="postrouting", fields=original) == "accept picked_up"
        assert host.send(*ends, hook="postrouting") == "accept"


@pytest.mark.parametrize("flags", ["syn | ack", "rst | ack"])
def test_reply_to_the_enforcers_probe_is_consumed_and_reveals_a_listener(host, flags):
    host.isolate("db", "ingress")
    options = {"hook": "prerouting", "fields": {"tcp flags": flags}}
    trace = host.trace("db", "host", "tcp", 0, 80, **options)
    listeners = {f"listeners{host.version}": (host.get_address("db"), 80)}
    assert (trace.outcome, trace.updates) == ("drop", listeners if "syn" in flags else {})
    assert host.send("api", "host", "tcp", 0, 80, **options) == "accept"


@pytest.mark.parametrize("is_bound", [False, True])
@pytest.mark.parametrize("is_audit", [False, True])
def test_docker_proxys_clients_are_judged_by_the_containers_port(host, is_bound, is_audit):
    address = host.get_address("host").packed if is_bound else b""
    host.change("db", proxied=(ProxiedPorts("tcp", address, 8080, 80, 4),))
    rules = allow("api", "81-82"), allow(None, "82", "udp", NamedPort("tcp", "http")), allow("web")
    host.isolate("db", "ingress", *rules, is_audit=is_audit)
    refusal = "accept audited_ingress" if is_audit else INGRESS_DROP

    def list_refused(client, fields=None):
        fields = {"iifname": "docker0"} | (fields or {})
        ports = range(8079, 8085)
        return [n for n in ports if host.send(client, "host", "tcp", n, fields=fields) == refusal]

    assert list_refused("api") == [8080, 8083]
    assert list_refused("other") == [8080, 8081, 8083]
    assert list_refused("web") == list_refused("db") == list_refused("secondary") == []
    assert list_refused("other", {"iif": "lo"}) == []
    assert list_refused("other", {"ct state": "established"}) == []


def test_published_port_leads_to_the_containers_port():
    own, other = pack_addresses("host")
    proxied = ProxiedPorts("tcp", own, 8080, 80, 2), ProxiedPorts("udp", b"", 8080, 53, 1)
    db = build_workload("db")._replace(proxied=proxied)
    found = [find_container_port(db, own, "tcp", port) for port in range(8079, 8083)]
    assert found == [None, 80, 81, None]
    assert [find_container_port(db, other, each, 8080) for each in ("tcp", "udp")] == [None, 53]


def test_service_element_has_the_kernels_zero_padding():
    assert pack_service(b"\1\2\3\4", "udp", 53) == bytes.fromhex("01020304 11000000 00350000")
