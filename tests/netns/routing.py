"""Helpers for tests in which a host routes between the overlay and its other networks."""

import contextlib
import json

from meshnet.cli.lab.hosts import Underlay
from netns.plugins import get_netns_path, run_plugin
from netns.tools import tcp_connection, tcp_listener, udp_socket, wait_until

FORWARDING = "net.ipv4.ip_forward"
BRIDGE_FILTERING = "net.bridge.bridge-nf-call-iptables"
PUBLISHED = (Underlay.ipv4(1), 8080)


def get_ruleset(host):
    return host.namespace.run("nft", "list", "ruleset").stdout


def wait_for_rules(host, text):
    wait_until(lambda: text in get_ruleset(host), 10, f"a rule with {text}")


def add_network(site, host, name, prefix, *, is_bridge):
    """Connect a new namespace at ``prefix``.2 to the host's bridge or interface ``name``."""
    box, peer = site.box(), "peer name eth0 netns {}"
    if is_bridge:
        port = f"link add p{name} up master {name} type veth {peer.format(box.pid)}"
        host.ip(f"link add {name} up type bridge", port)
    else:
        host.ip(f"link add {name} up type veth {peer.format(box.pid)}")
    host.ip(f"addr add {prefix}.1/24 dev {name}")
    box.ip(f"addr add {prefix}.2/24 dev eth0", "link set eth0 up")
    box.ip(f"route add default via {prefix}.1")
    box.addresses = [f"{prefix}.2/24"]
    return box


def publish(site, host):
    """Start a container through the CNI plugin, with TCP and UDP port 80 at `PUBLISHED`."""
    box = site.box()
    box.addresses = [json.loads(_run_cni(host, "ADD", box))["ips"][0]["address"]]
    return box


def unpublish(host, box):
    _run_cni(host, "DEL", box)


def _run_cni(host, command, box):
    ports = [{"hostPort": 8080, "containerPort": 80, "protocol": each} for each in ("tcp", "udp")]
    config = {"cniVersion": "1.1.0", "name": "mesh", "type": "meshnet-cni", "api": str(host.api)}
    variables = {"CNI_COMMAND": command, "CNI_IFNAME": "eth0", "CNI_CONTAINERID": f"c{box.pid}"}
    variables["CNI_NETNS"] = get_netns_path(box)
    config["runtimeConfig"] = {"portMappings": ports}
    result = run_plugin(host, "meshnet-cni", config, **variables)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def call(client, server, address, port=7000, *, via=None, timeout_s=10.0):
    """Exchange data over TCP, and return the client's address as the server sees it.

    The client dials ``via`` if the port is published.
    """
    with tcp_listener(server, address, port) as listener:
        target = via or (address, port)
        with tcp_connection(client, *target, timeout_s) as outgoing:
            incoming, (source, *_) = listener.accept()
            with incoming:
                incoming.sendall(b"hello")
                assert outgoing.recv(5) == b"hello"
    return source


def delivers(sender, receiver, address, port=7000, *, source=None, timeout_s=0.5):
    """Return True if a UDP datagram arrives, whether or not a reply could return."""
    source = source or ("::" if ":" in address else "0.0.0.0")
    with udp_socket(receiver, address, port) as inbox, udp_socket(sender, source) as outbox:
        outbox.sendto(b"datagram", (address, port))
        return bool(receive_all(inbox, timeout_s, limit=1))


def receive_all(inbox, timeout_s, limit=1000):
    """Return the datagrams that arrive until none has for ``timeout_s``."""
    inbox.settimeout(timeout_s)
    received = []
    with contextlib.suppress(TimeoutError):
        while len(received) < limit:
            received.append(inbox.recv(2000))
    return received
