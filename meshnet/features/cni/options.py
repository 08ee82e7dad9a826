"""Parses the optional keys of a CNI configuration, without I/O.

A configuration may come from another plugin, and containers may already depend on it. A key that
cannot take effect therefore causes a warning that names the key, and no error.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from meshnet.containers.address_spec import (
    LinkOptions,
    StaticRoute,
    parse_address_spec,
    parse_route,
    parse_subnet,
)
from meshnet.errors import ConfigError
from meshnet.features.cni import protocol as cni
from meshnet.features.cni.protocol import CniError, Invocation, get_field, get_list

_PLUGIN_KEYS = (
    "subnet",
    "api",
    "mtu",
    "ipam",
    "ipMasq",
    "dns",
    cni.MULTICAST_ROUTE,
    cni.PUBLISH_PORTS,
    cni.KUBERNETES,
)
# Section 1 of the specification, and the keys that a runtime adds (section 3).
_PROTOCOL_KEYS = (
    *("cniVersion", "cniVersions", "name", "type", "capabilities", "disableCheck", "disableGC"),
    *("loadOnlyInlinedPlugins", "runtimeConfig", "args", "prevResult"),
)
_CAPABILITIES = ("ips", "ipRanges", "mac", "dns", "aliases", "portMappings", cni.BANDWIDTH)
_ARGUMENTS = ("IP", "MAC", "K8S_POD_NAME", "K8S_POD_NAMESPACE", "K8S_POD_UID", "IgnoreUnknown")
_IPAM_KEYS = ("type", "subnet", "ranges", "addresses", "routes")
# The mesh's IPAM does the work of these plugins.
_IPAM_TYPES = ("", "host-local", "static")
_MAX_SHOWN_CHARACTERS = 60
# The announcements delay ADD, which every pod's start waits for.
_POD_ANNOUNCE_INTERVAL_S = 0.005
# Pods cannot specify a burst, so runtimes pass this value or a higher one. Taken literally, it
# would let hundreds of megabytes through at full speed.
_UNSPECIFIED_BURST_BITS = 2**31 - 1


def _read_limit(call: Invocation, direction: str) -> tuple[int, int] | None:
    """Return a rate in bytes per second and a burst in bytes or 0, or None. Raises CniError."""
    fields = get_field(call.runtime_config, cni.BANDWIDTH, dict)
    rate, burst = (get_field(fields, direction + key, int) for key in ("Rate", "Burst"))
    if not (0 <= rate < 2**64 and burst >= 0):
        text = f"invalid {direction} bandwidth: expected a positive 64-bit rate and burst, in bits"
        raise CniError(cni.INVALID_CONFIG, text)
    burst_bytes = burst // 8 if burst < _UNSPECIFIED_BURST_BITS else 0
    return (max(rate // 8, 1), burst_bytes) if rate else None


class NetworkOptions:
    """The addresses and link settings that an ADD requests. Raises CniError if one is invalid."""

    def __init__(self, call: Invocation) -> None:
        self.warnings: list[str] = []
        self._check_keys(call)
        ipam = self._read(call.config, "ipam", dict)
        self._warn_of_unknown(ipam, _IPAM_KEYS, "ipam.")
        if (kind := self._read(ipam, "type", str)) not in _IPAM_TYPES:
            shown = kind[:_MAX_SHOWN_CHARACTERS]
            self.warnings.append(f"ipam.type {shown!r} is ignored: the mesh allocates addresses")
        self.addresses = self._read_addresses(call, ipam)
        self.pools = self._read_pools(call, ipam)
        self.link = LinkOptions(self._read(call.config, "mtu", int), tuple(self._read_routes(ipam)))
        if self._read(call.config, cni.KUBERNETES, bool):
            self.link = self.link.replaced(
                has_ipv6=False, announce_interval_s=_POD_ANNOUNCE_INTERVAL_S
            )
        self.has_masquerade = True
        with self._warn_on_error("ipMasq"):
            self.has_masquerade = not cni.is_disabled(call, "ipMasq")
        self.ingress_limit = _read_limit(call, "ingress")
        self.egress_limit = _read_limit(call, "egress")

    def _check_keys(self, call: Invocation) -> None:
        own = [key for key in call.config if not key.startswith("cni.dev/")]
        self._warn_of_unknown(own, _PLUGIN_KEYS, "", also=_PROTOCOL_KEYS)
        self._warn_of_unknown(call.runtime_config, _CAPABILITIES, "runtimeConfig.")
        if call.arguments.get("IgnoreUnknown", "").lower() not in ("1", "true"):
            self._warn_of_unknown([key for key in call.arguments if key], _ARGUMENTS, "CNI_ARGS.")

    def _warn_of_unknown(
        self, keys: Collection[str], known: Collection[str], prefix: str, also: Collection[str] = ()
    ) -> None:
        accepted = {key.lower() for key in (*known, *also)}
        self.warnings += (
            f"the key {prefix + key[:_MAX_SHOWN_CHARACTERS]!r} is ignored: the supported keys are "
            + ", ".join(known)
            for key in keys
            if key.lower() not in accepted
        )

    @contextlib.contextmanager
    def _warn_on_error(self, key: str) -> Iterator[None]:
        try:
            yield
        except (CniError, ConfigError, ValueError) as error:
            self.warnings.append(f"{key} is ignored: {error}")

    def _read(self, fields: Mapping[str, Any], key: str, kind: type) -> Any:
        try:
            return get_field(fields, key, kind)
        except CniError as error:
            self.warnings.append(f"{key} is ignored: {error}")
            return kind()

    def _read_addresses(self, call: Invocation, ipam: Mapping[str, Any]) -> list[str]:
        """Return the requested addresses from the first source that has any (CONVENTIONS.md)."""
        from_args, static = [], []
        with self._warn_on_error("args.cni.ips"):
            from_args = get_list(cni.get_conventional_args(call), "ips", str)
        with self._warn_on_error("ipam.addresses"):
            for each in get_list(ipam, "addresses", dict):
                self._warn_of_unknown(each, ("address",), "ipam.addresses.")
                parse_address_spec(address := get_field(each, "address", str))
                static.append(address)
        return (
            get_list(call.runtime_config, "ips", str)
            or from_args
            or call.arguments.get("IP", "").replace(",", " ").split()  # podman passes these.
            or static
            or cni.get_subnets(call)
        )

    def _read_pools(self, call: Invocation, ipam: Mapping[str, Any]) -> list[str]:
        """Return one subnet for each address to allocate, as the host-local plugin lists them."""
        pools = self._read_ranges(call.runtime_config, "ipRanges", "runtimeConfig.ipRanges")
        with self._warn_on_error("ipam.subnet"):
            if subnet := get_field(ipam, "subnet", str):
                pools.append(str(parse_subnet(subnet)))
        pools += self._read_ranges(ipam, "ranges", "ipam.ranges")
        if not (subnets := cni.get_subnets(call)):
            return pools
        self.warnings += (
            f"ipam subnet {pool} is ignored: the key subnet takes precedence"
            for pool in pools
            if pool not in subnets
        )
        return []

    def _read_ranges(self, fields: Mapping[str, Any], key: str, path: str) -> list[str]:
        pools = []
        with self._warn_on_error(path):
            for alternatives in filter(None, get_list(fields, key, list)):
                first, *others = get_list({key: alternatives}, key, dict)
                self._warn_of_unknown(first, ("subnet",), f"{path}.")
                pools.append(str(parse_subnet(get_field(first, "subnet", str))))
                if others:
                    self.warnings.append(f"the alternatives to {pools[-1]} in {path} are ignored")
        return pools

    def _read_routes(self, ipam: Mapping[str, Any]) -> list[StaticRoute]:
        routes = []
        for each in self._read(ipam, "routes", list):
            with self._warn_on_error("an item of ipam.routes"):
                fields = get_field({"a route": each}, "a route", dict)
                self._warn_of_unknown(fields, ("dst", "gw", "priority"), "ipam.routes.")
                destination, gateway = (get_field(fields, key, str) for key in ("dst", "gw"))
                metric = get_field(fields, "priority", int) or None
                routes.append(parse_route(destination, gateway, metric))
        return routes
