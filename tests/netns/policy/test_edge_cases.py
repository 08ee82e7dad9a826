"""Traffic that a policy must not break, the log of refusals, and the rules of an earlier run."""

import contextlib
import select
import socket
import time
from ipaddress import ip_address
from random import Random

from meshnet.cli.lab.hosts import Namespace
from meshnet.client import Client
from meshnet.features.attach.operations import detach
from meshnet.features.policy.engine.engine import PolicyEngine
from meshnet.features.policy.engine.guards import derive_link_local
from meshnet.linux.firewall.incremental.snapshot import TableSnapshots
from meshnet.linux.firewall.incremental.writer import ModelWriter
from netns.fixtures.attaching import AUTO
from netns.fixtures.forged_frames import INTERFACE
from netns.fixtures.policies import attach_labelled, post_policy
from netns.fixtures.probes import TIMEOUT_S, Probe, Prober, list_probes
from netns.fixtures.routing import FORWARDING, add_network
from netns.fixtures.tools import in_namespace, mac_address, set_sysctls, udp_socket, wait_until
from support.networkpolicy.changes import KEYS, PEER, generate_fact
from support.networkpolicy.overlay import SETTINGS
from support.view_failures import read_failures

POLICY = '[db]\nselect = "service=db"\naccept = [{ from = "10.47.255.2" }]\nconnect = []\n'
VRRP = 112
MLD_QUERY, MLD_REPORT = bytes([130]), bytes([131])


def open_raw_socket(box, family, protocol):
    return in_namespace(box, lambda: socket.socket(family, socket.SOCK_RAW, protocol))


def test_an_isolated_container_answers_a_multicast_listener_query(site):
    """A bridge that snoops on multicast would otherwise withhold its neighbour solicitations."""
    host = site.host(1, *AUTO)
    db, router = (attach_labelled(host, site.box(), service=name) for name in ("db", "router"))
    post_policy(host, POLICY)
    index = in_namespace(router, lambda: socket.if_nametoindex(INTERFACE))
    with (
        open_raw_socket(db, socket.AF_INET6, socket.IPPROTO_ICMPV6) as listener,
        open_raw_socket(router, socket.AF_INET6, socket.IPPROTO_ICMPV6) as querier,
    ):
        own_index = in_namespace(db, lambda: socket.if_nametoindex(INTERFACE))

        def is_delivered(sender, scope, receiver, message):
            with contextlib.suppress(OSError):  # The link-local address is still tentative.
                sender.sendto(message + bytes(23), ("ff02::1", 0, 0, scope))
            return select.select([receiver], [], [], 0.05)[0] and receiver.recv(99)[:1] == message

        for each in (listener, querier):
            each.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_LOOP, 0)
        wait_until(lambda: is_delivered(querier, index, listener, MLD_QUERY), TIMEOUT_S, "a query")
        wait_until(
            lambda: is_delivered(listener, own_index, querier, MLD_REPORT), TIMEOUT_S, "a report"
        )


def test_only_a_link_local_block_matches_a_link_local_peer(site):
    host = site.host(1, *AUTO)
    db, web = (attach_labelled(host, site.box(), name=n, service=n) for n in ("db", "web"))
    local = {b: str(ip_address(derive_link_local(mac_address(b, INTERFACE)))) for b in (db, web)}
    rules = '[{{ {0} = "::/0", ports = [80] }}, {{ {0} = "fe80::/64", ports = [81] }}]'
    accept, connect = map(rules.format, ("from", "to"))
    post_policy(host, f'[db]\nselect = "service=db"\naccept = {accept}\nconnect = {connect}')
    allowed, refused = [], []
    for client, server in ((web, db), (db, web)):
        allowed += (p for p in list_probes(client, server, protocols=["tcp"]) if ":" in p.address)
        allowed.append(Probe(client, server, local[server], 81))
        refused.append(Probe(client, server, local[server], 80))
    # Until DAD has finished, a client sends from its overlay address, which ::/0 admits.
    usable = ("ip", "-6", "address", "show", "scope", "link", "-tentative")
    wait_until(lambda: all(box.run(*usable).stdout for box in local), TIMEOUT_S, "the end of DAD")
    with Prober() as prober:
        prober.check(allowed, refused)
    for ends in (f"source={local[web]}&destination=db", f"source=db&destination={local[web]}"):
        results = [host.call_api("GET", f"policy/test?{ends}&port={port}") for port in (80, 81)]
        assert [each["verdict"] for each in results] == ["refused", "unknown"]
        [flow] = results[1]["flows"]
        verdicts = {flow[end]["name"]: flow[end]["verdict"] for end in ("source", "destination")}
        assert verdicts == {"db": "allowed", local[web]: "unknown"}


def test_overlay_sources_enter_only_where_the_host_routes_them(site):
    namespace = site.underlay.hosts[0]
    set_sysctls(namespace, f"{FORWARDING}=1", "net.ipv4.conf.all.rp_filter=0")
    host = site.host(1, *AUTO, "--no-isolation")
    db, web = (attach_labelled(host, site.box(), service=name) for name in ("db", "web"))
    client = add_network(site, namespace, "vpn0", "10.47.255", is_bridge=False)
    for box in (db, web):
        box.ip(f"route add 10.47.255.0/24 via {host.address()}")
    client.ip("addr add 10.46.0.9/32 dev eth0")
    routed = [probe for box in (db, web) for probe in list_probes(client, box)[:2]]
    forged = list_probes(client, web, protocols=["udp"], source="10.46.0.9")[:1]
    post_policy(host, POLICY)
    with Prober() as prober:
        prober.check(routed, forged)


def test_refusals_keep_their_names_and_counts_through_new_holders_and_restarts(site):
    host = site.host(1, *AUTO)
    db, old = (attach_labelled(host, site.box(), name=n, service=n) for n in ("db", "old"))
    post_policy(host, POLICY)

    def send(client, port):
        assert client.reaches(db.address, within_s=30)
        with udp_socket(client, port=4000) as sender:
            sender.sendto(b"probe", (db.address, port))
        assert client.reaches(db.address, within_s=30)

    def list_rows():
        fields = "source_name", "protocol", "port", "packets"
        return {tuple(map(f.get, fields)) for f in host.call_api("GET", "policy/refused")["flows"]}

    def list_denied():
        return {key[1:]: count for key, count in read_failures(host.api, "denied").items()}

    with open_raw_socket(db, socket.AF_INET, VRRP) as sender:
        sender.sendto(bytes(20), (old.address, 0))
    send(old, 80)
    expected = {("db", "vrrp", 0, 1), ("old", "udp", 80, 1)}
    denied = {
        ("vrrp", db.address, old.address, 0, "db"): 1,
        ("udp", old.address, db.address, 80, "db"): 1,
    }
    post_policy(host, POLICY + "audit = true")
    post_policy(host, POLICY)
    assert list_rows() == expected

    send(old, 81)
    detach(Client(host.api), str(old.pid), ())
    expected.add(("old", "udp", 81, 1))
    assert list_rows() == expected
    denied["udp", old.address, db.address, 81, "db"] = 1
    wait_until(lambda: list_denied() == denied, TIMEOUT_S, "the denials in the live view")
    send(new := attach_labelled(host, site.box(), old.addresses[0], name="new"), 80)
    expected.add(("new", "udp", 80, 1))
    for _ in range(2):
        host.stop()
        host.start()
        assert list_rows() == expected
    send(new, 80)
    assert wait_until(list_denied, TIMEOUT_S, "the new denial") == {
        ("udp", new.address, db.address, 80, "db"): 1
    }


def test_the_guards_follow_a_renamed_port_and_a_saved_ruleset_loads_without_the_ports(site):
    host = site.host(1, *AUTO)
    db, web = (attach_labelled(host, site.box(), service=name) for name in ("db", "web"))
    post_policy(host, POLICY)

    client = attach_labelled(host, site.box())
    client.ip(f"addr add 10.46.0.9/32 dev {INTERFACE}")
    host.namespace.ip(f"link set {client.port} down")
    time.sleep(0.5)  # The node must notice the rename itself, which does not state the former name.
    host.namespace.ip(f"link set {client.port} name renamed", "link set renamed up")
    forged = list_probes(client, web, protocols=["udp"], source="10.46.0.9")[:1]
    with Prober() as prober:
        prober.expect(list_probes(client, web)[:2], forged + list_probes(client, db))
    assert host.call_api("GET", "policy/refused?action=guard")["flows"]
    site.box().nft(host.namespace.run("nft", "list", "ruleset").stdout)


def test_verdicts_cover_the_addresses_of_the_host_outside_the_overlay(site):
    host = site.host(1, *AUTO)
    attach_labelled(host, site.box(), name="db", service="db")
    host.address()
    post_policy(host, POLICY + '[hosts]\nselect = "kind=host"\nconnect = []')

    def judge(source, destination, port):
        query = f"policy/test?source={source}&destination={destination}&port={port}"
        return host.call_api("GET", query)["verdict"]

    own, other = site.underlay.ipv4(1), site.underlay.ipv4(2)
    allowed = ("db", "169.254.32.53", 53), ("db", own, 53), (own, "db", 80), ("host-1", other, 80)
    refused = ("db", "169.254.32.53", 80), ("db", other, 53), (other, "db", 80)
    assert {judge(*flow) for flow in allowed} == {"allowed"}
    assert {judge(*flow) for flow in refused} == {"refused"}


def test_a_snapshot_restores_flushed_tables_exactly():
    engine, rng = PolicyEngine(PEER, SETTINGS), Random(1)
    for key in KEYS:
        engine.handle_fact(*generate_fact(*key, rng))
    engine.handle_fact("native", "/guards", '{"guards": true}')
    engine.compile()
    tables = engine.compiler.filter, engine.compiler.guards
    for number in range(5000):  # The kernel dumps a large set in several messages.
        engine.compiler.filter.add_element("containers4", ip_address(number).packed)

    def list_words(namespace):
        return sorted(namespace.run("nft", "list", "ruleset").stdout.replace(",", "").split())

    def flush_and_restore(namespace):
        with contextlib.closing(ModelWriter(tables)) as writer:
            writer.write()
        original = list_words(namespace)
        assert original.count("table") == len(tables)
        with contextlib.closing(TableSnapshots(table.id for table in tables)) as snapshots:
            namespace.nft("flush ruleset\n")
            while select.select([snapshots], [], [], 0)[0]:
                snapshots.restore()
        assert list_words(namespace) == original

    with contextlib.closing(Namespace()) as namespace:
        in_namespace(namespace, lambda: flush_and_restore(namespace))
