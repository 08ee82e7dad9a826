"""Builders of multicast frames, and a model of the stations that subscribe to groups."""

import struct
from ipaddress import ip_address

from meshnet.core.multicast.packets import build_queries
from meshnet.wire.packets import internet_checksum

IGMP, UDP, ICMPV6, PIM = 2, 17, 58, 103
IS_INCLUDE, IS_EXCLUDE, TO_INCLUDE, TO_EXCLUDE, ALLOW, BLOCK = range(1, 7)
GROUPS = ("239.1.1.1", "ff15::1")


def pack(group):
    return ip_address(group).packed


def build_frame(mac, group, protocol, body):
    """Build an IP multicast frame, and fill in the checksum of ``body``."""
    to = pack(group)
    addresses = pack("fe80::1" if ":" in group else "10.32.0.1") + to
    pseudo = b"" if protocol == IGMP else addresses + struct.pack(">HH", protocol, len(body))
    at = 6 if protocol == UDP else 2
    body = body[:at] + internet_checksum(pseudo + body).to_bytes(2) + body[at + 2 :]
    if ":" in group:
        if protocol == ICMPV6:
            protocol, body = 0, bytes((ICMPV6, 0, 5, 2, 0, 0, 1, 0)) + body
        header = struct.pack(">IHBB", 6 << 28, len(body), protocol, 1) + addresses
        return b"\x33\x33" + to[-4:] + mac + b"\x86\xdd" + header + body
    header = struct.pack(">HHHHBB", 0x4500, 20 + len(body), 0, 0x4000, 1, protocol)
    header += internet_checksum(header + addresses).to_bytes(2) + addresses
    return bytes((1, 0, 0x5E, to[1] & 0x7F)) + to[2:] + mac + b"\x08\x00" + header + body


def build_data(mac, group, payload=b"data"):
    header = struct.pack(">HHHH", 5004, 5004, 8 + len(payload), 0)
    return build_frame(mac, group, UDP, header + payload)


def build_old_message(mac, group, igmp_type=0x16, mld_type=131):
    """Build an IGMPv2 or MLDv1 message, by default a report."""
    if ":" in group:
        return build_frame(mac, group, ICMPV6, bytes((mld_type,)) + bytes(7) + pack(group))
    return build_frame(mac, group, IGMP, bytes((igmp_type,)) + bytes(3) + pack(group))


def build_leave(mac, group):
    return build_old_message(mac, group, 0x17, 132)


def build_query(mac, group):
    return build_old_message(mac, group, 0x11, 130)


def build_report(mac, group, record_type=TO_EXCLUDE, sources=0):
    """Build an IGMPv3 or MLDv2 report with one record."""
    rest = struct.pack(">5xHBBH", 1, record_type, 0, sources) + pack(group) * (1 + sources)
    if ":" in group:
        return build_frame(mac, "ff02::16", ICMPV6, b"\x8f" + rest)
    return build_frame(mac, "224.0.0.22", IGMP, b"\x22" + rest)


class Station(list):
    """Replaces a simulated host's list of frames, and responds to its node's queries."""

    QUERY = build_queries()[0]

    def __init__(self, host, mac):
        super().__init__()
        self.host, self.mac, self.groups = host, mac, set()
        host.frames = self

    def extend(self, frames):
        super().extend(frames)
        if self.QUERY in frames:
            self.host.cluster.clock.call_after(0.1, self._respond)

    def _respond(self):
        if self.host.up:
            self.host.send(*(build_report(self.mac, g, IS_EXCLUDE) for g in sorted(self.groups)))

    def join(self, group):
        self.groups.add(group)
        self.host.send(build_report(self.mac, group))

    def leave(self, group):
        self.groups.discard(group)
        self.host.send(build_report(self.mac, group, TO_INCLUDE))
