"""The handlers of ``/v1/dns/domains``, which also work with --no-dns."""

from __future__ import annotations

from typing import Any

from meshnet._util.hostnames import is_in_domain
from meshnet.feature import Node
from meshnet.features.dns import (
    ACCEPT_DOMAINS,
    DOMAIN,
    parse_forwarded_domain,
    provide_dns_service,
)
from meshnet.features.dns.domains import DomainStore, Servers, format_servers, parse_servers
from meshnet.features.firewall import ACCEPT_ROUTES
from meshnet.http.json_stream import stream_report
from meshnet.http.messages import Request
from meshnet.values import Value


class _SavedDomain(Value):
    domain: str
    servers: tuple[str, ...]


class _AddRequest(_SavedDomain):
    force: bool = False


class _RemoveRequest(Value):
    domains: tuple[str, ...]
    force: bool = False


class _ApplyRequest(Value):
    domains: tuple[_SavedDomain, ...] = ()
    dry_run: bool = False
    force: bool = False


@stream_report
async def list_domains(node: Node, _request: Request) -> dict[str, Any]:
    """Return each forwarded domain with its servers, and who uses them on this host."""
    found = await _collect_servers(node)
    return {"domains": [_describe(node, *each) for each in found.items()]}


@stream_report
async def add_domain(node: Node, request: Request) -> dict[str, Any]:
    """Forward a domain, or replace its servers."""
    body = request.read(_AddRequest)
    domain, servers = _parse_entry(node, body)
    async with DomainStore(node.mesh) as store:
        await store.apply([(domain, servers)], force=body.force)
    return {"domain": _describe(node, domain, servers)}


@stream_report
async def remove_domains(node: Node, request: Request) -> dict[str, Any]:
    """Stop forwarding domains."""
    body = request.read(_RemoveRequest)
    domains = list(map(parse_forwarded_domain, body.domains))
    async with DomainStore(node.mesh) as store:
        await store.remove(domains, force=body.force)
    return {"removed": domains}


@stream_report
async def export_domains(node: Node, _request: Request) -> dict[str, Any]:
    """Return the entries of a backup's ``domains.toml``, and the reasons why some are missing."""
    found = (await _collect_servers(node)).items()
    return {
        "domains": [{"domain": d, "servers": format_servers(each)} for d, each in found if each],
        "omissions": [f"this release cannot read the domain {d}" for d, each in found if not each],
    }


@stream_report
async def apply_domains(node: Node, request: Request) -> dict[str, Any]:
    """Validate all domains of a backup, and then add or replace them."""
    body = request.read(_ApplyRequest)
    domains = [_parse_entry(node, each) for each in body.domains]
    async with DomainStore(node.mesh) as store:
        changes = await store.apply(domains, dry_run=body.dry_run, force=body.force)
    return {"changes": changes, "warnings": []}


async def _collect_servers(node: Node) -> dict[str, Servers]:
    async with DomainStore(node.mesh) as store:
        await store.wait_merged()
        return store.collect_servers()


def _parse_entry(node: Node, entry: _SavedDomain) -> tuple[str, Servers]:
    domain = parse_forwarded_domain(entry.domain)
    if is_in_domain(domain, node.settings[DOMAIN]):
        raise ValueError(f"cannot forward {domain}: the mesh answers for that domain itself")
    return domain, parse_servers(entry.servers)


def _describe(node: Node, domain: str, servers: Servers) -> dict[str, object]:
    service, is_on_host = node.shared(provide_dns_service).running, False
    if service is None:
        detail = "this host runs no DNS server: see `meshnet status --verbose`"
    elif refused := [each for each in servers if not service.may_query(each)]:
        detail = f"this host omits {refused[0]}, which is neither routed nor on port 53"
    elif not service.accepts_domain(domain):
        detail = f"containers only; for this host too, set {ACCEPT_DOMAINS.option} {domain}"
    elif not (is_on_host := bool(service.report()["is_on_host"])):
        detail = "containers only; this host's programs need systemd-resolved"
    else:
        detail = "containers and this host"
    if service is not None and not any(
        s.address.is_global or service.is_routed(s) for s in servers
    ):
        detail += f"; if a subnet route leads to the server, add it to {ACCEPT_ROUTES.option}"
    row = {"domain": domain, "servers": format_servers(servers)}
    return row | {"is_on_host": is_on_host, "detail": detail}
