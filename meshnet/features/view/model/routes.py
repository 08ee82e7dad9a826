"""Finds the gateways at which the live view draws each subnet route."""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Iterable
from functools import cache
from ipaddress import ip_address, ip_network

from meshnet.features.view.facts import RouteFact
from meshnet.ids import Network


class RouteTable:
    """The subnet routes that the hosts report, and the gateways that they use."""

    def __init__(self) -> None:
        self._choices: defaultdict[Network, dict[str, str]] = defaultdict(dict)
        """For each prefix, each host's gateway."""
        self._lost: set[str] = set()
        self.find_prefix = cache(self._find_prefix)

    def add(self, host: str, facts: Iterable[RouteFact], *, is_up: bool) -> None:
        """Add a host's routes. Of a lost host, only those that it has forwarded count."""
        self._lost |= set() if is_up else {host}
        for fact in facts:
            with contextlib.suppress(ValueError):
                if is_up or fact.gateway == host:
                    self._choices[ip_network(fact.prefix)][host] = fact.gateway

    def list_gateways(self, prefix: Network) -> list[str]:
        """Return the gateways that have clients, or else one of the others."""
        choices = self._choices[prefix]
        in_use = {gateway for host, gateway in choices.items() if gateway != host}
        return sorted(in_use) or [min(choices, key=lambda host: (host in self._lost, host))]

    def group_by_gateway(self) -> dict[str, list[str]]:
        """Return the prefixes of each gateway of `list_gateways`."""
        prefixes = defaultdict(list)
        for prefix in sorted(self._choices, key=str):
            for gateway in self.list_gateways(prefix):
                prefixes[gateway].append(str(prefix))
        return prefixes

    def find_gateway(self, prefix: Network, host: str) -> str:
        """Return the gateway through which ``host`` reaches a prefix."""
        return self._choices[prefix].get(host) or self.list_gateways(prefix)[0]

    def _find_prefix(self, address: str) -> Network | None:
        """Return the longest prefix that contains an address, or None."""
        with contextlib.suppress(ValueError):
            parsed = ip_address(address)
            found = (each for each in self._choices if parsed in each)
            return max(found, key=lambda each: each.prefixlen, default=None)
        return None
