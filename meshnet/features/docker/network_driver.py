"""Docker's network driver.

It creates a veth pair on the host; Docker moves one end into the container and configures it.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from ipaddress import IPv4Network, ip_interface
from pathlib import PurePath
from typing import Any, NamedTuple, NoReturn

from msgspec import ValidationError

from meshnet.containers.address_spec import MULTICAST_OPTION
from meshnet.containers.docker_client import API_ERRORS
from meshnet.containers.veth import INTERFACE, announce_addresses, get_link, remove_port
from meshnet.errors import ConfigError
from meshnet.feature import Node
from meshnet.features.attach import AttachBody, AttachHooks, Ports, attach, provide_ports
from meshnet.features.dns import WELL_KNOWN_ADDRESS
from meshnet.features.docker.ipam_driver import IpamDriver, format_create_hint
from meshnet.features.docker.leases import find_lease_id, generate_lease_id
from meshnet.features.docker.networks import (
    GENERIC_OPTIONS,
    DockerNetwork,
    NetworkStore,
    create_docker_api,
    parse_create_request,
)
from meshnet.features.docker.options import (
    DST_NAME_VERSION,
    MTU_OPTION,
    build_interface_names,
    format_options,
    is_docker_28,
    iter_unsupported_endpoint_options,
    iter_unsupported_ipam,
    iter_unsupported_options,
)
from meshnet.features.docker.preview import ContainerPreviewer, list_requested_ports
from meshnet.features.docker.standby import ADDRESS_SPACE
from meshnet.features.firewall import ACCEPT_ROUTES
from meshnet.features.ipam import Addresses, to_attachment_id
from meshnet.ids import Address, Interface, Network
from meshnet.linux import links
from meshnet.linux.attachments import PORT_PREFIX
from meshnet.linux.routing.container_routes import IPV4_MULTICAST, subtract_networks
from meshnet.linux.routing.underlay_bypass import has_strict_rp_filter
from meshnet.troubles import Trouble

_INNER_PREFIX = "vethi"
# With a prefix, this fills the 15 characters allowed in an interface name.
_ID_CHARACTERS = 10
# libnetwork's route types.
_NEXT_HOP = 0
_CONNECTED = 1
_SANDBOX_ID_CHARACTERS = 12
# Less than the interval of the health checks, which need the version.
_VERSION_INTERVAL_S = 2.0


class _Route(NamedTuple):
    """A container's route through its mesh interface, which is on-link without a next hop."""

    destination: Network
    next_hop: Address | None = None


def get_port_name(endpoint: str) -> str:
    return PORT_PREFIX + endpoint[:_ID_CHARACTERS]


def _get_inner_name(endpoint: str) -> str:
    return _INNER_PREFIX + endpoint[:_ID_CHARACTERS]


class NetworkDriver:
    """Handles libnetwork's NetworkDriver calls. Methods raise MeshError, OSError or ValueError."""

    def __init__(
        self, node: Node, ipam: IpamDriver, networks: NetworkStore, hooks: AttachHooks
    ) -> None:
        self._hooks = hooks
        self._node = node
        self._ports = node.shared(provide_ports)
        self._networks = networks
        self._ipam = ipam
        self._options_by_port: dict[str, Mapping[str, Any]] = {}
        """The options, which a Join request lacks. A refusal would keep containers down."""
        self._has_dst_name = False
        self._is_version_needed = asyncio.Event()
        self.starting: asyncio.Queue[ContainerPreviewer] = asyncio.Queue()
        """The new endpoints whose traffic is dropped until their host-local addresses are known."""

    def iter_troubles(self) -> Iterator[Trouble]:
        """Report the networks and the containers that have an option without effect."""
        yield from self._networks.iter_troubles(self._node.mesh.config.mtu)
        ports = self._ports.running
        if ports is None:
            return
        for port, options in self._options_by_port.items():
            keys = iter_unsupported_endpoint_options(options, has_dst_name=self._has_dst_name)
            if (ignored := format_options(keys)) and (found := ports.find_port(port)) is not None:
                name = ports.get_display_name(found.attachment.id)
                text = f"container {name} has options without effect: {ignored}"
                yield Trouble(
                    "docker-option-ignored", text, about=port, advice="Reconnect it without them."
                )

    async def watch_version(self) -> NoReturn:
        """Read dockerd's version after each request for a name. A starting dockerd has no API."""
        while True:
            await self._is_version_needed.wait()
            with contextlib.suppress(*API_ERRORS):
                version = (await create_docker_api().read("/version"))["Version"]
                numbers = tuple(map(int, re.findall(r"\d+", version)))
                self._has_dst_name = numbers >= DST_NAME_VERSION
                self._is_version_needed.clear()
            await asyncio.sleep(_VERSION_INTERVAL_S)

    async def create_network(self, request: Mapping[str, Any]) -> object:
        pools = [*(request.get("IPv4Data") or ()), *(request.get("IPv6Data") or ())]
        if any(pool.get("AddressSpace") != ADDRESS_SPACE for pool in pools):
            hint = format_create_hint(await self._ipam.start_ipam())
            raise ConfigError(f"Docker's IPAM would assign the same addresses on each host: {hint}")
        if any(pool.get("AuxAddresses") for pool in pools):
            raise ConfigError("replace --aux-address by: meshnet ipam claim reserved/NAME ADDRESS")
        self._check_options(request.get("Options") or {}, pools)
        network = parse_create_request(request)
        if network.is_internal:
            raise ConfigError(
                "the meshnet driver does not support --internal, because it does not isolate "
                "networks: use a network policy, or an internal bridge network on one host"
            )
        overlay_mtu = self._node.mesh.config.mtu
        if network.mtu is not None and network.mtu > overlay_mtu:
            raise ConfigError(
                f"{MTU_OPTION} {network.mtu} exceeds the mesh's MTU: use at most {overlay_mtu}"
            )
        await self._networks.put(request["NetworkID"], network)
        return {}

    def _check_options(
        self, options: Mapping[str, Any], pools: Sequence[Mapping[str, Any]]
    ) -> None:
        """Raise ConfigError if a new network has an option that would have no effect."""
        generic = options.get(GENERIC_OPTIONS) or ()
        unsupported = list(iter_unsupported_options(generic, is_28=is_docker_28(options)))
        for pool in pools:
            unsupported += iter_unsupported_ipam(pool["Pool"], gateway=pool.get("Gateway") or "")
            unsupported += self._ipam.unsupported_by_pool.get(pool["Pool"], ())
        if unsupported:
            raise ConfigError(
                f"the meshnet driver does not support {format_options(unsupported)}: remove that; "
                f"its options are {MTU_OPTION} and {MULTICAST_OPTION}"
            )

    async def delete_network(self, request: Mapping[str, Any]) -> object:
        await self._networks.put(request["NetworkID"], None)
        return {}

    async def create_endpoint(self, request: Mapping[str, Any]) -> object:
        ports = await self._ports.start()
        ipam = await self._ipam.start_ipam()
        endpoint = request["EndpointID"]
        interface = request["Interface"]
        addresses = [
            ip_interface(interface[key]) for key in ("Address", "AddressIPv6") if interface.get(key)
        ]
        if not addresses:
            raise ValidationError("Interface has no address")
        id_ = find_lease_id(addresses[0].ip, ipam.addresses) or generate_lease_id()
        port = get_port_name(endpoint)
        inner = _get_inner_name(endpoint)
        try:
            requested_mac = interface.get("MacAddress") or ""
            mac = await asyncio.to_thread(_create_veth, port, inner, requested_mac)
            specs = tuple(map(str, addresses))
            body = AttachBody(port, mac, to_attachment_id(id_), "", specs)
            config = await attach(body, self._node, ports)
            await asyncio.to_thread(_prepare_veth, port, inner, config["mtu"], addresses)
        except BaseException:
            remove_port(port)
            raise
        options = self._options_by_port[port] = request.get("Options") or {}
        if build_interface_names(options):
            self._is_version_needed.set()
        # Docker rejects a response that repeats a value it has set itself.
        return {"Interface": {} if interface.get("MacAddress") else {"MacAddress": mac}}

    async def join(self, request: Mapping[str, Any]) -> object:
        """Return the name of the veth that Docker moves into the container, and its routes."""
        inner = get_link(_get_inner_name(request["EndpointID"]))
        networks = await self._networks.read(request.get("NetworkID", ""))
        network = networks.get(request.get("NetworkID", ""))
        if network is not None and network.mtu is not None and network.mtu < inner.mtu:
            await asyncio.to_thread(links.set_link, inner.index, mtu=network.mtu)
        ports = await self._ports.start()
        port = get_port_name(request["EndpointID"])
        ipam = await self._ipam.start_ipam()
        sandbox_key = request.get("SandboxKey", "")
        routes = await _claim_routes(
            ports,
            ipam.addresses,
            port,
            sandbox_key,
            network,
            networks.values(),
            self._node.settings[ACCEPT_ROUTES],
        )
        # Such a container reaches the rest of the range through the gateway bridge.
        has_detour = (
            network and not network.is_internal and ipam.addresses.range not in network.subnets
        )
        if has_detour or self._hooks.is_enforcing:
            await self._start_preview(ports, request)
        names = build_interface_names(self._options_by_port.get(port, {}))
        # With no gateway, Docker adds its own bridge for egress and published ports.
        return {
            "InterfaceName": {"SrcName": inner.name, "DstPrefix": INTERFACE} | names,
            "StaticRoutes": list(map(_format_route, routes)),
        }

    async def _start_preview(self, ports: Ports, request: Mapping[str, Any]) -> None:
        """Queue the preview of a starting container. Network policy needs a first result now."""
        network_id = request.get("NetworkID", "")
        endpoint = request["EndpointID"]
        port = get_port_name(endpoint)
        previewer = ContainerPreviewer(
            ports, self._hooks, create_docker_api(), network_id, port, endpoint
        )
        found = ports.find_port(port)
        if self._hooks.is_enforcing and found is not None:
            published = list_requested_ports(request.get("Options") or {})
            await ports.set_proxied(found.attachment.id, published)
            await previewer.poll_before_start()
            await ports.admit(port)
        self.starting.put_nowait(previewer)

    async def delete_endpoint(self, request: Mapping[str, Any]) -> object:
        port = get_port_name(request["EndpointID"])
        self._options_by_port.pop(port, None)
        await asyncio.to_thread(remove_port, port)
        await (await self._ports.start()).sync([port])
        return {}


async def _claim_routes(
    ports: Ports,
    addresses: Addresses,
    port: str,
    sandbox_key: str,
    network: DockerNetwork | None,
    local_networks: Collection[DockerNetwork],
    accepted: Collection[Network],
) -> list[_Route]:
    """Return the routes for an endpoint on ``network`` (None: unknown), and record its claims.

    ``sandbox_key`` is the path of the container's namespace. Raises MeshError or OSError.

    The container's default route leads to `docker_gwbridge`. Multicast would follow it, and so
    would replies to mesh addresses outside the container's subnet, so a container with a strict
    rp_filter drops their requests. On an internal network, no default route leads to the DNS
    server.

    The node cannot change the routes later, and Docker fails to connect a container to a network if
    the subnet overlaps one of the container's routes, or if a route exists already. So the routes
    omit the subnets of this host's networks, and only one interface of a container claims each
    kind.
    """
    attached = ports.find_port(port)
    if attached is None:
        return []
    attachment = attached.attachment
    sandbox = PurePath(sandbox_key).name[:_SANDBOX_ID_CHARACTERS]
    own = [each.network for each in attachment.addresses if isinstance(each.network, IPv4Network)]
    wanted: dict[str, list[_Route]] = {}
    if own and (network is None or network.has_multicast_route):
        wanted[f"{sandbox}/multicast"] = [_Route(IPV4_MULTICAST)]
    if own and network is not None:
        # A container cannot join a network that overlaps its own, such as one of the whole range.
        subnets = (subnet for each in local_networks for subnet in each.subnets)
        joinable = [subnet for subnet in subnets if not subnet.overlaps(own[0])]
        if network.is_internal:
            gateway = ports.choose_gateway(attachment)
            wanted[f"{sandbox}/dns"] = _list_dns_routes(gateway, own[0], joinable)
        else:
            destinations = subtract_networks(_list_destinations(addresses, own[0]), own + joinable)
            wanted[f"{sandbox}/range"] = list(map(_Route, destinations))
    if network is not None and not network.is_internal:
        via_host = ports.list_ipv6_routes(attachment, accepted).items()
        wanted[f"{sandbox}/ipv6"] = [_Route(*each) for each in via_host]
    claims = tuple(
        claim
        for claim, routes in wanted.items()
        if routes and ports.find_route_claimant(claim) in (None, port)
    )
    if sandbox and claims != attachment.route_claims:
        async with ports.updating(port, attachment) as found:
            await ports.write(port, found.replaced(route_claims=claims))
    return [route for claim in claims for route in wanted[claim]]


def _list_dns_routes(
    host: Address | None, subnet: IPv4Network, joinable: Collection[IPv4Network]
) -> list[_Route]:
    """Return the routes by which a container on ``subnet`` reaches the well-known DNS address."""
    if host is None or any(host in each for each in joinable):
        return []
    to_host = [] if host in subnet else [_Route(IPv4Network(host))]
    return [*to_host, _Route(IPv4Network(WELL_KNOWN_ADDRESS), host)]


def _list_destinations(addresses: Addresses, subnet: IPv4Network) -> list[IPv4Network]:
    """Return the mesh's ranges for which a container on ``subnet`` needs a route.

    Such a route prevents `docker network connect` to any network that is created later. Only a
    strict rp_filter, which containers inherit from the host, justifies that.
    """
    ranges = addresses.ranges if has_strict_rp_filter("default") else ()
    return [each for each in ranges if isinstance(each, IPv4Network) and each != subnet]


def _format_route(route: _Route) -> object:
    if route.next_hop is None:
        return {"Destination": str(route.destination), "RouteType": _CONNECTED}
    next_hop = str(route.next_hop)
    return {"Destination": str(route.destination), "RouteType": _NEXT_HOP, "NextHop": next_hop}


def _create_veth(port: str, inner: str, mac: str) -> str:
    """Create a Docker endpoint's veth pair, and return the MAC address of its container end."""
    remove_port(port)  # Docker retries if a response was lost.
    links.create_veth_pair(port, inner)
    index = get_link(inner).index
    links.disable_link_local(index)
    links.set_link(index, mac=bytes.fromhex(mac.replace(":", "")) or None)
    return get_link(inner).mac.hex(":")


def _prepare_veth(port: str, inner: str, mtu: int, addresses: Sequence[Interface]) -> None:
    """Set the MTU and announce the container's addresses while its veth is still on the host.

    Docker before 28 sends no announcements, and the node cannot enter the container later.
    """
    index = get_link(inner).index
    links.set_link(index, mtu=mtu, up=True)
    links.set_link(get_link(port).index, up=True)
    announce_addresses(port, inner, addresses)
    links.set_link(index, up=False)
