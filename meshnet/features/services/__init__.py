"""Services: one VIP and one name for many containers; see docs/guides/services.md.

`definitions` replicates the services and holds their VIPs, and `backends` publishes the state of
this host's containers. The `directory` joins both for all hosts, and `balancer` writes it to the
kernel.

- Offers: `provide_services`, for the definitions and backends (`Services`); `provide_balancer`,
  whose balancer counts rejected connections; and `ProgramBalancer`, for a mesh without a node.
- Needs: `attach` for the backends' ports; `dns` for the services' names; `endpoints` for the
  backends' records; `fastpath` for the UDP port that it reserves; `firewall` for its rules on the
  host; `ipam` for VIPs; `policy` for selectors and verdicts; `workers` for the setting that selects
  worker processes.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from meshnet._util.exports import import_lazily
from meshnet.errors import DeliveryError
from meshnet.feature import Feature, Lazy, LazyList, Metric, Node
from meshnet.features.attach import provide_attach_hooks
from meshnet.features.endpoints import endpoints_of
from meshnet.features.ipam import RANGE

if TYPE_CHECKING:
    from meshnet.features.services.balancer.balancer import Balancer
    from meshnet.features.services.library import Services as Services
    from meshnet.features.services.program import ProgramBalancer as ProgramBalancer
    from meshnet.settings.setting import Settings
else:
    __getattr__ = import_lazily(
        __name__,
        {
            ".library": ["Services"],
            ".program": ["ProgramBalancer"],
        },
    )

TOPIC = "meshnet.services"
"""The RPC topic on which a node reports whether it balances a service."""

# The section of a node without services is empty.
_METRICS = (
    Metric("meshnet_services", "gauge", "Services in the mesh.", lambda p: p.get("services", 0)),
    Metric(
        "meshnet_services_unavailable",
        "gauge",
        "Services for which this host knows no ready backend.",
        lambda part: part.get("unavailable", 0),
    ),
    Metric(
        "meshnet_service_backends",
        "gauge",
        "Backends of all services, by state as this host sees it.",
        lambda part: [((state,), count) for state, count in part.get("backends", {}).items()],
        labels=("state",),
    ),
    Metric(
        "meshnet_service_ready_backends",
        "gauge",
        "Ready backends of each of the first 200 services in alphabetical order.",
        lambda part: [(tuple(key.split("/")), n) for key, n in part.get("ready", {}).items()],
        labels=("network", "project", "service"),
    ),
)


def supports_services(settings: Settings) -> bool:
    """Return True if a node with these settings takes part in services, which depend on IPAM."""
    return settings[RANGE] is not None


@asynccontextmanager
async def provide_services(node: Node) -> AsyncIterator[Services]:
    """Open the mesh's services, as a resource shared between features (`Node.shared`)."""
    from meshnet.aio.tasks import preload_module

    await preload_module("meshnet.features.services.library")
    from meshnet.features.endpoints import get_catalog
    from meshnet.features.services.balancer import has_tables
    from meshnet.features.services.library import Services

    async def wait_applied() -> None:
        balancer = await node.shared(provide_balancer).started()
        await balancer.wait_applied()
        # A host without a table has no outdated rules, and its DNS answers with the ready backends.
        if balancer.write_error and has_tables(node.mesh.interface):
            raise DeliveryError(f"it cannot update its nftables rules: {balancer.write_error}")

    admission = await node.shared(provide_attach_hooks).start()
    services = Services(await node.shared(endpoints_of).start())
    backends = services.backends
    if supports_services(node.settings):
        get_catalog(node.mesh).set_balancing(None)  # The services load before the balancer opens.
    with (
        backends.on_label_keys.subscribe(lambda keys: admission.set_label_keys(keys, "services")),
        backends.flushes.subscribe(wait_applied),
    ):
        async with services:
            yield services


@asynccontextmanager
async def provide_balancer(node: Node) -> AsyncIterator[Balancer]:
    """Open this host's balancer, as a shared resource. The feature's task runs it."""
    from meshnet.aio.tasks import preload_module

    await preload_module("meshnet.features.services.balancer.balancer")
    from meshnet.features.services.balancer.balancer import Balancer

    services = await node.shared(provide_services).start()
    async with Balancer(node, services) as balancer:
        yield balancer


FEATURE = Feature(
    "services",
    Lazy("meshnet.features.services.lifecycle:run_feature"),
    metrics=_METRICS,
    commands=LazyList("meshnet.features.services.commands:service"),
)
