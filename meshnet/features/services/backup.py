"""Converts the commanded services to and from the entries of a backup's ``services.toml``."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from ipaddress import ip_address, ip_network
from itertools import combinations
from typing import NamedTuple

from meshnet.aio.tasks import iter_cooperatively
from meshnet.errors import ConfigError
from meshnet.features.ipam import AddressInUse
from meshnet.features.services import syntax
from meshnet.features.services.listing import describe_service
from meshnet.features.services.model import Definition, ServiceId
from meshnet.ids import Address, Network
from meshnet.values import Value
lazy from meshnet.features.services.library import Services

_REFUSALS = ValueError, ConfigError, AddressInUse, TimeoutError


class ServiceOptions(Value):
    """The options of `meshnet service create`."""

    name: str
    ports: tuple[str, ...]
    project: str = ""
    network: str = ""
    select: tuple[str, ...] = ()
    check: str = ""
    check_timeout: str = ""
    affinity: bool = False
    prefer_local: bool = False
    publish: tuple[str, ...] = ()
    address: str = "auto"

    def parse_definition(self) -> Definition:
        """Parse the options, apart from the name, the scope and the VIP. Raises ValueError."""
        return syntax.build_definition(
            self.ports,
            select=self.select,
            check=self.check,
            check_timeout=self.check_timeout,
            affinity=self.affinity,
            prefer_local=self.prefer_local,
            publish=self.publish,
        )


class SavedService(ServiceOptions):
    """A service's options, and the VIP that IPAM chose for it."""

    preferred_vip: str = ""


class ServiceSpec(NamedTuple):
    """A parsed `SavedService`."""

    id: ServiceId
    definition: Definition
    address: Address | Network | None
    preferred_vip: Address | None


async def list_saved(services: Services) -> list[dict[str, object]]:
    """Return the fields of a `SavedService` for each commanded service."""
    rows: list[dict[str, object]] = []
    async for service in iter_cooperatively(services.list_services()):
        record = services.registry.get_record(service.id)
        if record is None or service.definition.is_declared:
            continue
        report = describe_service(services.directory, service)
        row: dict[str, object] = {
            k: v for k, v in report.items() if k in SavedService.__match_args__
        }
        if record.subnet is not None:
            row["address"] = f"net:{record.subnet}"
        if record.address in service.vips:
            row["address"] = str(record.address)
        elif service.vips:
            row["preferred_vip"] = str(service.vips[0])
        rows.append(row)
    return rows


@contextlib.contextmanager
def _name_in_errors(name: str) -> Iterator[None]:
    try:
        yield
    except _REFUSALS as error:
        raise ValueError(f"service {name!r}: {error}") from None


def parse_saved(entries: Sequence[SavedService]) -> list[ServiceSpec]:
    """Parse the entries. Raises ValueError if one is invalid, or conflicts with another."""
    specs: dict[ServiceId, ServiceSpec] = {}
    for saved in entries:
        with _name_in_errors(saved.name):
            if (id_ := syntax.parse_id(saved.name, saved.project, saved.network)) in specs:
                raise ValueError("it is repeated; remove one entry")
            definition = saved.parse_definition()
            vip = ip_address(saved.preferred_vip) if saved.preferred_vip else None
            specs[id_] = ServiceSpec(id_, definition, syntax.parse_vip(saved.address), vip)
    published = (port for spec in specs.values() for port in spec.definition.published)
    for first, second in combinations(published, 2):
        if syntax.is_overlapping(first, second):
            raise ValueError(f"two services publish the host port {first.host_port}: change one")
    return list(specs.values())


async def restore(
    services: Services, specs: Sequence[ServiceSpec], *, dry_run: bool, force: bool
) -> tuple[list[dict[str, str]], list[str]]:
    """Validate and then store services, and return the changes and the warnings."""
    registry, changes, warnings = services.registry, [], []
    try:
        # Fixed VIPs precede preferred ones, and both precede any choice by IPAM.
        async for id_, definition, address, _ in iter_cooperatively(specs):
            with _name_in_errors(str(id_)):
                await services.check_put(id_, definition, force=force)
                if isinstance(address, Address):
                    await registry.prepare_put(id_, definition, address)
        async for spec in iter_cooperatively(specs):
            if (record := registry.get_record(spec.id)) is None:
                action = "added"
                warnings += await _claim_preferred_vip(services, spec)
            else:
                action = "unchanged" if record.definition == spec.definition else "changed"
            changes.append({"name": str(spec.id), "action": action})
        async for id_, definition, address, _ in iter_cooperatively(specs):
            with _name_in_errors(str(id_)):
                await registry.prepare_put(id_, definition, address)
        for id_, definition, address, _ in () if dry_run else specs:
            await services.put(id_, definition, address, force=force)
    finally:
        for spec in specs:
            await registry.release_unused(spec.id)
    return changes, warnings


async def _claim_preferred_vip(services: Services, spec: ServiceSpec) -> list[str]:
    """Allocate a new service's former VIP, or else return a warning."""
    id_, definition, address, vip = spec
    if vip is None or (address is not None and vip not in ip_network(address)):
        return []
    mesh = services.mesh
    if services.endpoints.addresses.owner_of(vip) not in (None, mesh.name, *mesh.connected_peers()):
        return [f"{id_} gets a new VIP: the owner of {vip} is unreachable"]
    try:
        await services.registry.prepare_put(id_, definition, vip)
    except _REFUSALS as error:
        return [f"{id_} gets a new VIP: {error}"]
    return []
