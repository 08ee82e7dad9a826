"""The frames that bypass an address-based policy, or that pose as another container."""

import json
import struct
from ipaddress import ip_address, ip_interface
from typing import NamedTuple

from netns.tools import mac_address
from support.samples import BROADCAST

INTERFACE = "ethmesh"
PORT = 5432
MARKER_BYTES = 24
LLDP_ADDRESS = bytes.fromhex("0180c200000e")  # IEEE 802.1AB
_ALL_NODES_MAC = bytes.fromhex("333300000001")
FIN, SYN, RST, ACK = 0x01, 0x02, 0x04, 0x10
_TCP, _UDP, _ICMPV6, _DESTINATION_OPTIONS = 6, 17, 58, 60


class Identity(NamedTuple):
    """The addresses of a container's mesh interface."""

    mac: bytes
    ipv4: str
    ipv6: str
    link_local: str
    broadcast: str


def read_identity(box) -> Identity:
    """Return the addresses of a dual-stack container."""
    [link] = json.loads(box.run("ip", "-json", "addr", "show", INTERFACE).stdout)
    [link_local] = (each["local"] for each in link["addr_info"] if each["scope"] == "link")
    ipv4, ipv6 = map(ip_interface, box.addresses)
    addresses = ipv4.ip, ipv6.ip, link_local, ipv4.network.broadcast_address
    return Identity(mac_address(box, INTERFACE), *map(str, addresses))


def build_honest_frames(sender: Identity, target: Identity, marker: bytes) -> dict[str, bytes]:
    """Return frames with the sender's own addresses, which only an isolated target refuses."""
    unicast, limited = target.mac + sender.mac, "255.255.255.255"
    return {
        "unicast": unicast + build_udp(sender.ipv4, target.ipv4, marker),
        "broadcast": BROADCAST + sender.mac + build_udp(sender.ipv4, limited, marker),
        "subnet broadcast to a unicast MAC": unicast
        + build_udp(sender.ipv4, target.broadcast, marker),
        "IPv6 all-nodes": _ALL_NODES_MAC + sender.mac + build_udp(sender.ipv6, "ff02::1", marker),
        "IPv6 link-local": unicast + build_udp(sender.link_local, target.link_local, marker),
    }


def build_flow_frames(sender: Identity, target: Identity, marker: bytes) -> dict[str, bytes]:
    """Return a frame of each flow that the flow cache can hold for the two containers."""
    unicast = target.mac + sender.mac
    return {
        f"IPv4 flow from {sender.ipv4}": unicast + build_udp(sender.ipv4, target.ipv4, marker),
        f"IPv6 flow from {sender.ipv6}": unicast + build_udp(sender.ipv6, target.ipv6, marker),
    }


def build_disguised_frames(sender: Identity, target: Identity, marker: bytes) -> dict[str, bytes]:
    """Return frames that br_netfilter does not pass to the IP hooks."""
    unicast, packet = target.mac + sender.mac, build_udp(sender.ipv4, target.ipv4, marker)
    snap = bytes.fromhex("aaaa03000000") + packet
    return {
        "VLAN 0": unicast + bytes.fromhex("81000000") + packet,
        "802.1ad and 802.1Q tags": unicast + bytes.fromhex("88a8000081000000") + packet,
        "not IP": unicast + b"\x88\xb5" + marker * 2,
        "LLC/SNAP": unicast + len(snap).to_bytes(2) + snap,
    }


def build_forged_frames(
    sender: Identity, target: Identity, marker: bytes, victim: Identity
) -> dict[str, bytes]:
    """Return frames in which the sender poses as ``victim``, a router or a DHCP server."""
    unicast, all_nodes = target.mac + sender.mac, _ALL_NODES_MAC + sender.mac
    option = b"\xfd\4" + bytes(6) + marker  # An experimental ND option (RFC 4727).
    advert = b"\x88\0\0\0\x20\0\0\0" + pack_address(victim.ipv6) + b"\2\1" + sender.mac + option
    router = b"\x86\0\0\0\x40\0\0\0" + bytes(8) + option
    redirect = (
        b"\x89" + bytes(7) + pack_address(sender.link_local) + pack_address(victim.ipv6) + option
    )

    def build_arp(mac: bytes, address: str) -> bytes:
        ends = mac + pack_address(address) + target.mac + pack_address(target.ipv4)
        return unicast + bytes.fromhex("08060001080006040002") + ends + marker

    def build_icmp(destination: str, body: bytes, *, has_options: bool = False) -> bytes:
        header = all_nodes if destination == "ff02::1" else unicast
        return header + build_packet(sender.link_local, destination, _ICMPV6, body, has_options)

    broadcast = build_udp(sender.ipv4, "255.255.255.255", marker)
    return {
        "another's IPv4 address": unicast + build_udp(victim.ipv4, target.ipv4, marker),
        "another's IPv6 address": unicast + build_udp(victim.ipv6, target.ipv6, marker),
        "another MAC address": BROADCAST + bytes.fromhex("020000000077") + broadcast,
        "ARP for another's address": build_arp(sender.mac, victim.ipv4),
        "ARP with another's MAC address": build_arp(victim.mac, sender.ipv4),
        "ND for another's address": build_icmp(target.ipv6, advert),
        "ND behind an options header": build_icmp(target.ipv6, advert, has_options=True),
        "router advertisement": build_icmp("ff02::1", router),
        "RA behind an options header": build_icmp("ff02::1", router, has_options=True),
        "ICMPv6 redirect": build_icmp(target.ipv6, redirect),
        "DHCP offer": BROADCAST
        + sender.mac
        + build_udp(sender.ipv4, "255.255.255.255", marker, (67, 68)),
        "DHCPv6 advertisement": all_nodes
        + build_udp(sender.link_local, "ff02::1", marker, (547, 546)),
    }


def build_udp(
    source: str, destination: str, payload: bytes, ports: tuple[int, int] = (4000, PORT)
) -> bytes:
    """Return the EtherType and the IP packet of a UDP datagram."""
    datagram = struct.pack(">4H", *ports, 8 + len(payload), 0) + payload
    return build_packet(source, destination, _UDP, datagram, has_options=False)


def build_tcp(
    source: str, destination: str, ports: tuple[int, int], flags: int, payload: bytes = b""
) -> bytes:
    """Return the EtherType and the IP packet of a TCP segment."""
    segment = struct.pack(">HHIIBBH4x", *ports, 1000, 2000, 0x50, flags, 0xFFFF) + payload
    return build_packet(source, destination, _TCP, segment, has_options=False)


def build_packet(
    source: str, destination: str, protocol: int, body: bytes, has_options: bool
) -> bytes:
    ends = pack_address(source) + pack_address(destination)
    offset = {_TCP: 16, _UDP: 6}.get(protocol, 2)
    checksum = _compute_checksum(ends + struct.pack(">II", len(body), protocol) + body)
    body = body[:offset] + checksum + body[offset + 2 :]
    if ":" not in source:
        header = struct.pack(">BBHIBB", 0x45, 0, 20 + len(body), 0, 64, protocol)
        return b"\x08\x00" + header + _compute_checksum(header + ends) + ends + body
    if has_options:
        protocol, body = _DESTINATION_OPTIONS, bytes((protocol, 0, 1, 4, 0, 0, 0, 0)) + body
    return b"\x86\xdd" + struct.pack(">IHBB", 6 << 28, len(body), protocol, 255) + ends + body


def _compute_checksum(data: bytes) -> bytes:
    """Return the Internet checksum (RFC 1071)."""
    return (0xFFFF - int.from_bytes(data + bytes(len(data) % 2)) % 0xFFFF).to_bytes(2)


def pack_address(address: str) -> bytes:
    return ip_address(address).packed
