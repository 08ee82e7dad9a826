"""IGMP and MLD snooping with the kernel's own hosts and querier, and with real daemons."""

import contextlib
import itertools
import shutil
import socket
import time
from pathlib import Path

import pytest

from meshnet.cli.lab.hosts import terminate
from meshnet.cli.lab.mesh import LabMesh
from meshnet.core.multicast.packets import QUERIER_MAC, Kind, build_queries, parse_control
from netns.fixtures.attaching import AUTO
from netns.fixtures.containers import BRIDGE, container
from netns.fixtures.forged_frames import INTERFACE
from netns.fixtures.multicast import (
    TIMEOUT_S,
    check_stream,
    open_sender,
    read_table,
    subscribe,
    wait_for_delivery,
    wait_for_peers,
)
from netns.fixtures.policies import attach_labelled, post_policy
from netns.fixtures.tools import (
    Capture,
    get_drops,
    mac_address,
    meshnet,
    parse_json_output,
    pings,
    raw_socket,
    set_sysctls,
    stop_node,
    wait_until,
)
from support.limits import report_measurement
from support.matrix import deep_only, sample
from support.multicast import GROUPS

BRIDGED = ("--bridge", BRIDGE)
NUMBERS = itertools.count(100)


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


def start_mesh(stack, count, **settings):
    mesh = stack.enter_context(LabMesh(count, **{"options": BRIDGED, **settings}))
    mesh.wait_full_mesh(60)
    return mesh


def add_box(stack, host, igmp_version=3):
    box = stack.enter_context(container(host.namespace, next(NUMBERS))).namespace
    if igmp_version < 3:
        set_sysctls(
            box,
            f"net.ipv4.conf.eth0.force_igmp_version={igmp_version}",
            "net.ipv6.conf.eth0.force_mld_version=1",
        )
    return box


def count_large_packets(capture):
    """Count the UDP packets that could contain a datagram of `check_stream`.

    The underlay is dual-stack, and a session may use either IP version.
    """
    large = (frame for frame in capture.frames() if len(frame) > 1200)
    protocols = [frame[20 if frame[12:14] == b"\x86\xdd" else 23] for frame in large]
    return protocols.count(socket.IPPROTO_UDP)


@deep_only
@pytest.mark.timed
def test_of_ten_hosts_only_the_subscriber_receives_the_stream(stack):
    source, viewer, *others = start_mesh(stack, 10, options=()).hosts
    wait_for_peers(source, "flooded")
    captures = [stack.enter_context(Capture(h.namespace, "eth0")) for h in (viewer, *others)]
    for group in GROUPS:
        sender = stack.enter_context(open_sender(source.namespace, "mesh0", group))
        started = time.monotonic()
        receiver = stack.enter_context(subscribe(viewer.namespace, "mesh0", group))
        wait_for_delivery(sender, receiver)
        report_measurement(f"join of {group} in seconds", time.monotonic() - started, 1.0)
        check_stream(sender, receiver, count=12_000)  # More than the flood limit's burst.
    at_viewer, *at_others = map(count_large_packets, captures)
    assert at_viewer > 0
    assert at_others == [0] * 8
    # The volume also reveals a stream that travels in fragments or over TCP.
    at_viewer, *at_others = (sum(map(len, capture.frames())) for capture in captures)
    assert at_viewer > len(GROUPS) * 12_000 * 1200
    assert max(at_others) < at_viewer / 50
    assert not any(get_drops(host).get("storm") for host in (source, viewer))
    rows = parse_json_output(
        meshnet("multicast", "--json", "--api", source.api, "--host", viewer.nickname)
    )["groups"]
    own = [mac_address(viewer.namespace, "mesh0").hex(":")]
    assert [(row["group"], row["local_macs"]) for row in rows] == [(g, own) for g in GROUPS]
    lines = meshnet("multicast", "--api", source.api).stdout.splitlines()
    assert [line.split()[::2] for line in lines[1:]] == [[g, viewer.nickname] for g in GROUPS]


@pytest.mark.parametrize("version", sample([2, 3, 1], 1))
def test_members_of_each_version_join_answer_queries_and_leave(bridged, stack, version):
    one, two, three = bridged.hosts
    groups = f"239.0.0.{version}", f"ff15::{version}"
    boxes = [add_box(stack, host, version) for host in (two, two, three)]
    members = {g: [stack.enter_context(subscribe(b, "eth0", g)) for b in boxes] for g in groups}
    for group in groups:
        wait_for_peers(one, group, two, three)
    if version > 1:  # IGMPv1 has no leave.
        for _, *leaving in members.values():
            for member in leaving:
                member.close()
        for group in groups:
            wait_for_peers(one, group, two)
    for group in groups:
        with open_sender(one.namespace, BRIDGE, group) as sender:
            check_stream(sender, members[group][0])


@pytest.mark.parametrize(
    "settings",
    sample(
        [
            {"fastpath": "vxlan"},
            {"topology": "line", "options": (*BRIDGED, "--workers", "2")},
            {"topology": "line"},
            {"fastpath": "ovs"},
            {"options": (*BRIDGED, "--offload", "off")},
        ],
        2,
    ),
    ids=str,
)
def test_every_data_path_delivers_each_datagram_once(stack, settings):
    mesh = start_mesh(stack, 3, **settings)
    if "fastpath" in settings:
        mesh.wait_fast_paths(TIMEOUT_S)
    source, *boxes = (add_box(stack, host) for host in mesh.hosts)
    for group in GROUPS:
        receivers = [stack.enter_context(subscribe(box, "eth0", group)) for box in boxes]
        wait_for_peers(mesh.hosts[0], group, *mesh.hosts[1:])
        with open_sender(source, "eth0", group) as sender:
            wait_for_delivery(sender, *receivers)
            # Open vSwitch in user space reads the underlay through a small socket buffer.
            check_stream(sender, *receivers, burst_size=20)


def test_a_node_learns_the_groups_that_were_joined_while_it_was_down(stack):
    """The host's firewall drops queries, and the container validates source addresses."""
    mesh = start_mesh(stack, 2)
    one, two = mesh.hosts
    box = add_box(stack, two)
    set_sysctls(box, "net.ipv4.conf.all.rp_filter=1")
    two.namespace.nft(
        "table inet closed { chain input { type filter hook input priority 0; "
        f'iifname "{BRIDGE}" meta l4proto {{ 2, 58 }} drop; }}; }}'
    )
    stop_node(two)
    host_groups = "239.2.2.2", "ff15::2"
    for group, host_group in zip(GROUPS, host_groups, strict=True):
        stack.enter_context(subscribe(box, "eth0", group))
        stack.enter_context(subscribe(two.namespace, BRIDGE, host_group))
    time.sleep(3)  # Linux repeats its reports for 1 s, also after duplicate address detection.
    mesh.start_node(two)
    for group in (*GROUPS, *host_groups):
        wait_for_peers(one, group, two)
    wait_for_peers(one, "flooded")


@pytest.mark.parametrize("group", GROUPS)
def test_a_subscriber_on_the_host_keeps_the_bridge_across_a_restart(stack, group):
    mesh = start_mesh(stack, 2)
    one, two = mesh.hosts
    set_sysctls(two.namespace, "net.ipv6.conf.all.forwarding=1")
    with subscribe(two.namespace, BRIDGE, group) as receiver:
        stop_node(two)
        assert BRIDGE in two.namespace.run("nft", "list", "ruleset").stdout
        mesh.start_node(two)
        mesh.wait_full_mesh(60)
        with open_sender(one.namespace, BRIDGE, group) as sender:
            wait_for_delivery(sender, receiver)
    with subscribe(two.namespace, BRIDGE, "ff05::c" if ":" in group else "239.255.255.250"):
        stop_node(two)  # SSDP daemons join on every interface.
    assert BRIDGE not in two.namespace.run("ip", "link").stdout
    assert BRIDGE not in two.namespace.run("nft", "list", "ruleset").stdout


def test_reset_names_the_bridge_that_only_a_subscriber_uses(stack):
    host = start_mesh(stack, 2).hosts[1]
    with subscribe(host.namespace, BRIDGE, GROUPS[0]):
        assert BRIDGE in meshnet("reset", "--force", "--api", host.api).stdout
        host.node.wait(30)
        assert BRIDGE not in host.namespace.run("ip", "link").stdout


def test_another_querier_stays_elected_and_gets_reports_and_every_group(stack):
    one, two, three = start_mesh(stack, 3).hosts
    router, box = add_box(stack, two), add_box(stack, three, igmp_version=2)
    three.namespace.ip(f"link set {BRIDGE} type bridge mcast_snooping 1")
    router.ip(
        "link add br0 type bridge mcast_querier 1 mcast_query_interval 100 "
        "mcast_startup_query_interval 100 mcast_query_response_interval 20",
        "link set eth0 master br0",
        "link set br0 up",
    )
    wait_for_peers(one, "routers", two)
    assert "mcast_router 2" in three.namespace.run("ip", "-d", "link", "show", "mesh0").stdout
    for group in GROUPS:
        stack.enter_context(subscribe(box, "eth0", group))
        wait_for_peers(one, group, three)
        wait_until(lambda g=group: g in router.run("bridge", "mdb").stdout, TIMEOUT_S, "a report")
    with Capture(router, "eth0") as capture, open_sender(one.namespace, BRIDGE, "239.9.9.9") as udp:
        udp.send(b"no subscriber")
        wait_until(lambda: capture.has(b"no subscriber"), TIMEOUT_S, "the datagram")
    member = stack.enter_context(subscribe(one.namespace, BRIDGE, "239.8.8.8"))
    wait_for_delivery(stack.enter_context(open_sender(box, "eth0", "239.8.8.8")), member)
    with raw_socket(two.namespace, BRIDGE) as raw:
        for query in build_queries():  # A node sends these until it knows of the querier.
            raw.send(query)
    with Capture(box, "eth0") as capture:

        def list_queried_families():
            foreign = (frame for frame in capture.frames() if frame[6:12] != QUERIER_MAC)
            return {f[12:14] for f in foreign if (m := parse_control(f)) and m.kind is Kind.QUERY}

        wait_until(lambda: len(list_queried_families()) == 2, TIMEOUT_S, "further queries")


def test_an_egress_policy_does_not_hide_a_subscriber(site):
    host = site.host(1, *AUTO)
    box = attach_labelled(host, site.box(), service="db")
    post_policy(host, '[db]\nselect = "service=db"\nconnect = []\n')
    with subscribe(box, INTERFACE, GROUPS[0]), subscribe(box, INTERFACE, GROUPS[1]):
        wait_until(lambda: read_table(host).keys() >= set(GROUPS), TIMEOUT_S, "both groups")


@deep_only
@pytest.mark.timeout(300)
def test_a_killed_container_expires_and_a_live_one_does_not(bridged, stack):
    one, two, three = bridged.hosts
    live, killed = add_box(stack, two), add_box(stack, three)
    for box, group in itertools.product((live, killed), GROUPS):
        stack.enter_context(subscribe(box, "eth0", group))
    for group in GROUPS:
        wait_for_peers(one, group, two, three)
    killed.ip("link delete eth0")
    time.sleep(130)
    assert [read_table(one)[group] for group in GROUPS] == [[two.nickname]] * 2


@pytest.mark.skipif(not shutil.which("avahi-daemon"), reason="not on this machine: Avahi")
@pytest.mark.parametrize("disabled", sample(["ipv6", "ipv4"], 1))
def test_avahi_resolves_a_name_on_another_host(bridged, stack, tmp_path, disabled):
    # Each daemon gets a private /run, and the account that its package would have created.
    (tmp_path / "passwd").write_text("avahi:x:0:0::/:/bin/false\n")
    (tmp_path / "group").write_text("avahi:x:0:\n")
    for host in bridged.hosts[:2]:
        box = stack.enter_context(container(host.namespace, next(NUMBERS)))
        (config := tmp_path / host.nickname).write_text(
            f"[server]\nhost-name=box{host.number}\nenable-dbus=no\nuse-{disabled}=no\n"
            "[wide-area]\nenable-wide-area=no\n[publish]\npublish-a-on-ipv6=yes\n"
        )
        script = (
            f"mount -t tmpfs none /run && mount --bind {tmp_path}/passwd /etc/passwd && "
            f"mount --bind {tmp_path}/group /etc/group && "
            f"exec avahi-daemon -f {config} --no-drop-root --no-chroot --no-rlimits"
        )
        daemon = box.namespace.start("unshare", "--mount", "sh", "-c", script)
        stack.callback(terminate, [daemon])
        if host.number == 1:
            resolver = daemon

    def resolve():
        assert resolver.poll() is None
        process = Path(f"/proc/{resolver.pid}")
        if (process / "comm").read_text().strip() != "avahi-daemon":
            return False  # Its /run may still be the machine's.
        with socket.socket(socket.AF_UNIX) as client, contextlib.suppress(OSError):
            client.connect(f"{process}/root/run/avahi-daemon/socket")
            client.sendall(b"RESOLVE-HOSTNAME-IPV4 box2.local\n")
            return box.ipv4 in client.recv(999).decode().split()

    wait_until(resolve, TIMEOUT_S, "the other container's address")


@pytest.mark.skipif(not shutil.which("keepalived"), reason="not on this machine: keepalived")
@pytest.mark.parametrize("group", sample(["224.0.0.18", "239.0.1.18"], 1))
def test_keepalived_elects_one_master_and_fails_over(bridged, stack, tmp_path, group):
    address = f"10.32.0.{next(NUMBERS)}"

    def start_keepalived(box, priority):
        (config := tmp_path / f"{priority}.conf").write_text(
            f"global_defs {{\n vrrp_version 3\n vrrp_mcast_group4 {group}\n}}\n"
            f"vrrp_instance web {{\n interface eth0\n virtual_router_id 7\n priority {priority}\n"
            f" advert_int 0.1\n virtual_ipaddress {{\n  {address}/24\n }}\n}}\n"
        )
        files = f"--use-file={config}", f"--pid={config}.pid", f"--vrrp_pid={config}.vrrp"
        process = box.start("keepalived", "--dont-fork", "--vrrp", *files)
        stack.callback(terminate, [process])
        return process

    def wait_for_master(master):
        def list_masters():
            return [box for box in (primary, backup) if address in box.run("ip", "addr").stdout]

        wait_until(lambda: list_masters() == [master], TIMEOUT_S, "one master")
        wait_until(lambda: pings(bridged.hosts[2].namespace, address), TIMEOUT_S, "a reply")

    primary, backup = (add_box(stack, host) for host in bridged.hosts[:2])
    start_keepalived(backup, 100)
    wait_for_master(backup)
    process = start_keepalived(primary, 200)
    wait_for_master(primary)  # The backup yields only if it receives advertisements.
    terminate([process])
    wait_for_master(backup)
