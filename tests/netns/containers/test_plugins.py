"""`meshnet-cni` and `meshnet-netavark`, invoked as container runtimes invoke them."""

import json
import signal
import socket
import socketserver
import threading
from http.server import BaseHTTPRequestHandler
from types import SimpleNamespace

import pytest

from meshnet.cli.lab.hosts import Underlay
from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.plugins import cni, cni_add, get_error_code, get_netns_path, netavark
from netns.fixtures.tools import (
    devices,
    in_namespace,
    mac_address,
    tcp_connection,
    tcp_listener,
    wait_until,
)

pytestmark = pytest.mark.usefixtures("podman_socket")

MAC = "02:11:22:33:44:55"


@pytest.fixture(scope="module")
def two(tmp_path_factory, podman_socket):
    with Site(tmp_path_factory.mktemp("p")) as site:
        site.underlay.hosts[0].run("sh", "-c", "echo 0 > /proc/sys/net/ipv4/ip_forward")
        one, other = site.pair()
        yield SimpleNamespace(site=site, one=one, other=other)


@pytest.mark.parametrize("version", ["0.3.1", "0.4.0", "1.0.0", "1.1.0"])
def test_add_reports_its_result_and_del_is_idempotent_without_a_netns(two, version):
    one, box = two.one, two.site.box()
    result = cni_add(one, box, version, variables={"CNI_ARGS": "K8S_POD_NAME=web;IgnoreUnknown=1"})
    bridge, port, inner = result["interfaces"]
    assert (bridge["name"], inner["name"], inner["sandbox"]) == (
        "meshbr0",
        "eth0",
        get_netns_path(box),
    )
    assert inner["mac"] == mac_address(box, "eth0").hex(":")
    assert port["mac"] == mac_address(one.namespace, port["name"]).hex(":")
    ip, is_old = result["ips"][0], version < "1"
    assert ip == {"address": f"{box.address}/12", "interface": 2, "gateway": one.address()} | (
        {"version": "4"} if is_old else {}
    )
    assert result["routes"] == [{"dst": "0.0.0.0/0", "gw": one.address()}]
    assert result["dns"] == {"nameservers": [one.address()], "search": ["mesh.internal"]}
    assert (result["cniVersion"], one.get_endpoints()[box.address]["names"]) == (version, ["web"])
    assert box.reaches(two.other.address())
    assert box.reaches(Underlay.ipv4(3))
    for namespace in ("", get_netns_path(box)):
        assert cni(one, "DEL", box, version, variables={"CNI_NETNS": namespace}) == (0, None)
        assert (devices(box), box.address in one.get_allocations()) == ({"lo"}, False)


@pytest.mark.parametrize(
    "request_args",
    [
        {"runtimeConfig": {"ips": ["10.32.9.9/12"], "mac": MAC}},
        {"variables": {"CNI_ARGS": f"IgnoreUnknown=1;MAC={MAC};IP=10.32.9.9"}},
    ],
)
def test_static_address_and_mac_are_assigned_to_only_one_container(two, request_args):
    box, second = two.site.box(), two.site.box()
    assert cni_add(two.one, box, **request_args) == cni_add(two.one, box, **request_args)
    assert (box.addresses, mac_address(box, "eth0").hex(":")) == (["10.32.9.9/12"], MAC)
    assert get_error_code(cni(two.other, "ADD", second, **request_args)) == 100
    assert devices(second) == {"lo"}
    cni(two.one, "DEL", box)


def test_podman_network_reload_keeps_the_addresses(two):
    box = two.site.box()
    first = cni_add(two.other, box)
    cni(two.other, "DEL", box)
    chosen = ",".join(each.partition("/")[0] for each in box.addresses)
    assert cni_add(two.other, box, variables={"CNI_ARGS": f"IP={chosen}"})["ips"] == first["ips"]


def test_podman_query_is_retried_and_metadata_survives_add_and_reload(two, podman_socket):
    box, id_, requested = two.site.box(), "ab" * 32, []
    found = {"Id": id_, "Name": "/db", "Config": {"Image": "postgres", "Labels": {"app": "shop"}}}

    class Api(BaseHTTPRequestHandler):
        def do_GET(self):
            requested.append(self.path)
            status = 500 if len(requested) == 1 else 200
            self.wfile.write(f"HTTP/1.0 {status} \r\n\r\n{json.dumps(found)}".encode())

    def has_metadata():
        row, labels = two.one.get_endpoints()[box.address], {"app": "shop", "tier": "back"}
        return (row["names"], row["image"], row["labels"]) == (["db"], "postgres", labels)

    args = {"cni": {"labels": [{"key": "tier", "value": "back"}]}}
    options = {"variables": {"CNI_CONTAINERID": id_}, "args": args}
    with socketserver.UnixStreamServer(str(podman_socket), Api) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        try:
            cni_add(two.one, box, **options)
            wait_until(has_metadata, 10, "podman's metadata")
            cni_add(two.one, box, **options)
            assert has_metadata()
            cni(two.one, "DEL", box, **options)
            cni_add(two.one, box, **options)
            wait_until(has_metadata, 10, "podman's metadata after a reload")
        finally:
            server.shutdown()
    assert requested == [f"/containers/{id_[:12]}/json"] * 3


def test_second_network_preserves_the_default_route_and_runtime_dns(two):
    box = two.site.box()
    first = cni_add(two.one, box)
    dns = {"dns": {"Servers": ["192.0.2.53"], "Searches": ["svc"]}}
    config = {"subnet": "10.33.7.0/24", "runtimeConfig": dns, "prevResult": first}
    second = cni_add(two.one, box, name="shop", variables={"CNI_IFNAME": "eth1"}, **config)
    assert second["ips"][-1]["address"].startswith("10.33.7.")
    assert (second["ips"][-1]["interface"], second["routes"]) == (5, first["routes"])
    assert second["dns"] == {"nameservers": ["192.0.2.53"], "search": ["svc"], "options": []}
    assert "dev eth0" in box.run("ip", "route", "show", "default").stdout
    assert get_error_code(cni(two.one, "ADD", box, name="third")) == 5  # eth0 already exists.
    assert devices(box) == {"lo", "eth0", "eth1"}


@pytest.mark.parametrize("change", ["addr flush dev eth0", "link set eth0 down", "link del eth0"])
def test_check_detects_configuration_drift(two, change):
    box = two.site.box()
    result = cni_add(two.one, box)
    assert cni(two.one, "CHECK", box, prevResult=result) == (0, None)
    box.ip(change)
    assert get_error_code(cni(two.one, "CHECK", box, prevResult=result)) == 101


def test_check_waits_for_a_stalled_node(two):
    box, node = two.site.box(), two.one.process
    result = cni_add(two.one, box)
    node.send_signal(signal.SIGSTOP)
    (later := threading.Timer(1.2, node.send_signal, [signal.SIGCONT])).start()
    checked = cni(two.one, "CHECK", box, prevResult=result)
    later.join()
    assert checked == (0, None)


def test_gc_releases_only_its_networks_unlisted_attachments(two):
    listed, stale, foreign, attached = (two.site.box() for _ in range(4))
    for box, name in ((listed, "gc"), (stale, "gc"), (foreign, "gc2")):
        cni_add(two.other, box, name=name)
    two.other.attach(attached)
    valid = {"cni.dev/valid-attachments": [{"containerID": f"c{listed.pid}", "ifname": "eth0"}]}
    assert cni(two.other, "GC", name="gc", **valid) == (0, None)
    uses = two.other.get_allocations()
    assert [box.address in uses for box in (listed, stale, foreign, attached)] == [
        True,
        False,
        True,
        True,
    ]


def test_with_the_node_down_status_fails_del_succeeds_and_add_waits(site):
    host, box, late = site.host(1, *AUTO), site.box(), site.box()
    cni_add(host, box)
    assert cni(host, "STATUS") == (0, None)
    host.kill()
    assert get_error_code(cni(host, "STATUS")) == 51
    assert cni(host, "DEL", box) == (0, None)
    assert devices(box) == {"lo"}
    with host.log.open("ab") as log:
        command = (
            "sh",
            "-c",
            'sleep 0.5; exec "$@"',
            "sh",
            *host.process.args[host.process.args.index("--") + 1 :],
        )
        host.process = host.namespace.start(*command, stdout=log)
    cni_add(host, late)
    wait_until(
        lambda: host.get_allocations().keys() == {host.address(), late.address}, 5, "the release"
    )
    without_bridge = site.host(2)
    assert get_error_code(cni(without_bridge, "STATUS")) == 50
    assert get_error_code(cni(without_bridge, "ADD", box)) == 7
    assert get_error_code(cni(host, "ADD", box, variables={"CNI_NETNS": "/run/netns/none"})) == 3


def test_netavark_setup_applies_options_and_teardown_is_idempotent(two):
    box, own = two.site.box(), {"static_ips": ["10.33.8.7"], "static_mac": MAC}
    assert netavark(two.one, "setup", box, options=own) == (
        0,
        {
            "dns_server_ips": [two.one.address()],
            "dns_search_domains": ["mesh.internal"],
            "interfaces": {
                "eth0": {
                    "mac_address": MAC,
                    "subnets": [{"ipnet": "10.33.8.7/24", "gateway": two.one.address()}],
                }
            },
        },
    )
    assert two.one.get_endpoints()["10.33.8.7"]["names"] == ["web", "db"]
    status, response = netavark(two.other, "setup", two.site.box(), options=own)
    assert (status, "10.33.8.7 is in use" in response["error"]) == (1, True)
    for _ in range(2):
        assert netavark(two.one, "teardown", box) == (0, None)
    assert "10.33.8.7" not in two.one.get_allocations()


@pytest.mark.parametrize("is_served", [False, True])
def test_connected_container_keeps_podmans_dns_server_without_the_api(
    two, podman_socket, monkeypatch, is_served
):
    podman_socket.unlink(missing_ok=True)
    box, directory = two.site.box(), "/run/containers/networks/aardvark-dns"
    member = f"db{box.pid:062}" if is_served else "another"
    script = f"mount -t tmpfs tmpfs /run; mkdir -p {directory}; "
    script += f'printf "10.89.0.1\\n{member} 10.89.0.2  web\\n" >{directory}/blog; exec "$@"'
    monkeypatch.setattr(two.one, "release", ("unshare", "--mount", "sh", "-ec", script, "-"))
    status, result = netavark(two.one, "setup", box)
    assert (status, result["dns_server_ips"]) == (0, [] if is_served else [two.one.address()])


@pytest.mark.parametrize(("plugin", "host_port"), [("netavark", 8180), ("cni", 8181)])
def test_container_with_a_published_port_joins_a_second_network(two, plugin, host_port):
    host, box = two.one, two.site.box()

    def join(box, number):
        name, interface = f"net{number}", f"eth{number}"
        if plugin == "cni":
            ports = {"portMappings": [{"hostPort": host_port, "containerPort": 80}]}
            variables = {"CNI_IFNAME": interface}
            return cni(host, "ADD", box, name=name, variables=variables, runtimeConfig=ports)[0]
        ports = [{"host_port": host_port, "container_port": 80, "protocol": "tcp", "range": 1}]
        network = {"name": name, "options": {"api": str(host.api)}}
        options = {"interface_name": interface}
        return netavark(host, "setup", box, network=network, options=options, port_mappings=ports)[
            0
        ]

    assert [join(box, 0), join(box, 1), join(two.site.box(), 1)] == [0, 0, 1]
    assert {"eth0", "eth1"} <= devices(box)
    with tcp_listener(box, "0.0.0.0", 80):
        tcp_connection(two.other.namespace, Underlay.ipv4(1), host_port).close()


def test_published_ports_survive_flush_and_restart_and_expose_nothing_else(site):
    namespace, outside = site.underlay.hosts[0], site.underlay.hosts[2]
    namespace.run("sh", "-c", "echo 0 > /proc/sys/net/ipv4/ip_forward")
    host, box, neighbour = site.host(1, *AUTO), site.box(), site.box()
    host.attach(neighbour)
    ports = [
        {"host_port": 8080, "container_port": 80, "protocol": "tcp,udp", "range": 2},
        {
            "host_port": 90,
            "container_port": 90,
            "protocol": "tcp",
            "range": 2,
            "host_ip": "127.0.0.1",
        },
    ]
    assert netavark(host, "setup", box, port_mappings=ports)[0] == 0
    error = netavark(host, "setup", site.box(), port_mappings=ports)[1]["error"]
    assert "8080" in error
    assert "web" in error
    listeners = [site.enter_context(tcp_listener(box, "0.0.0.0", port)) for port in (81, 91)]

    host.kill()
    namespace.nft("flush ruleset")
    host.start()
    wait_until(lambda: "8081" in namespace.run("nft", "list", "ruleset").stdout, 10, "the rules")
    for client in (outside, namespace, neighbour):
        tcp_connection(client, Underlay.ipv4(1), 8081).close()
    for port in (8081, 91):
        tcp_connection(namespace, "127.0.0.1", port).close()
    with pytest.raises(ConnectionRefusedError):
        tcp_connection(outside, Underlay.ipv4(1), 91)

    for near, gateway in ((neighbour, host.address()), (outside, Underlay.ipv4(1))):
        near.run("sysctl", "net.ipv4.conf.all.route_localnet=1")
        near.ip("addr flush dev lo", f"route add 127.0.0.1 via {gateway}")
    assert not neighbour.reaches("127.0.0.1", within_s=1)
    with pytest.raises(TimeoutError):
        in_namespace(outside, lambda: socket.create_connection(("127.0.0.1", 91), 0.3).close())
    for each in (*listeners, box, neighbour):
        each.close()
    wait_until(
        lambda: "meshnet_out" not in namespace.run("nft", "list", "tables").stdout, 5, "cleanup"
    )
    assert namespace.run("sysctl", "-n", "net.ipv4.conf.meshbr0.route_localnet").stdout == "0\n"
