"""The invariants of a fleet, under the names by which `Fleet.violations` lists them.

- ``allocation``: a live host can always allocate, and a new host can join.
- ``uniqueness``: no address is duplicated beyond the documented cases.
- ``range``: the range never changes.
- ``persistence``: policies and services persist, and removed ones do not return.
- ``growth``: state levels off; see `census`.
- ``convergence``: after a fault, all hosts reach each other, and list the same backends.
- ``errors``: no node exits or logs an error, and no command fails.
"""

import asyncio
from collections.abc import Iterator

from meshnet.errors import MeshError
from meshnet.features.ipam import is_service
from meshnet.ids import Address
from support.lifecycle.fleet import Fleet, Stalled
from support.lifecycle.host import Host

# Covers the failure detection, the backoff of a dial, and a round of anti-entropy.
SETTLE_S = 120.0
_CHECK_INTERVAL_S = 1.0


async def monitor(fleet: Fleet) -> None:
    """Check the invariants that hold at every moment, until cancelled."""
    while True:
        await asyncio.sleep(_CHECK_INTERVAL_S)
        _check_uniqueness(fleet)
        for host in fleet.hosts:
            if host.process.done() and (host.has_joined or host.process.exception()):
                fleet.report("errors", f"the node of {host} exited: {host.process.exception()!r}")
            ranges = host.addresses.ranges if host.has_joined and host.is_serving else []
            if ranges and ranges[0] != fleet.range:
                fleet.report("range", f"{host} allocates from {host.addresses.range}")


def _iter_holders(fleet: Fleet) -> Iterator[tuple[Address, str]]:
    for name, vips in fleet.services.items():
        yield from ((vip, f"the service {name}") for vip in vips)
    for host in fleet.hosts:
        if not host.may_duplicate:
            yield from ((each.ip, str(host)) for each in host.own_addresses)
            yield from ((each.address, f"{id_} on {host}") for id_, each in host.containers.items())


def _check_uniqueness(fleet: Fleet) -> None:
    holders: dict[Address, str] = {}
    for address, holder in _iter_holders(fleet):
        if holders.setdefault(address, holder) != holder:
            fleet.report("uniqueness", f"{holders[address]} and {holder} both have {address}")


async def check_allocation(fleet: Fleet, host: Host, count: int) -> None:
    """Allocate ``count`` addresses on a host and release them, and replace its oldest container."""
    obsolete = list(host.containers)[:-1]
    try:
        for _ in range(count):
            obsolete.append(await host.allocate())
        await host.start_container()
    except (TimeoutError, MeshError) as error:
        fleet.report("allocation", f"{host} has {len(host.containers)} containers: {error}")
    _check_uniqueness(fleet)
    if strays := [
        each.address for each in host.containers.values() if each.address not in fleet.range
    ]:
        fleet.report("range", f"{host} has allocated {strays[0]}")
    await asyncio.gather(*map(host.stop_container, obsolete))


async def settle(fleet: Fleet) -> None:
    """Wait until the fleet has recovered from its faults, and check the result. Raises Stalled."""
    if not await fleet.expect("convergence", lambda: _find_unreachable(fleet), SETTLE_S):
        raise Stalled
    if any(host.may_duplicate for host in fleet.hosts):
        await _resolve_duplicates(fleet)
    await fleet.expect("persistence", lambda: _find_lost_configuration(fleet), SETTLE_S)
    await fleet.expect("convergence", lambda: _find_wrong_backends(fleet), SETTLE_S)


async def _resolve_duplicates(fleet: Fleet) -> None:
    """Stop the containers whose address IPAM has revoked. No other duplicate may then remain."""

    def find_unowned() -> str:
        for host in fleet.hosts:
            for use in host.addresses.uses:
                if is_service(use.id):  # A service is one holder, on however many hosts.
                    continue
                owners = {each.addresses.owner_of(use.address) for each in fleet.hosts}
                if owners.isdisjoint(each.names[-1] for each in fleet.hosts):
                    continue  # A dead owner neither transfers the address nor allocates it.
                if use.address in fleet.range and owners != {host.names[-1]}:
                    return f"{host} uses {use.address} for {use.id} without owning it"
        return _find_unreachable(fleet)

    await fleet.expect("uniqueness", find_unowned, SETTLE_S)
    await asyncio.sleep(_CHECK_INTERVAL_S)
    for host in fleet.hosts:
        for id_ in [id_ for id_ in host.containers if not host.addresses.lookup(id_)]:
            await host.stop_container(id_)
        await host.reconcile_containers()
    for host in fleet.hosts:
        host.may_duplicate = False


def _find_unreachable(fleet: Fleet) -> str:
    for host in fleet.hosts:
        if not host.is_serving:
            return f"the node of {host} is not running"
    for host in fleet.hosts:
        reachable = {host.mesh.name, *host.mesh.connected_peers()}
        if missing := [each for each in fleet.hosts if each.mesh.name not in reachable]:
            troubles = [each.text for each in missing[0].mesh.troubles.current()]
            return f"{host} does not reach {missing} ({troubles})"
    return ""


def _find_lost_configuration(fleet: Fleet) -> str:
    for host in fleet.hosts:
        if (policies := dict(host.policies._store.records)) != fleet.policies:
            return f"{host} has the policies {policies} instead of {fleet.policies}"
        services = {each.id.name: each.vips for each in host.services.list_services()}
        if services != fleet.services:
            return f"{host} has the services {services} instead of {fleet.services}"
    return ""


def _find_wrong_backends(fleet: Fleet) -> str:
    running = {id_ for host in fleet.hosts for id_ in host.containers}
    for host in fleet.hosts:
        for service in host.services.list_services():
            backends = host.services.list_backends(service.id)
            ready = {each.id for each in backends if each.state == "ready"}
            if ready != running:
                missing, stale = sorted(running - ready), sorted(ready - running)
                return f"on {host}, {service.id} lacks the backends {missing}, and keeps {stale}"
    return ""
