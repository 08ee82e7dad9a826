"""`meshnet diagnose`, which finds out why a connection fails (docs/guides/troubleshooting.md).

The queried node resolves both ends (`resolver`), asks their hosts what only they know (`rpc`,
`responder`), and passes the results to the sans-IO `checks`.

- Offers: nothing to other features.
- Needs: `attach` for the local ports; `dns` for name resolution; `endpoints` for the workloads;
  `firewall` for the isolation rules; `ipam` for the allocation ids; `kubernetes` for the cluster's
  Services; `policy` for verdicts and port guards; `routes` for gateways; `services` for VIPs and
  backends; `view` for listeners and recorded failures.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

from meshnet.feature import Feature, Lazy, LazyList, Node, Parts, bind_routes

TOPIC = "meshnet.diagnose"
"""The RPC topic on which a node reports its paths, and the state of its endpoints."""
MAX_TIMEOUT_S = 45.0
"""The longest wait for a host, which leaves the other checks time within the API's 60 s."""
_ROUTES = {("GET", "/v1/diagnose"): Lazy("meshnet.features.diagnose.api:handle_request")}
_HANDLE_RPC = Lazy("meshnet.features.diagnose.responder:handle_rpc")


@asynccontextmanager
async def _run(node: Node) -> AsyncIterator[Parts]:
    async with node.mesh.answer(TOPIC, partial(_HANDLE_RPC.call_async, node)):
        yield Parts(routes=bind_routes(_ROUTES, node))


FEATURE = Feature(
    "diagnose", _run, commands=LazyList("meshnet.features.diagnose.commands:diagnose")
)
