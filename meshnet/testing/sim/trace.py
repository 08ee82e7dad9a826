"""A packet trace of the emulated network, decoded as far as a passive observer can."""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

from meshnet.errors import CloseCode
from meshnet.testing.emulator import Transport
from meshnet.wire.datagram import HEADER, HEADER_BYTES, DatagramType
from meshnet.wire.link import HEADER_BYTES as LINK_HEADER_BYTES
from meshnet.wire.link import HELLO_BYTES, MAGIC, SIZE_BYTES, FrameKind

LINES_SHOWN = 40
"""The number of most recent packets that a failure prints."""
_NON_DROPPING_FAULTS = {"duplicated", "reordered"}


class Packet(NamedTuple):
    """A packet trace record of data that a simulated host sent, or of a fault that hit it.

    ``to`` is a host's nickname, or an address that no host has. ``fault`` names the emulated fault,
    and is empty if there was none.
    """

    at: float
    source: str
    to: str
    transport: Transport
    data: bytes
    fault: str = ""

    def __str__(self) -> str:
        line = f"{self.at:12.6f}  {self.source} > {self.to}  {self.what}"
        return f"{line}  ** {self.fault}" if self.fault else line

    @property
    def what(self) -> str:
        """A summary of the packet's transport, message type and size, from cleartext headers."""
        describe = describe_datagram if self.transport is Transport.UDP else describe_stream
        return f"{self.transport.value} {describe(self.data)}"


def describe_datagram(data: bytes) -> str:
    """Return a one-line summary of a UDP payload (wire.md section 5.1)."""
    if len(data) < HEADER_BYTES:
        return f"{len(data)} bytes, no header"
    kind, _flags, _reserved, index, counter = HEADER.unpack_from(data)
    try:
        name = DatagramType(kind).name
    except ValueError:
        name = f"type {kind}"
    has_counter = kind in (DatagramType.DATA, DatagramType.RELAYED)
    detail = f" index {index:08x} counter {counter}" if has_counter else ""
    return f"{name}{detail}, {len(data)} bytes"


def describe_stream(data: bytes) -> str:
    """Summarise link data that starts at a frame boundary in one line (wire.md section 3)."""
    parts: list[str] = []
    rest = data
    if rest.startswith(MAGIC) and len(rest) >= HELLO_BYTES:
        parts.append("HELLO")
        rest = rest[HELLO_BYTES:]
    while len(rest) >= LINK_HEADER_BYTES:
        size = int.from_bytes(rest[:SIZE_BYTES], "big")
        parts.append(_describe_frame(rest[2], size - 1, rest[LINK_HEADER_BYTES:]))
        rest = rest[SIZE_BYTES + max(size, 1) :]
    if rest:
        parts.append(f"{len(rest)} trailing bytes")
    return f"{', '.join(parts) or 'nothing'}: {len(data)} bytes"


def _describe_frame(kind: int, body_bytes: int, body: bytes) -> str:
    try:
        name = FrameKind(kind).name
    except ValueError:
        name = f"kind {kind}"
    if kind == FrameKind.CLOSE and body_bytes == 1 and body:
        code = body[0]
        known = code in {member.value for member in CloseCode}
        return f"CLOSE {CloseCode(code).name if known else code}"
    return f"{name}({body_bytes})"


class Trace:
    """A packet log that retains the last ``keep`` packets, and a digest of all packets."""

    def __init__(self, keep: int | None = None) -> None:
        self.faults = 0
        """The number of packets hit by a fault, including those no longer retained."""
        self._packets: deque[Packet] = deque(maxlen=keep)
        self._count = 0
        self._hash = hashlib.blake2b(digest_size=16)

    def add(self, packet: Packet) -> None:
        """Record a packet, and include it in the trace's digest."""
        self._packets.append(packet)
        self._count += 1
        self.faults += bool(packet.fault)
        at, source, to, transport, data, fault = packet
        head = f"{at!r} {source} {to} {transport.value} {fault} {len(data)}\n"
        self._hash.update(head.encode() + data)

    def clear(self) -> None:
        """Discard the packets that the trace retains, but keep its digest and counters."""
        self._packets.clear()

    def __len__(self) -> int:
        """Return the total number of traced packets, including those no longer retained."""
        return self._count

    def __iter__(self) -> Iterator[Packet]:
        return iter(self._packets)

    def __getitem__(self, at: int) -> Packet:
        return self._packets[at]

    @property
    def digest(self) -> str:
        """A hash of every traced packet's data, time and fault, for comparing simulation runs."""
        return self._hash.hexdigest()

    def text(self, last: int = LINES_SHOWN) -> str:
        """Format the most recent packets, one per line."""
        shown = self._tail(last)
        omitted = self._count - len(shown)
        head = [f"... {omitted} earlier packets"] if omitted else []
        return "\n".join([*head, *(str(packet) for packet in shown)])

    def mermaid(self, last: int = LINES_SHOWN) -> str:
        """Format the most recent packets as a Mermaid sequence diagram, with crosses for losses."""
        lines = ["sequenceDiagram"]
        for packet in self._tail(last):
            arrow = "-x" if packet.fault and packet.fault not in _NON_DROPPING_FAULTS else "->>"
            note = f" ({packet.fault})" if packet.fault else ""
            lines.append(
                f"    {_format_participant(packet.source)}{arrow}{_format_participant(packet.to)}: "
                f"{packet.at:.6f} {packet.what}{note}"
            )
        return "\n".join(lines)

    def _tail(self, last: int) -> list[Packet]:
        return list(self._packets)[-last:] if last > 0 else []


def _format_participant(name: str) -> str:
    """Sanitise a name for Mermaid, which accepts only letters, digits and underscores."""
    return "".join(letter if letter.isalnum() else "_" for letter in name)
