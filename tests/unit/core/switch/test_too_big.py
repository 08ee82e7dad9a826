"""Oversized packets are fragmented or rejected with a rate-limited ICMP error."""

import struct

import pytest

from meshnet.core.switch.switch import Switch, Verdict
from meshnet.core.switch.too_big import (
    ICMP_INTERVAL_S,
    MAX_BURST,
    MAX_ICMP_PER_S,
    MAX_TRACKED_PAIRS,
    MtuEnforcer,
    MtuOutcome,
)
from meshnet.errors import DropReason
from meshnet.wire.offload.segmentation import TCP
from meshnet.wire.packets import internet_checksum
from support.inner_frames import FROM, TO, super_frame
from support.samples import ALICE, BROADCAST

MTU = 1376


def oversized_frame(*, ipv6: bool = False, vlan: bool = False) -> bytes:
    return super_frame(bytes(1400), ipv6=ipv6, vlan=vlan, protocol=TCP) + bytes(1400)


def patch_ipv4_header(frame: bytes, at: int, value: bytes) -> bytes:
    """Patch the frame's IPv4 header and recompute its checksum."""
    header = bytearray(frame[14:34])
    header[at : at + len(value)] = value
    header[10:12] = bytes(2)
    header[10:12] = internet_checksum(header).to_bytes(2, "big")
    return frame[:14] + bytes(header) + frame[34:]


@pytest.mark.parametrize("vlan", [False, True], ids=["untagged", "vlan"])
def test_ipv4_sender_gets_an_icmp_error_from_the_destination_address(vlan: bool) -> None:
    frame = oversized_frame(vlan=vlan)
    reply = MtuEnforcer(MTU).enforce(frame, 0.0).reply
    assert reply is not None
    at = 18 if vlan else 14
    assert reply[:12] == FROM + TO
    assert reply[12:at] == frame[12:at]
    packet = reply[at:]
    assert (packet[12:16], packet[16:20]) == (frame[at + 16 : at + 20], frame[at + 12 : at + 16])
    assert internet_checksum(packet[:20]) == 0
    assert internet_checksum(packet[20:]) == 0
    assert struct.unpack_from(">BB2x2xH", packet, 20) == (3, 4, MTU)
    assert len(packet) == 576
    assert packet[28:] == frame[at : at + 548], "the quoted packet identifies the connection"


def test_icmpv6_error_quotes_as_much_of_the_packet_as_fits() -> None:
    frame = oversized_frame(ipv6=True)
    reply = MtuEnforcer(MTU).enforce(frame, 0.0).reply
    assert reply is not None
    packet = reply[14:]
    assert len(packet) == 1280
    size = len(packet) - 40
    pseudo = packet[8:40] + struct.pack(">II", size, 58)
    assert internet_checksum(pseudo + packet[40:]) == 0
    assert struct.unpack_from(">BB2xI", packet, 40) == (2, 0, MTU)


def test_icmp_errors_are_rate_limited_per_host_pair() -> None:
    enforcer, frame = MtuEnforcer(MTU), oversized_frame()
    replies = [enforcer.enforce(frame, number / 1000).reply for number in range(1000)]
    assert sum(reply is not None for reply in replies) == round(1.0 / ICMP_INTERVAL_S)


def test_busy_sender_does_not_suppress_errors_for_others() -> None:
    enforcer, chatty = MtuEnforcer(MTU), oversized_frame()
    quiet = patch_ipv4_header(chatty, 15, b"\x77")
    replies = [enforcer.enforce(chatty, number / 1000).reply for number in range(1000)]
    assert sum(map(bool, replies)) == 10
    assert enforcer.enforce(quiet, 0.9995).reply is not None


@pytest.mark.slow
def test_icmp_errors_are_rate_limited_globally() -> None:
    enforcer, frame = MtuEnforcer(MTU), oversized_frame()
    invented = [patch_ipv4_header(frame, 14, number.to_bytes(2, "big")) for number in range(10_000)]
    replies = [
        enforcer.enforce(each, number / 10_000).reply for number, each in enumerate(invented)
    ]
    assert sum(map(bool, replies)) <= MAX_ICMP_PER_S + MAX_BURST + 1
    for number, each in enumerate(invented):
        enforcer.enforce(each, 10.0 + number)
    assert len(enforcer._replied_at) == MAX_TRACKED_PAIRS


def test_no_icmp_error_for_errors_invalid_packets_or_non_unicast_addresses() -> None:
    frame, frame6 = oversized_frame(), oversized_frame(ipv6=True)
    error = patch_ipv4_header(frame, 9, b"\x01")
    error6 = frame6[:20] + bytes((58,)) + frame6[21:]
    for ignored in (
        frame[:12] + b"\x88\xb5" + bytes(1500),
        error[:34] + b"\x03" + error[35:],
        patch_ipv4_header(frame, 6, b"\x40\x10"),
        patch_ipv4_header(frame, 12, bytes(4)),
        patch_ipv4_header(frame, 12, b"\xe0"),
        patch_ipv4_header(frame, 16, b"\xff\xff\xff\xff"),
        error6[:54] + b"\x02" + error6[55:],
        frame6[:22] + bytes(16) + frame6[38:],
        frame6[:22] + b"\xff" + frame6[23:],
        frame[:24] + bytes(2) + frame[26:],
        frame[:-1],
        frame[:14],
    ):
        assert MtuEnforcer(MTU).enforce(ignored, 0.0) == MtuOutcome(drop=DropReason.OVERSIZED_FRAME)


def test_error_for_ipv6_multicast_uses_a_derived_unicast_source() -> None:
    group, packet = bytes.fromhex("ff02") + bytes(13) + b"\x07", oversized_frame(ipv6=True)[14:]
    frame = bytes.fromhex("333300000007") + FROM + b"\x86\xdd" + packet[:24] + group + packet[40:]
    reply = MtuEnforcer(MTU).enforce(frame, 0.0).reply
    assert reply is not None
    assert reply[:6] == FROM
    assert reply[6:12] == bytes.fromhex("323300000007"), "a group address is not a valid source"
    assert reply[22:38] == bytes.fromhex("fe80000000000000 3033 00ff fe00 0007")
    assert reply[38:54] == packet[8:24]
    pseudo = reply[22:54] + struct.pack(">II", len(reply) - 54, 58)
    assert internet_checksum(pseudo + reply[54:]) == 0


TAG, SERVICE_TAG = b"\x81\x00\x00\x05", b"\x88\xa8\x00\x06"
PPPOE = b"\x88\x64\x11\x00\x00\x09"


@pytest.mark.parametrize("ipv6", [False, True], ids=["v4", "v6"])
@pytest.mark.parametrize(
    "before",
    [b"", TAG, SERVICE_TAG, SERVICE_TAG + TAG, TAG * 3, PPPOE, TAG + PPPOE],
    ids=["none", "tag", "service tag", "both", "three", "PPPoE", "PPPoE in a tag"],
)
def test_reported_mtu_accounts_for_link_layer_headers(before: bytes, ipv6: bool) -> None:
    def encapsulate(packet: bytes) -> bytes:
        if before.endswith(PPPOE):
            kind = b"\x00\x57" if ipv6 else b"\x00\x21"
            return TO + FROM + before + struct.pack(">H", 2 + len(packet)) + kind + packet
        return TO + FROM + before + (b"\x86\xdd" if ipv6 else b"\x08\x00") + packet

    packet = oversized_frame(ipv6=ipv6)[14:]
    reply = MtuEnforcer(MTU).enforce(encapsulate(packet), 0.0).reply
    assert reply is not None
    error = reply[len(encapsulate(b"")) :]
    assert reply == FROM + TO + encapsulate(error)[12:]
    (mtu,) = struct.unpack_from(">I", error, 44) if ipv6 else struct.unpack_from(">H", error, 26)
    assert mtu == MTU - max(0, len(encapsulate(b"")) - 18)
    shorter = super_frame(bytes(mtu - (len(packet) - 1400)), ipv6=ipv6, protocol=TCP)
    passing = encapsulate(shorter[14:] + bytes(mtu - (len(packet) - 1400)))
    assert Switch(MTU).from_local(passing, 0.0) is Verdict.FLOOD
    if ipv6:
        return
    # Without DF, the packet is forwarded as IP fragments.
    outcome = MtuEnforcer(MTU).enforce(
        encapsulate(patch_ipv4_header(bytes(14) + packet, 6, bytes(2))[14:]), 0.0
    )
    assert outcome.drop is None
    assert len(outcome.frames) == 2
    for frame in outcome.frames:
        assert Switch(MTU).from_local(frame, 0.0) is Verdict.FLOOD
        assert frame == encapsulate(frame[len(encapsulate(b"")) :])


def test_minimum_ipv6_mtu_is_always_forwarded() -> None:
    frame = TO + FROM + SERVICE_TAG + TAG + oversized_frame(ipv6=True)[12:]
    reply = MtuEnforcer(1280).enforce(frame, 0.0).reply
    assert reply is not None
    assert struct.unpack_from(">I", reply, 22 + 44) == (1280,)
    assert Switch(1280).from_local(frame[: 22 + 1280], 0.0) is Verdict.FLOOD
    assert Switch(1280).from_peer(frame[: 22 + 1280], ALICE.name, 0.0) is Verdict.FLOOD
    assert Switch(1280).from_local(frame[: 22 + 1281], 0.0) is Verdict.OVERSIZED


def test_trailing_padding_does_not_make_a_packet_oversized() -> None:
    packet = super_frame(b"", protocol=TCP)
    assert MtuEnforcer(MTU).enforce(packet + bytes(1500), 0.0).frames == [packet]


def test_multicast_packet_is_fragmented_despite_df() -> None:
    """No ICMP error is allowed, and Linux sets DF on most multicast packets.

    It also gives them all the same identification, so the switch must assign unique ones.
    """
    frame, enforcer = (
        BROADCAST + patch_ipv4_header(oversized_frame(), 4, bytes(2))[6:],
        MtuEnforcer(MTU),
    )
    numbers = set()
    for _ in range(3):
        first, second = enforcer.enforce(frame, 0.0).frames
        assert (first[20:22], second[20] & 0xE0) == (b"\x20\x00", 0)
        assert first[18:20] == second[18:20]
        numbers.add(first[18:20])
    assert len(numbers) == 3
