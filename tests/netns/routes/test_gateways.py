"""Subnet routes between real nodes: clients, failover, restarts, confinement and diagnostics."""

import contextlib
import errno
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from ipaddress import ip_address

import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.errors import ApiError
from meshnet.linux.firewall import conntrack
from netns.fixtures import pods, programs
from netns.fixtures.attaching import AUTO
from netns.fixtures.office import (
    ACCEPT,
    FILTER,
    FORWARD,
    IPV6_FORWARDING,
    PORT,
    PREFIXES,
    SERVER,
    TIMEOUT_S,
    Lan,
    add_default_route,
    add_routes,
    assert_bulk_echo,
    assert_echo,
    get_lan_address,
    open_stream,
    query,
    run_server,
    start_gateway,
    start_host,
    wait_for_answer,
    wait_for_gateway,
    wait_for_states,
)
from netns.fixtures.programs import SECRET
from netns.fixtures.tools import (
    assert_succeeds,
    in_namespace,
    set_sysctls,
    tcp_connection,
    wait_until,
)
from support.matrix import IS_DEEP, deep_only
from support.view_client import ViewClient

pytestmark = [pytest.mark.usefixtures("podman_socket"), pytest.mark.timeout(600)]

BULK_BYTES = 100_000_000 if IS_DEEP else 2_000_000
PROGRAM = f"""
for address in {list(SERVER.values())}:
    reader, writer = await net.open_connection(address, {PORT})
    print((await reader.read(100)).decode())
    for _ in range({BULK_BYTES // 1_000_000}):
        writer.write(data := bytes(range(250)) * 4000)
        assert await reader.readexactly(len(data)) == data
"""
CALL = "echo -n joined; exec 3<>/dev/tcp/{}/631 && head -c 12 <&3"


def cut_off(site, lan, number):
    """Disconnect a gateway also from the LAN, across which the other one would relay to it."""
    lan.server.ip(f"link set port{number} nomaster")
    site.underlay.cut(number)


def diagnose(host, source, check="path"):
    body = {"source": source, "destination": f"{SERVER[4]}:{PORT}", "timeout_s": 30}
    report = host.call_api("GET", "diagnose", **body)
    return next(each for each in report["checks"] if each["check"] == check)


def assert_no_subnet_routes(namespace):
    for version in ("-4", "-6"):
        assert "6786" not in namespace.run("ip", version, "rule").stdout
        assert "6786" not in namespace.run("ip", version, "route", "show", "table", "all").stdout


def test_host_and_container_reach_the_lan_and_fail_over(site):
    lan = Lan(site)
    lan.server.nft(FILTER.format("input", "ct state related drop"))  # A path MTU black hole.
    first, second = (start_gateway(site, lan, number) for number in (1, 2))
    client = start_host(site, 3, *ACCEPT)
    for host in (client, second):
        add_default_route(site, host.namespace)
    ends = client.namespace, client.attach(site.box(), names=["web"])
    add_routes(client, 1)
    for end in ends:
        wait_for_gateway(end, 1)
        assert_bulk_echo(end, BULK_BYTES)
    assert f"{PREFIXES[4]} via host-1" in client.run_cli("status", "-v").stdout
    assert "host-1" in diagnose(first, "web")["detail"]

    add_routes(client, 1, 2)
    cut_off(site, lan, 1)
    for end in ends:
        wait_for_gateway(end, 2)

    lan.server.ip("link set port2 down")
    wait_for_states(client, "unavailable", "unavailable")
    second.trouble("gateway-unusable")
    client.trouble("route-unavailable")
    assert diagnose(client, "web")["cause"] == "route-unavailable"
    for end in ends:  # The kernel rate-limits its ICMP errors.
        assert query(end, timeout_s=TIMEOUT_S) == errno.EHOSTUNREACH

    assert_succeeds(client.run_cli("reset", "--force"))
    assert_no_subnet_routes(client.namespace)
    wait_for_answer(client.namespace, "100.64.0.100")


@deep_only
def test_connections_survive_the_return_of_a_gateway_and_restarts(site):
    lan = Lan(site)
    _, second = (start_gateway(site, lan, number) for number in (1, 2))
    client = start_host(site, 3, *ACCEPT)
    ends = client.namespace, client.attach(site.box())
    assert not add_routes(client, 1, 2)["warnings"]
    wait_for_gateway(ends[1], 1)
    cut_off(site, lan, 1)
    wait_for_gateway(ends[1], 2)
    streams = [site.enter_context(open_stream(end, version)) for end in ends for version in (4, 6)]

    @contextlib.contextmanager
    def keep_busy():
        def echo():
            while not is_done:
                assert_echo(streams[0], 1_000_000)

        with ThreadPoolExecutor(1) as pool:
            is_done = False
            busy = pool.submit(echo)
            try:
                yield
                wait_until(are_all_usable, TIMEOUT_S, "both gateways")
            finally:
                is_done = True
            busy.result()
        for stream in streams:
            assert_echo(stream)
        wait_for_states(client, "host-2", "host-2")

    def are_all_usable():
        rows = client.call_api("GET", "routes")["routes"]
        return not any(each["error"] for row in rows for each in row["via"])

    with keep_busy():
        site.underlay.heal()
        lan.server.ip("link set port1 master lan0")
    for node, stop in (second, second.stop), (client, client.stop), (client, client.kill):
        with keep_busy():
            stop()
            node.start()
    with keep_busy():
        predecessor = second.process
        second.options += ("--take-over",)
        second.start()
        predecessor.wait(TIMEOUT_S)
        second.wait_up()
    with keep_busy():
        site.underlay.block_udp(2, 3)
        time.sleep(5)
        site.underlay.heal()
    with keep_busy():
        site.underlay.cut(3)
        wait_for_states(client, "unavailable", "unavailable")
        time.sleep(3)
        site.underlay.heal()
    second.stop()
    wait_for_gateway(ends[1], 1)


@deep_only
@pytest.mark.parametrize("has_bridge", [True, False], ids=["bridge", "tap"])
def test_routes_outlive_nodes_without_containers_until_reset(site, has_bridge):
    one, two = (AUTO if has_bridge else ("--address", f"10.32.0.{n}/24") for n in (1, 2))
    gateway = start_gateway(site, Lan(site), 1, address=one)
    client = start_host(site, 2, *ACCEPT, address=two)
    add_default_route(site, client.namespace)
    add_routes(client, 1, prefixes=[PREFIXES[4]])
    wait_for_gateway(client.namespace, 1, [4])
    with open_stream(client.namespace) as stream:
        for node in (gateway, client):
            assert node.stop() == 0
            assert query(client.namespace) in (None, errno.EHOSTUNREACH)
            assert "masquerade" in gateway.namespace.run("nft", "list", "ruleset").stdout
            node.start()
            assert_echo(stream)
    for node in (gateway, client):
        assert node.stop() == 0
        assert_succeeds(node.run_cli("reset", "--force", "--state-dir", node.directory / "state"))
        assert_no_subnet_routes(node.namespace)
        assert not node.namespace.run("nft", "list", "tables").stdout


@deep_only
def test_client_that_gains_a_bridge_leaves_no_route_behind(site):
    start_gateway(site, Lan(site), 1, address=("--address", "10.32.0.1/24"))
    client = start_host(site, 2, *ACCEPT, address=("--address", "10.32.0.2/24"))
    add_routes(client, 1, prefixes=[PREFIXES[4]])
    client.options += ("--bridge", "meshbr0")
    client.switch_release(())
    wait_for_gateway(client.namespace, 1, [4])
    assert_succeeds(client.run_cli("route", "rm", PREFIXES[4]))
    assert_no_subnet_routes(client.namespace)


def test_nothing_is_routed_without_consent_and_a_reload_changes_it(site, scratch):
    Lan(site).connect(site.underlay.hosts[0], 1)
    files = [scratch / f"{number}.toml" for number in (1, 2)]
    for file in files:
        file.write_text("")
    gateway, client = (start_host(site, n, "--config", str(files[n - 1])) for n in (1, 2))
    warnings = " ".join(add_routes(client, 1, prefixes=[PREFIXES[4]])["warnings"])
    assert all(f"{option} {PREFIXES[4]}" in warnings for option in (ACCEPT[0], FORWARD[0]))
    gateway.trouble("gateway-unusable")  # No request has started the gateway's router yet.
    add_routes(client, 1, 9, prefixes=[PREFIXES[4]])
    assert "host-9" in " ".join(add_routes(client, 1, prefixes=[PREFIXES[4]])["warnings"])
    assert diagnose(gateway, "host-2")["cause"] == "route-not-accepted"
    assert_no_subnet_routes(client.namespace)
    with pytest.raises(ApiError, match="overlay"):
        add_routes(client, 1, prefixes=["10.40.0.0/24"])

    def configure(node, file, text):
        file.write_text(text)
        assert_succeeds(node.run_cli("reload"))

    configure(client, files[1], 'accept-routes = ["198.51.0.0/16"]')
    configure(gateway, files[0], 'forward-routes = ["198.51.100.0/25"]')
    assert FORWARD[0] in diagnose(client, "host-2")["detail"]
    assert query(client.namespace) == errno.EHOSTUNREACH
    configure(gateway, files[0], 'forward-routes = ["198.51.0.0/16"]')
    wait_for_gateway(client.namespace, 1, [4])
    wait_until(lambda: "gateway-unusable" not in gateway.troubles(), TIMEOUT_S, "no trouble")
    configure(gateway, files[0], "")
    wait_for_answer(client.namespace, errno.EHOSTUNREACH)
    configure(client, files[1], "")
    for node in (gateway, client):
        assert_no_subnet_routes(node.namespace)


@pytest.mark.parametrize("how", ["reload", pytest.param("restart", marks=deep_only)])
def test_withdrawal_of_consent_stops_open_connections(site, scratch, how):
    Lan(site).connect(site.underlay.hosts[0], 1)
    (file := scratch / "gateway.toml").write_text(f"forward-routes = {list(PREFIXES.values())}")
    gateway, client = start_host(site, 1, "--config", str(file)), start_host(site, 2, *ACCEPT)
    box = gateway.attach(site.box())  # Its egress keeps forwarding and NAT enabled.
    add_routes(client, 1)
    wait_for_gateway(client.namespace, 1)
    client.namespace.ip(f"route add {SERVER[4]} via {gateway.address()}")
    ends = (client.namespace, 4), (client.namespace, 6), (box, 4)
    withdrawn, *kept = (site.enter_context(open_stream(*each)) for each in ends)

    def is_tracked(stream):
        address, port, *_ = stream.getsockname()
        entries = in_namespace(gateway.namespace, lambda: list(conntrack.iter_entries()))
        return (ip_address(address).packed, port) in (each.flow.original[:2] for each in entries)

    file.write_text(f'forward-routes = ["{PREFIXES[6]}"]')
    if how == "reload":
        assert_succeeds(gateway.run_cli("reload"))
    else:
        gateway.switch_release(())
    wait_until(lambda: not is_tracked(withdrawn), TIMEOUT_S, "the deletion of the conntrack entry")
    for stream in kept:
        assert is_tracked(stream)
        assert_echo(stream)
    withdrawn.settimeout(1)
    withdrawn.sendall(b"x")
    with pytest.raises((TimeoutError, ConnectionResetError)):
        withdrawn.recv(1)


@deep_only
@pytest.mark.parametrize("ip_forward", [0, 1])
def test_gateway_forwards_only_from_the_overlay_to_the_prefix(site, ip_forward):
    lan, neighbour = Lan(site), site.underlay.hosts[2]
    for namespace in site.underlay.hosts:
        set_sysctls(namespace, f"net.ipv4.ip_forward={ip_forward}")
    gateway, client = start_gateway(site, lan, 1), start_host(site, 2, *ACCEPT)
    box, outside = client.attach(site.box()), get_lan_address(200)
    site.enter_context(run_server(box))
    lan.server.ip(f"addr add {outside}/24 dev lan0", f"route add default via {get_lan_address(1)}")
    add_routes(client, 1, prefixes=["198.51.100.0/25"], no_masquerade=True)
    wait_for_answer(box, box.address)
    wait_for_answer(client.namespace, client.address())
    assert query(lan.server, box.address) is None
    client.namespace.ip(f"route add {outside} via {gateway.address()}")
    assert query(client.namespace, outside) is None
    neighbour.ip(f"route add {PREFIXES[4]} via {Underlay.ipv4(2)}")
    gateway.namespace.nft(FILTER.format("prerouting", f"ip saddr {Underlay.ipv4(3)} counter"))
    assert query(neighbour) is None
    assert "packets 0 " in gateway.namespace.run("nft", "list table inet operator").stdout

    add_routes(client, 1, prefixes=[SERVER[4]])
    wait_for_gateway(box, 1, [4])
    gateway.options += ("--expose-to", PREFIXES[4])
    gateway.switch_release(())
    wait_for_answer(lan.server, gateway.address(), box.address)
    assert_succeeds(client.run_cli("route", "rm", SERVER[4], "198.51.100.0/25"))
    assert_no_subnet_routes(client.namespace)


@deep_only
def test_public_prefix_has_a_fixed_egress_address_and_spares_peers_but_no_name_server(
    site, scratch
):
    public, (one, two, _) = "203.0.113.0/24", site.underlay.hosts
    add_default_route(site, one)
    one.ip("addr add 203.0.113.77/32 dev eth0")
    two.ip(f"route add default via {Underlay.ipv4(1)}")
    # A VPN's full tunnel, as wg-quick sets it up.
    two.ip(f"route add default via {Underlay.ipv4(1)} table 9", "rule add pref 100 lookup 9")
    set_sysctls(two, "net.ipv4.conf.all.rp_filter=1")
    (resolv_conf := scratch / "resolv.conf").write_text("nameserver 203.0.113.53\n")
    mount = (
        "unshare",
        "-m",
        "sh",
        "-c",
        f'mount --bind {resolv_conf} /etc/resolv.conf && exec "$@"',
        "-",
    )
    start_host(site, 1, FORWARD[0], public)
    client = site.start_node(2, *AUTO, *SECRET, ACCEPT[0], public, "203.0.113.77", release=mount)
    add_routes(client, 1, prefixes=[public])
    wait_for_answer(two, "100.64.0.100", "203.0.113.1")
    wait_for_answer(two, "100.64.0.100", "203.0.113.53")
    assert "dev eth0" in two.run("ip", "route", "get", "203.0.113.77").stdout


@deep_only
def test_second_site_with_the_same_prefix_keeps_its_own_lan(site):
    start_gateway(site, Lan(site), 1, *ACCEPT)
    Lan(site).connect(site.underlay.hosts[1], 2)
    branch, cloud = (start_host(site, number, *ACCEPT) for number in (2, 3))
    add_routes(cloud, 1)
    add_routes(cloud, 1, prefixes=[SERVER[4]])
    wait_for_gateway(cloud.namespace, 1)
    wait_for_states(branch, "local", "local", "local")
    wait_for_gateway(branch.namespace, 2)
    wait_for_gateway(branch.attach(site.box()), 2, [4])
    branch.namespace.ip("link delete lan0")
    wait_for_gateway(branch.namespace, 1)


@deep_only
def test_gateway_that_loses_its_lan_yields_despite_default_and_unused_routes(site):
    lan, wide = Lan(site), "192.168.0.0/16"  # A default route is a sound path to a public prefix.
    both = f"{wide},{PREFIXES[4]}"
    first, second = (start_gateway(site, lan, number, FORWARD[0], both) for number in (1, 2))
    for host in (first, second):
        host.namespace.ip("route add 192.168.7.0/24 dev lan0")
    client = start_host(site, 3, ACCEPT[0], both)
    add_default_route(site, first.namespace)
    for host in (first, client):
        host.namespace.ip(f"route add {PREFIXES[4]} dev eth0 table 9", "rule add fwmark 9 lookup 9")
    add_routes(client, 1, 2, prefixes=[wide, PREFIXES[4]])
    wait_for_states(client, "host-1", "host-1")
    first.namespace.ip("link delete lan0")
    wait_for_states(client, "host-2", "host-2")
    wait_for_gateway(client.namespace, 2, [4])


@deep_only
def test_program_fails_over(site):
    programs.skip_unless_user_can_run()
    lan = Lan(site)
    first, _ = (start_gateway(site, lan, number) for number in (1, 2))
    add_routes(first, 1, 2)
    script = f"while read; do timeout 3 bash -c '{CALL.format(SERVER[4])}'; echo; done"
    command = *programs.RUN, *ACCEPT, "bash", "-c", script
    with programs.start_as_user(site.underlay.hosts[2], *command) as process:

        def call():
            print(file=process.stdin, flush=True)
            return programs.read_words(process)[0].removeprefix("joined")

        assert call() == get_lan_address(1)
        cut_off(site, lan, 1)
        wait_until(lambda: call() == get_lan_address(2), TIMEOUT_S, "the second gateway")


@deep_only
def test_policy_judges_the_original_client_and_diagnose_finds_faults(site):
    gateway = start_gateway(site, Lan(site), 1)
    client = start_host(site, 2, *ACCEPT)
    client.namespace.nft(FILTER.format("forward", "ct state invalid drop"))
    set_sysctls(
        client.namespace, *(f"net.bridge.bridge-nf-call-{n}tables=0" for n in ("ip", "ip6"))
    )
    web, job = (client.attach(site.box(), names=[name]) for name in ("web", "job"))
    add_routes(client, 1)
    wait_for_gateway(job, 1)
    allowed = ", ".join(f'{{ to = "{each}" }}' for each in PREFIXES.values())
    rules = {"web": allowed, "job": "", "host-2": ""}
    text = "".join(f'[{n}]\nselect = "name={n}"\nconnect = [{r}]\n' for n, r in rules.items())
    client.call_api("POST", "policy/apply", content=text.replace('"name=host-2"', '"kind=host"'))
    wait_for_gateway(web, 1)
    for address in SERVER.values():
        assert query(job, address) is query(client.namespace, address) is None
    assert diagnose(gateway, "job", "policy")["cause"] == "denied"
    assert diagnose(client, "web", "firewall")["status"] == "ok"
    gateway.namespace.nft(FILTER.format("forward", f"tcp dport {PORT} drop"))
    finding = diagnose(client, "web", "firewall")
    assert (finding["cause"], "host-1" in finding["detail"]) == ("host-firewall", True)


@deep_only
def test_view_names_the_gateway(site):
    gateway = start_gateway(site, Lan(site), 1, "--view", "127.0.0.1:4040")
    add_routes(start_host(site, 2, *ACCEPT), 1)
    url = wait_until(lambda: gateway.call_api("GET", "view")["address"], TIMEOUT_S, "the view")
    view = ViewClient(url, partial(tcp_connection, gateway.namespace))
    expected = [f"{each} via host-1" for each in PREFIXES.values()]
    view.wait_for(lambda p: p.named("hosts").get("host-2", {}).get("routes") == expected, "routes")


@deep_only
def test_pod_reaches_the_lan(site, scratch):
    option = "--ipalloc-ipv6-range=2001:db8:42::/56"
    gateway = start_gateway(site, Lan(site), 1, option)
    set_sysctls(site.underlay.hosts[1], IPV6_FORWARDING)
    node = pods.start_node(site, 2, option, *SECRET, *ACCEPT, target=1)
    pod = pods.PodPlugin(scratch).add(node, site.box())
    add_routes(gateway, 1)
    wait_for_gateway(pod, 1)
    assert_bulk_echo(pod, BULK_BYTES)


def test_program_reaches_the_lan(site):
    programs.skip_unless_user_can_run()
    add_routes(gateway := start_gateway(site, Lan(site), 1), 1)
    wait_for_states(gateway, "gateway", "gateway")
    command = programs.build_program(PROGRAM, accept_routes=list(PREFIXES.values()))
    seen = programs.read_output(site.underlay.hosts[1], *command)
    assert seen == [get_lan_address(1, version) for version in PREFIXES]


@deep_only
def test_command_needs_consent_and_keeps_the_lan_of_its_egress(site):
    programs.skip_unless_user_can_run()
    gateway, (_, branch, cloud) = start_gateway(site, Lan(site), 1), site.underlay.hosts
    Lan(site).connect(branch, 2)
    add_routes(gateway, 1)

    def call(namespace, *options):
        command = "timeout", "5", "bash", "-c", CALL.format(SERVER[4])
        output = programs.run_as_user(namespace, *programs.RUN, *options, *command).stdout
        assert output.startswith("joined")
        return output.removeprefix("joined")

    assert call(cloud) == ""
    assert call(cloud, *ACCEPT, "--subnet", "10.32.5.0/24") == get_lan_address(1)
    assert call(cloud, *ACCEPT, "--egress") == get_lan_address(1)
    assert call(branch, *ACCEPT, "--egress") == get_lan_address(2)
    gateway.call_api("POST", "policy/apply", content='[job]\nselect = "name=job"\nconnect = []')
    assert call(cloud, *ACCEPT, "--name", "job") == ""
