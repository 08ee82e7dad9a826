"""Native policies and special traffic: hosts, IP fragments and reused addresses."""

import re
from ipaddress import ip_network

import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.client import Client
from meshnet.features.attach.operations import detach
from netns.fixtures.attaching import AUTO
from netns.fixtures.policies import (
    DATA_PATHS,
    attach_labelled,
    post_policy,
    start_hosts,
    wait_in_force,
)
from netns.fixtures.probes import TIMEOUT_S, Probe, Prober, list_probes
from netns.fixtures.routing import receive_all
from netns.fixtures.tools import raw_socket, set_sysctls, tcp_connection, udp_socket, wait_until
from support.matrix import deep_only
from support.samples import BROADCAST, ethernet, mac

pytestmark = pytest.mark.usefixtures("podman_socket")

POLICY = """
[db]
select = "service=db"
accept = [{ from = "service=api", ports = [5432, "5432/udp"] }]
connect = []
"""
HOSTS_POLICY = """
[hosts]
select = "kind=host"
accept = [{ from = "service=api", ports = [22, "22/udp"] }]
connect = []
"""


@deep_only(cases=["vxlan"])
@pytest.mark.parametrize("data_path", DATA_PATHS)
def test_ip_fragments_are_judged_by_their_datagram(site, data_path):
    hosts = start_hosts(site, data_path)
    db = attach_labelled(hosts[0], site.box(), service="db")
    clients = [attach_labelled(host, site.box(), service="api") for host in hosts]

    def list_fragmented(port):
        return [p for c in clients for p in list_probes(c, db, port, ["udp"], size_bytes=4000)]

    with Prober() as prober:
        prober.check(allowed=list_fragmented(5432) + list_fragmented(80))
        post_policy(hosts[0], POLICY)
        wait_in_force(hosts)
        prober.check(allowed=list_fragmented(5432), refused=list_fragmented(80))


@deep_only(cases=["user"])
@pytest.mark.parametrize("data_path", DATA_PATHS)
def test_a_host_as_subject_is_filtered_on_the_overlay_and_never_on_the_underlay(site, data_path):
    one, two = hosts = start_hosts(site, data_path)
    api, other = (attach_labelled(two, site.box(), service=name) for name in ("api", "other"))
    neighbour = attach_labelled(one, site.box(), service="other")
    here, there, outsider = site.underlay.hosts
    one.address()
    here.addresses = [a for a in one.report()["overlay_addresses"] if not a.startswith("fe80:")]
    underlay = [
        Probe(client, server, address(number), 80, protocol)
        for client, server, number in ((there, here, 1), (outsider, here, 1), (here, outsider, 3))
        for address in (Underlay.ipv4, Underlay.ipv6)
        for protocol in ("tcp", "udp")
    ]
    allowed = underlay + list_probes(api, here, 22) + list_probes(here, neighbour)
    refused = [p for client in (other, neighbour, there) for p in list_probes(client, here, 22)]
    refused += list_probes(api, here, 80) + list_probes(here, api)
    with Prober() as prober:
        prober.check(allowed + refused)
        post_policy(one, HOSTS_POLICY)
        wait_in_force(hosts)
        prober.check(allowed, refused)
        two.stop()
        two.start()  # The mesh needs new underlay connections.
        prober.check(allowed, refused)


def test_with_filter_ping_only_a_rule_without_ports_allows_echo_requests(site):
    (settings := site.directory / "settings.toml").write_text("filter-ping = true\n")
    host = site.host(1, *AUTO, "--config", str(settings))
    db, api, ops = (attach_labelled(host, site.box(), service=n) for n in ("db", "api", "ops"))
    post_policy(host, POLICY.replace("accept = [", 'accept = [{ from = "service=ops" }, '))
    wait_in_force([host])

    def list_replies(client, server, within_s):
        return [client.reaches(each.partition("/")[0], within_s) for each in server.addresses]

    assert list_replies(ops, db, 30) == list_replies(ops, api, 30) == [True, True]
    assert list_replies(api, db, 1) == [False, False]
    assert not db.reaches(ops.address, 1)

    settings.write_text("")
    assert host.run_cli("reload").returncode == 0
    assert list_replies(api, db, 30) == list_replies(db, ops, 30) == [True, True]


def test_ping_leaves_the_overlay_only_by_an_egress_rule_without_ports(site):
    set_sysctls(site.underlay.hosts[0], "net.ipv6.conf.all.forwarding=1")
    host = site.host(1, *AUTO, "--ipalloc-ipv6-range=fd32::/64")
    db, api = (attach_labelled(host, site.box(), service=name) for name in ("db", "api"))
    outside = {Underlay.ipv4(3), Underlay.ipv6(3)}
    inside = (host.address(), *(each.partition("/")[0] for each in api.addresses))
    assert all(db.reaches(each, 30) for each in outside)
    post_policy(host, POLICY)
    wait_in_force([host])
    assert not any(db.reaches(each, 1) for each in outside)
    assert all(db.reaches(each, 30) for each in inside)
    refused = host.run_json("policy", "refused")["flows"]
    assert {each["destination"] for each in refused} == outside

    rules = ", ".join(f'{{ to = "{ip_network(each)}" }}' for each in outside)
    post_policy(host, POLICY.replace("connect = []", f"connect = [{rules}]"))
    wait_in_force([host])
    assert all(db.reaches(each, 30) for each in outside)


def exchange_datagrams(client, server):
    """Establish a UDP flow between two sockets."""

    def is_delivered(sender, receiver):
        sender.sendto(b"hello", receiver.getsockname())
        return receive_all(receiver, 0.1, limit=1)

    wait_until(lambda: is_delivered(client, server), TIMEOUT_S, "the request")
    wait_until(lambda: is_delivered(server, client), TIMEOUT_S, "the reply")


@pytest.mark.parametrize("replaced", ["client", "server"])
def test_the_next_holder_of_an_address_inherits_no_connection(site, replaced):
    """The new holder of one end's address turns an allowed flow into a forbidden one."""
    hosts = dict(zip(("server", "client"), start_hosts(site), strict=True))
    services = {"client": "api", "server": "db"} if replaced == "client" else {}
    boxes = {
        end: attach_labelled(host, site.box(), service=services.get(end, "other"))
        for end, host in hosts.items()
    }
    post_policy(hosts["server"], POLICY)
    wait_in_force(hosts.values())

    def open_socket(end):
        return udp_socket(boxes[end], boxes[end].address, 5432)

    with open_socket("client") as client, open_socket("server") as server:
        exchange_datagrams(client, server)
    host, old = hosts[replaced], boxes[replaced]
    detach(Client(host.api), str(old.pid), ())
    service = "other" if replaced == "client" else "db"
    boxes[replaced] = attach_labelled(host, site.box(), old.addresses[0], service=service)

    def is_known():
        row = hosts["server"].get_endpoints().get(old.address, {})
        return f"box-{boxes[replaced].pid}" in row.get("names", ())

    wait_until(is_known, TIMEOUT_S, "the server's host knows the new holder")
    wait_in_force(hosts.values())
    with open_socket("client") as client, open_socket("server") as server:
        for _ in range(3):
            client.sendto(b"inherited", server.getsockname())
            assert boxes["client"].reaches(boxes["server"].address, within_s=30)
        assert receive_all(server, 0.1) == []


def read_counters(host):
    """Return the samples of the policy's counters, by their name and labels."""
    with tcp_connection(host.namespace, "127.0.0.1", 9100) as connection:
        connection.sendall(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        text = b"".join(iter(lambda: connection.recv(65536), b"")).decode()
    samples = re.findall(r"^meshnet_policy_((?!dropped)\w+_total\S*) (\S+)$", text, re.MULTILINE)
    return {name: float(value) for name, value in samples}


def test_the_metrics_count_refused_and_audited_connections_and_forged_frames(site):
    host = site.host(1, *AUTO, "--metrics", "127.0.0.1:9100")
    db, web, other = (attach_labelled(host, site.box(), service=n) for n in ("db", "web", "other"))
    post_policy(host, POLICY + '[web]\nselect = "service=web"\naccept = []\naudit = true')
    wait_in_force([host])

    def send_datagrams(client, server, count):
        with udp_socket(client) as sender:
            for port in range(count):
                sender.sendto(b"probe", (server.address, 7000 + port))

    assert all(other.reaches(each.address, within_s=30) for each in (db, web))
    send_datagrams(other, db, 3)
    send_datagrams(db, other, 5)
    send_datagrams(other, web, 7)
    with raw_socket(other, "ethmesh") as wire:
        for _ in range(2):
            wire.send(ethernet(BROADCAST, mac(99), bytes(50)))
    expected = {
        'refused_connections_total{direction="ingress"}': 3,
        'refused_connections_total{direction="egress"}': 5,
        'audited_connections_total{direction="ingress"}': 7,
        'audited_connections_total{direction="egress"}': 0,
        "forged_frames_total": 2,
    }
    wait_until(lambda: read_counters(host) == expected, TIMEOUT_S, f"{read_counters(host)}")
