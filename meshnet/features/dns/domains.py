"""The domains whose queries go to their own servers, and their records (wire.md section 6.18)."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Sequence
from ipaddress import ip_address

from meshnet.aio.declared import DeclaredStore
from meshnet.features.dns import MAX_SERVERS, PORT, BindAddress, parse_forwarded_domain
from meshnet.ids import DOMAIN_KEY_PREFIX, split_host_port

# systemd-resolved accepts 256 domains for a link, of which the mesh's own is one.
MAX_DOMAINS = 255

Servers = tuple[BindAddress, ...]


class DomainStore(DeclaredStore[Servers]):
    """The servers of the mesh's forwarded domains."""

    prefix = DOMAIN_KEY_PREFIX
    noun = "forwarded domain"
    limit = MAX_DOMAINS
    list_command = "meshnet dns forwards"

    @staticmethod
    def pack(servers: Servers) -> bytes:
        return json.dumps({"servers": format_servers(servers)}, separators=(",", ":")).encode()

    @staticmethod
    def parse(_domain: str, record: bytes) -> Servers | None:
        with contextlib.suppress(ValueError, RecursionError):
            match json.loads(record):
                case {"servers": list(texts)} if all(isinstance(each, str) for each in texts):
                    return parse_servers(texts)
        return None

    @staticmethod
    def is_valid_name(domain: str) -> bool:
        with contextlib.suppress(ValueError):
            # Thousands of static DNS records may share the prefix, so the cheap test comes first.
            return "/" not in domain and parse_forwarded_domain(domain) == domain
        return False

    def collect_servers(self) -> dict[str, Servers]:
        """Return the domains in order. One with an unreadable record has no servers, and fails."""
        return {domain: self.get(domain) or () for domain in sorted(self.list_names())}


def parse_servers(texts: Sequence[str]) -> Servers:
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
