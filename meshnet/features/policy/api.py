"""Local API handlers for policies, which `lifecycle` routes; see docs/reference/http-api.md."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any

from msgspec.structs import asdict

from meshnet.errors import MembershipError, PolicyError, StateError
from meshnet.feature import Node
from meshnet.features.policy.native.policies import DEFAULT_TIMEOUT_S, Policies
from meshnet.features.policy.responder import serve_request
from meshnet.http.json_stream import stream_json
from meshnet.http.messages import BAD_REQUEST, CONFLICT, FORBIDDEN, NOT_FOUND, Refused, Request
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


def _with_policies(
    handler: Callable[[Policies, Request], Awaitable[_Report]],
) -> Callable[[Node, Request], Awaitable[object]]:
    """Open the policies for a route's handler, stream its report, and raise Refused for errors."""

    async def handle(node: Node, request: Request) -> object:
        try:
            async with Policies(node.mesh, serve_locally=partial(serve_request, node)) as policies:
                return stream_json(await handler(policies, request))
        except PolicyError as error:
            raise Refused(_STATUSES.get(error.code, BAD_REQUEST), str(error), error.code) from None
        except MembershipError as error:
            raise Refused(FORBIDDEN, str(error), error.code) from None
        except StateError as error:
            raise Refused(CONFLICT, f"cannot store the policies: {error}", "not_kept") from None

    return handle


@_with_policies
async def apply_file(policies: Policies, request: Request) -> _Report:
    """Serve `Policies.apply`."""
    body = request.read(_ApplyRequest)
    _check_timeout(body.timeout_s)
    return await policies.apply(**asdict(body))


@_with_policies
async def remove_policies(policies: Policies, request: Request) -> _Report:
    """Serve `Policies.remove`."""
    body = request.read(_RemoveRequest)
    _check_timeout(body.timeout_s)
    return await policies.remove(
        *body.names, dry_run=body.dry_run, force=body.force, timeout_s=body.timeout_s
    )


def _check_timeout(timeout_s: float) -> None:
    if not 0 < timeout_s <= MAX_TIMEOUT_S:
        raise PolicyError(f"timeout_s must be above 0 and at most {MAX_TIMEOUT_S:g}")


@_with_policies
async def show_policies(policies: Policies, request: Request) -> _Report:
    """Serve `Policies.show`."""
    return await policies.show(*request.read(_ShowRequest).names)


@_with_policies
async def judge_connection(policies: Policies, request: Request) -> _Report:
    """Serve `Policies.test`."""
    body = request.read(_TestRequest)
    return await policies.test(body.source, body.destination, body.port)


@_with_policies
async def list_refused(policies: Policies, request: Request) -> _Report:
    """Serve `Policies.list_refused`."""
    return await policies.list_refused(**_read_filters(request))


@_with_policies
async def suggest_rules(policies: Policies, request: Request) -> _Report:
    """Serve `Policies.suggest`."""
    enforce = request.read(_SuggestRequest).enforce
    return await policies.suggest(**_read_filters(request), enforce=enforce)


def _read_filters(request: Request) -> dict[str, Any]:
    filters = asdict(request.read(_Filters))
    filters["host"] = filters.pop("recorded_by")
    return filters
