"""The commands of docs/guides/weave-migration.md for Docker hosts, and a node beside Weave Net."""

import json
import sys

from meshnet.cli.lab.hosts import Underlay
from netns.fixtures.bare_host import COMMAND
from netns.fixtures.naming import parse_dig
from netns.fixtures.policies import apply_policy, attach_labelled, start_hosts
from netns.fixtures.probes import Prober, list_probes
from netns.fixtures.tools import (
    assert_succeeds,
    get_error_line,
    pings,
    tcp_connection,
    tcp_listener,
    wait_until,
)
from support import weave
from support.matrix import deep_only
from support.troubles import list_own_troubles

TIMEOUT_S = 60
CONTAINERS = {"app": "10.32.0.1", "db": "10.40.0.1", "cache": "10.44.0.1"}
RECORDS = " ".join(map(" ".join, CONTAINERS.items()))
LISTENER = "import socket, time; s = socket.create_server(('', 6783)); time.sleep(1e4)"
WEAVE = f"""#!/bin/sh -e
case $1 in
launch)
  {weave.START}
  setsid {sys.executable} -c "{LISTENER}" >/dev/null 2>&1 & echo $! >/run/weave.pid
  until ss -Hltn sport 6783 | grep -q .; do sleep 0.05; done;;
stop)
  kill "$(cat /run/weave.pid)"; rm /run/weave.pid; {weave.STOP}
  while ss -Hltn sport 6783 | grep -q .; do sleep 0.05; done;;
status) printf '%s %s 0123456789ab 02:00:00:00:00:01\\n' {RECORDS};;
dns-add) echo "$2 $4" >>/run/weave-names;;
esac
"""


class WeaveHost:
    """A host that runs the stand-in, with one container on its bridge."""

    def __init__(self, site, number):
        self.host, self.container = site.bare_host(number), site.box()
        peers = " ".join(Underlay.ipv4(each) for each in (1, 2, 3) if each != number)
        self._variables = f"export PEERS='{peers}' GATEWAY={Underlay.ipv4(1)}"
        (programs := self.host.directory / "bin").mkdir()
        scripts = {"weave": WEAVE, "docker": "#!/bin/sh", "meshnet": f'#!/bin/sh\n{COMMAND} "$@"'}
        for name, script in scripts.items():
            (programs / name).write_text(script)
            (programs / name).chmod(0o755)
        self._variables += f" PATH={programs}:$PATH; cd {self.host.directory}"
        site.callback(self.run, "weave stop")
        self.follow("weave launch")
        self.host.network.ip(
            "link add docker0 up type bridge",
            "address add 172.17.0.1/16 dev docker0",
            f"link add veth0 master docker0 up type veth peer eth0 netns {self.container.pid}",
            "link add vethwepl1 mtu 1376 master weave up type veth "
            f"peer ethwe mtu 1376 netns {self.container.pid}",
        )
        self.container.ip(
            f"address add {list(CONTAINERS.values())[number - 1]}/12 dev ethwe",
            "address add 172.17.0.2/16 dev eth0",
            *("link set ethwe up", "link set eth0 up", "route add default via 172.17.0.1"),
        )

    def run(self, line):
        return self.host.run(f"set -e; {self._variables}\n{line}")

    def follow(self, *blocks):
        return assert_succeeds(self.run("\n".join(blocks)))

    def resolves(self, name):
        output = self.container.run("dig", "+time=1", "@172.17.0.1", f"{name}.weave.local").stdout
        return "status:" in output and parse_dig(output).answers == [CONTAINERS[name]]


@deep_only
def test_the_guide_moves_three_hosts_and_rolls_one_back(site):
    gateway, second, third = hosts = [WeaveHost(site, number) for number in (1, 2, 3)]
    listener = site.enter_context(tcp_listener(second.container, CONTAINERS["db"], 5432))
    client = site.enter_context(tcp_connection(third.container, CONTAINERS["db"], 5432))
    server = site.enter_context(listener.accept()[0])

    def check_network():
        for sender, receiver in (client, server), (server, client):
            receiver.settimeout(TIMEOUT_S)
            sender.sendall(b"x")
            assert receiver.recv(9) == b"x"
        for host in hosts:
            assert all(host.container.reaches(each, TIMEOUT_S) for each in CONTAINERS.values())

    def move(host):
        (host.host.directory / "password").write_text(gateway.follow("cat /etc/meshnet/password"))
        assert "Weave" not in host.follow(*weave.list_blocks("Move each other host"))
        check_network()
        wait_until(lambda: host.resolves("db"), TIMEOUT_S, "an old container resolves a name")

    check_network()
    gateway.follow(*weave.list_blocks("Start the gateway"))
    assert f"{CONTAINERS['db']} db.weave.local" in gateway.follow("cat /run/weave-names")
    move(second)
    second.follow(*weave.list_blocks("Roll a host back"))
    check_network()
    move(second)
    move(third)
    gateway.follow(*weave.list_blocks("Finish on the gateway"))
    check_network()
    for host in hosts:
        wait_until(lambda host=host: host.resolves("db"), TIMEOUT_S, "the name resolves")
        assert list_own_troubles(host.host.report()) == []


def test_install_and_check_host_point_to_the_guide(site):
    host = WeaveHost(site, 1)
    before = host.follow("ls -R /etc /opt /var/lib")
    assert "weave-migration.md" in get_error_line(host.run("meshnet install"), 1)
    assert host.follow("ls -R /etc /opt /var/lib") == before

    def mentions_guide():
        return "weave-migration.md" in str(json.loads(host.follow("meshnet check-host --json")))

    assert mentions_guide()
    host.follow("weave stop")
    assert not mentions_guide()


def test_two_gateways_are_a_trouble(site):
    hosts = [WeaveHost(site, number) for number in (1, 2)]
    options = "--listen", ":6793", "--bridge", "weave", "--fastpath", "off"
    options += "--dns-domain", "weave.local"
    nodes = site.host(1, *options), site.host(2, *options, f"{Underlay.ipv4(1)}:6793")
    for node, other in zip(nodes, ("host-2", "host-1"), strict=True):
        assert other in node.trouble("weave-gateways")["text"]
    hosts[1].follow("weave stop")
    for node in nodes:
        wait_until(lambda n=node: "weave-gateways" not in n.troubles(), TIMEOUT_S, "it clears")


def test_node_joins_a_bridge_whose_mtu_exceeds_that_of_any_tap_device(site):
    """Without its fast data path, Weave Net uses an MTU of 65535."""
    namespace, old = site.underlay.hosts[0], site.box()
    namespace.ip(
        "link add weave mtu 65535 up type bridge",
        f"link add vethwepl1 mtu 65535 master weave up type veth peer e mtu 65535 netns {old.pid}",
    )
    old.ip("address add 10.32.0.1/12 dev e", "link set e up")
    site.host(1, "--bridge", "weave")
    other = site.host(2, "--address", "10.32.0.2/12", target=1)
    assert old.reaches("10.32.0.2", TIMEOUT_S)
    wait_until(lambda: pings(old, other.address(), "-s3000"), TIMEOUT_S, "a large packet passes")


@deep_only
def test_the_guides_policy_isolates_a_subnet(site):
    one, two = start_hosts(site)
    shop = [site.box(), site.box()]
    for host, box in zip((one, two), shop, strict=True):
        attach_labelled(host, box, "10.32.1.0/24", network="shop")
    other = attach_labelled(two, site.box(), "10.32.2.0/24")
    for host, box in (one, shop[0]), (two, shop[1]), (two, other):
        box.addresses = box.addresses[:1]  # Weave Net has no IPv6.
        box.ip(f"route replace default via {host.address()} dev ethmesh onlink")
    across = [*list_probes(shop[0], other), *list_probes(other, shop[0])]
    with Prober() as prober:
        prober.expect(across)
        apply_policy(one, *weave.list_blocks("Keep applications apart", "toml"))
        prober.expect(list_probes(*shop), across)
