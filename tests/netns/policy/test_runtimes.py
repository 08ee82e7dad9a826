"""Network policy for real Docker and podman containers: late labels and second interfaces."""

import json
import socket
import tomllib
from contextlib import ExitStack, contextmanager
from ipaddress import ip_address, ip_network
from types import SimpleNamespace
from typing import NamedTuple

import pytest

from meshnet.cli.lab.hosts import Underlay
from netns.fixtures.attaching import Site
from netns.fixtures.bare_host import COMMAND
from netns.fixtures.engines import IMAGE, RuntimeHost, find_skip_reason
from netns.fixtures.probes import TIMEOUT_S, Probe, Prober
from netns.fixtures.runtime_gate import ALL_REQUESTS, INSPECTS, RuntimeGate
from netns.fixtures.tools import in_namespace, tcp_connection, tcp_listener, wait_until
from support.matrix import deep_only

pytestmark = [
    pytest.mark.skipif(bool(find_skip_reason()), reason=find_skip_reason()),
    pytest.mark.timeout(300),
]

HOST, OUTSIDE = Underlay.ipv4(1), Underlay.ipv4(3)
RANGE = ip_network("10.32.0.0/12")
PORT, OPEN_PORT = 5432, 7000
POLICY = f"""
[db]
select = "service=db"
accept = [
  {{ from = "service=api", ports = [80, {PORT}] }},
  {{ from = "name=far", ports = [{PORT}] }},
  {{ from = "{Underlay.ipv4(2)}/32", ports = [{PORT}] }},
  {{ from = "{Underlay.ipv6(2)}/128", ports = [80] }},
]

[shop]
select = "project=shop"
accept = []
connect = []

[audited]
select = "service=web"
accept = []
audit = true

[quiet]
select = "tier=quiet"
connect = [{{ to = "{OUTSIDE}/32", ports = [{OPEN_PORT}, "{OPEN_PORT}/udp"] }}]
"""
# These labels are shorter than the operator's, and fill the replicated kilobyte.
MANY_LABELS = " ".join(f"-l k{n}=v" for n in range(200))
DNS = "--dns 169.254.32.53 --dns-search mesh.internal"


class Container(NamedTuple):
    """A running container, with its address on the mesh and that on its runtime's bridge."""

    pid: int
    address: str
    secondary: str


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    """Yield a host with the runtimes and the containers `db` and `api`, and a remote `far`."""
    with Site(tmp_path_factory.mktemp("p")) as site:
        first, second, outside = site.underlay.hosts
        host = site.bare_host(1, RuntimeHost)
        other = site.bare_host(2)
        variables, gates = "", {}
        for name, variable, path in (
            ("docker", "DOCKER_HOST", "docker.sock"),
            ("podman", "CONTAINER_HOST", "podman/podman.sock"),
        ):
            upstream = f"/proc/{host.nsenter_prefix()[2]}/root/run/{path}"
            gates[name] = site.enter_context(RuntimeGate(site.directory / name, upstream))
            variables += f"{variable}=unix://{site.directory / name} "
        output = host.read_screen(f"{variables} {COMMAND} install --docker")
        other.join(output, HOST)
        host.start_docker_and_podman()
        host.check_output(
            f'podman import -c \'ENTRYPOINT ["/bin/httpd", "-f"]\' /opt/root.tar {IMAGE}'
        )
        host.check_output("meshnet docker network && docker network create shop_default")
        far = site.box()
        # The box has the machine's /etc, which is not that of `other`.
        far.addresses = other.check_output(f"meshnet attach {far.pid} --name far --no-dns").split()
        lab = SimpleNamespace(host=host, far=far, first=first, second=second, outside=outside)
        lab.gates, lab.variables = gates, variables
        apply(lab, POLICY)
        published = f"-p 8080:80 -p 15432:{PORT} -p 15433:5433"
        lab.db = run(lab, "db", f"--network mesh -l service=db {published}")
        lab.api = run(lab, "api", "--network mesh -l com.docker.compose.service=api")
        yield lab


@pytest.fixture
def prober():
    with Prober() as opened:
        yield opened


def apply(lab, text):
    lab.host.check_output(f"cat > /run/policy.toml <<'END'\n{text}\nEND")
    lab.host.check_output("meshnet policy apply --prune /run/policy.toml")


def run(lab, name, options, runtime="docker"):
    lab.host.check_output(f"{runtime} run -d --name {name} {options} {IMAGE}")
    return inspect(lab, name, runtime)


def inspect(lab, name, runtime="docker"):
    pid = int(lab.host.check_output(f"{runtime} inspect -f '{{{{.State.Pid}}}}' {name}"))
    listed = json.loads(lab.host.check_output(f"nsenter -t {pid} -n ip -4 -j addr"))
    addresses = [each["local"] for link in listed[1:] for each in link["addr_info"]]
    addresses.sort(key=lambda each: ip_address(each) not in RANGE)
    return Container(pid, *[*addresses, ""][:2])


def wait_described(lab, name):
    def find():
        return next((row for row in lab.host.get_endpoints(name) if row["image"]), None)

    return wait_until(find, TIMEOUT_S, f"the description of {name}")


def fetch(lab, client, address, port=8080):
    """Return True if the page of a container arrives; docker-proxy accepts any connection."""
    command = f"nsenter -t {client.pid} -n curl -gs -m 0.5 http://{address}:{port}/"
    return lab.host.run(command).stdout == "hello\n"


def wait_for_page(lab, client, address, port=8080):
    wait_until(lambda: fetch(lab, client, address, port), TIMEOUT_S, f"the page at {address}")


@contextmanager
def listen_outside(lab):
    """Yield UDP sockets for the ports that `tier=quiet` may not and may reach."""
    with ExitStack() as stack:
        servers = [
            stack.enter_context(
                in_namespace(lab.outside, lambda: socket.socket(type=socket.SOCK_DGRAM))
            )
            for _ in range(2)
        ]
        for server, port in zip(servers, (PORT, OPEN_PORT), strict=True):
            server.bind((OUTSIDE, port))
        yield servers


@deep_only
def test_a_dry_run_lists_the_connections_of_a_containers_other_interface(lab):
    lab.host.check_output("meshnet policy rm " + " ".join(tomllib.loads(POLICY)))
    policy = '[db]\nselect = "service=db"\naccept = []\nconnect = []'
    try:
        with (
            tcp_listener(lab.outside, OUTSIDE, 7001),
            tcp_connection(lab.db, OUTSIDE, 7001),
            tcp_connection(lab.outside, HOST, 8080),
            tcp_connection(lab.far, lab.db.address, 80),
            tcp_connection(lab.first, lab.db.secondary, 80),
        ):
            command = f"echo '{policy}' | meshnet policy apply - --dry-run --json"
            report = json.loads(lab.host.check_output(command))
    finally:
        apply(lab, POLICY)
    cuts = {(c["source_name"], c["destination_name"], c["port"]) for c in report["cuts"]}
    assert cuts == {("db", "", 7001), ("", "db", 80), ("far", "db", 80)}
    assert report["unchecked_hosts"] == []


@deep_only
def test_published_port_is_judged_by_its_client_and_container_port(lab, prober):
    def publish(client, host, port=PORT):
        via = host, 10000 + port
        return Probe(client, lab.db, lab.db.secondary, port, via=via)

    overlay = next(a for a in lab.host.call_api("report")["overlay_addresses"] if "." in a)
    prober.check(
        allowed=[
            Probe(lab.api, lab.db, lab.db.address, PORT),
            publish(lab.second, HOST),
            publish(lab.far, overlay),
        ],
        refused=[
            publish(lab.outside, HOST),
            publish(lab.second, HOST, 5433),
            publish(lab.far, overlay, 5433),
        ],
    )


def test_docker_proxy_serves_only_allowed_clients_and_the_host(lab):
    neighbour, ipv6 = run(lab, "neighbour", "--network mesh"), f"[{Underlay.ipv6(1)}]"
    for client, address in (
        *((lab.first, "localhost"), (lab.first, HOST)),
        *((lab.api, HOST), (lab.db, HOST), (lab.second, ipv6)),
    ):
        wait_for_page(lab, client, address)
    assert not fetch(lab, neighbour, HOST)
    assert not fetch(lab, lab.outside, ipv6)
    with Prober() as prober:  # No rule allows this container port.
        prober.check(refused=[Probe(lab.api, lab.db, lab.db.secondary, 5433, via=(HOST, 15433))])


def test_audit_records_a_client_of_docker_proxy_with_the_containers_port(lab):
    run(lab, "web", "--network mesh -l service=web -p 8085:80")
    wait_for_page(lab, lab.outside, f"[{Underlay.ipv6(1)}]", 8085)
    suggested = tomllib.loads(lab.host.check_output("meshnet policy suggest"))
    assert suggested["audited"]["accept"] == [{"from": Underlay.ipv6(3), "ports": [80]}]


@pytest.mark.parametrize(
    ("held", "second_network"),
    [(INSPECTS, ""), (INSPECTS, "shop_default"), (ALL_REQUESTS, "shop_default")],
    ids=["gateway-bridge", "compose-network", "dockerd-starting"],
)
def test_first_packet_of_a_docker_container_is_filtered(lab, prober, held, second_network):
    # The loop sends a datagram to each port from the container's first instant onwards.
    send = f"for p in {PORT} {OPEN_PORT}; do $b timeout 1 $b tftp -gr x {OUTSIDE} $p & done"
    script = f"b=/bin/busybox; $b httpd -h /www; while :; do {send}; $b usleep 200000; done"
    lab.host.check_output(
        "docker create --name first --network mesh -l tier=quiet -l service=db -p 8090:80 "
        f"--entrypoint /bin/busybox {IMAGE} sh -c '{script}'"
        + f" && docker network connect {second_network} first"
        * bool(second_network)
    )
    with listen_outside(lab) as (forbidden, allowed):
        allowed.settimeout(TIMEOUT_S)
        with lab.gates["docker"].hold(held):
            lab.host.check_output("docker start first")
            first = inspect(lab, "first")
            if held == INSPECTS:  # The labels and addresses are known without an inspect.
                assert allowed.recv(512)
                prober.check([Probe(lab.api, first, first.address, PORT)])
            assert not fetch(lab, lab.outside, HOST, 8090)
            assert not fetch(lab, lab.outside, f"[{Underlay.ipv6(1)}]", 8090)
        wait_for_page(lab, lab.first, "localhost", 8090)
        assert allowed.recv(512)
        lab.host.check_output("docker rm -f first")
        forbidden.setblocking(False)
        with pytest.raises(BlockingIOError):
            forbidden.recv(512)


def test_reused_gateway_bridge_address_has_only_its_new_owners_rules(lab, prober):
    previous = run(lab, "previous", "--network mesh -l tier=quiet -l service=api")
    wait_described(lab, "previous")
    lab.host.check_output("docker rm -f previous")
    successor = run(lab, "successor", "--network mesh")
    assert successor.secondary == previous.secondary
    prober.check([Probe(successor, lab.outside, OUTSIDE, PORT)])
    assert not fetch(lab, successor, HOST)


@pytest.mark.parametrize("runtime", ["docker", "podman"])
def test_second_interface_cannot_use_another_address(lab, prober, runtime):
    networks = {"docker": "mesh", "podman": "podman,mesh"}[runtime]
    with lab.gates["podman"].hold(ALL_REQUESTS):  # Only the kernel reveals podman's address.
        quiet = run(lab, "quiet", f"--network {networks} -l tier=quiet", runtime)
        forged = quiet.secondary.rpartition(".")[0] + ".200"
        gateway = quiet.secondary.rpartition(".")[0] + ".1"
        inside = f"nsenter -t {quiet.pid} -n ip"
        lab.host.check_output(f"{inside} route add {OUTSIDE} via {gateway}")
        prober.check(
            allowed=[Probe(lab.first, quiet, quiet.secondary, PORT)],
            refused=[Probe(quiet, lab.outside, OUTSIDE, PORT, source=quiet.secondary)],
        )
    wait_described(lab, "quiet")
    device = lab.host.check_output(f"{inside} -o addr show to {quiet.secondary}").split()[1]
    lab.host.check_output(f"{inside} addr add {forged}/16 dev {device}")
    prober.check(
        allowed=[Probe(quiet, lab.outside, OUTSIDE, OPEN_PORT, source=quiet.secondary)],
        refused=[
            Probe(quiet, lab.outside, OUTSIDE, PORT, protocol, source)
            for protocol in ("tcp", "udp")
            for source in (quiet.secondary, forged)
        ],
    )
    lab.host.check_output(f"{runtime} rm -f {'-t 0' * (runtime == 'podman')} quiet")


def test_network_that_is_connected_later_is_covered(lab, prober):
    run(lab, "joiner", "--network mesh -l tier=quiet")
    lab.host.check_output("docker network connect shop_default joiner")
    joiner = inspect(lab, "joiner")  # The new network has replaced the gateway bridge.
    prober.expect(
        allowed=[Probe(joiner, lab.outside, OUTSIDE, OPEN_PORT, source=joiner.secondary)],
        refused=[Probe(joiner, lab.outside, OUTSIDE, PORT, source=joiner.secondary)],
    )


def test_podman_container_is_isolated_until_its_labels_arrive(lab, prober):
    with lab.gates["podman"].hold(ALL_REQUESTS):
        late = run(lab, "late", "--network mesh -l service=api", "podman")
        probes = [
            Probe(late, lab.db, lab.db.address, PORT),
            Probe(lab.api, late, late.address, PORT),
        ]
        prober.check(allowed=[Probe(lab.first, late, late.address, PORT)], refused=probes)
    prober.check(allowed=probes)


def test_podman_containers_labels_apply_before_it_can_be_inspected(lab, prober):
    with lab.gates["podman"].hold(INSPECTS):
        early = run(lab, "early", "--network mesh -l service=api", "podman")
        prober.check(
            [Probe(early, lab.db, lab.db.address, PORT), Probe(lab.api, early, early.address, PORT)]
        )


def test_container_on_a_subnet_is_judged_on_its_detour(lab, prober):
    lab.host.check_output("meshnet docker network back --subnet 10.33.5.0/24")
    client = run(lab, "client", "--network back -l service=api")
    quiet = run(lab, "hushed", "--network back -l service=db -l tier=quiet")
    prober.check(
        allowed=[
            Probe(client, lab.db, lab.db.address, PORT),
            Probe(client, lab.far, lab.far.address, PORT),
            Probe(lab.api, quiet, quiet.address, PORT),
            Probe(lab.far, quiet, quiet.address, PORT),
        ],
        refused=[
            Probe(client, lab.db, lab.db.address, 5433),
            Probe(quiet, lab.far, lab.far.address, PORT),
            Probe(quiet, lab.far, lab.far.address, PORT, "udp", quiet.address),
            Probe(lab.far, quiet, quiet.address, 5433),
        ],
    )


def test_isolated_project_resolves_names_and_passes_its_health_check(lab, prober):
    check = "--health-cmd 'wget -qO- localhost' --health-interval 200ms"
    mount = "-v /opt/root/bin/busybox:/bin/sh:ro"
    project = "-l com.docker.compose.project=shop"
    checked = run(lab, "checked", f"--network mesh {DNS} {project} {check} {mount}")
    prober.check(
        allowed=[Probe(lab.first, checked, checked.address, PORT)],
        refused=[
            Probe(checked, lab.outside, OUTSIDE, 53, "udp"),
            Probe(lab.api, checked, checked.address, PORT),
        ],
    )
    for name, address in (("far", lab.far.address), ("db", lab.db.address)):
        lookup = f"docker exec checked /bin/busybox nslookup -type=a {name}.mesh.internal"
        wait_until(lambda: address in lab.host.run(lookup).stdout, TIMEOUT_S, name)  # noqa: B023
    wait_until(lambda: wait_described(lab, "checked")["health"] == "healthy", TIMEOUT_S, "health")


@deep_only
def test_label_that_a_policy_names_survives_many_others_and_a_restart(lab, prober):
    labels = f"{MANY_LABELS} -l com.example.zone=restricted"
    crowded = {
        "driver": run(lab, "driver", f"--network mesh {labels}"),
        "plugin": run(lab, "plugin", f"--network mesh {labels}", "podman"),
    }
    for name in crowded:
        assert "com.example.zone" not in wait_described(lab, name)["labels"]
    apply(lab, POLICY + '[zone]\nselect = "com.example.zone=restricted"\naccept = []')
    allowed = [Probe(lab.far, lab.api, lab.api.address, PORT)]
    refused = [Probe(lab.far, each, each.address, PORT) for each in crowded.values()]
    prober.expect(allowed, refused)

    with lab.gates["docker"].hold(ALL_REQUESTS):
        lab.host.check_output(f"docker run -d --name attached -p 8091:{PORT} {labels} {IMAGE}")
        lab.host.check_output("meshnet attach attached")
        attached = inspect(lab, "attached")
        refused.append(Probe(lab.far, attached, attached.address, PORT))
        refused.append(Probe(lab.outside, attached, attached.secondary, PORT, via=(HOST, 8091)))
        prober.check(allowed, refused)
    lab.host.check_output(f"{lab.variables} meshnet install --restart")
    prober.check(allowed, refused)
    for name in (*crowded, "attached"):
        assert wait_described(lab, name)["labels"]["com.example.zone"] == "restricted"
