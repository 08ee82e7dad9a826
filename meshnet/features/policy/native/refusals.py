"""Gathers and filters the flows that the hosts have refused or audited."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import suppress
from ipaddress import ip_address
from typing import cast, get_args

from msgspec.structs import asdict

from meshnet.aio.json_codec import read_message
from meshnet.aio.tasks import iter_cooperatively
from meshnet.containers.selectors import is_address_like, parse_network, parse_ports
from meshnet.errors import PolicyError
from meshnet.features.policy.native import rpc
from meshnet.features.policy.native.directory import Directory
from meshnet.features.policy.native.hosts import Failure, Hosts
from meshnet.features.policy.native.reports import Action, RefusalReport, RefusalsReport
from meshnet.features.policy.native.rpc import RefusalRow, RefusalsRequest, RefusalsResponse
from meshnet.ids import Network, PeerName

# About 3 MiB of JSON.
MAX_REPORTED_FLOWS = 10_000
# A host reports one range for each IP version. The limit bounds the work for a faulty response.
_MAX_RANGES = 8

EndFilter = Callable[[str, str, str], bool]
"""Takes the address, the name and the selector of a flow's end."""


def build_request(policy: str, action: str, port: int | str, since_s: float) -> RefusalsRequest:
    """Validate the filters that each host applies. Raises PolicyError."""
    if action and action not in get_args(Action):
        raise PolicyError(f"invalid action {action!r}: expected {', '.join(get_args(Action))}")
    if not 0 <= since_s < math.inf:
        raise PolicyError(f"invalid duration {since_s}: expected a positive number of seconds")
    try:
        protocol, first, last = parse_ports(str(port)) if port != "" else ("", 0, 0)
    except ValueError as error:
        raise PolicyError(f"invalid port {port!r}: {error}") from None
    # A number alone stands for that port of any protocol, as in the filters of tcpdump.
    has_protocol = protocol in str(port).lower()
    return RefusalsRequest(policy, action, protocol * has_protocol, first, last, since_s)


def build_end_filter(directory: Directory, text: str) -> EndFilter:
    """Return the filter for an end that is a CIDR block, or as for `Directory.resolve`."""
    if not (text := text.strip()):
        return lambda _address, _name, _selector: True
    if is_address_like(text):
        try:
            network = parse_network(text)
        except ValueError as error:
            raise PolicyError(f"invalid address {text!r}: {error}") from None
        return lambda address, _name, _selector: _is_within(address, network)
    members = directory.resolve(text)
    # A replica on another host, or in another project, may have the same name.
    namesakes = [] if directory.split_host(text)[1] else directory.match(text)
    names = {member.name.lower() for member in namesakes} | {text.lower()}
    terms = set((text if "=" in text else f"service={text}").split(","))
    service, _, project = text.partition(".")
    scoped_terms = {f"service={service}", f"project={project}"}
    addresses = {str(address) for member in members for address in member.addresses}
    # The recorded name and selector also find a container that has been removed.
    return lambda address, name, selector: (
        address in addresses
        or name.lower() in names
        or any(each <= set(selector.split(",")) for each in (terms, scoped_terms))
    )


def _is_within(address: str, network: Network) -> bool:
    try:
        return ip_address(address) in network
    except ValueError:
        return False


async def gather_refusals(
    hosts: Hosts,
    peers: list[PeerName],
    request: RefusalsRequest,
    source: EndFilter,
    destination: EndFilter,
) -> RefusalsReport:
    """Return the matching refusals of ``peers``, and a warning for whatever is missing."""
    flows: list[RefusalReport] = []
    ranges: set[str] = set()

    async def query(peer: PeerName) -> int:
        response = await hosts.call(peer, "refusals", request, RefusalsResponse)
        now, omitted = time.time(), response.omitted
        for text in response.ranges[:_MAX_RANGES]:
            with suppress(ValueError):
                ranges.add(str(parse_network(text)))
        async for fields in iter_cooperatively(response.rows[: rpc.MAX_REFUSALS]):
            row = read_message(RefusalRow, fields)
            if source(row.source, row.source_name, row.source_selector) and destination(
                row.destination, row.destination_name, row.destination_selector
            ):
                if len(flows) < MAX_REPORTED_FLOWS:
                    flows.append(_build_report(hosts.nicknames[peer], row, now))
                else:
                    omitted += 1
        return omitted

    warnings = []
    for peer, result in (await hosts.gather(peers, query)).items():
        if isinstance(result, Failure):
            warnings.append(f"no flows from {hosts.nicknames[peer]}: {result.detail}")
        elif result:
            remedy = "filter by host, port, policy or time"
            warnings.append(
                f"{result} older flows of {hosts.nicknames[peer]} were omitted: {remedy}"
            )
    flows.sort(key=lambda flow: -flow["last_seen"])
    return {"flows": flows, "ipam_ranges": sorted(ranges), "warnings": warnings}


def _build_report(host: str, row: RefusalRow, now: float) -> RefusalReport:
    fields = {"host": host} | asdict(row)
    del fields["age_s"]
    fields |= {"policies": list(row.policies), "last_seen": round(now - row.age_s, 1)}
    return cast(RefusalReport, fields)
