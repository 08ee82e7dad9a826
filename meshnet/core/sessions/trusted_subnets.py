"""The subnets within which frames may be exchanged unencrypted, if the peer agrees."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable

from meshnet.ids import Endpoint, Network, Remote


def parse_subnet(text: str) -> Network:
    """Parse a subnet in CIDR notation. Raises ValueError if it is invalid."""
    if "/" not in text:
        raise ValueError("the prefix length is missing")
    return ipaddress.ip_network(text)


class TrustedSubnets:
    """The subnets that this node trusts for unencrypted frames (wire.md section 5.7)."""

    def __init__(self, subnets: Iterable[Network] = ()) -> None:
        self._subnets = tuple(subnets)

    def __contains__(self, remote: Remote) -> bool:
        """Return True if ``remote`` is a direct address in a trusted subnet; never for a relay."""
        if not isinstance(remote, Endpoint) or not self._subnets:
            return False
        address = ipaddress.ip_address(remote.host)
        return any(address in subnet for subnet in self._subnets)
