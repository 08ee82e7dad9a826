"""The subnets within which frames may be exchanged unencrypted, if the peer agrees."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable

from meshnet.ids import Endpoint, Network, Remote
from meshnet.ports import DevicePins


def parse_subnet(text: str) -> Network:
    """Parse a subnet in CIDR notation. Raises ValueError if it is invalid."""
    if "/" not in text:
        raise ValueError("the prefix length is missing")
    return ipaddress.ip_network(text)


class TrustedSubnets:
    """The subnets that this node trusts for unencrypted frames (wire.md section 5.7)."""

    def __init__(self, subnets: Iterable[Network] = (), pins: DevicePins | None = None) -> None:
        self._subnets = tuple(subnets)
        self._pins = pins

    def __contains__(self, remote: Remote) -> bool:
        """Return True if frames for ``remote`` may be unencrypted; never for a relay."""
        return self._covers(remote) and not self.is_diverted(remote)

    def is_diverted(self, remote: Remote) -> bool:
        """Return True if the route to ``remote`` has left the devices on which it was trusted."""
        if self._pins is None or not isinstance(remote, Endpoint):
            return False
        return not self._pins.permits(remote)

    def pin(self, remote: Endpoint) -> bool:
        """Confine plaintext for ``remote`` to its devices; return False if it is diverted."""
        return self._pins is None or self._pins.pin(remote)

    def _covers(self, remote: Remote) -> bool:
        if not isinstance(remote, Endpoint) or not self._subnets:
            return False
        address = ipaddress.ip_address(remote.host)
        return any(address in subnet for subnet in self._subnets)
