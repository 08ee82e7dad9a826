"""A pinned MAC address stays with its peer, and a broadcast cannot carry its unicast IP."""

from ipaddress import ip_address

import pytest

from meshnet.core.switch.switch import MAC_AGE_S, SWEEP_INTERVAL_S
from meshnet.errors import DropReason
from meshnet.wire.packets import build_ip_packet
from support.samples import BROADCAST, ethernet, mac
from support.sparse import build_sparse_mesh, line, wait_for_convergence

PINNED, CLIENT, UNKNOWN = mac(101), mac(102), mac(103)
TRIANGLE = [(0, 1), (0, 2), (1, 2)]


def pin(hosts, holder):
    for host in hosts:
        host.engine.pin_macs({PINNED: holder and holder.name})
        host.drain()
    hosts[0].cluster.run_for(1.0)


def list_receivers(hosts, sender, frame):
    for host in hosts:
        host.frames.clear()
    sender.send(frame)
    sender.cluster.run_for(2.0)
    return [host for host in hosts if frame in host.frames]


def build_ip_frame(to, destination, tags=b""):
    source = "fd00::5" if ":" in destination else "10.32.0.5"
    packet = build_ip_packet(
        *(ip_address(each).packed for each in (source, destination)), 17, bytes(30), ttl=64
    )
    return to + PINNED + tags + (b"\x86\xdd" if ":" in destination else b"\x08\x00") + packet


def test_announcement_moves_an_address_only_while_it_is_not_pinned():
    receiver, holder, liar = hosts = wait_for_convergence(build_sparse_mesh(TRIANGLE, 3))
    pin([receiver, holder], holder)
    assert list_receivers(hosts, liar, ethernet(BROADCAST, PINNED)) == []
    assert list_receivers(hosts, receiver, ethernet(PINNED, CLIENT)) == [holder]
    assert list_receivers(hosts, holder, ethernet(CLIENT, PINNED)) == [receiver]
    pin([receiver, holder], None)
    assert list_receivers(hosts, liar, ethernet(BROADCAST, PINNED)) == [receiver, holder]
    assert list_receivers(hosts, receiver, ethernet(PINNED, CLIENT)) == [liar]


def test_frames_for_an_unreachable_holder_are_not_flooded():
    receiver, holder, _ = hosts = wait_for_convergence(build_sparse_mesh(TRIANGLE, 3))
    pin([receiver], holder)
    holder.crash()
    for _ in range(20):
        assert list_receivers(hosts, receiver, ethernet(PINNED, CLIENT)) == []


def test_holder_reclaims_and_keeps_its_idle_address_for_peers_that_do_not_pin():
    old, holder, liar = hosts = wait_for_convergence(build_sparse_mesh(TRIANGLE, 3))
    pin([holder], holder)
    liar.send(ethernet(BROADCAST, PINNED))
    for duration_s in (SWEEP_INTERVAL_S + 5, MAC_AGE_S + SWEEP_INTERVAL_S):
        old.cluster.run_for(duration_s)
        assert list_receivers(hosts, old, ethernet(PINNED, CLIENT)) == [holder]


@pytest.mark.parametrize(
    ("frame", "is_delivered"),
    [
        (ethernet(BROADCAST, PINNED), True),
        (build_ip_frame(BROADCAST, "255.255.255.255"), True),
        (build_ip_frame(BROADCAST, "10.47.255.255"), True),
        (build_ip_frame(BROADCAST, "10.32.0.7"), True),
        (build_ip_frame(bytes.fromhex("01005e0000fb"), "224.0.0.251"), True),
        (build_ip_frame(bytes.fromhex("333300000001"), "ff02::1"), True),
        (build_ip_frame(UNKNOWN, "10.32.0.7"), False),
        (build_ip_frame(BROADCAST, "10.32.0.9"), False),
        (build_ip_frame(BROADCAST, "10.32.1.3"), False),
        (build_ip_frame(BROADCAST, "10.32.0.9", bytes.fromhex("81000000")), False),
        (build_ip_frame(BROADCAST, "fd00::9"), False),
    ],
    ids=lambda value: "" if isinstance(value, bytes) else None,
)
def test_relayed_broadcast_carries_no_unicast_ip_from_a_pinned_address(frame, is_delivered):
    holder, *relays, receiver = hosts = wait_for_convergence(build_sparse_mesh(line(5), 5))
    pin([receiver], holder)
    assert list_receivers(hosts, holder, frame) == relays + [receiver] * is_delivered
    assert receiver.engine.counters.drops[DropReason.SOURCE_GUARD] == (not is_delivered)
