"""The Docker driver after the node or Docker loses state. The tests emulate dockerd and its API."""

import json
import socketserver
import subprocess
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler
from ipaddress import ip_network

import pytest

from meshnet.cli.lab.hosts import Underlay, terminate
from meshnet.client import Client
from meshnet.errors import ApiError
from meshnet.features.docker.network_driver import get_port_name
from netns.fixtures.tools import devices, wait_until

# Runs a node that polls Docker's API more often.
NODE = """from meshnet.features.docker import leases, metadata
leases._POLL_INTERVAL_S = metadata._POLL_INTERVAL_S = 0.2
from meshnet.node.__main__ import main
main()
"""
POOL = "10.32.0.0/12,10.32.4.0/24"
WITH_MAC = {"com.docker.network.endpoint.macaddress": "02:42:00:00:00:01"}


class PluginNode:
    """A node with the Docker plugin, and a client that calls the plugin as dockerd does."""

    def __init__(self, site, *peers):
        self.site, self.peers = site, peers
        self.host = site.bare_host(1)
        self.client = Client(site.directory / "api.sock")
        self.start()

    def start(self):
        docker = f"DOCKER_HOST=unix://{self.site.directory}/docker.sock"
        options = ("--docker", "--address", "auto", "--api", str(self.client.path), *self.peers)
        options += ("--open",)
        command = [*self.host.nsenter_prefix(), "env", docker, sys.executable, "-c", NODE, *options]
        self.process = subprocess.Popen(command, stderr=subprocess.DEVNULL)
        self.site.callback(terminate, [self.process])
        self.plugin = Client(f"/proc/{self.process.pid}/root/run/docker/plugins/meshnet.sock")
        wait_until(lambda: self.client.answers and self.plugin.answers, 15, "the node")

    def call(self, method, **requested):
        return self.plugin.call("POST", f"/{method}", requested)

    def address(self, requested="", options=WITH_MAC):
        return self.call(
            "IpamDriver.RequestAddress", PoolID=POOL, Address=requested, Options=options
        )

    def release(self, address):
        return self.call(
            "IpamDriver.ReleaseAddress", PoolID=POOL, Address=address.partition("/")[0]
        )

    def run(self, endpoint, address):
        """Create and join an endpoint, and return its container with the interface up."""
        interface = {"Address": address, "MacAddress": f"02:42:00:00:00:{endpoint[:2]}"}
        for _ in range(2):
            response = self.call(
                "NetworkDriver.CreateEndpoint", EndpointID=endpoint, Interface=interface
            )
            assert response == {"Interface": {}}
        joined, box = self.call("NetworkDriver.Join", EndpointID=endpoint), self.site.box()
        assert list(joined) == ["InterfaceName", "StaticRoutes"]
        inner = joined["InterfaceName"]["SrcName"]
        self.host.network.ip(f"link set {inner} netns {box.pid}")
        box.ip(f"addr add {address} dev {inner}", f"link set {inner} up")
        box.inner = inner
        return box

    def held(self):
        uses = self.client.call("GET", "/v1/ipam")["uses"]
        return {f"{use['address']}/12" for use in uses if use["id"] != "host/auto"}


def serve_api(site, containers, endpoints=(), version="28.5.2"):
    """Serve a fake Docker API that lists ``containers``, and a network with ``endpoints``.

    Returns the list of requested paths, and an event that closes the event streams as a stopping
    dockerd does.
    """
    responses = {f"/containers/{each['Id']}/json": each for each in containers}
    responses["/version"] = {"Version": version}
    responses["/networks"] = [{"Id": "1", "Driver": "other", "IPAM": {"Driver": "meshnet"}}]
    responses["/networks/1"] = {"Containers": dict(enumerate(endpoints))}
    responses["/containers/json"], requested, stopped = containers, [], threading.Event()

    class Api(BaseHTTPRequestHandler):
        def do_GET(self):
            requested.append(self.path.partition("?")[0])
            is_found = self.path in responses or self.path.startswith("/events")
            self.wfile.write(b"HTTP/1.0 %d -\r\n\r\n" % (200 if is_found else 404))
            if self.path in responses:
                self.wfile.write(json.dumps(responses[self.path]).encode())
            elif self.path.startswith("/events"):
                stopped.wait()

    server = socketserver.ThreadingUnixStreamServer(f"{site.directory}/docker.sock", Api)
    site.enter_context(server)
    threading.Thread(target=server.serve_forever, args=(0.02,)).start()
    site.callback(server.shutdown)
    site.callback(stopped.set)
    return requested, stopped


@pytest.mark.parametrize(
    ("version", "ignored"), [("29.10.2", {"a/b"}), ("28.5.2+dfsg4", {"a/b", "cluster1"})]
)
def test_interface_name_is_passed_on_and_reported_if_docker_ignores_it(site, version, ignored):
    requested, _ = serve_api(site, [], version=version)
    node, names = PluginNode(site), {}
    for number, (name, expected) in enumerate(
        {
            "cluster1": {"DstName": "cluster1", "DstPrefix": "ethmesh"},
            "eth0": {"DstName": "eth0", "DstPrefix": "eth"},
            "a/b": {"DstPrefix": "ethmesh"},
        }.items()
    ):
        endpoint, options = f"{number}" * 64, {"com.docker.network.endpoint.ifname": name}
        interface = {"Address": node.address()["Address"]}
        node.call(
            "NetworkDriver.CreateEndpoint",
            EndpointID=endpoint,
            Interface=interface,
            Options=options,
        )
        joined = node.call("NetworkDriver.Join", EndpointID=endpoint)["InterfaceName"]
        del joined["SrcName"]
        assert joined == expected
        names[get_port_name(endpoint)] = name

    def list_ignored():
        rows = node.client.report()["troubles"]
        return {names[row["about"]] for row in rows if row["id"] == "docker-option-ignored"}

    wait_until(lambda: "/version" in requested and list_ignored() == ignored, 15, "the troubles")


def test_driver_needs_no_docker_api_and_its_calls_are_idempotent(site):
    node = PluginNode(site)
    address = node.address()["Address"]
    assert ip_network(address.partition("/")[0]).subnet_of(ip_network("10.32.4.0/24"))
    assert "in use" in node.address(address.partition("/")[0])["Error"]
    ipv6_subnet = node.client.call("POST", "/v1/docker/network", {})["ipv6_subnet"]
    ipv6 = node.call(
        "IpamDriver.RequestAddress", PoolID=f"{ipv6_subnet},{ipv6_subnet}", Options=WITH_MAC
    )
    node.release(ipv6["Address"])
    assert node.held() == {address}  # Docker releases IPv6 last, possibly for an earlier container.
    box = node.run("aa" * 32, address)
    node.process.kill()
    node.process.wait()
    node.host.check_output("rm -r /var/lib/meshnet")
    node.start()
    assert node.address(address.partition("/")[0], None)["Address"] == address
    assert node.release(address) == node.release("10.32.4.200") == {}
    assert node.held() == {address}  # Its container is still running.
    for method in ("Leave", "DeleteEndpoint", "DeleteNetwork"):
        assert node.call(f"NetworkDriver.{method}", EndpointID="bb" * 32, NetworkID="cc") == {}
    assert "vethibbbbbbbbbb" in node.call("NetworkDriver.Join", EndpointID="bb" * 32)["Err"]
    assert "EndpointID" in node.call("NetworkDriver.Join")["Err"]
    with pytest.raises(ApiError, match="GwAllocCheck") as caught:
        node.call("NetworkDriver.GwAllocCheck")
    assert caught.value.code == "unknown_route"
    box.close()
    wait_until(
        lambda: len(node.client.call("GET", "/v1/endpoints")) == 1, 5, "removal of the endpoint"
    )
    assert node.held() == {address}  # Docker has not released it.
    node.release(address)
    assert node.held() == set()


def test_host_without_containers_obtains_shares_of_its_networks(site):
    def count_owned():
        owners = node.client.call("GET", "/v1/ipam")["owners"]
        return sum(row["addresses"] for row in owners if row["nickname"] != "host-2")

    site.host(2, "--address", "auto")
    node = PluginNode(site, Underlay.ipv4(2))
    wait_until(lambda: count_owned() > 2048, 60, "a share of the range")
    owned = count_owned()
    node.call("IpamDriver.RequestPool", Pool="10.32.0.0/12", SubPool="10.32.4.0/24")
    wait_until(lambda: count_owned() > owned + 100, 60, "a share of the new network")
    # After an upgrade, the journal has a network for which no share was requested.
    pools = [{"AddressSpace": "meshnet", "Pool": "10.32.5.0/24"}]
    assert node.call("NetworkDriver.CreateNetwork", NetworkID="cc", IPv4Data=pools) == {}
    terminate([node.process])
    node.start()
    wait_until(lambda: count_owned() > owned + 200, 60, "a share of the recorded network")
    node.call("NetworkDriver.DeleteNetwork", NetworkID="cc")
    for address in ("10.32.4.2", "10.32.4.253"):  # Each host owns one of these.
        assert node.address(address)["Address"] == f"{address}/12"


def test_names_are_read_and_a_stopped_docker_is_not_socket_activated(site):
    id_ = "db" + "0" * 62
    networks = {"mesh": {"EndpointID": "aa" * 32, "Aliases": ["db", id_[:12], "x" * 64]}}
    container = {"Id": id_, "Name": "/shop-db-1", "Config": {"Image": "postgres"}}
    requested, stopped = serve_api(site, [container | {"NetworkSettings": {"Networks": networks}}])
    node = PluginNode(site)
    node.run("aa" * 32, node.address()["Address"])
    [row] = wait_until(
        lambda: [row for row in node.client.call("GET", "/v1/endpoints") if row["image"]],
        10,
        "the container's names",
    )
    assert row["names"] == ["shop-db-1", "db"]
    assert "docker-name-not-served" in {each["id"] for each in node.client.report()["troubles"]}
    stopped.set()
    time.sleep(0.3)
    assert requested.count("/events") == 1
    wait_until(  # A starting dockerd requests its addresses again.
        lambda: node.address("10.32.4.1", None) and requested.count("/events") > 1,
        10,
        "a new stream",
    )


def test_containers_that_exited_while_the_node_was_down_are_released(site):
    node = PluginNode(site)
    running, exited, never_started, starting = (node.address()["Address"] for _ in range(4))
    node.run("aa" * 32, running)
    box = node.run("bb" * 32, exited)
    node.process.kill()
    node.process.wait()
    box.ip(f"link set {box.inner} netns {node.host.network.pid}")
    node.start()
    assert node.held() == {running, exited, never_started, starting}
    serve_api(site, [], [{"IPv4Address": starting, "IPv6Address": ""}])
    wait_until(lambda: node.held() == {running, starting}, 10, "the releases")
    assert {name for name in devices(node.host.network) if "veth" in name} == {"vethm" + "a" * 10}
