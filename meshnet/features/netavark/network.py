"""Parses the definition of a podman network (netavark's ``Network`` type), without I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from meshnet.containers.address_spec import (
    MIN_MTU,
    MULTICAST_OPTION,
    LinkOptions,
    StaticRoute,
    parse_boolean_option,
    parse_route,
    parse_subnet,
)
from meshnet.errors import ConfigError

_OPTIONS = ("api", "dns", "mtu", MULTICAST_OPTION, "no_default_route")
_MAX_SHOWN_CHARACTERS = 60
_MAX_MTU_DIGITS = 5
# podman discards a container's --dns if the network returns a DNS server.
_DNS_ADVICE = "use --opt dns=false, and pass --dns to `podman run`"


class MeshNetwork:
    """The settings of a podman network. ``problems`` names those that cannot take effect."""

    def __init__(self, network: Mapping[str, Any]) -> None:
        self.problems = list(_list_unsupported(network))
        self.options: Mapping[str, Any] = network.get("options") or {}
        self.subnets = [str(parse_subnet(each["subnet"])) for each in network.get("subnets") or ()]
        self.has_multicast_route = self._read_boolean(MULTICAST_OPTION, default=True)
        self.has_dns = self._read_boolean("dns", default=True)
        self.link = LinkOptions(
            self._read_mtu(),
            tuple(self._read_routes(network)),
            not self._read_boolean("no_default_route", default=False),
        )

    def _read_boolean(self, key: str, *, default: bool) -> bool:
        try:
            return parse_boolean_option(self.options, key, default=default)
        except ConfigError as error:
            self.problems.append(str(error))
            return default

    def _read_mtu(self) -> int:
        text = str(self.options.get("mtu", 0))
        mtu = int(text) if text.isdecimal() and len(text) <= _MAX_MTU_DIGITS else -1
        if mtu == 0 or mtu >= MIN_MTU:
            return mtu
        shown = text[:_MAX_SHOWN_CHARACTERS]
        self.problems.append(f"invalid mtu {shown!r}: expected {MIN_MTU} up to the overlay's MTU")
        return 0

    def _read_routes(self, network: Mapping[str, Any]) -> Iterator[StaticRoute]:
        for each in network.get("routes") or ():
            if each.get("route_type") not in (None, "unicast"):
                self.problems.append("a mesh network supports --route only with a gateway")
                continue
            try:
                yield parse_route(each["destination"], each.get("gateway"), each.get("metric"))
            except ConfigError as error:
                self.problems.append(str(error))


def _list_unsupported(network: Mapping[str, Any]) -> Iterator[str]:
    for key in sorted((network.get("options") or {}).keys() - set(_OPTIONS)):
        shown = key[:_MAX_SHOWN_CHARACTERS]
        yield f"a mesh network has no option {shown}: its options are {', '.join(_OPTIONS)}"
    subnets = network.get("subnets") or ()
    ipam_driver = (network.get("ipam_options") or {}).get("driver")
    for flag, is_set, reason in (
        ("--internal", network.get("internal"), "use --opt no_default_route=true to deny egress"),
        ("--ip-range", any(each.get("lease_range") for each in subnets), "use a smaller --subnet"),
        ("--ipam-driver", ipam_driver not in (None, "", "none"), "the mesh allocates addresses"),
        ("--interface-name", network.get("network_interface"), "it uses the node's bridge"),
        ("--dns", network.get("network_dns_servers"), _DNS_ADVICE),
    ):
        if is_set:
            yield f"a mesh network does not support {flag}: {reason}"
