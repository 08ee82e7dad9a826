"""Connections to a service continue, move or end as its backends, hosts and rules change."""

import json

import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.errors import ApiError
from meshnet.features.services.balancer.flow_cleaner import MAX_OUTAGE_S
from meshnet.node.reset import clean_up_peer
from netns.fixtures.attaching import AUTO
from netns.fixtures.balancing import (
    TABLE,
    UdpFlow,
    create_service,
    is_reset,
    open_stream,
    read_elements,
    start_backend,
    start_hosts,
    wait_for_slots,
)
from netns.fixtures.docker import Docker
from netns.fixtures.firewalls import set_br_netfilter
from netns.fixtures.policies import attach_labelled
from netns.fixtures.services import TIMEOUT_S, query_stream, query_tcp
from netns.fixtures.tools import in_namespace, wait_until
from support.matrix import IS_DEEP, deep_only

NO_MODULE = """
from pathlib import Path
from meshnet.feature import Feature
from meshnet.linux.firewall import br_netfilter

br_netfilter.is_loaded = Path({sysctl!r}).exists
br_netfilter.load_module = lambda **_: ""
FEATURE = Feature("no_module")
"""
FAILING_WRITES = """
from pathlib import Path
from meshnet.features.services.balancer import balancer

def write(writer, original=balancer._write_and_repair):
    if Path({flag!r}).exists():
        raise OSError("injected failure")
    original(writer)

balancer._write_and_repair = write
"""


def describe_host(host, port):
    """Return whether the table exists, the bridge is filtered, and ``port`` is a hairpin."""
    bridge, link = (
        json.loads(host.namespace.run("ip", "-json", "-d", "link", "show", name).stdout)[0]
        for name in ("meshbr0", port)
    )
    return (
        TABLE.name in host.namespace.run("nft", "list", "tables").stdout,
        bool(bridge["linkinfo"]["info_data"]["nf_call_iptables"]),
        link["linkinfo"]["info_slave_data"]["hairpin"],
    )


def count_deleted(host):
    return host.report()["services"]["balancer"]["deleted_flows"]


def test_flows_follow_the_backends_and_the_rules_go_with_the_last_service(site):
    host, other = hosts = start_hosts(site, 2)
    client = attach_labelled(host, site.box())
    vip, twin = create_service(hosts, "web", "app=web", 0, publish=["8000:80/udp"])
    with pytest.raises(ConnectionRefusedError):
        query_tcp(client, vip)
    targets = (client, vip), (client, twin), (site.underlay.hosts[2], Underlay.ipv4(1), 8000)
    flows = [site.enter_context(UdpFlow(*each)) for each in targets]

    def expect(result):
        for flow in flows:
            flow.wait_for(result)

    expect("refused")
    one = start_backend(site, other, site.box(), "one", app="web")
    expect("one")
    first = site.enter_context(open_stream(client, vip)[0])
    two = start_backend(site, host, site.box(), "two", app="web", keep="yes")
    wait_for_slots(hosts, "web", 2)
    other.call_api("POST", "services/drain", container="one")
    expect("two")
    assert query_stream(first).name == "one"
    second = site.enter_context(open_stream(client, twin)[0])
    # A container that is no longer selected keeps its connections until it is gone.
    create_service(hosts, "web", "keep=yes", publish=["8000:80/udp"])
    wait_until(lambda: len(read_elements(host, "published_backends")) == 1, TIMEOUT_S, "one less")
    assert query_stream(first).name == "one"
    other.namespace.ip(f"link delete {one.port}")
    assert is_reset(first)

    host.call_api("POST", "services/drain", container="two", force=True)
    expect("refused")
    host.call_api("POST", "services/drain", container="two", undo=True)
    expect("two")
    assert query_stream(second).name == "two"
    wait_until(lambda: describe_host(host, two.port) == (True,) * 3, TIMEOUT_S, "hairpin mode")

    create_service(hosts, "other", "app=other", 0)
    host.call_api("POST", "services/remove", names=["web"])
    wait_until(lambda: is_reset(second), TIMEOUT_S, "a reset")
    host.call_api("POST", "services/remove", names=["other"])
    wait_until(lambda: describe_host(host, two.port) == (False,) * 3, TIMEOUT_S, "the cleanup")


def test_connections_outlast_restarts_a_flush_and_a_short_outage(site):
    a, b = hosts = start_hosts(site, 2)
    client = attach_labelled(a, site.box())
    start_backend(site, b, site.box(), "far", app="web")
    vip, _ = create_service(hosts, "web", "app=web", publish=["8000:80"])
    [marked] = read_elements(a, "remote_published")
    tcp = site.enter_context(open_stream(client, vip)[0])
    flow = site.enter_context(UdpFlow(client, vip))
    flow.wait_for("far")
    near = start_backend(site, a, site.box(), "near", app="web")
    create_service([a], "web", "app=web", 1, prefer_local=True)
    flow.wait_for("far")

    a.stop()
    assert query_tcp(client, vip).name == "near"
    a.start()
    a.call_api("POST", "services/create", name="other", ports=["80"])
    wait_until(lambda: len(read_elements(a, "vips4")) == 2, TIMEOUT_S, "the new node's table")
    # The flows of a port that is no longer published last until the new node's first sweep.
    assert marked in read_elements(a, "remote_published")
    assert query_stream(tcp).name == flow.find_backend() == "far"
    assert query_tcp(near, vip).name == "near"
    b.stop()
    b.start()
    assert query_stream(tcp).name == flow.find_backend() == "far"

    a.namespace.nft("flush ruleset")
    wait_for_slots([a], "web", 1)
    wait_until(lambda: describe_host(a, near.port) == (True,) * 3, TIMEOUT_S, "the rules")
    assert query_tcp(client, vip).name == "near"
    assert query_stream(tcp).name == "far"

    site.underlay.cut(2)
    flow.wait_for("near")
    site.underlay.heal()
    assert query_stream(tcp).name == "far"
    if IS_DEEP:
        deleted = count_deleted(a)
        site.underlay.cut(2)
        wait_until(lambda: count_deleted(a) > deleted, MAX_OUTAGE_S + TIMEOUT_S, "a sweep")
        assert is_reset(tcp)

    a.kill()
    in_namespace(a.namespace, lambda: clean_up_peer(a.directory / "state"))
    assert "meshnet" not in a.namespace.run("nft", "list", "tables").stdout


@deep_only
def test_reset_removes_the_reservation_that_a_stop_leaves(site):
    [host] = hosts = start_hosts(site, 1)
    create_service(hosts, "web", "app=web", 0, publish=["8000:80"])
    wait_until(lambda: read_elements(host, "reserved_any"), TIMEOUT_S, "the reservation")
    host.stop()
    assert TABLE.name in host.namespace.run("nft", "list", "tables").stdout
    in_namespace(host.namespace, lambda: clean_up_peer(host.directory / "state"))
    assert host.namespace.run("nft", "list", "tables").stdout == ""


def test_a_host_without_containers_publishes_beside_dockers_forward_policy(site):
    if not Docker.is_available():
        pytest.skip("no dockerd; `make test-system` fetches it")
    network, outsider = site.underlay.hosts[0], site.underlay.hosts[2]
    set_br_netfilter(network, False)
    assert not network.run("sysctl", "-w", "net.ipv4.ip_forward=0").returncode
    site.enter_context(Docker(network, site.directory))
    assert "-P FORWARD DROP" in network.run("iptables", "-S", "FORWARD").stdout
    b = site.host(2, *AUTO)
    a = site.host(1, "--bridge", "meshbr0", target=2)
    start_backend(site, b, site.box(), "far")
    vip, _ = create_service([b, a], "web", "role=far", publish=["8000:80"])
    assert query_tcp(outsider, Underlay.ipv4(1), 8000).name == "far"
    assert query_tcp(attach_labelled(a, site.box()), vip).name == "far"


def test_a_host_without_a_bridge_says_that_it_cannot_balance(site):
    a = site.host(1, "--address", "10.32.9.9/12")
    a.call_api("POST", "services/create", name="web", ports=["80"])
    assert a.trouble("services-not-balanced")["advice"]
    assert a.report()["services"]["error"]
    assert not read_elements(a, "vips4")


def test_a_host_balances_once_br_netfilter_is_loaded_and_reports_a_failed_drain(site):
    # The module cannot be unloaded here, so the node looks for a file in place of its sysctl.
    sysctl, feature = site.directory / "sysctl", site.directory / "no_module.py"
    flag = site.directory / "fail"
    feature.write_text(NO_MODULE.format(sysctl=str(sysctl)) + FAILING_WRITES.format(flag=str(flag)))
    [host] = start_hosts(site, 1, "user", "--feature", str(feature))
    backend = start_backend(site, host, site.box(), "one")
    vip, _ = create_service([host], "web", "role=one")
    assert "CONFIG_BRIDGE_NETFILTER" in host.trouble("services-not-balanced")["advice"]
    assert backend.address in host.run_cli("dns", "lookup", "web").stdout.split()
    sysctl.touch()
    wait_until(lambda: vip in host.run_cli("dns", "lookup", "web").stdout, TIMEOUT_S, "the VIP")
    assert query_tcp(backend, vip).name == "one"

    flag.touch()
    with pytest.raises(ApiError, match=r"host-1 .*injected failure"):
        host.call_api("POST", "services/drain", container="one", force=True)
    assert query_tcp(backend, vip).name == "one"
    flag.unlink()
    host.call_api("POST", "services/drain", container="one", force=True)
    assert not read_elements(host, "backends4")
    # Without a table, the host sends no connection to any backend.
    flag.touch()
    host.namespace.nft("flush ruleset")
    host.call_api("POST", "services/drain", container="one", force=True)
