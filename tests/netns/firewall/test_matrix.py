"""Behind each real firewall, the mesh works after the printed commands, and opens nothing else.

remote container -- host 2 --+-- host 1 (firewall) --+-- local container
                             |                       +-- container on another bridge
internet -- LAN neighbour ---+                       +-- second network
"""

import itertools
import re
import shlex
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from meshnet.cli.lab.hosts import Underlay
from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.docker import Docker
from netns.fixtures.firewalls import (
    RELOAD_COMMANDS,
    EchoServer,
    FirewallHost,
    attach_with_published_port,
    connects,
    echoes,
    find_firewall_troubles,
    find_skip_reason,
    resolves,
    set_br_netfilter,
)
from netns.fixtures.policies import apply_policy, attach_labelled
from netns.fixtures.tools import assert_succeeds, set_sysctls, wait_until
from support.pages import page, section

FIREWALLS = ("ufw", "nftables", "docker", "none", "ufw+docker", "firewalld", "firewalld+docker")
# A firewall runs with one of these pairs, each of which has both values of both kernel settings.
KERNEL_SETTINGS = (
    (("br_netfilter", 1), ("plain_bridge", 2)),
    (("br_netfilter", 2), ("plain_bridge", 1)),
)
CELLS = [
    (firewall, *settings)
    for firewall, pair in zip(FIREWALLS, itertools.cycle(KERNEL_SETTINGS))
    for settings in pair
]
HOST, NEIGHBOUR, INTERNET = Underlay.ipv4(1), Underlay.ipv4(3), "198.51.100.80"
OTHER_BRIDGE, SECOND_NETWORK = "172.30.0", "172.31.0"
PORT, PUBLISHED_PORT, SSH_PORT = 9000, 8080, 22
OPERATOR_CONFIG = {
    "ufw": "ufw allow 7000/tcp comment 'not meshnet'",
    "firewalld": "firewall-cmd --permanent --zone=work --change-interface=eth0",
}


def read_guide_block(heading):
    return re.search(r"```\w+\n(.*?)```", section(page("guides/firewall.md"), heading), re.S)[1]


class Cell:
    """The network of the diagram, before meshnet is installed."""

    def __init__(self, site, firewalls):
        self.site = site
        self.network, _, self.neighbour = site.underlay.hosts
        set_sysctls(self.network, "net.ipv4.ip_forward=0")
        self.network.ip(f"route add default via {NEIGHBOUR}")
        self.neighbour.ip(f"addr add {INTERNET}/32 dev lo", f"route add default via {HOST}")
        self.manager = next((name for name in RELOAD_COMMANDS if name in firewalls), "")
        if self.manager:
            self.shell = site.bare_host(1, FirewallHost)
            self.shell.enable(self.manager)
            self.shell.check_output(OPERATOR_CONFIG[self.manager])
            self.shell.check_output(RELOAD_COMMANDS[self.manager])
        if "nftables" in firewalls:
            self.network.nft(read_guide_block("Open nftables or iptables"))
        if "docker" in firewalls:
            if self.manager == "firewalld":
                docker = self.shell
                docker.start_docker()
            else:
                docker = site.enter_context(Docker(self.network, site.directory))
            options = f"--subnet {OTHER_BRIDGE}.0/24 -o com.docker.network.bridge.name=other"
            assert_succeeds(docker.run(f"unset DOCKER_HOST; docker network create {options} other"))
        else:
            self.network.ip(
                "link add other up type bridge", f"addr add {OTHER_BRIDGE}.1/24 dev other"
            )
        self.internet = site.enter_context(EchoServer(self.neighbour, PORT, INTERNET))
        host_port, other_dns = self.serve(self.network), EchoServer(self.network, 53, HOST)
        self.boxes = {}
        self.targets = {
            "host port": (host_port, HOST, PORT),
            "another DNS server": (site.enter_context(other_dns), HOST, 53),
            "other bridge": self._connect("veth1", OTHER_BRIDGE, "link set veth1 master other"),
            "second network": self._connect(
                "eth1", SECOND_NETWORK, f"addr add {SECOND_NETWORK}.1/24 dev eth1"
            ),
        }
        self._labels = itertools.count()

    def serve(self, namespace):
        return self.site.enter_context(EchoServer(namespace, PORT))

    def _connect(self, device, prefix, configure):
        box = self.boxes[device] = self.site.box()
        self.network.ip(f"link add {device} up type veth peer name eth0 netns {box.pid}", configure)
        box.ip(
            f"addr add {prefix}.2/24 dev eth0",
            "link set eth0 up",
            f"route add default via {prefix}.1",
        )
        server = self.serve(box)
        wait_until(lambda: connects(self.network, f"{prefix}.2", PORT), 10, f"{device} is up")
        return server, f"{prefix}.2", PORT

    def find_reached(self, attempts):
        """Return the (client, target) names of the attempts that deliver a datagram or connect."""

        def is_reached(attempt):
            client, (server, address, port) = attempts[attempt]
            label = b"%d" % next(self._labels)
            is_connected = connects(client, address, port)
            echoes(client, address, port, label)
            return is_connected or label in server.sources

        with ThreadPoolExecutor(len(attempts)) as pool:
            return set(itertools.compress(attempts, pool.map(is_reached, attempts)))


def assert_guide_matches(manager, command):
    """Assert that the guide lists the printed commands, except those for the IPv6 prefix."""
    command = re.sub(
        r" --add-rich-rule='rule family=ipv6[^']*'| && ufw allow to \w*:.*", "", command
    )
    printed = re.sub(r"\(([^()]*) \|\| true\)", r"\1", command).split(" && ")
    listed = read_guide_block(f"Open {manager}").replace("\\\n", "").splitlines()
    assert list(map(shlex.split, listed)) == list(map(shlex.split, printed))


def read_ruleset(shell):
    """Return the host's rules, sorted because a reload changes the order of the tables."""
    lines = shell.check_output(
        "nft list tables; nft --stateless list table inet firewalld; "
        "iptables -S && iptables -t nat -S && ip6tables -S"
    )
    # Docker 20.10 does not restore these rules after any reload of firewalld.
    return sorted(line for line in lines.splitlines() if "DOCKER-ISOLATION" not in line)


def find_removal_command(shell):
    """Run `meshnet uninstall`, and return the firewall command that it prints, or ""."""
    output = shell.check_output(f"{sys.executable} -m meshnet uninstall --yes")
    return output.partition("run:\n")[2].strip()


@pytest.mark.timeout(300)
@pytest.mark.parametrize(("firewall", "bridging", "rp_filter"), CELLS)
def test_mesh_works_after_the_printed_commands_and_opens_nothing_else(
    site: Site, firewall, bridging, rp_filter, monkeypatch
):
    if reason := find_skip_reason() or ("" if Docker.is_available() else "no dockerd"):
        pytest.skip(reason)
    for variable in ("DOCKER_HOST", "CONTAINER_HOST"):
        monkeypatch.setenv(variable, f"unix://{site.directory}/none.sock")
    cell = Cell(site, firewall.split("+"))
    neighbour = cell.neighbour
    set_br_netfilter(cell.network, bridging == "br_netfilter")
    devices = ("all", "default", "eth0", "eth1", "other")
    set_sysctls(cell.network, *(f"net.ipv4.conf.{name}.rp_filter={rp_filter}" for name in devices))
    attempts = {name: (neighbour, target) for name, target in cell.targets.items()}
    closed = attempts.keys() - cell.find_reached(attempts)
    assert closed >= {"other bridge", "second network"}
    assert ("host port" in closed) == (firewall not in ("none", "docker"))

    site.enter_context(EchoServer(cell.network, SSH_PORT))
    has_ssh = connects(neighbour, HOST, SSH_PORT)

    ruleset = read_ruleset(cell.shell) if cell.manager else []

    one = site.host(1, *AUTO)
    gateway = one.address()
    if cell.manager:
        command = one.trouble("host-firewall")["command"]
        assert_guide_matches(cell.manager, command)
        cell.shell.check_output(command)
        wait_until(lambda: not find_firewall_troubles(one), 20, "the end of the trouble")
    two = site.host(2, *AUTO, target=1)
    two.address()
    local = attach_with_published_port(one, site.box(), PUBLISHED_PORT, PORT)
    sibling, remote = one.attach(site.box()), two.attach(site.box())
    local_server = cell.serve(local)
    cell.serve(remote)
    local_ipv6 = local.addresses[1].partition("/")[0]
    site.enter_context(EchoServer(local, PORT + 1, "::"))
    # A container with CAP_NET_ADMIN can choose any host as its gateway.
    remote.ip(f"route replace default via {gateway}")

    working = {
        "DNS over UDP": partial(resolves, local, gateway, "web.mesh.internal"),
        "DNS over TCP": partial(resolves, local, gateway, "web.mesh.internal", "+tcp"),
    }
    for client, transport in itertools.product((local, cell.boxes["veth1"]), ("+notcp", "+tcp")):
        query = client, "169.254.32.53", "web.mesh.internal", transport
        working[f"DNS at the well-known address, {client.pid} {transport}"] = partial(
            resolves, *query
        )
    for name, flow in {
        "overlay, inbound": (remote, local.address, PORT),
        "overlay, outbound": (local, remote.address, PORT),
        "overlay, on the host": (sibling, local.address, PORT),
        "overlay, IPv6": (remote, local_ipv6, PORT + 1),
        "egress": (local, INTERNET, PORT),
        "published port": (neighbour, HOST, PUBLISHED_PORT),
        "published port, hairpin": (sibling, HOST, PUBLISHED_PORT),
    }.items():
        working |= {
            f"{name}, TCP": partial(connects, *flow),
            f"{name}, UDP": partial(echoes, *flow),
        }

    if has_ssh:
        working["SSH over the overlay"] = partial(connects, remote, gateway, SSH_PORT)

    targets = {name: cell.targets[name] for name in closed}
    overlay_port = cell.targets["host port"][0], gateway, PORT
    targets |= {"host port on the overlay": overlay_port} if "host port" in closed else {}
    clients = {"neighbour": neighbour, "local": local, "remote": remote}
    forbidden = {
        (client, target): (clients[client], targets[target])
        for client, target in itertools.product(clients, targets)
    }
    forbidden["neighbour", "host port on the overlay"] = neighbour, overlay_port
    forbidden["neighbour", "container"] = neighbour, (local_server, local.address, PORT)
    # Egress reaches whatever the host reaches, with the host's address, as it does in Docker.
    del forbidden["local", "second network"]
    second_network = cell.targets["second network"][0]

    def check():
        for name, works in working.items():
            wait_until(works, 20, name)
        assert cell.find_reached(forbidden) == set()
        echoes(local, f"{SECOND_NETWORK}.2", PORT)
        assert set(second_network.sources.values()) <= {f"{SECOND_NETWORK}.1"}
        assert set(cell.internet.sources.values()) == {HOST}
        wait_until(lambda: not one.troubles(), 20, "no troubles")

    check()
    isolated = attach_labelled(one, site.box(), name="db")
    working["allowed by the policy"] = partial(connects, sibling, isolated.address, PORT)
    forbidden["remote", "isolated"] = remote, (cell.serve(isolated), isolated.address, PORT)
    apply_policy(one, f'[db]\nselect = "name=db"\naccept = [{{ from = "{sibling.address}/32" }}]')
    if cell.manager:
        cell.shell.check_output(RELOAD_COMMANDS[cell.manager])
    check()

    if cell.manager:
        assert one.run_cli("reset", "--force").returncode == 0
        removal = find_removal_command(cell.shell)
        listed = read_guide_block(f"Remove the rules from {cell.manager}")
        assert listed.splitlines() == removal.split(" && ")
        cell.shell.check_output(removal)
        # Docker restores its rules asynchronously after a reload of firewalld.
        wait_until(lambda: read_ruleset(cell.shell) == ruleset, 20, "the original ruleset")
        assert find_removal_command(cell.shell) == ""
