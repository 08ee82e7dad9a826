"""`meshnet attach` and `detach`: container configuration, egress and cleanup."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.errors import ApiError, ConfigError
from netns.fixtures import tools
from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.tools import (
    devices,
    get_error_line,
    get_mtu,
    mac_address,
    parse_json_output,
    pings,
    wait_until,
)
from support.matrix import deep_only

EXTERNAL = Underlay.ipv4(3)
"""An underlay host without a node, which can reply only to masqueraded traffic."""


def list_ports(host):
    return {name for name in devices(host.namespace) if name.startswith("vethm")}


def dump_network_state(namespace):
    lines = "ip -brief link; ip -4 addr; ip route; nft list ruleset"
    lines += "; cd /proc/sys/net/ipv4; cat ip_forward conf/all/accept_redirects"
    return namespace.run("sh", "-c", lines).stdout


def list_ipv4_rules(host):
    return host.namespace.run("nft", "list ruleset ip").stdout


def disable_forwarding(site):
    namespace = site.underlay.hosts[0]
    namespace.run("sh", "-c", "echo 0 > /proc/sys/net/ipv4/ip_forward")
    return namespace


@pytest.fixture(scope="module")
def two(tmp_path_factory):
    """Yield a site and two of its hosts, which form one mesh."""
    with Site(tmp_path_factory.mktemp("a")) as site:
        disable_forwarding(site)
        yield site, *site.pair()


def test_containers_reach_remote_containers_hosts_and_the_underlay(two):
    site, one, other = two
    web, db = site.box(), other.attach(site.box())
    result = parse_json_output(one.run_cli("attach", web.pid, "--name", "web", "--json"))
    web.addresses = web.get_addresses()
    assert result == {"target": str(web.pid), "interface": "ethmesh", "addresses": web.addresses}
    assert get_mtu(web, "ethmesh") == 1376
    for address in (db.address, db.addresses[1].removesuffix("/64"), other.address(), EXTERNAL):
        assert web.reaches(address), address
    assert web.run("cat", "/proc/sys/net/ipv6/conf/ethmesh/accept_ra").stdout == "0\n"
    assert one.run_cli("attach", f"/proc/{web.pid}/ns/net").stdout.split() == web.addresses
    row = other.get_endpoints()[web.address]
    assert (row["host"], row["names"], row["state"]) == ("host-1", ["web"], "ok")
    assert row["mac"] == mac_address(web, "ethmesh").hex(":")
    assert {web.address, db.address, one.address()} <= set(other.run_cli("ps").stdout.split())
    assert one.troubles() == other.troubles() == {}


def test_egress_allows_no_ingress_and_is_restored_after_a_ruleset_flush(two):
    site, one, _ = two
    web, outside = one.attach(site.box()), site.underlay.hosts[2]
    outside.ip(f"route add {web.address} via {Underlay.ipv4(1)}")
    assert not pings(outside, web.address)
    one.namespace.nft("flush ruleset")
    wait_until(lambda: web.address in list_ipv4_rules(one), 10, "the rules")
    assert not pings(outside, web.address)
    outside.ip(f"route del {web.address}")
    assert web.reaches(EXTERNAL)


def test_container_keeps_its_existing_default_route(two):
    site, one, _ = two
    web = site.box()
    web.ip("link add eth0 type veth", "link set eth0 up", "route add default dev eth0")
    one.attach(web)
    assert "ethmesh" not in web.run("ip", "route", "show", "default").stdout
    assert web.address not in list_ipv4_rules(one)


def test_arp_and_nd_for_remote_endpoints_are_proxied_locally(two):
    site, one, other = two
    db = other.attach(site.box())
    wait_until(lambda: db.address in one.get_endpoints(), 5, "the endpoint")
    web = one.attach(site.box())
    db.ip("link set ethmesh arp off", "addr flush dev ethmesh")  # Only the proxy can reply.
    for address in db.addresses:
        web.run("ping", "-c1", "-W0.2", address.partition("/")[0])
    assert web.run("ip", "neigh").stdout.count(mac_address(db, "ethmesh").hex(":")) == 2


def test_reassigned_address_is_reachable_immediately(two):
    site, one, other = two
    client, address = other.attach(site.box()), "10.32.9.9"
    for host in (one, one, other, one):
        holder = host.attach(site.box(), address)
        assert client.reaches(address, within_s=1)
        holder.close()
        wait_until(lambda host=host: address not in host.get_allocations(), 5, "the release")
    wait_until(lambda: address not in other.get_endpoints(), 5, "removal of the endpoint")


def test_multiple_addresses_are_attached_and_detached_individually(two):
    site, one, _ = two
    web = site.box()
    result = one.run_cli(
        "attach", web.pid, "10.33.0.1/24", "10.33.0.2/24", "10.34.0.0/30", "192.168.7.1/24"
    )
    first, second, chosen, outside = result.stdout.split()
    assert chosen in ("10.34.0.1/30", "10.34.0.2/30")
    [warning] = [line for line in result.stderr.splitlines() if "192.168.7.1" in line]
    assert "10.32.0.0/12" in warning
    assert one.run_cli("detach", web.pid, "10.33.0.1", "10.34.0.0/30").stdout.split() == [
        first,
        chosen,
    ]
    assert sorted(web.get_addresses()) == [second, outside]
    assert web.reaches(EXTERNAL)
    assert {"10.33.0.1", "10.33.0.2"} & one.get_allocations().keys() == {"10.33.0.2"}
    assert sorted(one.run_cli("detach", web.pid).stdout.split()) == [second, outside]
    assert devices(web) == {"lo"}
    assert "10.33.0.2" not in one.get_allocations()
    assert parse_json_output(one.run_cli("detach", web.pid, "--json"))["addresses"] == []


@pytest.mark.parametrize(
    ("addresses", "names", "expected"),
    [
        (["10.35.0.0/31"], [], "10.35.0.0/31"),
        (["10.35.0.1", "192.168.0.1"], [], "192.168.0.1 .*10.32.0.0/12"),
        (["10.99.0.0/24"], [], "10.99.0.0/24 .*10.32.0.0/12"),
        (["10.47.255.255"], [], "10.47.255.255 .*broadcast"),
        (["web"], [], "'web'"),
        ([], ["a b"], "'a b'"),
        ([f"10.35.100.{number}" for number in range(100, 116)], [], "alias"),
    ],
)
def test_rejected_attach_leaves_no_port_or_allocation(two, addresses, names, expected):
    site, one, _ = two
    web, before = site.box(), (list_ports(one), one.get_allocations())
    with pytest.raises((ApiError, ConfigError), match=expected):
        one.attach(web, *addresses, names=names)
    assert (list_ports(one), one.get_allocations()) == before
    assert devices(web) == {"lo"}


def test_errors_are_one_line(two):
    site, one, other = two
    web = one.attach(site.box())
    duplicate = other.run_cli("attach", site.box().pid, web.address)
    assert f"port/{web.pid}" in get_error_line(duplicate, 1)
    assert "host's network" in get_error_line(one.run_cli("attach", one.namespace.pid), 1)
    assert "ethmesh" in get_error_line(other.run_cli("attach", web.pid), 1)
    assert "/dev/null" in get_error_line(one.run_cli("attach", "/dev/null"), 1)
    assert "meshnet detach" in get_error_line(one.run_cli("ipam", "release", f"port/{web.pid}"), 1)
    assert web.reaches(other.address())


def test_concurrent_and_duplicate_attaches_get_one_address_each(two):
    site, _, other = two
    boxes = [site.box() for _ in range(20)]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(other.attach, [boxes[0], *boxes]))
    uses = other.get_allocations()
    assert [uses[box.address] for box in boxes] == [f"port/{box.pid}" for box in boxes]


def test_host_does_not_route_between_its_other_networks(two):
    site, one, _ = two
    lan, outside = site.box(), site.underlay.hosts[2]
    one.namespace.ip(
        f"link add lan up type veth peer name eth0 netns {lan.pid}",
        "addr add 172.30.0.1/24 dev lan",
    )
    lan.ip(
        "addr add 172.30.0.2/24 dev eth0", "link set eth0 up", "route add default via 172.30.0.1"
    )
    outside.ip(f"route add 172.30.0.0/24 via {Underlay.ipv4(1)}")
    assert one.attach(site.box()).reaches("172.30.0.2")
    assert not pings(outside, "172.30.0.2")


def test_other_bridges_still_switch_but_are_not_routed_to_each_other(two):
    site, one, _ = two
    one.attach(site.box())
    one.namespace.ip(*(f"link add br{n} up type bridge" for n in (1, 2)))
    one.namespace.ip(*(f"addr add 172.31.{n}.1/24 dev br{n}" for n in (1, 2)))
    guest, *_ = boxes = [site.box() for _ in range(3)]
    for box, (net, last) in zip(boxes, ((1, 2), (1, 3), (2, 2)), strict=True):
        peer = f"peer name eth0 netns {box.pid}"
        one.namespace.ip(f"link add tap{net}{last} up master br{net} type veth {peer}")
        box.ip(f"addr add 172.31.{net}.{last}/24 dev eth0", "link set eth0 up")
        box.ip(f"route add default via 172.31.{net}.1")
    assert guest.reaches("172.31.1.3")
    assert guest.reaches("172.31.2.1")
    assert not guest.reaches("172.31.2.2", within_s=1)


def test_mac_and_address_set_by_the_container_are_preserved(two):
    site, one, other = two
    web = one.attach(site.box(), "10.36.0.1/13")
    web.ip("link set ethmesh address 02:11:22:33:44:55", "addr add 192.168.9.9/24 dev ethmesh")
    assert other.attach(site.box(), "10.36.0.2").reaches(web.address)
    assert {"10.36.0.1/13", "192.168.9.9/24"} <= set(one.attach(web, "auto").get_addresses())


def test_concurrent_updates_of_one_port_wait_for_each_other(site):
    host = site.host(1, *AUTO)
    web = host.attach(site.box())
    [port] = list_ports(host)
    request = {"port": port, "addresses": ["10.47.0.9"]}  # The container does not have it.
    with ThreadPoolExecutor(4) as pool:
        results = list(pool.map(lambda _: host.call_api("POST", "detach", **request), range(8)))
    assert [each["addresses"] for each in results] == [web.addresses] * 8


def test_node_without_cap_sys_admin_repairs_ports_and_suggests_a_reattach(site, monkeypatch):
    monkeypatch.setattr(tools, "NODE", ("setpriv", "--bounding-set=-sys_admin", *tools.NODE))
    host = site.host(1, *AUTO)
    web = host.attach(site.box())
    [port] = list_ports(host)
    host.namespace.ip(f"link set {port} nomaster alias frontend")
    assert web.reaches(host.address())
    host.stop()
    host = site.host(1, *AUTO, "--mtu", "1300")
    command = host.trouble("container-cut-off")["command"]
    assert host.run_cli(*command.split()[1:]).stdout.split() == web.addresses
    assert get_mtu(web, "ethmesh") == 1300
    wait_until(lambda: not host.troubles(), 5, "the trouble to clear")


def test_gateway_and_ingress_filter_survive_state_loss_and_a_ruleset_flush(site):
    disable_forwarding(site)
    host = site.host(1, "--bridge", "meshbr0", "--address", "10.32.0.1/12")
    web, outside = host.attach(site.box()), site.underlay.hosts[2]
    host.lose_state()
    host.namespace.nft("flush ruleset")
    assert site.host(1, "--bridge", "meshbr0").address() == "10.32.0.1"
    assert web.reaches(EXTERNAL)
    outside.ip(f"route add {web.address} via {Underlay.ipv4(1)}")
    assert not pings(outside, web.address)


def test_released_static_address_is_reused_last_even_after_a_restart(site):
    host = site.host(1, *AUTO)
    host.attach(site.box(), "10.32.0.129/28").close()
    wait_until(lambda: len(host.get_endpoints()) == 2, 5, "the release")
    host.stop()
    host.start()
    assert host.attach(site.box(), "10.32.0.128/28").address != "10.32.0.129"


def test_attach_without_a_bridge_fails_without_starting_ipam(site):
    host, web = site.host(1, "--address", "10.32.0.1/12"), site.box()
    line = get_error_line(host.run_cli("attach", web.pid), 1)
    assert "--address auto" in line
    assert "--bridge meshbr0" in line
    assert [each for each in host.get_endpoints() if "." in each] == ["10.32.0.1"]
    assert not (host.directory / "state" / "ipam").exists()


@deep_only(cases=["meshbr0-reset", "meshbr0-kill and reset", "theirs-detach and stop"])
@pytest.mark.parametrize("end", ["detach and stop", "reset", "kill and reset"])
@pytest.mark.parametrize("bridge", ["meshbr0", "theirs"])
def test_host_network_state_is_restored(site, end, bridge):
    namespace = disable_forwarding(site)
    namespace.ip("link add theirs address 02:00:00:00:00:01 type bridge")
    namespace.run("sh", "-c", "echo 0 > /proc/sys/net/ipv4/conf/all/accept_redirects")
    before = dump_network_state(namespace)
    namespace.ip("link set theirs up")
    host = site.host(1, "--bridge", bridge)
    web = host.attach(site.box())
    assert web.reaches(EXTERNAL)
    if end == "detach and stop":
        host.run_cli("detach", web.pid)
        host.stop()
    elif end == "reset":
        host.run_cli("reset", "--force")
    else:
        host.kill()
        host.run_cli("reset", "--force", "--state-dir", host.directory / "state")
    namespace.ip("link set theirs down")
    assert dump_network_state(namespace).replace("noqueue", "noop") == before.replace(
        "noqueue", "noop"
    )
    assert devices(web) == {"lo"}


@deep_only(cases=["stop"])
@pytest.mark.parametrize("end", ["stop", "kill"])
def test_containers_outlive_the_node_and_stale_addresses_are_released(site, end):
    one, other = site.pair()
    web, exited, detached = (one.attach(site.box(), names=["web"]) for _ in range(3))
    address, remote = one.address(), other.address()
    getattr(one, end)()
    assert web.reaches(address)
    assert web.reaches(EXTERNAL)
    exited.close()
    assert one.run_cli("detach", detached.pid).stdout.split() == detached.addresses
    one.start()
    assert web.reaches(remote)
    assert (web.get_addresses(), one.address()) == (web.addresses, address)
    wait_until(lambda: one.get_allocations().keys() == {address, web.address}, 5, "the releases")
    assert other.get_endpoints()[web.address]["names"] == ["web"]
    other.attach(site.box(), exited.address)
