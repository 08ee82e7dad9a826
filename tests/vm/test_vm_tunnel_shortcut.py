"""The tunnel shortcut over emulated NICs, whose drivers segment, coalesce and checksum packets."""

import json
import os
import socket
import struct
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshnet.cli.lab.hosts import UNDERLAY_IPV4, Underlay
from netns.fixtures.attaching import Site
from netns.fixtures.balancing import create_service, list_addresses, start_hosts
from netns.fixtures.cached import POLICY, SERVER_PORT, Connection
from netns.fixtures.fast_path import VXLAN_PORT, split_ip_frame
from netns.fixtures.policies import attach_labelled, post_policy, wait_for_data_path, wait_in_force
from netns.fixtures.tools import Capture, assert_succeeds, get_mtu, wait_until_running
from support.flow_cache import read_counter
from support.inner_frames import reference_sum
from support.matrix import deep_only
from vm.checks import assert_no_kernel_warning

pytestmark = deep_only

DRIVERS = {"virtio-net-pci": "virtio_net", "e1000": "e1000"}
NIC_MODELS = tuple(DRIVERS)
OFFLOADS = (
    *("tx-checksumming", "scatter-gather", "tcp-segmentation-offload"),
    *("generic-segmentation-offload", "generic-receive-offload"),
)
_BULK_BYTES = 2**19


def replace_underlay(site, driver):
    """Replace each host's veth with one of the two NICs that have this driver."""
    subprocess.run(["modprobe", driver], check=True)
    links = Path("/sys/class/net").glob("*/device/driver")
    names = [each.parts[-3] for each in links if each.resolve().name == driver]
    for number, (host, name) in enumerate(zip(site.underlay.hosts, names, strict=True), 1):
        host.ip("link del eth0")
        subprocess.run(f"ip link set {name} netns {host.pid} name eth0".split(), check=True)
        address = f"{Underlay.ipv4(number)}/{UNDERLAY_IPV4.prefixlen}"
        host.ip(f"addr add {address} dev eth0", "link set eth0 up")
        wait_until_running(host, "eth0")


@pytest.fixture(scope="module", params=DRIVERS.values())
def lab(kernel, request, tmp_path_factory):
    with Site(tmp_path_factory.mktemp("s"), 2) as site:
        replace_underlay(site, request.param)
        one, two = hosts = start_hosts(site, 2, "vxlan", "--tunnel-shortcut")
        client = attach_labelled(one, site.box(), tier="client")
        server = attach_labelled(two, site.box(), tier="server")
        post_policy(one, POLICY)
        wait_in_force(hosts)
        vips = create_service(hosts, "vip", "tier=server")
        yield SimpleNamespace(hosts=hosts, client=client, server=server, vips=vips)


def set_offloads(host, state):
    """Switch a NIC's offloads. Those for receiving are missing or fixed on some NICs."""
    for names in (("rx",), ("rx-gro-hw",), ("tx", "sg", "tso", "gso", "gro")):
        host.namespace.run("ethtool", "-K", "eth0", *(w for name in names for w in (name, state)))
    [found] = json.loads(assert_succeeds(host.namespace.run("ethtool", "--json", "-k", "eth0")))
    assert [name for name in OFFLOADS if found[name]["active"] != (state == "on")] == []
    wait_until_running(host.namespace, "eth0")


def transfer(sender, receiver):
    data = os.urandom(_BULK_BYTES)
    with ThreadPoolExecutor(1) as pool, receiver.makefile("rb") as stream:
        sending = pool.submit(sender.sendall, data)
        is_intact = stream.read(len(data)) == data
        sending.result()
    assert is_intact


def list_shortcut_frames(capture, sender_number):
    """Return a host's tunnel packets with the shortcut's IP ID. A VXLAN device's is random."""
    source = socket.inet_aton(Underlay.ipv4(sender_number))
    frames = []
    for frame in capture.frames():
        protocol, udp = split_ip_frame(frame)
        # The shortcut writes 0, which GSO increments for each segment.
        has_low_id = int.from_bytes(frame[18:20]) < 64
        if has_low_id and (protocol, frame[26:30]) == (socket.IPPROTO_UDP, source):
            frames += [frame] * (struct.unpack_from(">2xH2xH", udp) == (VXLAN_PORT, 0))
    return frames


def assert_well_formed(frame):
    """Assert that the outer lengths and checksum are valid, and the inner transport checksum."""
    assert len(frame) <= 1514
    assert struct.unpack_from(">16xH20xH", frame) == (len(frame) - 14, len(frame) - 34)
    assert reference_sum(frame[14:34]) == 0xFFFF, frame[:128].hex()
    protocol, segment = split_ip_frame(inner := frame[50:])
    addresses = inner[26:34] if inner[12:14] == b"\x08\x00" else inner[22:54]
    data = addresses + struct.pack(">HH", protocol, len(segment)) + segment
    # The sum of 16-bit words equals the whole number modulo 0xffff (RFC 1071).
    assert int.from_bytes(data + bytes(len(data) % 2)) % 0xFFFF == 0, frame[:128].hex()


def count_checksum_errors(box):
    lines = box.run("nstat", "-asz", "*InCsumErrors").stdout.splitlines()[1:]
    assert lines
    return sum(int(line.split()[1]) for line in lines)


# A host without offloads captures the frames as they were on the wire.
@pytest.mark.parametrize("offloads", [("on", "on"), ("on", "off"), ("off", "off")], ids="-".join)
def test_data_is_intact_and_packets_are_well_formed(lab, offloads):
    for host, state in zip(lab.hosts, offloads, strict=True):
        set_offloads(host, state)
    wait_for_data_path(lab.hosts, "vxlan")
    ipv4, ipv6 = ((each, SERVER_PORT) for each in list_addresses(lab.server))
    vip4, vip6 = ((each, 80) for each in lab.vips)
    mtu = get_mtu(lab.client, "ethmesh")

    def check(connection, send):
        connection.warm_up(*lab.hosts, name="shortcut_hits", size=100)
        before = [read_counter(host, "shortcut_hits") for host in lab.hosts]
        send()
        for host, count in zip(lab.hosts, before, strict=True):
            assert read_counter(host, "shortcut_hits") > count

    with Capture(lab.hosts[1].namespace, "eth0") as capture:
        for target in (vip4, ipv6):
            with Connection(lab.client, lab.server, "tcp", *target) as tcp:
                check(tcp, lambda: transfer(tcp.near, tcp.far))
                check(tcp, lambda: transfer(tcp.far, tcp.near))
                check(tcp, lambda: tcp.exchange(size=1))
        for target, header_bytes in ((ipv4, 28), (vip6, 48)):
            with Connection(lab.client, lab.server, "udp", *target) as udp:
                for size in (9, mtu - header_bytes):
                    check(udp, lambda size=size: udp.exchange(size=size))
        frames = list_shortcut_frames(capture, 1)
    assert sum(map(len, frames)) > _BULK_BYTES
    if offloads[1] == "off":
        for frame in frames:
            assert_well_formed(frame)
    else:
        assert max(map(len, frames)) > 1514, "GRO has coalesced no tunnel packets"
    assert [count_checksum_errors(box) for box in (lab.client, lab.server)] == [0, 0]
    assert_no_kernel_warning()
