"""The eBPF flow cache forwards established flows, and never changes what passes."""

import contextlib
import itertools
import os
import socket
import struct
import time
from functools import partial
from types import SimpleNamespace

import pytest

from meshnet.linux import links
from meshnet.linux.bpf import syscall
from meshnet.linux.bpf.assembler import R0, R1, Assembler, Field
from meshnet.linux.firewall import conntrack, nftables
from meshnet.linux.flow_cache.cache import FlowCache
from meshnet.linux.flow_cache.layout import MAX_ENTRIES
from meshnet.linux.flow_cache.ports import Ports
from meshnet.linux.shaping import limit_rate
from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.balancing import create_service, list_addresses, start_hosts
from netns.fixtures.cached import POLICY, SERVER_PORT, Connection, stopped
from netns.fixtures.policies import attach_labelled, post_policy, wait_for_data_path, wait_in_force
from netns.fixtures.tools import (
    Capture,
    assert_succeeds,
    in_namespace,
    mac_address,
    raw_socket,
    udp_socket,
    wait_until,
)
from support.flow_cache import (
    TIMEOUT_S,
    expect_hits,
    find_unavailability,
    read_counter,
    wait_for_hits,
)
from support.matrix import deep_only
from support.prerequisites import require
from support.view_client import run_view

pytestmark = pytest.mark.usefixtures("podman_socket", "requires_cache")

CLOSED_POLICY = '[servers]\nselect = "tier=server"\naccept = []'
# kube-proxy has such a rule.
DROP_INVALID = "ct state invalid drop"
SO_NO_CHECK, UDP_SEGMENT = 11, 103


@pytest.fixture(scope="module")
def requires_cache():
    if reason := find_unavailability():
        pytest.skip(f"not on this machine: {reason}")


def build_lab(site, data_path, *options):
    """Start two hosts with a policy. `client` and `near` are on the first, `far` on the second."""
    one, two = hosts = start_hosts(site, 2, data_path, *options)
    lab = SimpleNamespace(site=site, one=one, two=two, hosts=hosts, vips={})
    lab.client = attach_labelled(one, site.box(), name="client", tier="client")
    for name, host in (("near", one), ("far", two)):
        setattr(lab, name, attach_labelled(host, site.box(), name=name, tier="server", role=name))
        lab.vips[name] = create_service(hosts, f"{name}-vip", f"role={name}")
    post_policy(one, POLICY)
    wait_in_force(hosts)
    return lab


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("c"), 2) as site:
        yield build_lab(site, "vxlan")


@contextlib.contextmanager
def foreign_rule(host, rule, hook="forward", family="inet"):
    chain = f"chain c {{ type filter hook {hook} priority 0; {rule}; }}"
    in_namespace(host.namespace, lambda: nftables.load(f"table {family} other {{\n{chain}\n}}\n"))
    try:
        yield
    finally:
        assert_succeeds(host.namespace.run("nft", f"delete table {family} other"))


def run_tc(host, arguments):
    return assert_succeeds(host.namespace.run("tc", *arguments.split()))


def find_port(host, box):
    return in_namespace(host.namespace, lambda: links.find_link(box.port))


@contextlib.contextmanager
def foreign_tcx_programs(host, *boxes):
    (program := Assembler()).exit(-1)  # TCX_NEXT
    with syscall.Loader() as loader:
        fd = loader.load_program(syscall.SCHED_CLS, program.assemble())
        for box in boxes:
            attach = partial(
                syscall.attach_program, fd, find_port(host, box).index, syscall.Hook.INGRESS
            )
            loader.callback(os.close, in_namespace(host.namespace, attach))
        yield


@contextlib.contextmanager
def copy_mark_to_tc_index(device):
    """Let SO_MARK set the ``tc_index`` of packets that leave a device of this namespace."""
    program = Assembler()
    program.move(R0, R1[Field(8, 4)])  # __sk_buff.mark
    program.move(R1[Field(44, 4)], R0)  # __sk_buff.tc_index
    program.exit(-1)  # TCX_NEXT
    with syscall.Loader() as loader:
        fd = loader.load_program(syscall.SCHED_CLS, program.assemble())
        link = syscall.attach_program(fd, socket.if_nametoindex(device), syscall.Hook.EGRESS)
        loader.callback(os.close, link)
        yield


def set_offloads(devices, state):
    for namespace, name in devices:
        options = (word for each in ("tx", "rx", "tso", "gso", "gro") for word in (each, state))
        assert_succeeds(namespace.run("ethtool", "-K", name, *options))


def check_all_paths(lab, names, counter="hits"):
    """Exchange data over TCP and UDP, IPv4 and IPv6, directly and through a VIP's other port."""
    for name in names:
        server, hosts = getattr(lab, name), lab.hosts if name == "far" else [lab.one]
        targets = [(address, SERVER_PORT) for address in list_addresses(server)]
        targets += [(vip, 80) for vip in lab.vips[name]]
        assert len(targets) == 4
        for target in targets:
            for protocol, size in (("tcp", 30_000), ("udp", 1200)):
                with Connection(lab.client, server, protocol, *target) as connection:
                    connection.warm_up(*hosts, name=counter).exchange(size=size)


@pytest.mark.parametrize("offloads", ["off", "on"])
def test_cached_data_is_intact_on_one_host_and_on_the_fast_path(lab, offloads):
    set_offloads([(box, "ethmesh") for box in (lab.client, lab.near, lab.far)], offloads)
    check_all_paths(lab, ["near", "far"])
    assert not read_counter(lab.one, "shortcut_hits")


def test_cached_data_is_intact_through_the_tap_device(site):
    check_all_paths(build_lab(site, "user"), ["far"])


def check_udp_order(lab, server, host, count):
    """Assert that batches of datagrams arrive in order while ``host`` renews their entry."""
    size = 100
    # The veth segments each batch, so its datagrams wait in one queue, as they do behind a NIC.
    segmentation = ("ethtool", "-K", "ethmesh", "tx-udp-segmentation")
    assert_succeeds(lab.client.run(*segmentation, "off"))
    with Connection(lab.client, server) as flow:
        flow.callback(lab.client.run, *segmentation, "on")
        flow.warm_up(host).near.setsockopt(socket.SOL_UDP, UDP_SEGMENT, size)
        hits, batches, until = read_counter(host, "hits"), 0, time.monotonic() + 2.5
        while time.monotonic() < until:
            datagrams = [os.urandom(size) for _ in range(count)]
            flow.near.send(b"".join(datagrams))
            assert [flow.far.recv(size) for _ in datagrams] == datagrams
            batches += 1
            time.sleep(0.02)
        assert read_counter(host, "hits") - hits > batches * count / 2


def test_cached_udp_stays_in_order_across_renewals(lab):
    check_udp_order(lab, lab.near, lab.one, 20)


def test_backend_reaches_itself_through_its_vip(lab):
    with Connection(lab.near, lab.near, "tcp", lab.vips["near"][0], 80) as connection:
        connection.warm_up(lab.one)


def test_ip_fragments_take_the_bridge_within_a_cached_flow(lab):
    with Connection(lab.client, lab.far, "udp", lab.vips["far"][0], 80) as connection:
        connection.warm_up(*lab.hosts)
        hits = read_counter(lab.one)
        connection.exchange(size=5000)
        assert read_counter(lab.one) == hits


def test_cached_frame_is_dropped_on_another_port(lab):
    with Connection(lab.client, lab.far) as connection:
        connection.near.setsockopt(socket.SOL_SOCKET, SO_NO_CHECK, 1)  # The copy stays valid.
        connection.warm_up(*lab.hosts)
        with Capture(lab.client, "ethmesh") as capture:
            connection.near.send(marker := b"a frame of a cached flow")
            assert connection.far.recv(100) == marker
            [frame] = (each for each in capture.frames() if marker in each)
        with raw_socket(lab.near, "ethmesh") as forger:
            for _ in range(50):
                forger.send(frame.replace(marker, marker.upper()))
        with expect_hits(lab.one), raw_socket(lab.client, "ethmesh") as owner:
            for _ in range(2):
                owner.send(frame)
        assert connection.far.recv(100) == marker


def test_containers_own_tc_index_creates_no_entry_for_a_dropped_flow(site):
    """The learner must not mistake an allowed packet for the tagged one, which a rule dropped."""
    host = site.host(1, *AUTO)
    client, server = (attach_labelled(host, site.box()) for _ in range(2))
    with Connection(client, server) as connection:
        connection.warm_up(host)

    def send_both_flows():
        # Each CPU numbers its own tags from 1. The affinity ends with this thread.
        os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
        with copy_mark_to_tc_index("ethmesh"), socket.socket(type=socket.SOCK_DGRAM) as sender:
            for _ in range(32):
                sender.sendto(bytes(100), (server.address, 9999))
            # Each guess is a flow of its own, so that the cache tags none of them.
            for tag in range(1, 1024):
                sender.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, tag)
                sender.sendto(bytes(100), (server.address, 10_000 + tag))

    with (
        foreign_rule(host, "udp dport 9999 drop", family="bridge"),
        udp_socket(server, port=10_001) as receiver,
    ):
        in_namespace(client, send_both_flows)
        receiver.settimeout(TIMEOUT_S)
        assert receiver.recv(200) == bytes(100)
        # The node handles requests in order, so any for the dropped flow precedes this one's.
        with Connection(client, server, "tcp") as connection:
            connection.warm_up(host)
            assert read_counter(host, "entries") == 4, "only the two connections may have entries"


def test_other_subscribers_receive_whole_notifications(site):
    namespace, links_and_addresses = site.box(), 0x1 | 0x10

    def subscribe_and_load():
        subscriber = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW)
        subscriber.bind((0, links_and_addresses))
        return subscriber, FlowCache("none")

    subscriber, cache = in_namespace(namespace, subscribe_and_load)
    with subscriber, contextlib.closing(cache):
        subscriber.settimeout(TIMEOUT_S)
        for command in ("ip link set lo alias new", "ip addr add 192.0.2.9 dev lo"):
            assert_succeeds(namespace.run(*command.split()))
            message = subscriber.recv(2**16)
            assert len(message) == struct.unpack_from("=I", message.ljust(4))[0]


def test_refused_and_flooded_flows_get_no_entry(lab):
    lab.client.ip("neigh replace 10.47.255.1 lladdr 02:00:00:00:09:09 dev ethmesh")
    with Connection(lab.client, lab.near) as connection:
        connection.warm_up(lab.one)
    hits = read_counter(lab.one)
    with udp_socket(lab.client) as sender, udp_socket(lab.near, port=9999) as receiver:
        for _ in range(100):
            sender.sendto(bytes(100), (lab.near.address, 9999))
            sender.sendto(bytes(100), ("10.47.255.1", 9999))
            time.sleep(0.002)
        receiver.setblocking(False)
        with pytest.raises(BlockingIOError):
            receiver.recv(100)
    assert read_counter(lab.one) == hits


def test_mirrored_flow_reaches_its_receiver_and_the_mirror(lab):
    mirror = attach_labelled(lab.one, lab.site.box(), name="mirror")
    rule = f"ip daddr {lab.near.address} udp dport {SERVER_PORT} dup to {mirror.address}"
    assert lab.one.namespace.run("ping", "-c1", "-w5", mirror.address).returncode == 0
    with (
        foreign_rule(lab.one, rule, family="ip"),
        Connection(lab.client, lab.near) as connection,
        Capture(mirror, "ethmesh") as capture,
    ):
        for _ in range(40):
            connection.exchange(1)
            time.sleep(0.01)
        assert sum(len(each) > 1000 for each in capture.frames()) == 40


def test_rule_keeps_selecting_a_class_of_the_qdisc(lab):
    port = lab.near.port
    run_tc(lab.one, f"qdisc add dev {port} root handle 1: htb")
    try:
        run_tc(lab.one, f"class add dev {port} parent 1: classid 1:5 htb rate 100mbit")
        with (
            foreign_rule(lab.one, f'udp dport {SERVER_PORT} meta priority set "1:5"'),
            Connection(lab.client, lab.near) as connection,
        ):
            for _ in range(20):
                connection.exchange(10)
                time.sleep(0.02)
        statistics = run_tc(lab.one, f"-s class show dev {port}").split()
        assert int(statistics[statistics.index("pkt") - 1]) >= 200
    finally:
        run_tc(lab.one, f"qdisc del dev {port} root")


def test_port_without_offloads_delivers_no_super_frames(lab):
    server = attach_labelled(lab.one, lab.site.box(), name="without-offloads")
    set_offloads([(lab.client, "ethmesh")], "on")
    set_offloads([(lab.one.namespace, server.port), (server, "ethmesh")], "off")
    with Connection(lab.client, server, "tcp") as connection:

        def is_cached_and_segmented():
            hits = read_counter(lab.one)
            with Capture(server, "ethmesh") as capture:
                connection.exchange(size=10_000)
                sizes = list(map(len, capture.frames()))
            return max(sizes) <= 1514 and read_counter(lab.one) - hits > len(sizes) / 2

        connection.warm_up(lab.one)
        wait_until(is_cached_and_segmented, TIMEOUT_S, "cached segments")


class TestConntrack:
    def test_only_the_cached_connection_is_relaxed(self, lab):
        with (
            Connection(lab.client, lab.near, "tcp") as cached,
            Connection(lab.client, lab.near, "tcp") as quiet,
        ):
            cached.warm_up(lab.one)
            assert cached.find_tracked(lab.one).is_relaxed
            assert not cached.find_tracked(lab.one).is_picked_up
            assert not quiet.find_tracked(lab.one).is_relaxed
        for name in ("be_liberal", "ignore_invalid_rst"):
            setting = f"net.netfilter.nf_conntrack_tcp_{name}"
            assert lab.one.namespace.run("sysctl", "-n", setting).stdout == "0\n"

    def test_reset_reaches_a_client_of_a_vip_after_2_gib(self, lab):
        with (
            foreign_rule(lab.one, DROP_INVALID),
            Connection(lab.client, lab.near, "tcp", lab.vips["near"][0], 80) as connection,
        ):
            # Until the cache takes over, conntrack records the acknowledgements again.
            connection.warm_up(lab.one).download(2**31 + 2**27)
            connection.far.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            connection.far.close()
            with pytest.raises(ConnectionResetError):
                connection.near.recv(1)

    def test_half_closed_connection_to_a_vip_keeps_its_hour(self, lab):
        with Connection(lab.client, lab.near, "tcp", lab.vips["near"][0], 80) as connection:
            connection.warm_up(lab.one).near.shutdown(socket.SHUT_WR)
            assert connection.far.recv(1) == b""
            wait_until(lambda: connection.read_timeout_s(lab.one) > 300, TIMEOUT_S, "the timeout")
            with expect_hits(lab.one):
                connection.download(2**27)

    def test_connection_with_a_helper_is_not_cached(self, lab):
        helper = 'ct helper ftp { type "ftp" protocol tcp; }'
        chain = 'chain c { type filter hook prerouting priority 0; tcp dport 8080 ct helper set "ftp"; }'  # noqa: E501
        table = f"table inet other {{ {helper}; {chain}; }}"
        require("conntrack's FTP helper", "unshare", "--net", "nft", table)
        assert_succeeds(lab.one.namespace.run("nft", table))
        try:
            with Connection(lab.client, lab.near, "tcp") as connection:
                hits = read_counter(lab.one)
                for _ in range(10):
                    connection.exchange()
                    time.sleep(0.02)
                assert read_counter(lab.one) == hits
        finally:
            lab.one.namespace.run("nft", "delete table inet other")
        with Connection(lab.client, lab.near, "tcp") as connection:
            connection.warm_up(lab.one)


class TestInvalidation:
    """Each change takes effect with the next packet, although an entry lasts for a second."""

    @pytest.fixture
    def flow(self, lab):
        with Connection(lab.client, lab.near) as connection:
            yield connection.warm_up(lab.one)

    def test_foreign_nftables_rule(self, lab, flow):
        with stopped(lab.one), foreign_rule(lab.one, f"udp dport {SERVER_PORT} drop"):
            assert not flow.is_delivered()
        flow.warm_up(lab.one)

    def test_policy_and_deleted_conntrack_entry(self, lab, flow):
        entry = flow.find_tracked(lab.one)
        in_namespace(lab.one.namespace, lambda: conntrack.delete_entries([entry]))
        flow.exchange()
        assert flow.find_tracked(lab.one), "only a packet that bypasses the cache is tracked again"
        flow.warm_up(lab.one)
        try:
            post_policy(lab.one, CLOSED_POLICY)
            wait_in_force(lab.hosts)
            assert not flow.is_delivered()
        finally:
            post_policy(lab.one, POLICY)
            wait_in_force(lab.hosts)

    def test_removed_service(self, lab):
        vip, _ = create_service(lab.hosts, "brief", "role=near")
        with Connection(lab.client, lab.near, "udp", vip, 80) as connection:
            connection.warm_up(lab.one)
            lab.one.call_api("POST", "services/remove", names=["brief"])
            wait_until(lambda: not connection.find_tracked(lab.one), TIMEOUT_S, "the deletion")
            assert not connection.is_delivered()

    def test_dormant_port(self, lab, flow):
        index = find_port(lab.one, lab.near).index
        with stopped(lab.one):
            in_namespace(lab.one.namespace, lambda: links.set_dormant(index, is_dormant=True))
            try:
                wait_until(lambda: not find_port(lab.one, lab.near).is_running, 5, "the state")
                assert not flow.is_delivered()
            finally:
                in_namespace(lab.one.namespace, lambda: links.set_dormant(index, is_dormant=False))
        wait_until(flow.is_delivered, TIMEOUT_S, "the port's return")

    def test_moved_mac_address(self, lab, flow):
        entry = mac_address(lab.near, "ethmesh").hex(":"), "dev", lab.client.port, "master"
        with stopped(lab.one):
            command = "bridge", "fdb", "replace", *entry, "static", "sticky"
            assert_succeeds(lab.one.namespace.run(*command))
            try:
                assert not flow.is_delivered()
            finally:
                assert_succeeds(lab.one.namespace.run("bridge", "fdb", "del", *entry))
        flow.warm_up(lab.one)

    def test_ingress_filter_that_is_added_later(self, lab, flow):
        port = lab.client.port
        lab.one.namespace.ip("link add sink type ifb")
        try:
            flow.warm_up(lab.one)
            with stopped(lab.one):
                run_tc(lab.one, f"qdisc add dev {port} ingress")
                redirect = "u32 match u32 0 0 action mirred egress redirect dev sink"
                run_tc(lab.one, f"filter add dev {port} parent ffff: {redirect}")
                assert not flow.is_delivered()
            # As with the bandwidth plugin, the packets now return from the IFB device.
            lab.one.namespace.ip("link set sink up")
            for _ in range(10):
                flow.exchange()
                time.sleep(0.03)
            [sink] = in_namespace(lab.one.namespace, lambda: links.read_traffic(["sink"]))
            assert sink.packets_received >= 200
        finally:
            run_tc(lab.one, f"qdisc del dev {port} ingress")
            lab.one.namespace.ip("link del sink")
        flow.warm_up(lab.one)

    def test_qdisc_that_is_added_later(self, lab, flow):
        port = find_port(lab.one, lab.near)
        in_namespace(lab.one.namespace, lambda: limit_rate(port, 10**9))
        try:
            flow.exchange(100)
            flow.warm_up(lab.one).exchange(100)
            statistics = run_tc(lab.one, f"-s qdisc show dev {port.name}").split()
            assert int(statistics[statistics.index("pkt") - 1]) >= 220
        finally:
            run_tc(lab.one, f"qdisc del dev {port.name} root")

    def test_foreign_tcx_program(self, lab, flow):
        def is_bypassed():
            hits = read_counter(lab.one)
            for _ in range(10):
                assert flow.is_delivered()
            return read_counter(lab.one) > hits

        with foreign_tcx_programs(lab.one, lab.client):
            # The kernel sends no notification, so the node finds the program at its next sweep.
            wait_until(lambda: not is_bypassed(), TIMEOUT_S, "the end of the hits")
        flow.warm_up(lab.one)

    def test_port_that_reuses_an_interface_index(self, lab):
        namespace, box = lab.one.namespace, lab.site.box()
        for address in ("10.47.255.2", "10.47.255.3"):
            peer = f"peer name ethmesh netns {box.pid}"
            namespace.ip(f"link add reused index 900 up master meshbr0 type veth {peer}")
            box.ip(f"addr add {address}/12 dev ethmesh")
            box.ip("link set ethmesh up")
            with Connection(lab.client, box, "udp", address) as connection:
                connection.warm_up(lab.one)
            namespace.ip("link del reused")

    def test_fallback_from_the_fast_path(self, lab):
        with Connection(lab.client, lab.far, "tcp") as connection:
            connection.warm_up(*lab.hosts)
            with foreign_rule(lab.two, "udp dport 6784 drop", "input"):
                connection.exchange()
                connection.warm_up(*lab.hosts)
            wait_for_data_path(lab.hosts, "vxlan")
            connection.warm_up(*lab.hosts)


def test_view_counts_cached_and_uncached_bytes_once(lab):
    def count_bytes():
        series = view.get("/v1/live/series", of=id_)
        return sum(each or 0 for each in series["values"]) * series["step"] / 8

    box = attach_labelled(lab.one, lab.site.box(), name="counted", tier="client")
    with run_view(lab.one.api) as view, expect_hits(*lab.hosts):
        with Connection(box, lab.far, "tcp", lab.vips["far"][0], 80) as connection:
            for _ in range(50):
                connection.exchange(10)
                time.sleep(0.02)
        state = view.wait_for(lambda s: "counted" in s.named("things"), "the container")
        id_, ended_at = state.named("things")["counted"]["id"], time.time()
        view.wait_for(lambda s: s.rest["history"]["until"] > ended_at + 1, "the last step")
        assert count_bytes() == pytest.approx(50 * 10 * 2 * 1000, rel=0.02)


@pytest.mark.parametrize("event", ["kill", "takeover"])
def test_connection_to_a_vip_outlasts_its_node(site, event):
    [host] = hosts = start_hosts(site, 1)
    client, server = (attach_labelled(host, site.box(), role=role) for role in ("client", "server"))
    vip, _ = create_service(hosts, "web", "role=server")
    with foreign_rule(host, DROP_INVALID), Connection(client, server, "tcp", vip, 80) as connection:
        connection.warm_up(host).download(2**26)
        previous = host.process
        if event == "kill":
            host.kill()
            connection.download(2**26)
            host.start()
        else:
            host.options += ("--take-over",)
            host.start()
            while previous.poll() is None:
                connection.exchange()
            host.wait_up()
        connection.warm_up(host).download(2**26)


@pytest.mark.parametrize("event", ["kill", "stop"])
def test_idle_connection_regains_its_conntrack_timeout(site, event):
    [host] = hosts = start_hosts(site, 1)
    client, server = (attach_labelled(host, site.box(), role=role) for role in ("client", "server"))
    vip, _ = create_service(hosts, "web", "role=server")
    with Connection(client, server, "tcp", vip, 80) as connection:

        def hides_acknowledgement():
            """Show conntrack a segment, by means of another DSCP, while the cache hides its ACK."""
            for tos in (*[0] * 10, 4):
                connection.near.setsockopt(socket.IPPROTO_IP, socket.IP_TOS, tos)
                connection.near.sendall(b"x")
                connection.far.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
                assert connection.far.recv(1) == b"x"
            return read_counter(host, "entries") == 2 and connection.read_timeout_s(host) <= 300

        wait_until(hides_acknowledgement, TIMEOUT_S, "a reduced timeout")
        wait_for_hits(host)
        if event == "kill":
            host.kill()
            host.start()
        else:
            assert host.stop() == 0
        wait_until(lambda: connection.read_timeout_s(host) > 86400, TIMEOUT_S, "the full timeout")


@deep_only(cases=[str(MAX_ENTRIES * 2)])
@pytest.mark.parametrize("busy_flows", [200, MAX_ENTRIES * 2])
def test_flood_of_flows_displaces_no_established_flow(site, busy_flows):
    host = site.host(1, *AUTO)
    client, server, flooder = (host.attach(site.box()) for _ in range(3))
    assert flooder.reaches(server.address)
    with Connection(client, server, "tcp") as connection, udp_socket(flooder) as flood:
        connection.warm_up(host)
        for port in range(10_000, 60_000):
            flood.sendto(bytes(8), (server.address, port))
        assert read_counter(host, "entries") == 2

        ports = range(10_000, 10_000 + busy_flows)
        bursts = itertools.cycle(ports)

        def fill():
            for port in itertools.islice(bursts, 200):
                for _ in range(128):
                    flood.sendto(bytes(8), (server.address, port))
                connection.exchange(port % 100 == 0)
            # A cache that is nearly full drops the flows that were idle since its last sweep.
            for port in ports:
                flood.sendto(bytes(8), (server.address, port))
            return read_counter(host, "entries") >= min(busy_flows, MAX_ENTRIES)

        wait_until(fill, 60, "entries for the busy flows")
        assert read_counter(host, "entries") <= MAX_ENTRIES
        with expect_hits(host):
            connection.exchange()
        with Connection(client, server, "tcp") as late:
            late.download(2**24)


def test_only_busy_flows_are_admitted_after_a_surge_of_short_ones(site):
    host = site.host(1, *AUTO)
    client, server = host.attach(site.box()), host.attach(site.box())

    def send_short_flows(ports):
        """Return the number of entries that the flows have added."""
        before = read_counter(host, "entries")
        with udp_socket(client) as sender:
            for port in ports:
                for _ in range(16):
                    sender.sendto(bytes(8), (server.address, port))
        time.sleep(0.3)
        return read_counter(host, "entries") - before

    def is_burst_cached(connection, round_trips=200):
        """Return True if most packets of a burst, in both directions, hit the cache."""
        before = read_counter(host)
        connection.exchange(round_trips)
        return read_counter(host) - before > 0.75 * 2 * round_trips

    wait_until(lambda: send_short_flows(range(10_000, 10_300)), TIMEOUT_S, "the first entries")
    wait_until(lambda: not send_short_flows(range(10_000, 10_300)), 10, "a higher threshold")
    with Connection(client, server) as connection:
        # The cache counts a flow's packets afresh every 1.07 s, so each burst counts alone.
        wait_until(lambda: is_burst_cached(connection), TIMEOUT_S, "the busy flow", poll_s=1.1)


def test_cache_resumes_once_other_programs_have_left_the_ports(site):
    """A predecessor that exits slowly leaves such programs."""
    host = site.host(1, *AUTO)
    client, server = (attach_labelled(host, site.box()) for _ in range(2))
    assert host.stop() == 0
    with Connection(client, server) as connection:
        with foreign_tcx_programs(host, client, server):
            host.start()
            wait_until(lambda: read_counter(host, "ports") >= 3, TIMEOUT_S, "the programs")
            for _ in range(10):
                connection.exchange()
                time.sleep(0.1)
            assert not read_counter(host)
        connection.warm_up(host)


def test_ports_beyond_the_limit_get_no_programs(site, monkeypatch):
    monkeypatch.setattr("meshnet.linux.flow_cache.ports.MAX_PORTS", 2)
    namespace, names = site.box(), ("first", "second", "third")
    veths = (f"link add {name} master br0 type veth" for name in names)
    namespace.ip("link add br0 type bridge", *veths)
    (program := Assembler()).exit(-1)  # TCX_NEXT

    def count_programs():
        with syscall.Loader() as loader:
            fd = loader.load_program(syscall.SCHED_CLS, program.assemble())
            ports = Ports("first", {hook: [fd] for hook in syscall.Hook}, None, None)
            loader.callback(ports.close)
            ports.update()
            indexes = (links.find_link(name).index for name in names)
            return [syscall.count_programs(each, syscall.Hook.INGRESS) for each in indexes]

    assert in_namespace(namespace, count_programs) == [1, 1, 0]


class TestUnavailable:
    WITHOUT_BPF = ("setpriv", "--bounding-set=-bpf,-sys_admin", "--inh-caps=-bpf,-sys_admin")

    def test_auto_works_without_the_cache_and_says_why(self, site):
        host = site.host(1, *AUTO, release=self.WITHOUT_BPF)
        with Connection(host.attach(site.box()), host.attach(site.box()), "tcp") as connection:
            connection.exchange()
        status = host.report()["flow_cache"]
        assert (status["active"], status["hits"]) == (False, 0)
        assert "CAP_BPF" in status["reason"]
        assert status["reason"] in " ".join(host.run_cli("status", "-v").stdout.split())

    def test_on_is_refused(self, site):
        with pytest.raises(AssertionError, match=r"no flow cache: .*CAP_BPF"):
            site.host(1, *AUTO, "--flow-cache", "on", release=self.WITHOUT_BPF)

    def test_off_attaches_nothing(self, site):
        host = site.host(1, *AUTO, "--flow-cache", "off")
        index = find_port(host, attach_labelled(host, site.box())).index
        time.sleep(0.3)
        hook = syscall.Hook.INGRESS
        assert not in_namespace(host.namespace, lambda: syscall.count_programs(index, hook))
        assert not host.report()["flow_cache"]["active"]


class TestTunnelShortcut:
    @pytest.fixture(scope="class")
    @classmethod
    def lab(cls, tmp_path_factory):
        with Site(tmp_path_factory.mktemp("s"), 2) as site:
            yield build_lab(site, "vxlan", "--tunnel-shortcut")

    @pytest.fixture(params=["tcp", "udp"])
    def flow(self, lab, request):
        with Connection(lab.client, lab.far, request.param) as connection:
            yield connection.warm_up(*lab.hosts, name="shortcut_hits")

    def test_udp_stays_in_order_across_renewals(self, lab):
        # A NAPI poll ends after 64 packets, and so within the batch at its second hop.
        check_udp_order(lab, lab.far, lab.two, 50)

    @pytest.mark.parametrize("offloads", ["off", "on"])
    @pytest.mark.parametrize("containers", ["off", "on"])
    def test_data_is_intact(self, lab, containers, offloads):
        set_offloads([(host.namespace, "eth0") for host in lab.hosts], offloads)
        set_offloads([(box, "ethmesh") for box in (lab.client, lab.far)], containers)
        check_all_paths(lab, ["far"], "shortcut_hits")

    def test_vxlan_device_accepts_the_encapsulation(self, lab, flow):
        # The shortcut cannot deliver to a port with a qdisc.
        run_tc(lab.two, f"qdisc add dev {lab.far.port} root pfifo")
        try:
            flow.warm_up(lab.one, name="shortcut_hits")
        finally:
            run_tc(lab.two, f"qdisc del dev {lab.far.port} root")

    def test_input_rule_stops_a_flow(self, lab, flow):
        with foreign_rule(lab.two, "udp dport 6784 drop", "input"):
            assert not flow.is_delivered()
        wait_for_data_path(lab.hosts, "vxlan")

    @pytest.mark.parametrize("direction", ["out", "in"])
    def test_ipsec_policy_stops_a_flow(self, lab, flow, direction):
        host = lab.one if direction == "out" else lab.two
        policy = f"dst {lab.site.underlay.ipv4(2)} proto udp dport 6784 dir {direction}"
        host.namespace.ip(f"xfrm policy add {policy} action block")
        try:
            assert not flow.is_delivered()
        finally:
            host.namespace.ip(f"xfrm policy del {policy}")
        wait_for_data_path(lab.hosts, "vxlan")
