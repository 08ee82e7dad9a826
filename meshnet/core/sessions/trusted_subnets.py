"""The subnets within which frames may be exchanged unencrypted, if the peer agrees."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable

from meshnet.ids import Endpoint, Network, Remote

MAX_USED_ENDPOINTS = 4096


def parse_subnet(text: str) -> Network:
    """Parse a subnet in CIDR notation. Raises ValueError if it is invalid."""
    if "/" not in text:
        raise ValueError("the prefix length is missing")
    return ipaddress.ip_network(text)


class TrustedSubnets:
    """The subnets that this node trusts for unencrypted frames (wire.md section 5.7)."""

    def __init__(self, subnets: Iterable[Network] = ()) -> None:
        self._subnets = tuple(subnets)
        self._used: dict[Endpoint, None] = {}

    def record_use(self, endpoint: Endpoint) -> None:
        """Remember that a peer has agreed to unencrypted frames at ``endpoint``."""
        self._used[endpoint] = None
        if len(self._used) > MAX_USED_ENDPOINTS:
            del self._used[next(iter(self._used))]

    def prefer_used(self, endpoints: Iterable[Endpoint]) -> list[Endpoint]:
        """Return a peer's ``endpoints``, starting with those that have had an unencrypted session.

        The link to a restarted peer uses whichever address was redialled first. A trusted address
        that has never worked gets no priority, because it may be private to another site.
        """
        return sorted(endpoints, key=lambda each: each not in self._used)

    def __contains__(self, remote: Remote) -> bool:
        """Return True if ``remote`` is a direct address in a trusted subnet; never for a relay."""
        if not isinstance(remote, Endpoint) or not self._subnets:
            return False
        address = ipaddress.ip_address(remote.host)
        return any(address in subnet for subnet in self._subnets)
