"""The domains whose queries go to their own servers, and their records (wire.md section 6.18)."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Mapping, Sequence
from ipaddress import ip_address

from meshnet.aio.mesh import Mesh
from meshnet.aio.shared_records import is_shared_record
from meshnet.aio.tasks import wait_first
from meshnet.errors import MeshError
from meshnet.features.dns import MAX_SERVERS, PORT, BindAddress, parse_forwarded_domain
from meshnet.ids import DOMAIN_KEY_PREFIX, SERVICE_CHANNELS, split_host_port
from meshnet.signals import Signal
lazy from meshnet.aio.service_records import ServiceRecords

# systemd-resolved accepts 256 domains for a link, of which the mesh's own is one.
MAX_DOMAINS = 255


class DomainTable:
    """The mesh's forwarded domains. One with an unreadable record has no servers, and so fails."""

    def __init__(self) -> None:
        self.servers: dict[str, tuple[BindAddress, ...]] = {}
        self.on_change: Signal[[], None] = Signal()
        self.is_loaded = asyncio.Event()
        """Set once `follow` has read the records that this peer has."""

    def update(self, changes: Mapping[str, bytes | None]) -> None:
        """Apply the changes that `ServiceRecords` reports."""
        before = dict(self.servers)
        for key, record in changes.items():
            if domain := _parse_key(key):
                self.servers.pop(domain, None)
                # Every member of a locked mesh may write a shared record.
                if record and not is_shared_record(key, record):
                    self.servers[domain] = _parse_record(record)
        if self.servers != before:
            self.on_change.emit()

    async def follow(self, mesh: Mesh) -> None:
        """Keep the table current until cancelled, but open no channel that does not exist."""
        if not any(mesh.has_channel(*each) for each in SERVICE_CHANNELS):
            self.is_loaded.set()
        with contextlib.suppress(MeshError):  # The services report an unreadable channel.
            await wait_first(*(mesh.wait_for_channel(*each) for each in SERVICE_CHANNELS))
            async with ServiceRecords(mesh, self.update):
                self.is_loaded.set()
                await asyncio.Event().wait()
        self.is_loaded.set()


def parse_servers(texts: Sequence[str]) -> tuple[BindAddress, ...]:
    """Parse a domain's servers, each ``ADDRESS[:PORT]``. Raises ValueError."""
    if not 0 < len(texts) <= MAX_SERVERS:
        raise ValueError(f"a domain needs 1 to {MAX_SERVERS} servers")
    return tuple(dict.fromkeys(map(_parse_server, texts)))


def _parse_server(text: str) -> BindAddress:
    try:
        host, port = split_host_port(text, PORT)
        address = ip_address(host)
    except ValueError:
        raise ValueError(
            f"invalid server {text!r}: expected an address, such as 10.1.0.53"
        ) from None
    address = getattr(address, "ipv4_mapped", None) or address
    is_local = address.is_loopback or address.is_link_local or "%" in host
    if is_local or address.is_multicast or address.is_unspecified or not port:
        raise ValueError(f"invalid server {text!r}: use an address that all hosts can reach")
    return BindAddress(address, port)


def format_servers(servers: Sequence[BindAddress]) -> list[str]:
    """Return the servers as `parse_servers` reads them, without the default port."""
    return [str(each.address if each.port == PORT else each) for each in servers]


def pack_record(servers: Sequence[BindAddress]) -> bytes:
    """Encode a domain's record."""
    return json.dumps({"servers": format_servers(servers)}, separators=(",", ":")).encode()


def _parse_record(record: bytes) -> tuple[BindAddress, ...]:
    with contextlib.suppress(ValueError, RecursionError):
        match json.loads(record):
            case {"servers": list(texts)} if all(isinstance(each, str) for each in texts):
                return parse_servers(texts)
    return ()


def _parse_key(key: str) -> str:
    """Return the domain that a record's name denotes, or ""."""
    if key.startswith(DOMAIN_KEY_PREFIX):
        with contextlib.suppress(ValueError):
            domain = parse_forwarded_domain(key.removeprefix(DOMAIN_KEY_PREFIX))
            return domain if key == DOMAIN_KEY_PREFIX + domain else ""
    return ""
