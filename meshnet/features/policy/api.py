"""Local API handlers for network policies; docs/reference/http-api.md lists the routes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any

from meshnet.errors import PolicyError, StateError
from meshnet.feature import Node
from meshnet.features.policy.native import rpc
from meshnet.features.policy.native.policies import DEFAULT_TIMEOUT_S, Policies
from meshnet.features.policy.responder import serve_request
from meshnet.http.json_stream import stream_json
from meshnet.http.messages import BAD_REQUEST, CONFLICT, NOT_FOUND, Refused, Request
from meshnet.values import Value

# Leaves time for the rest of a request within the HTTP server's limit of 60 s.
MAX_TIMEOUT_S = 45.0
_STATUSES = {"not_found": NOT_FOUND, "host_too_old": CONFLICT, "not_synced": CONFLICT}

_Report = Mapping[str, object]


class _ApplyRequest(Value):
    content: str
    filename: str = ""
    dry_run: bool = False
    prune: bool = False
    force: bool = False
    timeout_s: float = DEFAULT_TIMEOUT_S


class _RemoveRequest(Value):
    names: tuple[str, ...]
    dry_run: bool = False
    force: bool = False
    timeout_s: float = DEFAULT_TIMEOUT_S


class _ShowRequest(Value):
    names: tuple[str, ...] = ()


class _TestRequest(Value):
    source: str
    destination: str
    port: str


class _Filters(Value):
    """The filters of refused flows. The parameter ``host`` selects the node that is queried."""

    source: str = ""
    destination: str = ""
    port: str = ""
    policy: str = ""
    recorded_by: str = ""
    action: str = ""
    since_s: float = 0.0


class _SuggestRequest(Value):
    enforce: bool = False


async def handle_request(node: Node, request: Request) -> object:
    """Dispatch a ``/v1/policy`` request to its handler. Raises Refused or MeshError on failure."""
    handler = _HANDLERS[request.path.removeprefix("/v1/policy")]
    try:
        async with Policies(node.mesh, serve_locally=partial(serve_request, node)) as policies:
            return stream_json(await handler(policies, request))
    except PolicyError as error:
        raise Refused(_STATUSES.get(error.code, BAD_REQUEST), str(error), error.code) from None
    except StateError as error:
        raise Refused(CONFLICT, f"cannot store the policies: {error}", "not_kept") from None


async def _apply(policies: Policies, request: Request) -> _Report:
    body = request.read(_ApplyRequest)
    return await policies.apply(
        body.content,
        filename=body.filename,
        dry_run=body.dry_run,
        prune=body.prune,
        force=body.force,
        timeout_s=_check_timeout(body.timeout_s),
    )


async def _remove(policies: Policies, request: Request) -> _Report:
    body = request.read(_RemoveRequest)
    timeout_s = _check_timeout(body.timeout_s)
    return await policies.remove(
        *body.names, dry_run=body.dry_run, force=body.force, timeout_s=timeout_s
    )


def _check_timeout(timeout_s: float) -> float:
    if not 0 < timeout_s <= MAX_TIMEOUT_S:
        raise PolicyError(f"timeout_s must be above 0 and at most {MAX_TIMEOUT_S:g}")
    return timeout_s


async def _show(policies: Policies, request: Request) -> _Report:
    return await policies.show(*request.read(_ShowRequest).names)


async def _test(policies: Policies, request: Request) -> _Report:
    body = request.read(_TestRequest)
    return await policies.test(body.source, body.destination, body.port)


async def _list_refused(policies: Policies, request: Request) -> _Report:
    return await policies.list_refused(**_read_filters(request))


async def _suggest(policies: Policies, request: Request) -> _Report:
    enforce = request.read(_SuggestRequest).enforce
    return await policies.suggest(**_read_filters(request), enforce=enforce)


def _read_filters(request: Request) -> dict[str, Any]:
    filters = rpc.list_fields(request.read(_Filters))
    filters["host"] = filters.pop("recorded_by")
    return filters


_HANDLERS: Mapping[str, Callable[[Policies, Request], Awaitable[_Report]]] = {
    "": _show,
    "/apply": _apply,
    "/remove": _remove,
    "/test": _test,
    "/refused": _list_refused,
    "/suggest": _suggest,
}
