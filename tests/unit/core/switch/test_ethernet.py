"""Ethernet frame size and address helpers."""

import pytest

from meshnet.core.switch.ethernet import (
    DEFAULT_OVERLAY_MTU,
    compute_multicast_mac,
    is_group,
    max_frame_bytes,
)
from support.samples import BROADCAST, mac


def test_maximum_frame_has_a_vlan_tag_and_a_full_packet() -> None:
    assert max_frame_bytes(DEFAULT_OVERLAY_MTU) == 14 + 4 + 1376


@pytest.mark.parametrize(
    ("address", "group"),
    [(BROADCAST, True), (bytes.fromhex("01005e000001"), True), (mac(1), False), (bytes(6), False)],
)
def test_group_bit_identifies_multicast_addresses(address: bytes, group: bool) -> None:
    assert is_group(address) is group


def test_ipv6_multicast_address_maps_to_a_mac() -> None:
    # RFC 2464 section 7: 33-33 and the last four bytes.
    address = bytes.fromhex("ff0200000000000000000001ff28 9c5a")
    assert compute_multicast_mac(address).hex("-") == "33-33-ff-28-9c-5a"
