"""Flow sampling and failure detection of the live view, on real kernel networking."""

import contextlib
import json
import signal
import socket
import subprocess
import time
from collections import Counter
from functools import partial
from types import SimpleNamespace

import pytest

from meshnet.aio import clock
from meshnet.cli.lab.hosts import terminate
from meshnet.client import Client
from meshnet.features.view.series import STEP_S
from meshnet.linux.firewall.nflog import LogSocket
from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.balancing import list_addresses
from netns.fixtures.tools import (
    in_namespace,
    list_listening_sockets,
    pings,
    tcp_connection,
    tcp_listener,
    udp_socket,
    wait_until,
)
from support.matrix import IS_DEEP
from support.view_client import PageState, ViewClient, run_view
from support.view_failures import read_failures


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    """Provide a lab with `web` and `cache` on host 1, and `db` on host 2."""
    with Site(tmp_path_factory.mktemp("v")) as site:
        one = site.host(1, *AUTO, "--label", "site=ams")
        # This host samples all of a stream, whereas the first one counts it in the flow cache.
        two = site.host(2, *AUTO, "--view", ":4040", "--flow-cache", "off", target=1)
        made = SimpleNamespace(site=site, one=one, two=two)
        for name, host in (("web", one), ("cache", one), ("db", two)):
            setattr(made, name, host.attach(site.box(), names=[name]))
        assert made.web.reaches(made.db.address, 20)
        with run_view(one.api) as made.view:
            yield made


@contextlib.contextmanager
def iperf(source, target, address, port, *options):
    """Run iperf3, and yield a function that waits for it and returns its JSON result."""
    server = target.start("iperf3", "--server", "--one-off", "--port", str(port))
    with contextlib.ExitStack() as stack:
        stack.callback(terminate, [server])
        wait_until(lambda: f":{port}" in list_listening_sockets(target), 10, "the iperf3 server")
        command = ("iperf3", "--json", "--client", address, "--port", str(port), *options)
        client = stack.enter_context(source.start(*command, stdout=subprocess.PIPE))
        stack.callback(terminate, [client])
        yield lambda: json.loads(client.communicate(timeout=60)[0])


def test_stream_counts_once_and_within_ten_percent_of_iperf3(lab):
    # The server has the higher port, so only its SYN-ACK identifies it.
    options = (
        "--cport",
        "1000",
        "--time",
        "10",
        "--length",
        "1200",
        "--bitrate",
        "60M",
        "--no-delay",
    )
    with iperf(lab.web, lab.db, lab.db.address, 45000, *options) as result:
        state = lab.view.wait_for(lambda s: ("web", "db", "tcp", 45000) in s.flows(), "the flow")
        wait_until(lambda: lab.two.report()["view"]["one_of"] > 1, 10, "subsampling")
        arrived_bytes = result()["end"]["sum_received"]["bytes"]
    out, back = state.flows()["web", "db", "tcp", 45000]
    assert back < out / 100
    assert not [flow for flow in state.flows() if flow[:3] == ("db", "web", "tcp")]

    def counted_bytes(id_):
        series = lab.view.get("/v1/live/series", of=id_)
        return sum(series["values"]) * series["step"] / 8

    endpoints, hosts = state.named("things"), state.named("hosts")
    ended_at = time.time()
    state = lab.view.wait_for(lambda s: s.rest["history"]["until"] > ended_at + 6, "the last step")
    for id_ in (endpoints["web"]["id"], endpoints["db"]["id"], hosts["host-2"]["id"], "service:db"):
        assert counted_bytes(id_) == pytest.approx(arrived_bytes, rel=0.1)
    assert sum(state.rest["history"]["total"]) * 5 / 8 == pytest.approx(arrived_bytes, rel=0.1)
    assert counted_bytes(endpoints["cache"]["id"]) == 0

    # A view opened afterwards on the other host has the stream in its history.
    with run_view(lab.two.api) as later:
        expected = pytest.approx(arrived_bytes, rel=0.1)
        later.wait_for(lambda s: sum(s.rest["history"]["total"]) * 5 / 8 == expected, "the history")
        then = PageState(later.get("/v1/live/at", t=ended_at))
        assert then.flows()["web", "db", "tcp", 45000][0] > arrived_bytes / 10


def list_findings(lab, destination, source="web", status="failed"):
    """Return the checks of `meshnet diagnose` that have ``status``, with their causes."""
    ends = {"source": source, "destination": destination}
    report = Client(lab.two.api).call("GET", "/v1/diagnose", ends)
    return [(row["check"], row["cause"]) for row in report["checks"] if row["status"] == status]


def test_diagnose_names_the_first_failing_check(lab):
    diagnose = partial(list_findings, lab)
    with contextlib.ExitStack() as stack:
        options = ("--port", "5432"), ("--port", "5433", "--bind", "127.0.0.1")
        stack.callback(terminate, [lab.db.start("iperf3", "--server", *each) for each in options])
        wait_until(lambda: list_listening_sockets(lab.db).count(":543") == 2, 10, "the servers")
        assert diagnose("db:5432") == []
        assert diagnose("db:5433") == [("listener", "loopback-only")]
        assert diagnose("dbb:5432") == [("name", "unknown-name")]
        assert diagnose("localhost:5433", "db") == []
        assert diagnose("localhost:5433") == [("listener", "no-listener")]


def test_same_host_udp_ping_and_egress_flows_are_sampled(lab):
    host_2 = lab.two.address()
    with contextlib.ExitStack() as stack:
        stack.enter_context(iperf(lab.web, lab.cache, lab.cache.address, 6379, "-Rt60", "-b2M"))
        stack.enter_context(iperf(lab.db, lab.web, lab.web.address, 514, "-ut60", "-b1M"))
        pingers = [
            lab.cache.start("ping", "-i0.1", host_2),
            # Routed to the gateway, which drops it.
            lab.cache.start("ping", "-i0.1", "192.0.2.99"),
        ]
        stack.callback(terminate, pingers)
        download = "web", "cache", "tcp", 6379
        expected = {
            download,
            ("db", "web", "udp", 514),
            ("cache", "host-2", "icmp", 0),
            ("cache", "outside", "icmp", 0),
        }
        # The first report of the download may cover only its handshake.
        state = lab.view.wait_for(
            lambda s: expected <= s.flows().keys() and sum(s.flows()[download]) > 1e6,
            "all four flows, and the download's data",
        )
    out, back = state.flows()[download]
    assert back > 100 * out
    kinds = {name: thing["kind"] for name, thing in state.named("things").items()}
    assert kinds == {"host-2": "host", "outside": "address"} | dict.fromkeys(
        ("web", "cache", "db"), "process"
    )
    assert state.named("hosts")["host-1"]["labels"] == {"site": "ams"}


def test_burst_after_idle_is_not_attributed_to_other_flows(lab):
    def counted_bytes(name):
        return sum(lab.view.get("/v1/live/series", of=f"service:{name}")["values"]) * 5 / 8

    packets, to = {"weak": 100, "strong": 5000, "late": 20}, (lab.one.address(), 9)
    with contextlib.ExitStack() as stack:
        stack.enter_context(udp_socket(lab.one.namespace, *to))
        senders = {}
        for name in packets:
            box = lab.one.attach(lab.site.box(), names=[name])
            assert box.reaches(to[0])
            senders[name] = stack.enter_context(udp_socket(box))
        wait_until(lambda: lab.one.report()["view"]["one_of"] == 1, 30, "a quiet host")
        # A node that is suspended at the end of a step averages its rates over more than a step.
        time.sleep((STEP_S / 5 - clock.now()) % STEP_S)
        # Suspend the node, so that the whole burst is queued before it reads.
        lab.one.process.send_signal(signal.SIGSTOP)
        stack.callback(lab.one.process.send_signal, signal.SIGCONT)
        for name, count in packets.items():
            for _ in range(count):
                senders[name].sendto(bytes(1000), to)
    wait_until(lambda: counted_bytes("strong") > 4.5e6, 30, "the burst")
    # The full queue may have dropped any of these packets.
    assert counted_bytes("late") < 1.02 * 1000 * packets.pop("late")
    for name, count in packets.items():
        assert counted_bytes(name) == pytest.approx(1000 * count, rel=0.02)


def open_socket(stack, namespace, address, kind=socket.SOCK_STREAM):
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    return stack.enter_context(in_namespace(namespace, lambda: socket.socket(family, kind)))


def check_failures_are_counted(node, client, source, servers, unused):
    """Make successful and failing attempts, and assert that ``node`` counts exactly the latter.

    ``servers`` maps addresses to namespaces, and no endpoint has the address ``unused``.
    """

    def connect(address, port):
        connection = open_socket(stack, client, address)
        connection.setblocking(False)
        connection.connect_ex((address, port))
        return connection

    def count_failures():
        found = read_failures(node.api, "refused") | read_failures(node.api, "unanswered")
        return {key[:5]: count for key, count in found.items() if key.client == source}

    expected = {("unanswered", "", source, unused, 0): 1} if unused else {}
    with contextlib.ExitStack() as stack:
        for address, server in servers.items():
            rule = "add chain inet t c { type filter hook input priority 0; tcp dport 7002 drop; }"
            assert not server.run("nft", f"add table inet t; {rule}").returncode
            listener = stack.enter_context(tcp_listener(server, address, 7000))
            # Closing a socket that has unread data resets an established connection.
            established = stack.enter_context(tcp_connection(client, address, 7000))
            established.sendall(b"unread")
            with listener.accept()[0] as accepted:
                accepted.recv(1)
            for port in (7001, 7001, 7001, 7002, 7002):
                connect(address, port)
            open_socket(stack, client, address, socket.SOCK_DGRAM).sendto(b"?", (address, 7003))
            expected["refused", "tcp", source, address, 7001] = 3
            expected["unanswered", "tcp", source, address, 7002] = 2
            expected["refused", "udp", source, address, 7003] = 1
        if unused:
            connect(unused, 7000)
        # Attempts with one key time out separately if the node has read them in different batches.
        wait_until(lambda: Counter(count_failures()) >= Counter(expected), 20, "the failures")
        assert count_failures() == expected


def test_failed_attempts_are_counted_on_one_host_and_across_hosts(lab):
    servers = {lab.cache.address: lab.cache, lab.db.address: lab.db}
    check_failures_are_counted(lab.one, lab.web, lab.web.address, servers, "10.32.200.200")
    expected = {("refused", "web", "db", 7001), ("unanswered", "web", "cache", 7002)}
    state = lab.view.wait_for(lambda s: expected <= s.failures().keys(), "the failures")
    assert state.failures()["refused", "web", "db", 7001]["count"] == 3
    if IS_DEEP:
        web, cache, db = (list_addresses(box)[1] for box in (lab.web, lab.cache, lab.db))
        unused = f"{web.rpartition(':')[0]}:fffe"
        check_failures_are_counted(lab.one, lab.web, web, {cache: lab.cache, db: lab.db}, unused)
    # The host's connections to its own containers include the health checks.
    with pytest.raises(ConnectionRefusedError):
        tcp_connection(lab.one.namespace, lab.cache.address, 7001)
    with pytest.raises(ConnectionRefusedError):
        tcp_connection(lab.one.namespace, lab.db.address, 7001)
    state = lab.view.wait_for(lambda s: ("refused", "host-1", "db", 7001) in s.failures(), "it")
    assert ("refused", "host-1", "cache", 7001) not in state.failures()
    # The other host has seen the flooded ARP requests, but cannot know whether they were answered.
    assert not read_failures(lab.two.api, "unanswered")


def test_diagnose_finds_faults_inside_a_container(lab):
    diagnose = partial(list_findings, lab)
    with contextlib.ExitStack() as stack:
        box = lab.two.attach(lab.site.box(), names=["faulty"])
        rule = "add chain inet t c { type filter hook input priority 0; tcp dport 80 drop; }"
        assert not box.run("nft", f"add table inet t; {rule}").returncode
        stack.enter_context(tcp_listener(box, box.address, 80))
        box.ip("link set ethmesh mtu 1500")
        assert lab.cache.reaches(box.address)
        connection = open_socket(stack, lab.cache, box.address)
        connection.setblocking(False)
        connection.connect_ex((box.address, 80))
        expected = [("mtu", "mtu-outdated"), ("listener", "unanswered")]
        wait_until(lambda: diagnose("faulty:80", "cache", "degraded") == expected, 20, "the faults")
        box.ip("addr flush dev ethmesh scope global")
        assert diagnose("faulty:80") == [("endpoint", "address-missing")]


def test_persistent_view_listens_on_overlay_and_keeps_url_across_restart(lab):
    address = wait_until(lambda: lab.two.call_api("GET", "view")["address"], 10, "its address")
    assert address.startswith(f"http://{lab.two.address()}:4040/?token=")
    assert lab.two.run_cli("view", "--lasting").stdout.strip() == address
    assert address.partition("=")[2] not in json.dumps(lab.two.report())
    link = address.partition("?")[0]
    lab.view.wait_for(lambda s: s.named("hosts")["host-2"].get("page") == link, "the link")
    client = ViewClient(address, partial(tcp_connection, lab.one.namespace))
    assert client.now().named("things").keys() >= {"web", "db"}
    lab.two.kill()
    lab.two.start()
    wait_until(
        lambda: lab.two.call_api("GET", "view")["address"] == address, 20, "the same address"
    )
    assert lab.web.reaches(lab.db.address, 20)
    client.wait_for(lambda state: state.named("hosts").get("host-1", {}).get("version"), "host 1")


def test_ipv6_is_sampled_without_bridge_after_device_flap(tmp_path):
    with Site(tmp_path, 2) as site:
        one = site.host(1, "--address", "fd77::1/64")
        two = site.host(2, "--address", "fd77::2/64", "--no-sampling", target=1)
        one.namespace.ip("link set mesh0 down")
        one.trouble("device-down")
        one.namespace.ip("link set mesh0 up")
        wait_until(lambda: pings(one.namespace, "fd77::2"), 20, "connectivity")
        site.callback(terminate, [one.namespace.start("ping", "-i0.1", "fd77::2")])
        with run_view(one.api) as view:
            view.wait_for(lambda s: ("host-1", "host-2", "icmp", 0) in s.flows(), "the pings")
        check_failures_are_counted(one, one.namespace, "fd77::1", {"fd77::2": two.namespace}, "")


def test_fast_path_traffic_is_sampled_by_only_sampling_host(tmp_path):
    fast = (*AUTO, "--fastpath", "vxlan", "--trusted-subnets", "0.0.0.0/0")
    with Site(tmp_path, 2) as site:
        one, two = site.host(1, *fast, "--no-sampling"), site.host(2, *fast, target=1)
        web, db = one.attach(site.box(), names=["web"]), two.attach(site.box(), names=["db"])
        assert web.reaches(db.address, 20)

        def paths(state):
            return [link["path"] for link in state.items["links"].values()]

        with run_view(one.api) as view:
            view.wait_for(lambda state: paths(state) == ["fastpath"], "the fast path")
            frames = one.report()["data_path"]["counters"]["frames_sent"]
            with iperf(web, db, db.address, 5432, "-b", "40M", "--time", "60"):
                state = view.wait_for(
                    lambda s: 36e6 <= s.flows().get(("web", "db", "tcp", 5432), [0])[0] <= 44e6,
                    "the stream at its rate",
                )
            assert one.report()["data_path"]["counters"]["frames_sent"] < frames + 100
        check_failures_are_counted(two, db, db.address, {web.address: web}, "10.32.200.200")
        assert "--no-sampling" in state.named("hosts")["host-1"]["blind"]
        assert "blind" not in state.named("hosts")["host-2"]
        assert not is_promiscuous(one)
        assert not is_promiscuous(two)


def is_promiscuous(host):
    return "promiscuity 0" not in host.namespace.run("ip", "-d", "link", "show", "meshbr0").stdout


def has_sampling_rules(host):
    return "meshnet_samples_meshbr0" in host.namespace.run("nft", "list", "tables").stdout


def test_sampling_rules_return_after_a_flush_and_never_outlive_their_use(tmp_path):
    with Site(tmp_path, 1) as site:
        host = site.host(1, *AUTO)
        web, db = (host.attach(site.box(), names=[name]) for name in ("web", "db"))
        wait_until(lambda: has_sampling_rules(host), 20, "the rules")
        host.namespace.nft("flush ruleset")
        site.callback(terminate, [web.start("ping", "-i0.1", db.address)])
        with run_view(host.api) as view:
            view.wait_for(lambda s: ("web", "db", "icmp", 0) in s.flows(), "the pings")
        host.stop()
        assert not has_sampling_rules(host)
        host.start()
        wait_until(lambda: has_sampling_rules(host), 20, "the rules")
        host.kill()
        host = site.host(1, *AUTO, "--no-sampling")
        wait_until(lambda: not has_sampling_rules(host), 20, "the removal of the rules")


def test_host_reports_for_as_long_as_it_cannot_restore_its_sampling_rules(tmp_path):
    table = "table bridge meshnet_samples_meshbr0"
    with Site(tmp_path, 1) as site:
        host = site.host(1, *AUTO)
        host.attach(site.box())
        wait_until(lambda: has_sampling_rules(host), 20, "the rules")
        site.enter_context(run_view(host.api))
        assert not host.report()["view"]["blind"]
        # Only its owner can change a table with this flag, and the table ends with the owner.
        command = host.namespace.command("nft", "--interactive")
        with subprocess.Popen(command, stdin=subprocess.PIPE, text=True) as owner:
            print(f"delete {table}; add {table} {{ flags owner; }}", file=owner.stdin, flush=True)
            wait_until(lambda: host.report()["view"]["blind"], 30, "the failure to be reported")
        wait_until(lambda: not host.report()["view"]["blind"], 30, "the report to end")
        assert has_sampling_rules(host)


def test_bridge_is_sampled_in_promiscuous_mode_if_nflog_is_unavailable(tmp_path):
    with Site(tmp_path, 1) as site:
        namespace = site.underlay.hosts[0]
        with contextlib.suppress(OSError):
            while True:  # Take every group.
                site.callback(in_namespace(namespace, partial(LogSocket, 0, 64, 1, 1)).close)
        host = site.host(1, *AUTO)
        web, db = (host.attach(site.box(), names=[name]) for name in ("web", "db"))
        site.callback(terminate, [web.start("ping", "-i0.1", db.address)])
        with run_view(host.api) as view:
            view.wait_for(lambda s: ("web", "db", "icmp", 0) in s.flows(), "the pings")
        assert is_promiscuous(host)
        assert "NFLOG" in host.report()["view"]["promiscuous"]


def test_diagnose_names_a_lost_host_that_has_a_static_address(site):
    one = site.host(1, "--address", "10.32.0.1/12")
    other = site.host(2, "--address", "10.32.0.2/12", target=1)
    wait_until(lambda: "10.32.0.2" in str(one.report()["peers"]), 30, "the address of host-2")
    other.kill()

    def list_causes():
        report = json.loads(one.run_cli("diagnose", "host-1", "host-2:80", "--json").stdout)
        return [row["cause"] for row in report["checks"] if row["status"] == "failed"]

    wait_until(lambda: not all(p["reachable"] for p in one.report()["peers"]), 30, "the loss")
    assert list_causes() == ["host-unreachable"]
