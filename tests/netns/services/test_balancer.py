"""Real packets reach a service's backends from containers, from hosts and from outside."""

import contextlib
import json
import signal
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.client import Client
from meshnet.wire.packets import VIP_MAC
from netns.fixtures.attaching import Site
from netns.fixtures.balancing import (
    UdpFlow,
    create_service,
    list_addresses,
    read_elements,
    start_backend,
    start_hosts,
    wait_for_slots,
)
from netns.fixtures.deployment import take_over
from netns.fixtures.firewalls import attach_with_published_port, connects
from netns.fixtures.policies import DATA_PATHS, post_policy, wait_for_data_path, wait_in_force
from netns.fixtures.services import TIMEOUT_S, Backend, Reply, query_tcp, query_udp
from netns.fixtures.tools import raw_socket, tcp_listener, wait_until
from support.matrix import deep_only, sample
from support.view_client import run_view

POLICY = '[far]\nselect = "role=far"\naccept = [{{ from = "{}", ports = [8080, "8080/udp"] }}]\n'
on_one_path = pytest.mark.parametrize("lab", sample(DATA_PATHS, 1), indirect=True)
on_both_paths = pytest.mark.parametrize("lab", DATA_PATHS, indirect=True)


@pytest.fixture(scope="module")
def lab(request):
    """Run host ``a`` with `client` and `near`, ``b`` with `far`, and ``c`` without containers."""
    with tempfile.TemporaryDirectory(prefix="netns-") as path, Site(Path(path), 4) as site:
        a, b, c = hosts = start_hosts(site, 3, request.param)
        placement = {"client": a, "near": a, "far": b}
        boxes = {n: start_backend(site, host, site.box(), n) for n, host in placement.items()}
        vips = {
            name: create_service(hosts, f"to-{name}", f"role={name}", publish=publish)
            for name, publish in {
                "client": [],
                "near": ["8001:80", "8001:80/udp"],
                "far": ["8002:80", "8002:80/udp", f"{Underlay.ipv4(3)}:8003:80"],
            }.items()
        }
        others = {"outsider": site.underlay.hosts[3], "path": request.param}
        yield SimpleNamespace(site=site, hosts=hosts, a=a, b=b, c=c, vips=vips, **others, **boxes)


def list_host_addresses(host):
    return sorted(host.report()["overlay_addresses"], key=lambda each: ":" in each)[:2]


def query_both(client, address, port=80):
    [reply] = {query(client, address, port) for query in (query_tcp, query_udp)}
    return reply


@deep_only(cases=["vxlan"])
@on_both_paths
def test_backends_see_the_clients_address_except_in_a_hairpin(lab):
    own, host = list_addresses(lab.client), list_host_addresses(lab.a)
    for client, backend, seen in (
        (lab.client, "far", own),
        (lab.client, "near", own),
        (lab.client, "client", host),
        (lab.a.namespace, "near", host),
        (lab.a.namespace, "far", host),
        (lab.c.namespace, "far", list_host_addresses(lab.c)),
    ):
        replies = [query_both(client, vip) for vip in lab.vips[backend]]
        assert replies == [Reply(backend, address) for address in seen]


@on_both_paths
def test_pings_and_fragments_pass_and_other_ports_are_refused(lab):
    for client in (lab.client, lab.c.namespace):
        for vip in lab.vips["far"]:
            assert not client.run("ping", "-c1", "-i0.2", "-w30", vip).returncode
            with UdpFlow(client, vip) as flow, UdpFlow(client, vip, 81) as refused:
                flow.wait_for("far", size=4000)
                refused.wait_for("refused")
            with pytest.raises(ConnectionRefusedError):
                query_tcp(client, vip, 81)


@on_both_paths
def test_published_ports_work_on_every_host(lab):
    a, c, outside = Underlay.ipv4(1), Underlay.ipv4(3), Underlay.ipv4(4)
    wait_until(lambda: len(read_elements(lab.a, "hosts")) == 2, TIMEOUT_S, "the other hosts")
    for client, address, port, expected in (
        (lab.outsider, a, 8001, Reply("near", outside)),
        (lab.outsider, a, 8002, Reply("far", lab.a.address())),
        (lab.outsider, c, 8002, Reply("far", lab.c.address())),
        (lab.client, a, 8002, Reply("far", lab.client.address)),
        (lab.client, lab.c.address(), 8002, Reply("far", lab.client.address)),
        (lab.a.namespace, a, 8002, Reply("far", lab.a.address())),
        (lab.a.namespace, "127.0.0.1", 8001, Reply("near", lab.a.address())),
        (lab.c.namespace, "127.0.0.1", 8002, Reply("far", lab.c.address())),
    ):
        assert query_both(client, address, port) == expected
    assert query_tcp(lab.outsider, c, 8003).name == "far"
    with pytest.raises(ConnectionRefusedError):
        query_tcp(lab.outsider, a, 8003)


@on_both_paths
def test_a_promiscuous_bridge_duplicates_no_datagram(lab):
    lab.a.namespace.ip("link set meshbr0 promisc on")
    wait_until(lambda: read_elements(lab.a, "hosts"), TIMEOUT_S, "the other hosts")
    vip = lab.vips["far"][0]
    for target in ((vip, 80), (lab.vips["client"][0], 80), (lab.a.address(), 8002)):
        with UdpFlow(lab.client, *target) as flow:
            flow.socket.settimeout(TIMEOUT_S)
            assert all(flow.exchange() for _ in range(20))
            flow.socket.setblocking(False)
            with pytest.raises(BlockingIOError):
                flow.socket.recv(1024)


@on_both_paths
def test_neighbour_entries_are_refreshed_by_unicast_without_flooding(lab):
    def read_states():
        rows = json.loads(lab.client.run("ip", "-json", "neigh").stdout)
        return [row["state"] for row in rows if row["dst"] in lab.vips["far"]]

    with raw_socket(lab.b.namespace, "meshbr0") as remote:
        lab.b.namespace.ip("link set meshbr0 promisc on")
        for vip in lab.vips["far"]:
            lab.client.ip(f"neigh replace {vip} lladdr {VIP_MAC.hex(':')} dev ethmesh nud probe")
        wait_until(lambda: read_states() == [["REACHABLE"]] * 2, TIMEOUT_S, "confirmed entries")
        query_tcp(lab.client, lab.vips["far"][0])
        remote.setblocking(False)
        with contextlib.suppress(BlockingIOError):
            while True:
                assert VIP_MAC not in remote.recv(65535)[:12]
    assert not any(host.troubles() for host in lab.hosts)


@on_one_path
def test_connections_are_spread_unless_affinity_or_locality_is_requested(lab):
    def list_replies(client, count):
        return {query_tcp(client, vip).name for _ in range(count)}

    with contextlib.ExitStack() as stack:
        for host, name in ((lab.a, "one"), (lab.b, "two")):
            start_backend(stack, host, lab.site.box(), name, pool="yes")
        vip, _ = create_service([lab.a], "pool", "pool=yes", 2)
        assert list_replies(lab.client, 50) == {"one", "two"}
        create_service([lab.a], "pool", "pool=yes", 2, affinity=True)
        wait_until(lambda: len(read_elements(lab.a, "backends4")) > 256, TIMEOUT_S, "the slots")
        assert len(list_replies(lab.client, 20)) == 1
        create_service([lab.a], "pool", "pool=yes", 1, prefer_local=True)
        assert list_replies(lab.client, 20) == {"one"}


@on_one_path
def test_a_vip_opens_the_overlay_to_no_outside_machine(lab):
    vip = lab.vips["far"][0]
    lab.outsider.ip(f"route add {vip} via {Underlay.ipv4(1)}")
    before = lab.a.report()["firewall"]["dropped"]["inbound"]
    assert not connects(lab.outsider, vip, 80)
    assert not connects(lab.outsider, vip, 81)
    assert lab.outsider.run("ping", "-c1", "-W0.3", vip).returncode
    assert lab.a.report()["firewall"]["dropped"]["inbound"] >= before + 3


@on_one_path
def test_a_vip_does_not_lead_into_a_subnet_without_routes(lab):
    with contextlib.ExitStack() as stack:
        inner, peer = (
            start_backend(stack, lab.a, lab.site.box(), name, "10.40.7.0/24")
            for name in ("inner", "peer")
        )
        for box in (inner, peer):
            box.ip("route flush scope global", "route flush exact 10.32.0.0/12")
        vip, _ = create_service([lab.a], "inside", "role=inner", address="10.40.7.0/24")
        assert query_tcp(peer, vip) == Reply("inner", peer.address)
        assert not connects(lab.client, vip, 80)


@on_one_path
def test_a_process_and_a_container_keep_a_port_that_a_service_publishes(lab):
    def find_troubles():
        rows = lab.b.report()["troubles"]
        return [row for row in rows if row["id"] == "service-port-taken"]

    def wait_for_reply(name, client, host, port):
        def has_replied():
            with contextlib.suppress(ConnectionError):
                return query_tcp(client, host.address(), port).name == name

        wait_until(has_replied, TIMEOUT_S, f"a reply of {name}")

    b = Underlay.ipv4(2)
    with contextlib.ExitStack() as stack:
        box = attach_with_published_port(lab.b, lab.site.box(), 8011, 8080)
        stack.enter_context(Backend(box, "mapped"))
        stack.enter_context(Backend(lab.a.namespace, "daemon", 8010))
        with Backend(lab.b.namespace, "process", 8010):
            ports = ["8010:80", "8011:80"]
            create_service([lab.c, lab.a, lab.b], "rival", "role=near", publish=ports)
            wait_until(lambda: len(find_troubles()) == 2, TIMEOUT_S, "two troubles")
            names = [query_tcp(lab.outsider, b, port).name for port in (8010, 8011)]
            assert names == ["process", "mapped"]
            wait_for_reply("daemon", lab.far, lab.a, 8010)
            for client in (lab.client, lab.c.namespace):
                wait_for_reply("process", client, lab.b, 8010)
                wait_for_reply("mapped", client, lab.b, 8011)
            wait_for_reply("near", lab.far, lab.c, 8010)
        wait_until(lambda: connects(lab.outsider, b, 8010), TIMEOUT_S, "the released port")
        assert query_tcp(lab.outsider, b, 8010).name == "near"
        wait_for_reply("near", lab.c.namespace, lab.b, 8010)
        # The rules of a container's own mapping hide no client of a service.
        vip, _ = create_service([lab.b], "mapped", "name=web")
        assert query_tcp(lab.far, vip) == Reply("mapped", lab.far.address)
        lab.a.call_api("POST", "services/remove", names=["rival"])
        wait_until(lambda: not find_troubles(), TIMEOUT_S, "the end of the troubles")


@on_one_path
@pytest.mark.parametrize("event", sample(["none", "takeover", "crash", "reboot", "stop"], 1))
def test_no_later_socket_takes_a_published_port(lab, event):
    def is_refused(client, address, port):
        with UdpFlow(client, address, port) as flow:
            flow.wait_for("refused")
        return not connects(client, address, port)

    def check(is_forwarding=True):
        for client, address in (lab.outsider, Underlay.ipv4(3)), (host.namespace, "127.0.0.1"):
            if is_forwarding:
                assert query_both(client, address, 8020).name == "near"
            else:  # The backend is on another host.
                assert not connects(client, address, 8020)
        assert is_refused(lab.outsider, Underlay.ipv4(3), 8021)
        assert is_refused(host.namespace, "127.0.0.1", 8021)
        assert is_refused(host.namespace, "::1", 8020)
        assert connects(host.namespace, "::1", 8022)

    def count_shadowed():
        return sum(row["id"] == "service-port-shadows" for row in host.report()["troubles"])

    host, twin = lab.c, list_host_addresses(lab.c)[1]
    wait_for_data_path(lab.hosts, lab.path)  # The previous case has restarted the node.
    with contextlib.ExitStack() as stack:
        stack.enter_context(tcp_listener(host.namespace, "::1", 8022))
        create_service([host], "first", "role=near", publish=["8020:80", "8020:80/udp", "8022:80"])
        create_service([host], "vacant", "role=none", 0, publish=["8021:80", "8021:80/udp"])
        if event in ("crash", "reboot"):
            query_both(lab.outsider, Underlay.ipv4(3), 8020)  # ARP needs both nodes.
            # The backend's node would withdraw the fast path once it noticed.
            lab.a.process.send_signal(signal.SIGSTOP)
            stack.callback(lab.a.process.send_signal, signal.SIGCONT)
            host.kill()
        elif event == "stop":  # The host has no container, so the node removes its bridge.
            host.stop()
        for port in (8020, 8021):
            stack.enter_context(Backend(host.namespace, "later", port))
        # The fast path outlives a killed node.
        check(event in ("none", "takeover") or (event != "stop" and lab.path == "vxlan"))
        lab.a.process.send_signal(signal.SIGCONT)
        if event == "reboot":
            host.namespace.nft("flush ruleset")
        if event == "takeover":
            take_over(host)
        elif event != "none":
            host.start()
        wait_until(lambda: count_shadowed() == 4, TIMEOUT_S, "four troubles")
        wait_for_slots([host], "first", 1)
        check()
        assert is_refused(lab.client, twin, 8020)
    host.call_api("POST", "services/remove", names=["first", "vacant"])


@on_one_path
def test_policies_judge_the_backend_and_the_real_client(lab):
    def apply(text):
        post_policy(lab.a, text)
        wait_in_force(lab.hosts)

    def diagnose(source, destination):
        ends = {"source": source, "destination": destination}
        report = Client(lab.c.api).call("GET", "/v1/diagnose", ends)
        return report["verdict"], report["first"]

    far, a = lab.vips["far"], Underlay.ipv4(1)
    try:
        apply(POLICY.format("role=client") + '[client]\nselect = "role=client"\naccept = []\n')
        assert [query_tcp(lab.client, vip).name for vip in far] == ["far"] * 2
        assert [query_tcp(lab.client, vip).name for vip in lab.vips["client"]] == ["client"] * 2
        assert query_tcp(lab.client, a, 8002).name == "far"
        assert diagnose("client", "to-far:80") == ("ok", "")
        assert diagnose("near", f"[{far[1]}]:80") == ("failed", "policy")
        assert diagnose("near", "host-3:8002") == ("failed", "policy")
        refused = (lab.near, far[0], 80), (lab.c.namespace, far[1], 80), (lab.outsider, a, 8002)
        assert not any(connects(*each, timeout_s=0.2) for each in refused)
        lab.b.trouble("service-policy-refuses")

        for hosts in ("kind=host", "10.32.0.0/12"):
            apply(POLICY.format(hosts))
            assert query_tcp(lab.c.namespace, far[0]).name == "far"
            assert query_both(lab.a.namespace, "127.0.0.1", 8002).name == "far"
            if hosts == "kind=host":
                assert not connects(lab.client, far[0], 80, timeout_s=0.2)
            assert not connects(lab.outsider, a, 8002, timeout_s=0.2)
            with UdpFlow(lab.outsider, a, 8002) as flow:
                # Only the first datagram passes the NAT chains.
                assert [flow.exchange(), flow.exchange(4000)] == ["", ""]
        lab.b.trouble("service-policy-refuses")

        apply(POLICY.format("0.0.0.0/0"))
        assert query_both(lab.outsider, a, 8002) == Reply("far", lab.a.address())
        wait_until(lambda: not lab.b.troubles(), TIMEOUT_S, "the end of the trouble")
        apply(POLICY.format("role=client"))

        apply(POLICY.format("role=client") + "audit = true\n")
        assert query_tcp(lab.outsider, a, 8002).name == "far"
        apply(lab.a.call_api("GET", "policy/suggest", action="audited", enforce="true")["toml"])
        assert query_tcp(lab.outsider, a, 8002).name == "far"
    finally:
        post_policy(lab.a, "")
    wait_until(lambda: connects(lab.near, far[0], 80), TIMEOUT_S, "the end of the policy")


@on_one_path
def test_the_live_view_shows_traffic_through_vips_and_rejected_connections(lab):
    def list_flows(state):
        flows = (each for each in state.items["flows"].values() if each["port"] == 8080)
        keys = "from", "to", "proto", "service", "service_port"
        return {tuple(state.name(flow.get(key)) for key in keys) for flow in flows}

    def count_failures(state):
        return {key: each["count"] for key, each in state.failures().items() if key[2] == "empty"}

    empty = create_service(lab.hosts, "empty", "role=absent", backends=0)
    with contextlib.ExitStack() as stack:
        stack.callback(lab.a.call_api, "POST", "services/remove", names=["empty"])
        query_tcp(lab.near, lab.vips["far"][0])
        query_udp(lab.far, lab.vips["near"][1])
        query_tcp(lab.far, lab.client.address, 8080)
        for client, vip, port in (
            *[(lab.client, vip, 80) for vip in empty * 2],
            (lab.client, empty[0], 81),
            (lab.c.namespace, empty[0], 80),
        ):
            with pytest.raises(ConnectionRefusedError):
                query_tcp(client, vip, port)
        flows = {
            ("near", "far", "tcp", "to-far", 80),
            ("far", "near", "udp", "to-near", 80),
            ("far", "client", "tcp", None, None),
        }
        failures = {
            ("no-backend", "client", "empty", 80): 4,
            ("refused", "client", "empty", 81): 1,
            ("no-backend", "host-3", "empty", 80): 1,
        }
        view = stack.enter_context(run_view(lab.b.api))
        view.wait_for(lambda s: flows <= list_flows(s), "the flows", 90, window=300)
        view.wait_for(lambda s: count_failures(s) == failures, "the failures", window=300)
        check_refusals_of_backends(lab, view)


def check_refusals_of_backends(lab, view):
    """Assert that a refusal leads to the service, unless the client falls back to IPv4."""
    lab.a.call_api("POST", "services/create", name="v4", ports=["81:7000"], select=["role=far"])
    with contextlib.ExitStack() as stack:
        stack.callback(lab.a.call_api, "POST", "services/remove", names=["v4"])
        vip, vip6 = wait_for_slots(lab.hosts, "v4", 1)
        with tcp_listener(lab.far, "0.0.0.0", 7000):
            for client, addresses, port in (
                (lab.near, (vip, vip6), 81),
                (lab.c.namespace, list_addresses(lab.far), 7000),
            ):
                assert [connects(client, each, port) for each in addresses[::-1]] == [False, True]
            assert not connects(lab.client, vip6, 81)
        assert not connects(lab.a.namespace, vip, 81)
        expected = {("refused", client, "v4", 81) for client in ("client", "host-1")}
        state = view.wait_for(lambda s: expected <= s.failures().keys(), "the refusals")
    failures = {key: each for key, each in state.failures().items() if key[2] in ("far", "v4")}
    assert {key for key in failures if key[3] in (81, 7000)} == expected
    for each in map(failures.get, expected):
        assert (state.name(each["backend"]), each["backend_port"]) == ("far", 7000)
