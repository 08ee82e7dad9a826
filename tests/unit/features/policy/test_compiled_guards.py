"""What the compiled port guards do with a frame."""

from ipaddress import ip_address

import pytest

from meshnet.features.policy.engine.guards import derive_link_local
from meshnet.features.policy.model import BridgePort, Guards, Verdict, build_selector
from support.compiled_host import CompiledHost, allow
from support.nft_interpreter import Trace, build_packet
from support.samples import mac

OWN_MAC, OTHER_MAC = mac(2).hex(":"), mac(3).hex(":")
FORGED, UNDELIVERABLE = "drop forged", "drop dropped_undeliverable"
MULTICAST = {"ether daddr": "33:33:00:00:00:01", "meta pkttype": "multicast"}
VLAN = {"ether type": "vlan"}


@pytest.fixture
def host():
    host = CompiledHost()
    host.isolate("db", "ingress", allow("api"))
    return host


def build_ip(source, *transport):
    return build_packet(source, "ff02::1" if ":" in source else "224.0.0.1", *transport)


def build_arp(address, sender_mac=OWN_MAC):
    return {"ether type": "arp", "arp saddr ip": address, "arp saddr ether": sender_mac}


def build_icmpv6(kind, target="fd00::2", hop_limit=255):
    fields = {"icmpv6 type": kind, "@th,64,128": int(ip_address(target)), "ip6 hoplimit": hop_limit}
    return build_ip("fd00::2", "icmpv6") | fields


def send(host, frame, port="vethdb"):
    frame = {"iifname": port, "meta iifkind": "veth", "ether saddr": OWN_MAC} | frame
    return Trace(host.compiler.guards, "prerouting", frame).outcome


def deliver(host, frame, port="vethdb"):
    frame = {"oifname": port, "meta oifkind": "veth", "ether daddr": OWN_MAC} | frame
    return Trace(host.compiler.guards, "postrouting", frame).outcome


@pytest.mark.parametrize(
    "frame",
    [
        build_ip("10.32.0.2"),
        build_ip("10.32.0.2", "udp"),
        build_ip("172.18.0.2"),
        build_ip("fd00::2"),
        build_ip("fe80::ff:fe00:2"),
        build_arp("10.32.0.2"),
        build_icmpv6("nd-neighbor-advert"),
    ],
)
def test_container_sends_from_its_own_addresses_mac_and_port(host, frame):
    assert send(host, frame) == "accept"
    assert send(host, frame | {"ether saddr": OTHER_MAC}) == FORGED
    assert send(host, frame, "vethweb") == FORGED
    assert send(host, frame | VLAN) == FORGED


@pytest.mark.parametrize(
    ("frame", "outcome"),
    [
        (build_ip("10.32.0.3"), FORGED),
        (build_ip("fd00::3"), FORGED),
        (build_ip("10.32.0.2", "udp", 68, 67), FORGED),
        (build_ip("fd00::2", "udp", 546, 547), FORGED),
        (build_arp("10.32.0.3"), FORGED),
        (build_arp("10.32.0.2", OTHER_MAC), FORGED),
        (build_icmpv6("nd-neighbor-advert", "fd00::3"), FORGED),
        (build_icmpv6("nd-router-advert"), FORGED),
        (build_icmpv6("nd-redirect"), FORGED),
        (build_arp("0.0.0.0"), UNDELIVERABLE),
        (build_ip("::", "icmpv6"), UNDELIVERABLE),
    ],
)
def test_container_cannot_impersonate_a_neighbour_or_a_router(host, frame, outcome):
    assert send(host, frame) == outcome
    assert send(host, frame, "tap") == "accept"


def test_port_of_a_forged_frame_is_logged(host):
    trace = Trace(host.compiler.guards, "prerouting", {"iifname": "vethdb"} | VLAN)
    assert trace.updates == {"forged": ("vethdb",)}


@pytest.mark.parametrize(
    ("frame", "is_delivered"),
    [
        (build_packet("10.32.0.4", "10.32.0.2"), True),
        (build_packet("fd00::4", "fd00::2"), True),
        (build_packet("10.32.0.1", "10.32.0.3"), False),
        (build_packet("fd00::1", "fd00::3"), False),
        (build_ip("10.32.0.1") | MULTICAST, True),
        (build_ip("fd00::1") | MULTICAST, True),
        (build_ip("10.32.0.4") | MULTICAST, False),
        (build_ip("fd00::4") | MULTICAST, False),
        (build_arp("10.32.0.4"), True),
        (build_icmpv6("nd-neighbor-solicit"), True),
        (build_icmpv6("nd-neighbor-advert"), True),
        (build_icmpv6("nd-router-advert", hop_limit=1), False),
        (build_icmpv6("mld-listener-query", hop_limit=1), True),
        (build_icmpv6("mld-listener-query"), False),
        (build_ip("0.0.0.0", "igmp"), True),
        (build_ip("0.0.0.0", "udp"), False),
        (build_ip("10.32.0.4", "igmp"), False),
    ],
)
def test_isolated_container_receives_no_frame_that_bypasses_its_policy(host, frame, is_delivered):
    host.isolate("web", "egress")
    assert deliver(host, frame) == ("accept" if is_delivered else UNDELIVERABLE)
    assert deliver(host, frame | VLAN) == UNDELIVERABLE
    assert deliver(host, frame, "vethweb") == "accept"


@pytest.mark.parametrize("kind", ["multicast", "broadcast"])
@pytest.mark.parametrize(
    ("source", "protocol", "is_delivered"),
    [
        ("10.32.0.4", "udp", True),
        ("fd00::4", "udp", True),
        ("10.32.0.5", "udp", False),
        ("10.32.0.4", "icmp", False),
        ("10.32.0.4", "igmp", False),
        ("fd00::4", "icmpv6", False),
    ],
)
def test_flooded_copy_is_judged_for_its_receiver(host, kind, source, protocol, is_delivered):
    host.isolate("web", "ingress", allow("other"), name="web")
    frame = build_ip(source, protocol) | MULTICAST | {"oifname": "vethdb", "meta pkttype": kind}
    frame = Trace(host.compiler.guards, "forward", frame).packet
    assert deliver(host, frame) == UNDELIVERABLE
    judged = Trace(host.compiler.filter, "forward", frame | {"oifname": "meshbr0"})
    frame["meta mark"] = judged.packet["meta mark"]
    assert (judged.is_accepted and deliver(host, frame) == "accept") == is_delivered


def test_exempt_container_may_route_but_receives_no_tagged_frame(host):
    host.change("web", is_pending=True)
    host.compile(settings=Guards(exempt=(build_selector(name="db"), build_selector(network="x"))))
    for frame in (build_ip("10.32.0.9"), build_ip("fd00::9"), build_arp("10.32.0.9")):
        assert send(host, frame) == deliver(host, frame) == "accept"
        assert send(host, frame, "vethweb") == FORGED
    assert deliver(host, VLAN) == UNDELIVERABLE
    assert host.compiler.guarded == {"web"}


def test_guards_need_an_enforced_policy_unless_they_are_forced(host):
    host.isolate("db", "ingress", is_audit=True)
    assert (host.compiler.guards.skeleton, host.compiler.guarded) == ("", set())
    host.compile(settings=Guards(is_forced=True))
    assert (send(host, VLAN), deliver(host, VLAN)) == (FORGED, "accept")
    assert host.compiler.guarded == {"db", "web"}
    host.compile(can_guard=False)
    assert (send(host, VLAN), host.compiler.guarded) == (FORGED, set())


def test_secondary_port_is_guarded_unless_nft_cannot_quote_its_name(host):
    ports = BridgePort(8, "vethgw", mac(2)), BridgePort(9, 'bad"name', mac(9))
    host.change("db", secondary_ports=ports)
    assert send(host, build_ip("172.18.0.2"), "vethgw") == "accept"
    assert send(host, build_ip("172.18.0.3"), "vethgw") == FORGED
    assert len(host.compiler.guards.list_elements("marks")) == 1
    assert 'bad"name' not in host.compiler.guards.format_table()


def test_host_that_cannot_filter_blocks_its_isolated_containers_even_if_exempt(host):
    host.isolate("host", "egress")
    host.change("db", secondary_ports=(BridgePort(8, "vethgw", mac(8)),))
    host.compile(can_filter=False, settings=Guards(exempt=(build_selector(name="db"),)))
    frame = build_packet("10.32.0.2", "10.32.0.2")
    for port in ("vethdb", "vethgw"):
        assert send(host, frame, port) == deliver(host, frame, port) == "drop dropped_blocked"
    assert deliver(host, frame, "vethweb") == "accept"
    assert host.compiler.guarded == {"db", "web"}
    verdict = host.judge("egress", "db", "api")
    assert (verdict, verdict.is_allowed) == (Verdict("blocked", ("ingress",)), False)
    assert host.judge("ingress", "api", "host") == Verdict("open")
    host.compile(can_filter=True)
    assert send(host, frame) == "accept"


def test_link_local_address_is_the_modified_eui_64():
    derived = derive_link_local(bytes.fromhex("3456789abcde"))
    assert derived == ip_address("fe80::3656:78ff:fe9a:bcde").packed


class TestDefaultGuards:
    REMOTE_MAC = mac(4).hex(":")

    @pytest.fixture
    def host(self):
        host = CompiledHost()
        host.change("db", mac=mac(2))
        host.change("api", mac=mac(4))
        host.compile(settings=Guards(wants_default=True))
        return host

    @staticmethod
    def claim_as_web(host):
        return send(host, build_arp("10.32.0.4") | {"ether saddr": OTHER_MAC}, "vethweb")

    @pytest.mark.parametrize(
        "frame",
        [
            build_ip("10.32.0.2") | {"ether saddr": REMOTE_MAC},
            build_arp("10.32.0.4"),
            build_icmpv6("nd-neighbor-advert", "fd00::4"),
            build_icmpv6("nd-neighbor-solicit") | {"ip6 saddr": "fd00::4"},
            build_icmpv6("nd-router-solicit") | {"ip6 saddr": "fd00::4"},
            build_icmpv6("nd-router-advert"),
            {"ether type": 0x8100, "@ll,112,16": 0xE000},
        ],
    )
    def test_claims_and_router_advertisements_are_dropped_unless_exempt(self, host, frame):
        assert (send(host, frame), send(host, frame, "tap")) == (FORGED, "accept")
        host.compile(settings=Guards(exempt=(build_selector(name="db"),), wants_default=True))
        assert send(host, frame) == "accept"

    @pytest.mark.parametrize(
        "frame",
        [
            build_arp("10.32.0.2"),
            build_icmpv6("nd-neighbor-advert"),
            build_icmpv6("nd-neighbor-solicit", "fd00::4"),
            build_ip("10.32.0.4"),
            build_ip("fd00::4"),
            build_arp("0.0.0.0"),
            build_arp("10.32.0.99") | {"ether saddr": "00:00:5e:00:01:07"},
            build_icmpv6("nd-neighbor-advert", "fd00::99"),
            build_arp("10.32.0.5"),  # Its record has no MAC address.
            {"ether type": 0x8100, "@ll,112,16": 7},
            {"ether type": 0x88B5},
        ],
    )
    def test_own_routed_and_virtual_addresses_pass(self, host, frame):
        assert send(host, frame) == deliver(host, frame) == "accept"

    def test_of_the_link_local_groups_only_bpdus_cross_the_bridge(self, host):
        frames = ({"ether daddr": f"01:80:c2:00:00:{last}"} for last in ("00", "0e"))
        assert [send(host, each) for each in frames] == ["accept", UNDELIVERABLE]

    def test_address_is_protected_while_it_is_held_but_never_from_another_holder(self, host):
        claim = build_arp("10.32.0.4")
        host.change("db", addresses=(ip_address("10.32.0.4").packed,), mac=mac(2))
        assert (send(host, claim), self.claim_as_web(host)) == ("accept", FORGED)
        host.compiler.put_workload("api", None)
        host.compile()
        assert self.claim_as_web(host) == FORGED
        host.change("db", mac=mac(2))
        assert self.claim_as_web(host) == "accept"

    def test_strict_guards_replace_them_and_both_accept_a_siblings_address(self, host):
        host.change("db", siblings=(ip_address("10.32.0.4").packed,), mac=mac(2))
        assert send(host, build_arp("10.32.0.4")) == "accept"
        host.isolate("web", "ingress")
        assert send(host, build_arp("10.32.0.4")) == send(host, build_ip("10.32.0.4")) == "accept"
        assert send(host, build_ip("10.32.0.99")) == FORGED
        assert not host.compiler.guards.list_elements("held4")
        host.isolate("web", "ingress", is_audit=True)
        assert send(host, build_ip("10.32.0.99")) == "accept"
        assert self.claim_as_web(host) == FORGED
