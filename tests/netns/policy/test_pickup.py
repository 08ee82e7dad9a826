"""Policies and the packets that are no first packet of a unicast connection."""

import os
import select
import signal
import tempfile
import time
from ipaddress import ip_address
from itertools import product
from pathlib import Path

import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.features.policy.enforcer.enforcer import MAINTENANCE_INTERVAL_S
from meshnet.linux.firewall import conntrack
from netns.fixtures import multicast
from netns.fixtures.attaching import Site
from netns.fixtures.forged_frames import ACK, FIN, INTERFACE, RST, SYN, build_tcp, read_identity
from netns.fixtures.policies import (
    attach_labelled,
    find_enforcer,
    post_policy,
    start_hosts,
    wait_in_force,
)
from netns.fixtures.probes import TIMEOUT_S, Probe, Prober
from netns.fixtures.routing import BRIDGE_FILTERING, FORWARDING
from netns.fixtures.standing import CONTINUES, DOWNLOAD, IDLE, PUSH, QUIET, STALLS, Route, Standing
from netns.fixtures.tools import (
    Capture,
    flush_conntrack,
    in_namespace,
    mac_address,
    raw_socket,
    set_sysctls,
    tcp_listener,
    wait_until,
)
from support.matrix import deep_only

pytestmark = pytest.mark.usefixtures("podman_socket")

# The database's egress is open, so the reverse of each forbidden connection is allowed.
POLICY = f"""
[db]
select = "role=db"
accept = [{{ from = "role=api", ports = [5432, 50000, 50051, "{multicast.PORT}/udp"] }}]
[jail]
select = "role=jail"
accept = []
connect = []
"""
# Each container is isolated in one direction only.
ONE_WAY_POLICY = """
[db]
select = "role=db"
accept = [{ from = "role=api", ports = [50000] }, { from = "role=jail", ports = [50000] }]
[jail]
select = "role=jail"
connect = []
[neighbour]
select = "name=neighbour"
accept = []
"""
HOSTS_POLICY = """
[hosts]
select = "kind=host"
accept = [{ from = "role=api", ports = [5432] }]
connect = [{ to = "role=api", ports = [5432] }]
"""
MASQUERADE = """
table ip gateway {
  chain postrouting {
    type nat hook postrouting priority srcnat;
    iifname "meshbr0" oifname "eth0" masquerade
  }
}
"""
SIDECAR = """
table inet sidecar {
  chain prerouting {
    type nat hook prerouting priority dstnat;
    meta l4proto tcp redirect to :15006
  }
}
"""
# NodeLocal DNSCache works like this. Port 53 would need no rule, as the client is not a pod.
CACHE = "169.254.20.10"
NOTRACK = f"""
table ip cache {{
  chain prerouting {{
    type filter hook prerouting priority raw;
    ip daddr {CACHE} notrack
  }}
  chain output {{
    type filter hook output priority raw;
    ip saddr {CACHE} notrack
  }}
}}
"""
CACHE_POLICY = f"""
[jail]
select = "role=jail"
accept = []
connect = [{{ to = "{CACHE}/32", ports = [54, "54/udp"] }}]
"""
TABLE = "meshnet_policy_meshbr0"


class Lab:
    def __init__(self, site):
        self.hosts = one, two = start_hosts(site)
        self.db, self.jail = (
            attach_labelled(one, site.box(), role=role) for role in ("db", "jail")
        )
        self.neighbour = attach_labelled(one, site.box(), name="neighbour", role="other")
        self.api, self.stranger = (
            attach_labelled(two, site.box(), role=role) for role in ("api", "other")
        )
        self.host, self.outside = one.namespace, site.underlay.hosts[2]
        self.host.address = one.address()

    def apply(self, text):
        post_policy(self.hosts[0], text)
        wait_in_force(self.hosts)

    def list_refused(self):
        flows = self.hosts[0].call_api("GET", "policy/refused")["flows"]
        return {(each["source"], each["destination"], each["port"]) for each in flows}


@pytest.fixture(scope="module")
def lab(podman_socket):
    with tempfile.TemporaryDirectory() as directory, Site(Path(directory)) as site:
        yield Lab(site)


def route(client, server, port, source_port=0):
    return Route(client, server, (server.address, port), port, source_port)


def route_ipv6(client, server, port, source_port=0):
    return Route(client, server, (read_identity(server).ipv6, port), port, source_port)


def wait_refused(lab, *routes):
    """Wait until the first host has logged a refusal of each route, with its true roles."""
    expected = {
        (
            getattr(read_identity(each.client), "ipv6" if ":" in each.target[0] else "ipv4"),
            *each.target,
        )
        for each in routes
    }
    wait_until(lambda: expected <= lab.list_refused(), TIMEOUT_S, "the refusals")


def is_cut(lab, port):
    """Return True if the first host's rules list a connection to ``port``."""
    return f" . {port}" in lab.host.run("nft", "list set inet", TABLE, "cut_ingress4").stdout


def wait_for_cut(lab, port):
    """Wait until the rules list a connection, and the enforcer has deleted its conntrack entry."""

    def is_tracked():
        flows = (each.flow for each in conntrack.iter_entries([server]))
        return any(port in (f.original.source_port, f.original.destination_port) for f in flows)

    server = ip_address(lab.db.address).packed
    wait_until(
        lambda: is_cut(lab, port) and not in_namespace(lab.host, is_tracked), TIMEOUT_S, "the cut"
    )


def judge_by_name(name, _kind):
    return {STALLS if name.startswith("forbidden") else CONTINUES}


@pytest.mark.parametrize("tracking", ["tracked", "untracked"])
def test_the_first_policy_keeps_allowed_connections_and_cuts_the_others(lab, tracking):
    # With a new namespace's default of 1, conntrack sees bridged connections before any policy.
    for host in lab.hosts:
        set_sysctls(host.namespace, f"{BRIDGE_FILTERING}={int(tracking == 'tracked')}")
    lab.apply("")
    routes = {
        "to a low port": route(lab.api, lab.db, 5432),
        "to an odd high port": route(lab.api, lab.db, 50051),
        "to an even high port": route(lab.api, lab.db, 50000),
        "by open egress": route(lab.db, lab.stranger, 443),
        "from the own host": route(lab.host, lab.jail, 22),
        "to a host": route(lab.api, lab.host, 5432),
        "from a host": route(lab.host, lab.api, 5432),
        "forbidden client": route(lab.stranger, lab.db, 5432),
        "forbidden client of a high port": route(lab.neighbour, lab.db, 50051),
        "forbidden port": route(lab.api, lab.db, 22),
        "forbidden egress": route(lab.jail, lab.stranger, 443),
        "forbidden egress to the own host": route(lab.jail, lab.host, 5432),
        "forbidden client of a host": route(lab.stranger, lab.host, 5432),
        "forbidden neighbour of a host": route(lab.neighbour, lab.host, 5432),
        "forbidden egress of a host": route(lab.host, lab.stranger, 443),
    }
    chosen_ports = {
        "from a low port": route(lab.api, lab.db, 5432, 900),
        "forbidden, from the allowed port": route(lab.stranger, lab.db, 23, 5432),
    }
    with Standing(routes, QUIET) as standing:
        standing.warm_up(lab.hosts, "to a low port", "forbidden client", "forbidden egress")
        standing.warm_up(lab.hosts[:1], "forbidden client of a high port")
        lab.apply(POLICY + HOSTS_POLICY)
        standing.expect(judge_by_name)
        refused = lab.list_refused()
    assert (lab.stranger.address, lab.db.address, 5432) in refused
    assert {port for *_, port in refused} <= {22, 443, 5432, 50051}
    lab.apply("")
    with Standing(chosen_ports, [PUSH]) as standing:
        lab.apply(POLICY)
        flush_conntrack(lab.host)
        standing.expect(judge_by_name)


@pytest.mark.parametrize("tracking", ["untracked", "tracked", "picked up"])
def test_a_forbidden_connection_that_opens_after_a_flush_is_cut(lab, tracking):
    rule = "" if tracking == "untracked" else "ct state new"
    lab.apply(POLICY)
    routes = {"allowed": route(lab.api, lab.db, 5432), "forbidden": route(lab.stranger, lab.db, 22)}
    os.kill(enforcer := find_enforcer(lab.hosts[0]), signal.SIGSTOP)
    try:
        lab.host.nft(f"flush ruleset\ntable inet filter {{\nchain c {{\n{rule}\n}}\n}}\n")
        standing = Standing(routes)
        if tracking == "picked up":  # The server of a `PUSH` connection becomes its originator.
            flush_conntrack(lab.host)
            standing.expect(lambda *_: {CONTINUES})
    finally:
        os.kill(enforcer, signal.SIGCONT)
    with standing:
        wait_in_force(lab.hosts)
        # The server of the UDP flow may reply once more, and so open a flow in its own direction.
        standing.expect(
            lambda n, kind: {CONTINUES, STALLS} if kind == "udp" else judge_by_name(n, 0)
        )


def test_the_ports_do_not_overrule_a_handshake_that_conntrack_has_seen(lab):
    lab.apply(POLICY.replace("[jail]", "connect = []\n[jail]"))
    with Standing({"from a low port": route(lab.api, lab.db, 50051, 900)}, [IDLE]) as standing:
        lab.host.nft("flush ruleset")
        wait_in_force(lab.hosts)
        standing.expect(judge_by_name)


def test_a_listener_reveals_a_forbidden_client_that_has_a_servers_port(lab):
    lab.apply("")
    forbidden = {
        "forbidden, from a low port": route(lab.stranger, lab.db, 50010, 901),
        "forbidden, from an odd port": route_ipv6(lab.stranger, lab.db, 50012, 40001),
        "forbidden egress to a neighbour": route(lab.jail, lab.db, 50000, 902),
    }
    allowed = {
        "from a low port": route(lab.api, lab.db, 50000, 903),
        "by open egress": route(lab.db, lab.stranger, 443),
        "from behind a sidecar": route(lab.neighbour, lab.stranger, 443),
    }
    lab.neighbour.nft(SIDECAR)
    with (
        Standing(forbidden | allowed, [DOWNLOAD]) as standing,
        tcp_listener(lab.neighbour, "0.0.0.0", 15006) as sidecar,
    ):
        standing.callback(lab.neighbour.nft, "delete table inet sidecar")
        flush_conntrack(lab.host)
        lab.apply(ONE_WAY_POLICY)
        wait_refused(lab, *forbidden.values())
        standing.expect(judge_by_name)
        assert select.select([sidecar], [], [], 0)[0] == []
        assert lab.neighbour.run("ss", "-Htn", "state", "syn-recv").stdout == ""
        assert not any(0 in flow for flow in lab.list_refused())


@deep_only
def test_a_mistaken_connection_is_cut_although_the_enforcer_was_down_at_its_pickup(lab):
    lab.apply("")
    routes = {
        "forbidden": route(lab.stranger, lab.db, 50016, 904),
        "allowed": route(lab.db, lab.stranger, 443),
    }
    with Standing(routes, [PUSH]) as standing:
        flush_conntrack(lab.host)
        lab.apply(ONE_WAY_POLICY)
        os.kill(enforcer := find_enforcer(lab.hosts[0]), signal.SIGSTOP)
        try:
            standing.expect(lambda *_: {CONTINUES})
        finally:
            os.kill(enforcer, signal.SIGKILL)
        wait_for_cut(lab, 50016)
        standing.expect(judge_by_name)


@deep_only
def test_an_idle_mistaken_connection_is_cut_at_its_pickup_until_a_policy_allows_it(lab):
    lab.apply("")
    with Standing({"forbidden": route(lab.stranger, lab.db, 50018, 905)}, [IDLE]) as standing:
        flush_conntrack(lab.host)
        lab.apply(ONE_WAY_POLICY)
        time.sleep(2 * MAINTENANCE_INTERVAL_S)  # The enforcer's first review finds nothing.
        standing.expect(lambda *_: {CONTINUES})
        wait_for_cut(lab, 50018)
        standing.expect(judge_by_name)
        lab.apply(ONE_WAY_POLICY.replace("50000", "50018").replace("role=api", "role=other"))
        standing.expect(lambda *_: {CONTINUES})


@deep_only
def test_a_tracked_handshake_reveals_a_forbidden_client_of_any_server(lab):
    lab.apply("")
    lab.host.nft("table inet tracking {\nchain c {\nct state new\n}\n}\n")
    set_sysctls(lab.host, f"{BRIDGE_FILTERING}=1")
    routes = {
        "forbidden egress to another host": route(lab.jail, lab.stranger, 50020, 906),
        "forbidden egress to the own host": route(lab.jail, lab.host, 50020, 907),
        "by open ingress": route(lab.stranger, lab.jail, 908),
    }
    with Standing(routes, [PUSH]) as standing:
        standing.callback(lab.host.nft, "delete table inet tracking")
        lab.apply(ONE_WAY_POLICY)
        standing.expect(judge_by_name)
        assert (lab.jail.address, lab.stranger.address, 50020) in lab.list_refused()
        os.kill(enforcer := find_enforcer(lab.hosts[0]), signal.SIGKILL)
        wait_until(
            lambda: find_enforcer(lab.hosts[0]) not in (None, enforcer), TIMEOUT_S, "restart"
        )
        wait_in_force(lab.hosts)
        time.sleep(2 * MAINTENANCE_INTERVAL_S)
        standing.expect(judge_by_name)


def test_a_closed_connection_takes_no_place_among_the_cut_ones(lab):
    lab.apply("")
    lab.host.nft("table inet tracking {\nchain c {\nct state new\n}\n}\n")
    set_sysctls(lab.host, f"{BRIDGE_FILTERING}=1")
    with Standing({"forbidden": route(lab.stranger, lab.db, 50022, 909)}, [IDLE]) as standing:
        standing.callback(lab.host.nft, "delete table inet tracking")
        with Standing({"forbidden": route(lab.neighbour, lab.db, 50024, 910)}, [IDLE]):
            pass
        lab.apply(ONE_WAY_POLICY)
        assert is_cut(lab, 50022)
        assert not is_cut(lab, 50024)


def test_an_egress_rule_admits_a_local_server_that_bypasses_conntrack(lab):
    lab.apply(CACHE_POLICY)
    lab.host.run("ip", "address", "add", f"{CACHE}/32", "dev", "lo")
    lab.host.nft(NOTRACK)
    lab.jail.run("ip", "route", "add", CACHE, "via", lab.host.address)
    try:
        with Prober() as prober:
            prober.expect(
                *(
                    [Probe(lab.jail, lab.host, CACHE, port, each) for each in ("tcp", "udp")]
                    for port in (54, 55)
                )
            )
    finally:
        lab.jail.run("ip", "route", "delete", CACHE)
        lab.host.nft("delete table ip cache")
        lab.host.run("ip", "address", "delete", f"{CACHE}/32", "dev", "lo")


@pytest.mark.parametrize("version", ["ipv4", "ipv6"])
def test_no_forged_segment_opens_a_forbidden_connection(lab, version):
    lab.apply(POLICY)
    pairs = (lab.stranger, lab.db), (lab.neighbour, lab.db), (lab.jail, lab.neighbour)
    for (sender, target), port in product(pairs, (22, 50002)):
        ours, theirs = map(read_identity, (sender, target))
        ends, header = (getattr(ours, version), getattr(theirs, version)), theirs.mac + ours.mac
        syn, data = os.urandom(24), os.urandom(24)
        with (
            tcp_listener(target, ends[1], port) as listener,
            Capture(target, INTERFACE) as capture,
            raw_socket(sender, INTERFACE) as wire,
        ):
            for source_port, flags in product(
                (80, 5432, 40000, 40001), (ACK, SYN | ACK, FIN | ACK, RST, SYN | FIN, 0)
            ):
                ports = source_port, port
                # Only a segment to a client's port can pass as part of an allowed connection.
                is_plausible = target is lab.db and port > 32768 and source_port != 40000
                wire.send(header + build_tcp(*ends, ports, flags, b"" if is_plausible else data))
                wire.send(header + build_tcp(*ends, ports, SYN, syn))
                if flags == ACK:  # Any reply has now reached conntrack.
                    assert sender.reaches(ends[1], within_s=30)
                    wire.send(header + build_tcp(*ends, ports, SYN, syn))
            assert sender.reaches(ends[1], within_s=30)
            assert (capture.has(syn), capture.has(data)) == (False, False)
            assert select.select([listener], [], [], 0)[0] == []


def test_no_forged_segment_leaves_through_source_nat(lab):
    # Without an ingress policy, the container may be the server of any connection.
    lab.apply('[db]\nselect = "role=db"\nconnect = []')
    set_sysctls(lab.host, f"{FORWARDING}=1")
    lab.host.nft(MASQUERADE)
    forbidden, allowed = os.urandom(24), os.urandom(24)
    try:
        with Capture(lab.outside) as capture:
            for sender, data in (lab.db, forbidden), (lab.neighbour, allowed):
                ours = read_identity(sender)
                segment = build_tcp(ours.ipv4, Underlay.ipv4(3), (80, 40000), ACK, data)
                with raw_socket(sender, INTERFACE) as wire:
                    wire.send(mac_address(lab.host, "meshbr0") + ours.mac + segment)
            wait_until(lambda: capture.has(allowed), TIMEOUT_S, "the unrestricted segment")
            assert not capture.has(forbidden)
    finally:
        lab.host.nft("delete table ip gateway")


@pytest.mark.parametrize("group", ["239.1.2.3", "ff15::1234"])
def test_a_rule_admits_multicast_for_its_subjects_only(lab, group):
    lab.apply(POLICY)
    with (
        multicast.subscribe(lab.db, INTERFACE, group) as db,
        multicast.subscribe(lab.db, INTERFACE, group, 5005) as other_port,
        multicast.subscribe(lab.jail, INTERFACE, group) as jail,
        multicast.subscribe(lab.neighbour, INTERFACE, group) as unselected,
        multicast.open_sender(lab.api, INTERFACE, group) as api,
        multicast.open_sender(lab.stranger, INTERFACE, group) as stranger,
        multicast.open_sender(lab.host, "meshbr0", group) as host,
    ):
        multicast.wait_for_delivery(api, db, unselected)
        multicast.wait_for_delivery(stranger, unselected)
        stranger.send(b"forbidden")
        api.sendto(b"forbidden", (group, 5005))
        api.send(bytes(2000))
        received = []
        wait_until(
            lambda: received.extend(multicast.drain(db)) or bytes(2000) in received,
            TIMEOUT_S,
            "the fragmented datagram",
        )
        assert b"forbidden" not in received
        assert multicast.drain(jail) == multicast.drain(other_port) == []
        assert (stranger.getsockname()[0], group, multicast.PORT) in lab.list_refused()
        multicast.wait_for_delivery(host, db, jail)


def test_a_frame_that_no_rule_can_admit_is_counted(lab):
    lab.apply(POLICY)

    def count():
        return lab.hosts[0].report()["policy"]["dropped"]["undeliverable"]

    before, ours, theirs = count(), read_identity(lab.neighbour), read_identity(lab.db)
    with raw_socket(lab.neighbour, INTERFACE) as wire:
        for _ in range(50):
            wire.send(theirs.mac + ours.mac + build_tcp(ours.ipv4, "10.47.0.1", (1, 2), SYN))
    wait_until(lambda: count() >= before + 50, TIMEOUT_S, "the counter")
