"""Ethernet header constants and overlay MTU limits.

The switch reads only the two addresses. VLAN tags (IEEE 802.1Q) and payloads pass unchanged.
"""

from __future__ import annotations

from meshnet.wire.packets import MAC_BYTES as MAC_BYTES

HEADER_BYTES = 14
VLAN_TAG_BYTES = 4
# IEEE 802.3 section 3.2.7: shorter payloads are padded to this size, excluding the FCS.
MIN_PAYLOAD_BYTES = 46
BROADCAST = b"\xff" * MAC_BYTES
ETHERTYPE_ARP = b"\x08\x06"
ETHERTYPE_IPV6 = b"\x86\xdd"

# The minimum is IPv6's (RFC 8200 section 5). The maximum is the common jumbo frame size.
MIN_OVERLAY_MTU = 1280
MAX_OVERLAY_MTU = 9000
DEFAULT_OVERLAY_MTU = 1376


def max_frame_bytes(overlay_mtu: int) -> int:
    """Return the maximum frame size: the Ethernet header, one VLAN tag and an MTU-sized packet."""
    return HEADER_BYTES + VLAN_TAG_BYTES + overlay_mtu


def is_group(mac: bytes) -> bool:
    """Return True if ``mac`` is a broadcast or multicast address (individual/group bit)."""
    return bool(mac[0] & 1)


def compute_multicast_mac(ipv6: bytes) -> bytes:
    """Return the MAC address for a 16-byte IPv6 multicast address (RFC 2464 section 7)."""
    return b"\x33\x33" + ipv6[-4:]
