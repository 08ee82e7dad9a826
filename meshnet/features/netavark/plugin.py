"""The netavark plugin (netavark's plugin-API.md): info, create, setup and teardown."""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from meshnet._platform.commands import exit_unless_linux
from meshnet.client import Client
from meshnet.containers.address_spec import (
    MIN_MTU,
    MULTICAST_OPTION,
    LinkOptions,
    StaticRoute,
    get_default_routes,
    parse_boolean_option,
    parse_route,
    parse_subnet,
)
from meshnet.containers.interface_key import InterfaceKey
from meshnet.containers.plugin_common import (
    attach_interface,
    create_client,
    detach_ports,
    print_warnings,
)
from meshnet.errors import ApiError, ConfigError, MeshError, reason_of, shorten
from meshnet.version import __version__

_PROGRAM = "meshnet-netavark"
_USAGE = "podman runs this with info, create, setup or teardown: see `meshnet netavark install`"
# A thousand published ports take a tenth of this.
_MAX_BYTES = 1024 * 1024
_QUERY_TIMEOUT_S = 2.0
_OPTIONS = ("api", "dns", "mtu", MULTICAST_OPTION, "no_default_route")
_MAX_SHOWN_CHARACTERS = 60
_MAX_MTU_DIGITS = 5
# podman discards a container's --dns if the network returns a DNS server.
_DNS_ADVICE = "use --opt dns=false, and pass --dns to `podman run`"
_AARDVARK_DIR = Path("/run/containers/networks/aardvark-dns")
_NO_API_WARNING = (
    "the container keeps podman's DNS server, and so resolves no mesh names: run "
    "`systemctl enable --now podman.socket`, and then disconnect it and connect it again"
)


def main() -> None:
    """Run one netavark command, and write its result or error as JSON to standard output."""
    exit_unless_linux()
    try:
        result = _dispatch(sys.argv[1:])
    except MeshError as error:
        json.dump({"error": shorten(str(error))}, sys.stdout)
        raise SystemExit(1) from None
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
        message = shorten(f"malformed input from netavark: {reason_of(error)}")
        json.dump({"error": message}, sys.stdout)
        raise SystemExit(1) from None
    if result is not None:
        json.dump(result, sys.stdout)


def _dispatch(args: Sequence[str]) -> object:
    match args:
        case ["info"]:
            return {"version": __version__, "api_version": "1.0.0"}
        case ["create"]:
            return _create(_read_request())
        case ["setup", namespace]:
            return _set_up(_read_request(), Path(namespace))
        case ["teardown", *_]:
            request = _read_request()
            client = create_client(request["network"].get("options") or {})
            detach_ports(client, _build_key(request).port)
            return None
    raise ConfigError(_USAGE)


def _read_request() -> Any:
    return json.loads(sys.stdin.buffer.read(_MAX_BYTES))


def _create(network: Mapping[str, Any]) -> object:
    """Validate a new podman network; disable podman's IPAM and DNS, which the mesh provides."""
    settings = MeshNetwork(network)
    if settings.problems:
        raise ConfigError(settings.problems[0])
    # Only a new network reveals this flag, as podman adds a gateway to each subnet afterwards.
    if any(each.get("gateway") for each in network.get("subnets") or ()):
        raise ConfigError("a mesh network does not support --gateway: each host is its own gateway")
    if settings.link.mtu:
        with contextlib.suppress(ApiError):  # Without a node, each container's setup warns.
            client = create_client(settings.options)
            limit = client.call("GET", "/v1/attach", timeout_s=_QUERY_TIMEOUT_S).get("mtu")
            if limit and settings.link.mtu > limit:
                raise ConfigError(f"mtu {settings.link.mtu} exceeds the overlay's MTU of {limit}")
    # Docker-compatible API clients always send false, so it cannot disable the mesh's DNS.
    if network.get("dns_enabled") is False and settings.has_dns:
        warning = "--disable-dns affects only podman's DNS: add --opt dns=false for the mesh's"
        print_warnings(_PROGRAM, [warning])
    return {**network, "dns_enabled": False, "ipam_options": {"driver": "none"}}


def _build_key(request: Mapping[str, Any]) -> InterfaceKey:
    interface = request["network_options"]["interface_name"]
    return InterfaceKey("podman", request["network"]["name"], request["container_id"], interface)


def _set_up(request: Mapping[str, Any], namespace: Path) -> object:
    network, options, key = request["network"], request["network_options"], _build_key(request)
    settings = MeshNetwork(network)
    aliases = options.get("aliases") or ()
    short_id = key.container[:12]
    ignored = [
        f"the option {name} of --network is ignored" for name in options.get("options") or ()
    ]
    print_warnings(_PROGRAM, [*settings.problems, *ignored])
    published = [
        {
            "protocol": protocol,
            "host_address": each.get("host_ip") or "",
            "host_port": each["host_port"],
            "port": each["container_port"],
            "count": each.get("range") or 1,
        }
        for each in request.get("port_mappings") or ()
        for protocol in (each.get("protocol") or "tcp").split(",")
    ]
    params = {
        "addresses": options.get("static_ips") or settings.subnets,
        "subnets": settings.subnets,
        "wants_ipv6": bool(network.get("ipv6_enabled")),
        "own_names": [request["container_name"], *(each for each in aliases if each != short_id)],
        # podman's default. The node reads the actual host name from podman's API.
        "hostname": short_id if short_id in aliases else "",
        "dns": settings.has_dns,
        "published": published,
    }
    if not settings.has_multicast_route:
        params["multicast_route"] = False
    client, mac = create_client(settings.options), options.get("static_mac") or ""
    config, _, macs = attach_interface(
        client, key, namespace, params, mac, published, settings.link
    )
    print_warnings(_PROGRAM, config["warnings"])
    servers = [config["name_server"]] if config["name_server"] else []
    if servers and _would_hide_podman_names(client, key.container):
        print_warnings(_PROGRAM, [_NO_API_WARNING])
        servers = []
    ips = [{"ipnet": address} for address in config["addresses"]]
    for ip in ips:
        for route in get_default_routes(config).values():
            if ip["ipnet"].startswith(route["source"] + "/"):
                ip["gateway"] = route["gateway"]
    return {
        "dns_server_ips": servers,
        "dns_search_domains": [config["domain"]] if servers else [],
        "interfaces": {key.interface: {"mac_address": macs[-1], "subnets": ips}},
    }


def _would_hide_podman_names(client: Client, container: str) -> bool:
    """Return True if podman's DNS server serves a container, and the node cannot replace it.

    `podman network connect` puts the mesh's server first. The node knows the names of podman's own
    networks only from podman's API.
    """
    with contextlib.suppress(OSError, ApiError):
        # aardvark-dns has a file for each network, with a line for each running container.
        files = (each for each in _AARDVARK_DIR.iterdir() if each.is_file())
        if any(f"\n{container} ".encode() in each.read_bytes() for each in files):
            node = client.call("GET", "/v1/attach", timeout_s=_QUERY_TIMEOUT_S)
            return not node.get("follows_podman", True)
    return False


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
