"""Lifecycle of the DNS feature, which stays unloaded and idle until names are needed."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from meshnet.errors import MeshError
from meshnet.feature import Lazy, Node, Parts, bind_routes
from meshnet.features.dns import (
    ACCEPT_DOMAINS,
    ADDED_NAMES,
    DOMAIN,
    LISTEN,
    NO_DNS,
    PORT,
    provide_dns_service,
)
from meshnet.features.dns.socket_store import release_inherited_sockets
from meshnet.features.firewall import provide_dns_usage
from meshnet.features.ipam import OBSERVED_PREFIX, STATIC, service_of
lazy from meshnet.features.dns.registrar import provide_registrar
lazy from meshnet.features.ipam import Addresses

_ROUTES = {
    ("GET", "/v1/dns"): Lazy("meshnet.features.dns.api:list_names"),
    ("GET", "/v1/dns/lookup"): Lazy("meshnet.features.dns.api:look_up"),
    ("POST", "/v1/dns/add"): Lazy("meshnet.features.dns.api:add_name"),
    ("POST", "/v1/dns/remove"): Lazy("meshnet.features.dns.api:remove_name"),
    ("GET", "/v1/dns/export"): Lazy("meshnet.features.dns.api:export_names"),
    ("POST", "/v1/dns/apply"): Lazy("meshnet.features.dns.api:apply_names"),
    ("GET", "/v1/dns/domains"): Lazy("meshnet.features.dns.domain_api:list_domains"),
    ("POST", "/v1/dns/domains/add"): Lazy("meshnet.features.dns.domain_api:add_domain"),
    ("POST", "/v1/dns/domains/remove"): Lazy("meshnet.features.dns.domain_api:remove_domains"),
    ("GET", "/v1/dns/domains/export"): Lazy("meshnet.features.dns.domain_api:export_domains"),
    ("POST", "/v1/dns/domains/apply"): Lazy("meshnet.features.dns.domain_api:apply_domains"),
    ("GET", "/v1/dns/changes"): Lazy("meshnet.features.dns.api:stream_changes"),
    ("POST", "/v1/dns/server"): Lazy("meshnet.features.dns.api:receive_server_state"),
    ("POST", "/v1/dns/lookups"): Lazy("meshnet.features.dns.api:receive_lookups"),
}
_IDLE_REASON = (
    "this host does not use IPAM or mesh DNS yet; to serve DNS anyway, set --dns-listen :53"
)


@contextlib.asynccontextmanager
async def run_feature(node: Node) -> AsyncIterator[Parts]:
    """Run the DNS feature in a node, providing its API routes, report and background task."""
    shared = node.shared(provide_dns_service)
    if node.settings[NO_DNS]:
        release_inherited_sockets()
    else:
        usage = await node.shared(provide_dns_usage).start()
        usage.declare(node.settings[LISTEN] or [(None, PORT)])
    if _is_used(node):
        # Queries queue from now on, and the firewall's first pass keeps an earlier run's rules.
        with contextlib.suppress(MeshError):  # `_work` hits the same error, and reports it.
            await (await shared.start()).reconcile()

    def report() -> object:
        idle: dict[str, object] = {
            "domain": node.settings[DOMAIN],
            "listen": [],
            "well_known_address": "",
            "reason": "--no-dns" if node.settings[NO_DNS] else _IDLE_REASON,
            "pid": 0,
            "is_on_host": False,
            "upstreams": [],
            "names": 0,
            "questions": {},
        }
        return idle | shared.running.report() if shared.running else idle

    async def wait_until_ready() -> str:
        if shared.running is not None:
            await shared.running.open_sockets()
        return ""

    async def reload() -> None:
        if _is_used(node):
            (await shared.start()).domains.on_change.emit(())

    work = _work(node)
    routes = bind_routes(_ROUTES, node)
    yield Parts(report=report, routes=routes, work=work, ready=wait_until_ready, reloaded=reload)


def _is_used(node: Node) -> bool:
    """Return True if the settings or this host's IPAM allocations call for the DNS server."""
    if node.settings[NO_DNS]:
        return False
    ipam = node.shared(service_of).running
    return bool(node.settings[LISTEN] or node.settings[ACCEPT_DOMAINS]) or (
        ipam is not None and (ipam.host.needs_address or _has_allocations(ipam.addresses))
    )


def _has_allocations(addresses: Addresses) -> bool:
    return any(id_ != STATIC and not id_.startswith(OBSERVED_PREFIX) for id_ in addresses.ids())


async def _work(node: Node) -> None:
    """Run the DNS service once this host itself needs it; other programs may want port 53."""
    shared = node.shared(provide_dns_service)
    has_added_names = await _start_registrar(node)
    if node.settings[NO_DNS]:
        return
    if shared.running is None and not has_added_names:
        release_inherited_sockets()
        async with asyncio.TaskGroup() as tasks:
            watching = tasks.create_task(_start_with_first_address(node))
            await shared.started()
            watching.cancel()
    service = await shared.start()
    (await node.shared(provide_dns_usage).start()).enable()
    node.mesh.troubles.follow("dns", service.troubles)
    await service.run()


async def _start_registrar(node: Node) -> bool:
    """Start the registrar if the mesh has added names, and return True if this host has some."""
    if not node.mesh.has_channel(*ADDED_NAMES):
        return False
    registrar = await node.shared(provide_registrar).start()
    return bool(registrar.channels.list_local_names())


async def _start_with_first_address(node: Node) -> None:
    addresses = (await node.shared(service_of).started()).addresses
    while not _has_allocations(addresses):
        await addresses.news.wait()
    await node.shared(provide_dns_service).start()
