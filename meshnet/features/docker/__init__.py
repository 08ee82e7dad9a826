"""Docker's network and IPAM driver `meshnet`, which needs no swarm; see docs/guides/docker.md.

Docker calls `ipam_driver` and `network_driver`, which work without Docker's API. It passes them no
container names, so `metadata` reads those from the API. `networks` records the networks' settings,
which determine a container's routes. While the node is down, `standby` responds in its place;
afterwards `restarter` starts the containers that Docker could not, and `leases` releases
the addresses of those that exited.

- Offers: nothing to other features.
- Needs: `attach` for the ports and the watcher of dockerd; `dns` for the containers' DNS server;
  `endpoints` for their records; `firewall` for the accepted routes; `ipam` for their addresses.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from meshnet.errors import ConfigError
from meshnet.feature import Feature, LazyList, Node, Parts
from meshnet.http.messages import CONFLICT, Refused, Request
from meshnet.settings.parsing import AUTO
from meshnet.settings.setting import Setting, Settings
lazy from meshnet.features.docker.lifecycle import run_feature
lazy from meshnet.settings.core import ADDRESS, BRIDGE

DRIVER = "meshnet"
NETWORK_ROUTE = "/v1/docker/network"

DOCKER = Setting(
    "docker",
    False,
    "serve the Docker plugin socket, for mesh networks",
    is_live=False,
    pod_refusal="the pod cannot reach Docker's plugin directory",
)


def _validate_settings(settings: Settings) -> None:
    if settings[DOCKER] and not (settings[BRIDGE] or AUTO in settings[ADDRESS]):
        raise ConfigError("--docker requires a bridge: add --address auto or --bridge meshbr0")


async def _reject_request(_request: Request) -> object:
    text = "the Docker plugin is disabled: enable it with --docker (`meshnet install --docker`)"
    raise Refused(CONFLICT, text)


@asynccontextmanager
async def _run(node: Node) -> AsyncIterator[Parts]:
    if not node.settings[DOCKER]:
        yield Parts(routes={("POST", NETWORK_ROUTE): _reject_request})
        return
    async with run_feature(node) as parts:
        yield parts


FEATURE = Feature(
    "docker",
    _run,
    settings=[DOCKER],
    check=_validate_settings,
    commands=LazyList("meshnet.features.docker.commands:docker"),
)
