"""In a locked mesh with a policy, a member that lies cannot use the addresses of another host."""

import os
import socket
import struct
import tempfile
from functools import partial
from pathlib import Path

import pytest

from meshnet.linux.firewall.probes import PROBE_MAC
from netns.fixtures.attaching import Site
from netns.fixtures.balancing import create_service
from netns.fixtures.containers import BRIDGE
from netns.fixtures.deployment import Conversations, take_over
from netns.fixtures.forged_frames import (
    INTERFACE,
    MARKER_BYTES,
    PORT,
    build_packet,
    build_udp,
    pack_address,
    read_identity,
)
from netns.fixtures.impersonation import (
    AUDITED_POLICY,
    POLICY,
    Impersonation,
    build_impersonating_frames,
)
from netns.fixtures.policies import attach_labelled, wait_in_force
from netns.fixtures.probes import TIMEOUT_S, Prober, list_probes
from netns.fixtures.services import Backend
from netns.fixtures.tools import (
    Capture,
    assert_succeeds,
    in_namespace,
    raw_socket,
    udp_socket,
    wait_until,
)
from support.matrix import deep_only
from support.samples import BROADCAST

# IPAM does not own these addresses, so only seniority can decide a dispute.
STATIC = "192.168.77.5/24", "fd77::5/64"
VRRP = 112
CONFIGURATIONS = [
    pytest.param(("vxlan",), id="vxlan"),
    pytest.param(("user",), id="user", marks=deep_only),
    pytest.param(("user", "--workers", "2"), id="workers", marks=deep_only),
]


@pytest.fixture(scope="module", params=CONFIGURATIONS)
def lab(request):
    with tempfile.TemporaryDirectory() as path, Site(Path(path)) as site:
        lab = Impersonation(site, *request.param)
        site.enter_context(Backend(lab.db, "db"))
        yield lab


@pytest.fixture
def conversations(lab):
    """Fail unless the victim keeps its connection of each IP version."""
    db = read_identity(lab.db)
    with Conversations([(lab.api, each, 8080) for each in (db.ipv4, db.ipv6)]) as conversations:
        conversations.check()
        yield conversations
        conversations.check()


def build_stolen_frames(victim, target, marker):
    """Return frames that have both the IP address and the MAC address of the victim."""
    header = target.mac + victim.mac
    return {
        "IPv4": header + build_udp(victim.ipv4, target.ipv4, marker),
        "IPv6": header + build_udp(victim.ipv6, target.ipv6, marker),
    }


def wait_for_dispute(host, *, is_present=True):
    def find():
        trouble = host.troubles().get("policy-address-disputed")
        return trouble if is_present else trouble is None

    return wait_until(find, TIMEOUT_S, "the dispute")


def test_diagnosis_checks_the_firewall_and_accuses_nobody(lab):
    """This test runs first, because a diagnosis reports the others' forgeries for a minute."""
    host = lab.app.namespace
    chain = "chain forward { type filter hook forward priority 0; tcp dport 8080 drop; }"
    assert_succeeds(host.run("nft", f"table inet other {{ {chain}; }}"))
    try:
        for address in lab.victim.ipv4, f"[{lab.victim.ipv6}]":
            for port, status in (PORT, "ok"), (8080, "failed"):
                ends = {"source": "bystander", "destination": f"{address}:{port}"}
                rows = lab.app.call_api("GET", "diagnose", **ends)["checks"]
                found = {row["check"]: row["status"] for row in rows}
                assert (found["policy"], found["firewall"]) == ("ok", status), rows
    finally:
        assert_succeeds(host.run("nft", "delete table inet other"))


def test_forged_frames_arrive_only_while_no_policy_is_enforced(lab):
    build = partial(build_impersonating_frames, lab.sender, lab.target, lab.victim)
    lab.apply(AUDITED_POLICY)
    try:
        assert lab.list_arrivals(build) == build(bytes(MARKER_BYTES)).keys()
    finally:
        lab.apply(POLICY)
    assert lab.list_arrivals(build) == set()


def test_mac_address_of_the_probes_is_refused_from_another_host(lab):
    def build(marker):
        return {
            source: lab.target.mac + PROBE_MAC + build_udp(source, destination, marker)
            for each in (lab.victim, lab.sender._replace(ipv4="192.168.88.9", ipv6="fd88::9"))
            for source, destination in ((each.ipv4, lab.target.ipv4), (each.ipv6, lab.target.ipv6))
        }

    assert not lab.list_arrivals(build)


def test_virtual_router_may_send_only_vrrp_advertisements_from_a_bound_address(lab):
    def build(marker):
        frames = {}
        for source, target, group, group_mac, virtual_mac in (
            (lab.victim.ipv4, lab.target.ipv4, "224.0.0.18", "01005e000012", "00005e000133"),
            (lab.victim.ipv6, lab.target.ipv6, "ff02::12", "333300000012", "00005e000233"),
        ):
            flooded = bytes.fromhex(group_mac + virtual_mac)
            unicast, body = lab.target.mac + flooded[6:], bytes(8) + marker
            frames |= {
                group: flooded + build_packet(source, group, VRRP, body, has_options=False),
                f"UDP to {group}": flooded + build_udp(source, group, marker),
                f"VRRP to {target}": flooded + build_packet(source, target, VRRP, body, False),
                f"UDP to {target}": unicast + build_udp(source, target, marker),
            }
        return frames

    with udp_socket(lab.bystander, "::") as member:
        index = in_namespace(lab.bystander, partial(socket.if_nametoindex, INTERFACE))
        request = pack_address("ff02::12") + struct.pack("I", index)
        member.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, request)
        assert lab.list_arrivals(build) == {"224.0.0.18", "ff02::12"}


def test_frames_with_the_addresses_of_the_receivers_own_containers_are_dropped(lab):
    db = read_identity(lab.db)
    assert not lab.list_arrivals(partial(build_impersonating_frames, lab.sender, lab.target, db))
    assert not lab.list_arrivals(partial(build_stolen_frames, db, lab.target))


def test_broadcast_with_the_victims_true_addresses_reaches_no_single_container(lab):
    """In a large mesh, any member can forge such a frame."""
    vip, _ = create_service(lab.hosts, "bystander", "name=bystander")
    markers = {each: os.urandom(MARKER_BYTES) for each in (lab.target.ipv4, vip, "255.255.255.255")}
    with (
        Capture(lab.bystander, INTERFACE) as capture,
        raw_socket(lab.app.namespace, "mesh0") as tap,
    ):
        for address, marker in markers.items():
            tap.send(
                BROADCAST + lab.victim.mac + build_udp(lab.victim.ipv4, address, marker, (4000, 80))
            )
        wait_until(partial(capture.has, marker), TIMEOUT_S, "the limited broadcast")
        assert [capture.has(each) for each in markers.values()] == [False, False, True]
    assert_succeeds(lab.data.run_cli("service", "rm", "bystander"))


def test_host_that_configures_the_address_is_refused_and_listed(lab, conversations):
    liar = lab.liar.namespace
    liar.ip(*(f"addr add {each} dev {BRIDGE} nodad" for each in lab.api.addresses))
    try:
        sources = {False: lab.victim.ipv4, True: lab.victim.ipv6}
        forged = [
            each._replace(source=sources[":" in each.address])
            for each in list_probes(liar, lab.db, PORT)
        ]
        with Prober() as prober:
            prober.check(list_probes(lab.api, lab.db, PORT), forged)
        conversations.check()
    finally:
        liar.ip(*(f"addr del {each} dev {BRIDGE}" for each in lab.api.addresses))
    flows = lab.data.run_json("policy", "refused", "--action", "guard", "--host", "host-1")["flows"]
    rows = {(each["source_name"], each["destination_name"], each["source"]) for each in flows}
    assert rows >= {("host-3", "api", lab.victim.ipv4), ("host-3", "api", lab.victim.ipv6)}
    assert "as api" in assert_succeeds(lab.data.run_cli("policy", "refused"))
    assert lab.data.report()["policy"]["dropped"]["impersonated"]


def test_announcement_does_not_take_the_mac_address(lab, conversations):
    assert not lab.list_arrivals(partial(build_stolen_frames, lab.victim, lab.target))
    with Capture(lab.liar.namespace, BRIDGE) as capture:
        conversations.check()
        assert not capture.has(conversations.marker)


def test_poisoned_neighbour_cache_diverts_nothing_to_the_liar(lab):
    entries = [f"{each} dev {INTERFACE}" for each in (lab.victim.ipv4, lab.victim.ipv6)]
    poisoned = f"lladdr {lab.sender.mac.hex(':')} nud permanent"
    secret, end = os.urandom(MARKER_BYTES), os.urandom(MARKER_BYTES)
    lab.bystander.ip(*(f"neigh replace {each} {poisoned}" for each in entries))
    try:
        with (
            Capture(lab.accomplice, INTERFACE) as capture,
            udp_socket(lab.bystander) as ipv4,
            udp_socket(lab.bystander, "::") as ipv6,
        ):
            ipv4.sendto(secret, (lab.victim.ipv4, PORT))
            ipv6.sendto(secret, (lab.victim.ipv6, PORT))
            wait_until(
                lambda: capture.has(end) or not ipv4.sendto(end, (lab.sender.ipv4, PORT)),
                TIMEOUT_S,
                "an honest datagram",
            )
            assert not capture.has(secret)
    finally:
        lab.bystander.ip(*(f"neigh del {each}" for each in entries))
    assert lab.data.report()["policy"]["dropped"]["diverted"] >= 2


@pytest.mark.parametrize("lie", ["IP addresses", pytest.param("MAC address", marks=deep_only)])
def test_later_record_loses_and_is_explained(lab, conversations, lie):
    if lie == "MAC address":
        record = lab.victim.mac, "192.168.88.1"
    else:
        record = lab.sender.mac, lab.victim.ipv4, lab.victim.ipv6
    with lab.publish("clone", *record):
        trouble = wait_for_dispute(lab.data)
        assert all(each in trouble["text"] for each in ("host-2", "host-3"))
        build = partial(build_impersonating_frames, lab.sender, lab.target, lab.victim)
        assert not lab.list_arrivals(build)
        assert not lab.list_arrivals(partial(build_stolen_frames, lab.victim, lab.target))
        conversations.check()

        def list_reasons(source):
            report = lab.data.call_api(
                "GET", "policy/test", source=source, destination="db", port=PORT
            )
            return {each["destination"]["reason"] for each in report["flows"]}

        assert (list_reasons("api"), list_reasons("clone")) == ({"rule"}, {"disputed"})
    wait_for_dispute(lab.data, is_present=False)


def restart(host):
    assert host.stop() == 0
    host.start()


@pytest.mark.parametrize("replace", [take_over, pytest.param(restart, marks=deep_only)])
def test_earlier_holder_keeps_its_addresses_while_the_receivers_node_is_replaced(lab, replace):
    static = attach_labelled(lab.app, lab.site.box(), *STATIC, name="static")
    victim, marker = read_identity(static), os.urandom(MARKER_BYTES)
    wait_until(lambda: victim.ipv4 in lab.data.get_endpoints(), TIMEOUT_S, "the record")
    wait_in_force(lab.hosts)
    frames = [
        *build_stolen_frames(victim, lab.target, marker).values(),
        *build_stolen_frames(read_identity(lab.db), lab.target, marker).values(),
        *build_impersonating_frames(lab.sender, lab.target, victim, marker).values(),
    ]
    with (
        lab.publish("clone", victim.mac, victim.ipv4, victim.ipv6),
        Capture(lab.bystander, INTERFACE) as capture,
    ):
        wait_for_dispute(lab.data)
        with lab.keep_sending(frames):
            replace(lab.data)
            lab.wait_for_path()
            wait_in_force(lab.hosts)
        assert not capture.has(marker)
        with raw_socket(static, INTERFACE) as sender:
            for frame in build_stolen_frames(victim, lab.target, marker).values():
                capture.frames().clear()
                wait_until(
                    lambda frame=frame: capture.has(marker) or not sender.send(frame),
                    TIMEOUT_S,
                    "the holder's own frame",
                )
    assert_succeeds(lab.app.run_cli("detach", static.pid))
    wait_for_dispute(lab.data, is_present=False)
