"""The UDP datagram format: the outer header, and the parts inside the encrypted payload.

See wire.md section 5. The data path inlines some parsing for speed, using the layouts defined here.
"""

from __future__ import annotations

import enum
import struct

from meshnet.wire.cursor import MalformedError

# From wire.md section 5.1.
HEADER = struct.Struct(">BBHIQ")
HEADER_BYTES = HEADER.size
"""The length of `HEADER`."""
SPLIT_HEADER = struct.Struct(">8sQ")
"""`HEADER` as the prefix that a session's datagrams of one type share, and the counter."""
TRAIN_FLAG = 1
"""The value of ``flags`` in a DATA datagram that belongs to a train (wire.md section 5.18)."""
MAC_BYTES = 16
"""The length of each message authentication code (MAC1, MAC2) of a handshake datagram."""
COOKIE_BYTES = 16
"""The length of the cookie that a responder demands under load."""


class DatagramType(enum.IntEnum):
    """The type in a datagram's header."""

    INITIATION = 1
    RESPONSE = 2
    COOKIE_REPLY = 3
    DATA = 4
    CLEAR_DATA = 5
    """Unencrypted frames between two peers that both trust the subnet between them."""
    BROADCAST = 6
    """Encrypted with the source's sender key. Carried only inside BROADCAST parts."""
    RELAYED = 7
    """An encrypted hop header, followed by a DATA datagram for another peer (section 5.6)."""
    CHECK = 8
    """A connectivity check of NAT traversal, which does not move its session (section 4.5)."""


# From wire.md section 5.4.
PART_HEADER = struct.Struct(">BH")
PART_HEADER_BYTES = PART_HEADER.size
"""The length of `PART_HEADER`."""
MAX_PART_BYTES = 65535
"""The maximum length of a part's body."""
PROBE_BYTES = 8
"""The length of the body of a PROBE or PROBE_ACK part."""
ACK_DELAY_BYTES = 4
"""The length of the body of an ACK_DELAY part."""


class PartType(enum.IntEnum):
    """The type of a part, which is one record in a datagram's plaintext."""

    FRAME = 1
    PROBE = 2
    PROBE_ACK = 3
    RELAY = 4
    """A relay header, followed by a DATA datagram that is encrypted end to end for another peer."""
    MESSAGE = 5
    """A reliable message for a topic's subscriber (section 5.8), acknowledged by MESSAGE_ACK."""
    MESSAGE_ACK = 6
    BROADCAST = 7
    """A broadcast header, followed by a BROADCAST datagram (section 5.9)."""
    KEY_WANT = 8
    """A request for the sender key of a BROADCAST datagram, answered by KEY."""
    KEY = 9
    RUN = 10
    """Consecutive segments of a super-frame with shared headers. Extends to the datagram's end."""
    PIECE = 11
    """A fragment of a plaintext that exceeds the path MTU."""
    PAD = 12
    """Padding, which brings a datagram to the size of its burst or of a path MTU probe."""
    LANE = 13
    """An offer or answer that describes one of the sender's workers (section 5.12)."""
    UNLINKED = 14
    """A notification that the TCP link between the two peers is down, at least at the sender."""
    FAST_PATH = 15
    """The parameters of the sender's kernel fast path (section 5.13)."""
    SEGMENT = 16
    """A frame with a TCP segment whose checksum is partial (section 5.17)."""
    ACK_DELAY = 17
    """The microseconds for which the probe of the following PROBE_ACK waited at the sender."""
    TRAVERSAL = 18
    """A message that coordinates NAT traversal (section 4.5)."""
    TRAIN_LIMIT = 19
    """The most datagrams that the sender accepts in a train, or a request for that (5.18)."""


FRAME_PARTS = frozenset((PartType.FRAME, PartType.SEGMENT))
"""The parts that carry one Ethernet frame."""
# From wire.md section 5.4: these parts trigger a response or are relayed, so a datagram may have
# only one. Otherwise a peer could amplify each datagram into hundreds, sent to a spoofed address.
PARTS_OF_BROADCASTS = frozenset((PartType.BROADCAST, PartType.KEY_WANT, PartType.KEY))
"""The parts that carry broadcasts and their sender keys."""
PARTS_OF_PROCESSES = frozenset((PartType.LANE, PartType.FAST_PATH))
"""The parts that negotiate worker lanes and the fast path."""
PARTS_ACTED_ON = (
    frozenset((PartType.PROBE, PartType.RELAY, PartType.MESSAGE, PartType.UNLINKED))
    | {PartType.TRAVERSAL, PartType.TRAIN_LIMIT}
    | PARTS_OF_BROADCASTS
    | PARTS_OF_PROCESSES
)
"""The parts of which a datagram may contain only one."""

# From wire.md section 5.6: source, destination, remaining hops.
RELAY_HEADER = struct.Struct(">16s16sB")

# From wire.md section 5.9: source, remaining hops.
BROADCAST_HEADER = struct.Struct(">16sB")


Part = tuple[int, bytes]
"""A part's (type, body). The type may be unknown: parts from later versions are skipped."""


def pack_part(part_type: PartType, body: bytes) -> bytes:
    """Return a part: its header, followed by ``body``."""
    return PART_HEADER.pack(part_type, len(body)) + body


def parse_parts(payload: bytes) -> list[Part]:
    """Split a decrypted datagram into (type, body) parts. Raises MalformedError if truncated."""
    parts: list[Part] = []
    offset, size = 0, len(payload)
    while offset < size:
        body_offset = offset + PART_HEADER_BYTES
        if body_offset > size:
            raise MalformedError("truncated part header")
        part_type, length = PART_HEADER.unpack_from(payload, offset)
        if part_type == PartType.RUN:
            parts.append((part_type, payload[offset:]))
            break
        offset = body_offset + length
        if offset > size:
            raise MalformedError("part longer than its datagram")
        parts.append((part_type, payload[body_offset:offset]))
    return parts
