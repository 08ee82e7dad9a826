"""Wire formats for kernel fast-path negotiation and heartbeats (wire.md section 5.13)."""

from __future__ import annotations

import enum
import hashlib
import itertools
import struct

from meshnet.ids import PeerName, network_id
from meshnet.ports import EspKey
from meshnet.values import Value
from meshnet.wire.cursor import MalformedError

# From wire.md section 5.13: encapsulation, flags, VNI, port, cookie, echoed cookie.
_END = struct.Struct(">BB3sH8s8s")
# In the order of the boolean fields of `FastPathEnd`.
_FLAGS = (1, 2, 4, 8)
_ESP = struct.Struct(">I36s")
COOKIE_BYTES = 8
NO_COOKIE = bytes(COOKIE_BYTES)
_VXLAN, _VXLAN_IN_ESP = 1, 2
MIN_SPI = 256
"""RFC 4303 section 2.1 reserves the lower SPIs."""
ESP_SECRET_BYTES = 36
MIN_PORT = 1024
"""Packets to a peer's fast-path port are encrypted or tunnelled, so the peer must not be able to
choose the port of another service on its host."""
ESP_CIPHER_NAME = "aes-256-gcm"

ETHERTYPE = b"\x88\xb5"  # The IEEE 802 local experimental EtherType.
_HEARTBEAT = struct.Struct(">6s6s2s8sBI")
HEARTBEAT_BYTES = _HEARTBEAT.size


def compute_vni(network: str) -> int:
    """Derive a network's non-zero 24-bit VXLAN network identifier (RFC 7348 section 4)."""
    return int.from_bytes(network_id(network)[:3], "big") or 1


def compute_overhead_bytes(host: str, *, is_sealed: bool) -> int:
    """Return the maximum encapsulation overhead of a fast-path packet to ``host``.

    It consists of IP, UDP (8) and VXLAN (8). ESP (RFC 4303, RFC 4106) adds its header (8), IV (8),
    trailer (up to 5) and ICV (16).
    """
    return (40 if ":" in host else 20) + 16 + (37 if is_sealed else 0)


def compute_heartbeat_mac(peer: PeerName) -> bytes:
    """Derive the locally administered unicast MAC address reserved for a peer's heartbeats."""
    digest = bytearray(hashlib.blake2b(peer, digest_size=6, person=b"meshnet-beat-mac").digest())
    digest[0] = (digest[0] & 0xFC) | 0x02
    return bytes(digest)


class FastPathEnd(Value):
    """A peer's fast-path offer: its kernel accepts VXLAN with ``vni`` on ``port`` (0: disabled).

    Heartbeats to the peer must carry ``cookie``, and ``echoed_cookie`` is the recipient's, if
    known. With ``esp`` set, the peer accepts only packets encrypted with that key. It sets
    ``wants_reply`` until a reply echoes its cookie.

    ``can_hold`` is the capability to keep a tunnel during a takeover. With ``is_hold`` the part
    requests that instead of making an offer, and with ``is_hold_ack`` it acknowledges the request.
    """

    vni: int
    port: int
    cookie: bytes
    echoed_cookie: bytes
    esp: EspKey | None = None
    wants_reply: bool = False
    can_hold: bool = False
    is_hold: bool = False
    is_hold_ack: bool = False

    @property
    def tunnel_params(self) -> tuple[int, int, EspKey | None]:
        """The VXLAN tunnel's (VNI, port, ESP key), which change with its port or encapsulation."""
        return self.vni, self.port, self.esp

    def pack(self) -> bytes:
        encapsulation = _VXLAN if self.esp is None else _VXLAN_IN_ESP
        is_set = self.wants_reply, self.can_hold, self.is_hold, self.is_hold_ack
        flags, vni = sum(itertools.compress(_FLAGS, is_set)), self.vni.to_bytes(3, "big")
        packed = _END.pack(encapsulation, flags, vni, self.port, self.cookie, self.echoed_cookie)
        return packed + (_ESP.pack(*self.esp) if self.esp is not None else b"")

    @staticmethod
    def parse(body: bytes) -> FastPathEnd:
        """Parse a fast-path offer; unknown encapsulations disable it. Raises MalformedError."""
        if len(body) < _END.size:
            raise MalformedError(f"truncated fast-path offer of {len(body)} bytes")
        encapsulation, flags, vni_bytes, port, cookie, echoed_cookie = _END.unpack_from(body)
        vni, is_set = int.from_bytes(vni_bytes, "big"), [bool(flags & flag) for flag in _FLAGS]
        if not vni:
            raise MalformedError("invalid VNI 0")
        if 0 < port < MIN_PORT:
            raise MalformedError(f"privileged port {port}")
        if encapsulation != _VXLAN_IN_ESP:
            port = port if encapsulation == _VXLAN else 0
            return FastPathEnd(vni, port, cookie, echoed_cookie, None, *is_set)
        if len(body) < _END.size + _ESP.size:
            raise MalformedError("missing ESP key")
        esp = EspKey(*_ESP.unpack_from(body, _END.size))
        if esp.spi < MIN_SPI:
            raise MalformedError(f"reserved SPI {esp.spi}")
        return FastPathEnd(vni, port, cookie, echoed_cookie, esp, *is_set)


class HeartbeatType(enum.IntEnum):
    """The type of a heartbeat frame that probes the kernel fast path."""

    REQUEST = 1
    REPLY = 2


class Heartbeat(Value):
    """A fast-path heartbeat. The receiver issued ``cookie``, and the sender chooses ``number``."""

    cookie: bytes
    kind: HeartbeatType
    number: int

    def build_frame(self, sender: PeerName, receiver: PeerName, frame_bytes: int) -> bytes:
        """Build the fast-path heartbeat frame, padded so that a path with a small MTU fails."""
        header = _HEARTBEAT.pack(
            compute_heartbeat_mac(receiver),
            compute_heartbeat_mac(sender),
            ETHERTYPE,
            self.cookie,
            self.kind,
            self.number,
        )
        return header.ljust(frame_bytes, b"\0")

    @staticmethod
    def parse(frame: bytes) -> Heartbeat | None:
        """Parse a fast-path heartbeat frame. Return None for any other Ethernet frame."""
        if len(frame) < HEARTBEAT_BYTES:
            return None
        _to, _from, ethertype, cookie, kind, number = _HEARTBEAT.unpack_from(frame)
        if ethertype != ETHERTYPE or kind not in (HeartbeatType.REQUEST, HeartbeatType.REPLY):
            return None
        return Heartbeat(cookie, HeartbeatType(kind), number)
