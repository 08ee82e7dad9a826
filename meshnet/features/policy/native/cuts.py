"""Finds the open connections that the policies allow now, and would refuse after a change."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from ipaddress import ip_address

from meshnet.aio.json_codec import read_message
from meshnet.aio.tasks import iter_cooperatively
from meshnet.containers.selectors import INTERNET
from meshnet.errors import DeliveryError
from meshnet.features.policy.native import rpc
from meshnet.features.policy.native.directory import Directory, End
from meshnet.features.policy.native.evaluator import Evaluator
from meshnet.features.policy.native.hosts import Failure, Hosts
from meshnet.features.policy.native.reports import CutReport, HostReport
from meshnet.features.policy.native.specs import PolicySpec
from meshnet.ids import Address, PeerName
from meshnet.wire.cursor import sanitise

# About 3 MiB of JSON.
MAX_REPORTED_CUTS = 10_000
# Together with the longest wait for confirmations, this fits into the API's limit of 60 s.
_TIMEOUT_S = 5.0


async def find_cuts(
    hosts: Hosts,
    directory: Directory,
    before: Mapping[str, PolicySpec],
    after: Mapping[str, PolicySpec],
) -> tuple[list[CutReport], list[HostReport]]:
    """Return the connections that a change cuts, and the hosts that were not fully checked."""
    old, new = [await asyncio.to_thread(Evaluator, specs, directory) for specs in (before, after)]
    cuts: dict[tuple[End, End, str, int], CutReport] = {}
    specs = *before.values(), *after.values()
    request = rpc.ConnectionsRequest(any(each.list_outside() - {INTERNET} for each in specs))

    async def query(peer: PeerName) -> str:
        response = await hosts.call(peer, "connections", request, rpc.ConnectionsResponse)
        own = set(map(_parse_address, response.own_addresses[: rpc.MAX_CONNECTION_ROWS]))
        async for fields in iter_cooperatively(response.rows[: rpc.MAX_CONNECTION_ROWS]):
            row = read_message(rpc.ConnectionRow, fields)
            addresses = map(_parse_address, (row.source, row.destination))
            client, server = (directory.find_end(a, peer, is_own=a in own) for a in addresses)
            if not server.name and (names := (response.names or {}).get(row.destination)):
                server = server._replace(name=sanitise(names[0]), dns_names=names)
            flow = client, server, row.protocol, row.port
            if not (refusals := new.judge(*flow)) or old.judge(*flow):
                continue
            if flow in cuts:  # The hosts of both ends report a connection.
                cuts[flow]["connections"] = max(cuts[flow]["connections"], row.connections)
            elif len(cuts) >= MAX_REPORTED_CUTS:
                return f"the list is limited to {MAX_REPORTED_CUTS} entries"
            else:
                cuts[flow] = {
                    "source": str(client.address),
                    "source_name": client.name,
                    "destination": str(server.address),
                    "destination_name": server.name,
                    "protocol": row.protocol,
                    "port": row.port,
                    "connections": row.connections,
                    "policies": sorted({name for each in refusals.values() for name in each}),
                }
        return sanitise(response.gaps)

    unchecked = []
    for peer, result in (await hosts.gather(hosts.peers, query, _TIMEOUT_S)).items():
        state, detail = result if isinstance(result, Failure) else Failure("failed", result)
        if detail.endswith('not "connections"'):  # The host does not know the method.
            detail = "it runs an older release"
        if detail:
            unchecked.append(hosts.build_report(peer, state, detail))
    return sorted(cuts.values(), key=lambda cut: -cut["connections"]), unchecked


def _parse_address(text: str) -> Address:
    try:
        return ip_address(text)
    except ValueError:
        raise DeliveryError("malformed message: it has an invalid address") from None
