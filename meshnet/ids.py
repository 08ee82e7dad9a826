"""Identifiers and addresses: peer names, endpoints and MAC addresses, and their text forms."""

from __future__ import annotations

import ipaddress
from _blake2 import blake2b  # hashlib would load OpenSSL, which costs a helper process 0.8 MiB.
from string import ascii_letters, digits
from typing import NamedTuple, Self

PEER_NAME_BYTES = 16
"""The length of a `PeerName`."""
NETWORK_ID_BYTES = 8
"""The length of the result of `network_id`."""

ENFORCES_POLICY = 1 << 1
"""The capability of a peer whose host enforces network policy (wire.md section 6.4)."""
SUPPORTS_SERVICES = 1 << 2
"""The capability of a peer whose node runs the feature `services` (wire.md section 6.4)."""
PROVISIONAL_MTU = 1 << 4
"""The capability bit of a peer without a vote on the overlay MTU (wire.md section 7.3)."""
TRANSIENT = 1 << 5
"""The capability bit of a program's peer, which has a short lease (wire.md section 6.4)."""
EXTENDED_CHECKS = 1 << 7
"""The capability of a node that runs extended health checks (wire.md section 6.14)."""
EPHEMERAL = 1 << 8
"""The capability bit of a host that is expected to vanish (wire.md section 6.4)."""
OUTSIDE_RULES = 1 << 14
"""The capability of a peer that reads rules for DNS names and `internet` (wire.md section 6.13)."""

# The characters of RFC 1123 section 2.1, plus the underscore, which is common in practice.
_LABEL_CHARS = ascii_letters + digits + "_-"
_MAX_LABEL_BYTES = 63
_MAX_NAME_BYTES = 253
# The characters allowed in an IPv6 zone, which exclude brackets, colons and spaces.
_ZONE_CHARS = _LABEL_CHARS + "."

Address = ipaddress.IPv4Address | ipaddress.IPv6Address
"""An IP address of either family."""
Network = ipaddress.IPv4Network | ipaddress.IPv6Network
"""An IP subnet of either family."""
Interface = ipaddress.IPv4Interface | ipaddress.IPv6Interface
"""An IP address with its prefix length, of either family."""


class PeerName(bytes):
    """A peer's identity: the 16-byte BLAKE2b hash of its Ed25519 public key.

    A name cannot be claimed without its private key. It subclasses ``bytes`` because it is the key
    of every table on the data path.
    """

    __slots__ = ()

    def __new__(cls, raw: bytes) -> Self:
        if len(raw) != PEER_NAME_BYTES:
            raise ValueError(f"a peer name has {PEER_NAME_BYTES} bytes, got {len(raw)}")
        return bytes.__new__(cls, raw)

    @classmethod
    def of(cls, public_key: bytes) -> Self:
        """Derive the peer name from a 32-byte Ed25519 public key."""
        return cls(blake2b(public_key, digest_size=PEER_NAME_BYTES).digest())

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a peer name from 32 hex digits. Raises ValueError for any other input."""
        if len(text) != 2 * PEER_NAME_BYTES:
            raise ValueError(f"a peer name has {2 * PEER_NAME_BYTES} hex digits")
        return cls(bytes.fromhex(text))

    @property
    def short(self) -> str:
        """The peer name's first 8 hex digits, for display and logs. They may not be unique."""
        return self[:4].hex()

    def __str__(self) -> str:
        return self.hex()

    def __repr__(self) -> str:
        return f"PeerName({self.hex()})"


class ChannelId(NamedTuple):
    """The identity of a replicated state channel: its name, and the name of its CRDT type."""

    name: str
    type: str


ADDRESS_OWNERS = ChannelId("addresses", "address-book")
"""The channel in which IPAM records the owner of each address."""
RECORD_MAP = "record-map"
"""The name of the permanent channels' CRDT (wire.md section 6.13)."""
POLICIES = ChannelId("policies", RECORD_MAP)
"""The channel of the native network policies (wire.md section 6.13)."""
SERVICES = ChannelId("services", RECORD_MAP)
"""The channel of the services' definitions and VIPs (wire.md section 6.14)."""
COMMANDED_SERVICES = ChannelId("commanded-services", RECORD_MAP)
"""The channel of the services that the admins of a locked mesh create (wire.md section 8.6)."""
SERVICE_CHANNELS = SERVICES, COMMANDED_SERVICES
"""Both channels. In a locked mesh, the first may not exist."""
ROUTE_KEY_PREFIX = "route:"
"""Starts the name of a subnet route's record in those channels, which no service's name can do."""
DOMAIN_KEY_PREFIX = "domain:"
"""The same for a forwarded DNS domain."""
NAME_KEY_PREFIX = f"{DOMAIN_KEY_PREFIX}/"
"""The same for a static DNS record. Release 0.5 skips it as no domain, but would warn of others."""
NON_SERVICE_KEY_PREFIXES = ROUTE_KEY_PREFIX, DOMAIN_KEY_PREFIX
"""All such prefixes."""

_BUILT_IN_TYPES = {"peer-record", "mac-table", "endpoint-table", ADDRESS_OWNERS.type, RECORD_MAP}
KUBERNETES_MEMBERS = ChannelId("kubernetes-members", "lww-map")
"""The channel that relates peers to Kubernetes Nodes."""
ADOPTING_TYPES = frozenset({"or-map", "or-set", "counter"})
"""The CRDTs in which a writer can adopt the entries of a departed one (wire.md section 6.9)."""
ADOPTION_MARK = b"*" + (2**63).to_bytes(8, "big")
"""The key of the entry that marks a fragment with adopted entries.

Release 0.5 reads it as a retirement, and so never collects a fragment that it cannot read whole.
"""


def is_node(capabilities: int) -> bool:
    """Return True if these are the capability bits of a node, and not those of a program."""
    return capabilities & (ENFORCES_POLICY | TRANSIENT) == ENFORCES_POLICY


def is_application_channel(channel: ChannelId) -> bool:
    """Return True unless the mesh itself or one of its built-in features uses ``channel``."""
    return channel.type not in _BUILT_IN_TYPES and channel != KUBERNETES_MEMBERS


class Endpoint(NamedTuple):
    """An underlay address for TCP and UDP: a canonical IP string and a port.

    ``host`` is never IPv4-mapped, so a host compares equal regardless of the socket family. A
    link-local address includes its zone (``fe80::1%eth1``), as it is only unique per interface.
    """

    host: str
    port: int

    @classmethod
    def of(cls, host: str, port: int) -> Self:
        """Build a canonical socket address. Raises ValueError for an invalid IP address or port."""
        address = ipaddress.ip_address(host)
        if isinstance(address, ipaddress.IPv6Address):
            if address.ipv4_mapped is not None:
                address = address.ipv4_mapped
            elif address.scope_id is not None and not address.is_link_local:
                address = ipaddress.IPv6Address(int(address))  # Drop the redundant zone.
        if not 0 < port < 65536:
            raise ValueError(f"port {port} is not in 1..65535")
        return cls(str(address), port)

    @property
    def is_ipv6(self) -> bool:
        """True if the host is an IPv6 address."""
        return ":" in self.host

    def __str__(self) -> str:
        return join_host_port(self.host, self.port)


Remote = Endpoint | PeerName
"""The destination of a session's datagrams: an endpoint if direct, or a peer name if relayed."""


def join_host_port(host: str, port: int) -> str:
    """Format ``host:port``, with brackets around an IPv6 address (RFC 3986 section 3.2.2)."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def split_host_port(text: str, default_port: int | None) -> tuple[str, int]:
    """Split ``HOST[:PORT]``, ``[IPV6][:PORT]`` or a bare IPv6 address into (host, port).

    The host may be an IP address, a host name, or empty (``:6783``). Raises ValueError otherwise.
    """
    if "/" in text:
        raise ValueError(f"{text!r}: expected HOST or HOST:PORT, not a URL or a path")
    if text.startswith("["):
        host, bracket, rest = text[1:].partition("]")
        if not bracket or (rest and not rest.startswith(":")) or not _is_ipv6(host):
            raise ValueError(f"{text!r}: write an IPv6 address with a port as [ADDR]:PORT")
        port_text = rest[1:]
        if rest and not port_text:
            raise ValueError(f"{text!r}: no port after the colon")
    elif text.count(":") > 1:
        host, port_text = text, ""
        if not _is_ipv6(host):
            raise ValueError(f"{text!r}: write an IPv6 address with a port as [ADDR]:PORT")
        before, _, last = text.rpartition(":")
        if _is_ipv6(before) and _is_port(last):
            either = f"[{text}] or [{before}]:{last}"
            raise ValueError(f"{text!r}: ambiguous, as it may end in a port; write {either}")
    else:
        host, colon, port_text = text.partition(":")
        if colon and not port_text:
            raise ValueError(f"{text!r}: no port after the colon")
    if not port_text and default_port is None:
        raise ValueError(f"{text!r}: a port is missing")
    if port_text and not _is_port(port_text):
        raise ValueError(f"{text!r}: {port_text!r} is not a port (0..65535)")
    if host and ":" not in host:
        _check_host(text, host)
    return host, int(port_text or default_port or 0)


def _check_host(text: str, host: str) -> None:
    """Raise ValueError unless ``host`` is an IPv4 address or a host name, which may be IDNA."""
    try:
        name = host if host.isascii() else host.encode("idna").decode()
    except UnicodeError:
        raise ValueError(f"{text!r}: {host!r} is not a host name") from None
    labels = name.removesuffix(".").split(".")
    if len(name) > _MAX_NAME_BYTES or not all(map(_is_label, labels)):
        raise ValueError(
            f"{text!r}: {host!r} is not a host name (labels of 1 to 63 letters, digits, '-', '_')"
        )
    # The resolver would parse a name with a numeric last label as an IPv4 address.
    if labels[-1].isdigit():
        try:
            ipaddress.IPv4Address(host)
        except ValueError:
            hint = f" (a port alone is written :{host})" if host.isdigit() else ""
            raise ValueError(
                f"{text!r}: {host!r} is not an IPv4 address (four numbers from 0 to 255){hint}"
            ) from None


def _is_label(text: str) -> bool:
    is_plain = not text.strip(_LABEL_CHARS) and text == text.strip("-")
    return is_plain and 0 < len(text) <= _MAX_LABEL_BYTES


def _is_ipv6(host: str) -> bool:
    try:
        zone = ipaddress.IPv6Address(host).scope_id
    except ValueError:
        return False
    return zone is None or not zone.strip(_ZONE_CHARS)


def _is_port(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) < 10 and int(text) < 65536


def network_id(network: str) -> bytes:
    """Derive the 8-byte id by which peers recognise their network before the handshake.

    It is unauthenticated, so it only guards against misconfiguration; the PSK keeps attackers out.
    """
    return blake2b(
        network.encode(), digest_size=NETWORK_ID_BYTES, person=b"meshnet-network"
    ).digest()


def mac_of(peer: PeerName) -> bytes:
    """Derive the MAC address of a peer's TAP device from its name, so that it survives restarts.

    It is a locally administered unicast address (IEEE 802: bit 1 set, bit 0 clear in octet 0).
    """
    digest = bytearray(blake2b(peer, digest_size=6, person=b"meshnet-tap-mac").digest())
    digest[0] = (digest[0] & 0xFC) | 0x02
    return bytes(digest)


def format_mac(mac: bytes) -> str:
    """Return a MAC address as colon-separated, lower-case hexadecimal digits."""
    return mac.hex(":")
