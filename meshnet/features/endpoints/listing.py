"""Builds the rows of `meshnet ps`: all endpoints, the hosts that publish none, and the services."""

from __future__ import annotations

from ipaddress import ip_address
from typing import Literal, NotRequired, TypedDict

from meshnet.aio.mesh import Mesh
from meshnet.aio.tasks import iter_cooperatively
from meshnet.features.endpoints import PROGRAM_ID, Entry, Membership, ServiceSummary, get_catalog
from meshnet.ids import PeerName
from meshnet.report import PeerReport
lazy from meshnet.features.endpoints.endpoints import Endpoints


class MembershipReport(TypedDict):
    """A container's state in the service whose row has this ``id``."""

    id: str
    name: str
    state: str
    reason: str


class EndpointReport(TypedDict):
    """A host, container or service as JSON. ``peer`` is its host's name, ``host`` the nickname.

    A service has no host, and its addresses are its VIPs. Only a backend has ``services``.
    """

    id: str
    kind: str
    host: str
    peer: str
    state: Literal["ok", "out of reach", "not held"]
    mac: str
    addresses: list[str]
    names: list[str]
    labels: dict[str, str]
    image: str
    since: int
    health: str
    network: str
    project: str
    hostname: str
    services: NotRequired[list[MembershipReport]]


async def list_endpoint_reports(mesh: Mesh, endpoints: Endpoints | None) -> list[EndpointReport]:
    """Return a row for each host, followed by its containers, and then a row for each service."""
    peers = {PeerName.parse(row["name"]): row for row in mesh.report()["peers"]}
    unlisted, found = dict(peers), []
    if endpoints is not None:
        async for host, entry in iter_cooperatively(endpoints.listed()):
            is_owned = {*map(endpoints.holder_of, entry.addresses)} <= {host, None}
            if host in peers:
                found.append(_build_row(peers[host], entry, is_owned=is_owned))
            if entry.kind == "host" or entry.id == PROGRAM_ID:
                unlisted.pop(host, None)
    for peer in unlisted.values():
        advertised = tuple(map(ip_address, peer.get("overlay_addresses", ())))
        found.append(_build_row(peer, Entry("host", "host", b"", advertised, (peer["nickname"],))))
    found.sort(key=lambda r: (r["host"], r["peer"], r["kind"] != "host", r["id"]))
    services = sorted(get_catalog(mesh).services.items(), key=lambda each: each[1][:3])
    return found + [_build_service_row(*each) async for each in iter_cooperatively(services)]


def _build_service_row(key: str, service: ServiceSummary) -> EndpointReport:
    entry = Entry(key, "service", b"", service.addresses, (service.name,))
    return _describe(entry.replaced(project=service.project, network=service.network))


def _build_row(peer: PeerReport, entry: Entry, *, is_owned: bool = True) -> EndpointReport:
    row = _describe(entry)
    row["host"], row["peer"] = peer["nickname"], peer["name"]
    row["state"] = ("ok" if is_owned else "not held") if peer["reachable"] else "out of reach"
    if entry.memberships:
        row["services"] = [_describe_membership(m, peer["reachable"]) for m in entry.memberships]
    return row


def _describe_membership(membership: Membership, is_reachable: bool) -> MembershipReport:
    return {
        "id": membership.service,
        "name": membership.service_name,
        "state": membership.state if is_reachable else "unreachable",
        "reason": membership.reason if is_reachable else "its host is unreachable",
    }


def _describe(entry: Entry) -> EndpointReport:
    return {
        "id": entry.id,
        "kind": entry.kind,
        "host": "",
        "peer": "",
        "state": "ok",
        "mac": entry.mac.hex(":"),
        "addresses": list(map(str, entry.addresses)),
        "names": list(entry.names),
        "labels": dict(entry.labels),
        "image": entry.image,
        "since": entry.since,
        "health": entry.health,
        "network": entry.network,
        "project": entry.project,
        "hostname": entry.hostname,
    }
