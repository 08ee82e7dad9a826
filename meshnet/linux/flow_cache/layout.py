"""The structures that the flow cache's programs share with the node. Sans-IO."""

from __future__ import annotations

import enum
from typing import NamedTuple

from meshnet.linux.bpf.assembler import Field, MapReference

# A *header* is a frame's start up to its TCP or UDP ports, without the fields that vary within a
# flow. Three fields precede the frame, which also aligns the IP header.
HEADER_BYTES = 64
PORT, HOP_LIMIT = Field(0, 4), Field(4, 1)
QUADRANTS = Field(5, 1)
"""The two highest bits of TCP's sequence and acknowledgement numbers; see `relax_tracking`."""
FRAME, IP = 6, 20
MACS, DESTINATION_MAC, SOURCE_MAC = Field(FRAME, 12), Field(FRAME, 6), Field(FRAME + 6, 6)
ETHERTYPE, TRAFFIC_CLASS = Field(FRAME + 12, 2), Field(IP, 4)
CONTEXT = Field(0, 24)
"""The part of a header that rules may test, but that is not in its key."""


class Family(NamedTuple):
    """The header of an IP version. Constants are in the byte order of a little-endian load."""

    version: int
    ethertype: int
    class_mask: int
    """Selects the version and the DSCP in `TRAFFIC_CLASS`."""
    protocol: Field
    hop_limit: Field
    varying: tuple[Field, ...]
    key: Field
    """The protocol, the addresses and the ports."""
    source: Field
    destination: Field

    @property
    def addresses(self) -> Field:
        return Field(self.source.offset, 2 * self.source.size)

    @property
    def ports(self) -> Field:
        return self.locate_transport(0, 4)

    @property
    def header(self) -> Field:
        return Field(0, self.ports.end)

    def locate_transport(self, offset: int, size: int) -> Field:
        """Return the position of a field of the TCP or UDP header."""
        return Field(self.destination.end + offset, size)


IPV4 = Family(
    version=4,
    ethertype=0x0008,
    class_mask=0xFCFF,
    protocol=Field(IP + 9, 1),
    hop_limit=Field(IP + 8, 1),
    varying=(Field(IP + 4, 4), Field(IP + 10, 2)),  # The id, DF and the checksum
    key=Field(IP + 8, 16),
    source=Field(IP + 12, 4),
    destination=Field(IP + 16, 4),
)
IPV6 = Family(
    version=6,
    ethertype=0xDD86,
    class_mask=0xC0FF,
    protocol=Field(IP + 6, 1),
    hop_limit=Field(IP + 7, 1),
    varying=(Field(IP + 4, 2),),  # The payload length
    key=Field(IP + 4, 40),
    source=Field(IP + 8, 16),
    destination=Field(IP + 24, 16),
)
FAMILIES = IPV4, IPV6
FIN, SYN, RST, ACK = 0x01, 0x02, 0x04, 0x10


class Action(enum.IntEnum):
    """How a cached packet leaves the bridge."""

    TRANSMIT = 0
    """Through the egress port's filters and qdisc."""
    TO_PEER = 1
    """Directly into the container at the other end of the port."""
    ENCAPSULATE = 2
    """Through the tunnel shortcut if possible, and otherwise like TRANSMIT."""


class Slot:
    """One direction of a flow. The node writes the fields from `IS_APPROVED` to `EGRESS`, once."""

    EXPIRY, EPOCH = Field(0, 8), Field(8, 8)
    PACKETS, PAYLOAD_BYTES = Field(16, 8), Field(24, 8)
    """These counters continue when the slot is reused."""
    CLOSED_BY = Field(32, 4)
    """The TCP flags that have ended the entry, or 0."""
    IS_APPROVED, ACTION, MAX_FRAME_BYTES = Field(36, 4), Field(40, 4), Field(44, 4)
    MARK, IS_TRANSLATED, CHECKSUM_DELTA = Field(48, 4), Field(52, 4), Field(56, 4)
    INGRESS, EGRESS = Field(64, CONTEXT.size), Field(88, HEADER_BYTES)
    SHORTCUT_PACKETS = Field(152, 8)
    # Only a cache with the tunnel shortcut has the remaining fields.
    OUTER_EXPIRY, OUTER_EPOCH = Field(160, 8), Field(168, 8)
    OUTER = Field(176, 56)
    """The underlay device and the encapsulation, in the layout of a header."""


class Pending:
    """The last packet that a CPU has tagged. The fields up to `MARK` also form a request."""

    INGRESS, EGRESS, MARK = Field(0, HEADER_BYTES), Field(64, HEADER_BYTES), Field(128, 4)
    SERIAL, PURPOSE, LENGTH, SLOT = Field(132, 4), Field(136, 4), Field(140, 4), Field(144, 4)
    EPOCH = Field(152, 8)


class Candidate:
    """The packet count of an uncached flow. `MISSES` counts for all flows with this hash."""

    TAG, PACKETS, MISSES = Field(0, 4), Field(4, 4), Field(8, 8)


class State:
    """The counters of changes. No entry is renewed until the node has examined all tc changes."""

    EPOCH, TC_CHANGES, TC_CHANGES_EXAMINED = Field(0, 8), Field(8, 8), Field(16, 8)
    MIN_PACKETS = Field(24, 8)
    """The packets within a second that make a flow request an entry. A power of two."""


MAX_ENTRIES = 4096
"""The slots take 0.6 MiB, and a busy connection needs two."""
CANDIDATES = 4096
"""A power of two. Flows whose hashes collide wait for the next second's hash function."""


class Maps(NamedTuple):
    """The cache's maps. ``indexes`` lead from the keys of each IP version to slot numbers."""

    state: MapReference
    indexes: dict[Family, MapReference]
    slots: MapReference
    candidates: MapReference
    pending: MapReference
    requests: MapReference
