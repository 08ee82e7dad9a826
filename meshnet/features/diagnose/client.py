"""The client side of the diagnose RPC, which turns a missing response into a finding."""

from __future__ import annotations

import asyncio

from meshnet.errors import DeliveryError, MeshError
from meshnet.feature import Node
from meshnet.features.diagnose import TOPIC
from meshnet.features.diagnose.model import Finding, Workload
from meshnet.features.diagnose.responder import serve_request
from meshnet.features.policy.native.rpc import ValueT, load_message, pack_message, read_message
from meshnet.ids import TRANSIENT
from meshnet.values import Value
from meshnet.wire.cursor import sanitise

TIMEOUT_S = 3.5
"""The probes take up to 2 s. The rest allows for retransmissions on a lossy path."""


async def call_host(
    node: Node, end: Workload, request: Value, kind: type[ValueT]
) -> ValueT | Finding:
    """Send a request to the host of ``end``, and return its response or why there is none."""
    payload, mesh = pack_message(request), node.mesh
    if not end.is_reachable:
        return Finding("unknown", f"host {end.host} is unreachable", "no-response")
    try:
        async with asyncio.timeout(TIMEOUT_S):
            if end.peer == mesh.name:
                response = await serve_request(node, payload)
            else:
                response = await mesh.ask(end.peer, TOPIC, payload)
        return read_message(kind, load_message(response))
    except TimeoutError:
        return Finding(
            "unknown", f"host {end.host} did not respond in time", "no-response", "Retry."
        )
    except MeshError as error:
        if isinstance(error, DeliveryError) and error.code == DeliveryError.NO_HANDLER:
            if end.peer and mesh.get_capabilities().get(end.peer, 0) & TRANSIENT:
                return Finding("unknown", f"{end.host} is a program, which runs no checks")
            # A node that is starting or stopping has no handler either.
            detail = f"host {end.host} runs an older release, or its node is restarting"
            return Finding("unknown", detail, "older-release", f"Retry, or upgrade {end.host}.")
        return Finding("unknown", f"host {end.host}: {sanitise(str(error))}", "no-response")
