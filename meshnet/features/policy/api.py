"""The node's handlers for the routes ``/v1/policy`` and for other hosts' policy RPCs."""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from ipaddress import ip_address
from typing import TYPE_CHECKING, Any

from meshnet.aio.rpc import Question
from meshnet.aio.tasks import iter_cooperatively
from meshnet.errors import DeliveryError, PolicyError, StateError
from meshnet.feature import Node
from meshnet.features.policy import provide_policy
from meshnet.features.policy.engine.model import MAX_PORT, PROTOCOLS, Direction
from meshnet.features.policy.native import rpc
from meshnet.features.policy.native.policies import DEFAULT_TIMEOUT_S, Policies
from meshnet.features.policy.native.reports import Action
from meshnet.features.policy.native.store import PolicyStore
from meshnet.http.messages import BAD_REQUEST, CONFLICT, NOT_FOUND, Refused, Request
from meshnet.ids import Address
from meshnet.values import Value

if TYPE_CHECKING:
    from meshnet.features.policy.enforcer.messages import Refusal
    from meshnet.features.policy.service import PolicyService

# Leaves time for the rest of a request within the HTTP server's limit of 60 s.
MAX_TIMEOUT_S = 45.0
# Gossip usually delivers an update within this time. The client then asks again.
_DIGEST_WAIT_S = 1.0
_STATUSES = {"not_found": NOT_FOUND, "host_too_old": CONFLICT}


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
        async with Policies(node.mesh, serve_locally=partial(_serve, node)) as policies:
            return await handler(policies, request)
    except PolicyError as error:
        raise Refused(_STATUSES.get(error.code, BAD_REQUEST), str(error), error.code) from None
    except StateError as error:
        raise Refused(CONFLICT, f"cannot store the policies: {error}", "not_kept") from None


async def _apply(policies: Policies, request: Request) -> object:
    body = request.read(_ApplyRequest)
    return await policies.apply(
        body.content,
        filename=body.filename,
        dry_run=body.dry_run,
        prune=body.prune,
        force=body.force,
        timeout_s=_check_timeout(body.timeout_s),
    )


async def _remove(policies: Policies, request: Request) -> object:
    body = request.read(_RemoveRequest)
    timeout_s = _check_timeout(body.timeout_s)
    return await policies.remove(*body.names, dry_run=body.dry_run, timeout_s=timeout_s)


def _check_timeout(timeout_s: float) -> float:
    if not 0 < timeout_s <= MAX_TIMEOUT_S:
        raise PolicyError(f"timeout_s must be above 0 and at most {MAX_TIMEOUT_S:g}")
    return timeout_s


async def _show(policies: Policies, request: Request) -> object:
    return await policies.show(*request.read(_ShowRequest).names)


async def _test(policies: Policies, request: Request) -> object:
    body = request.read(_TestRequest)
    return await policies.test(body.source, body.destination, body.port)


async def _list_refused(policies: Policies, request: Request) -> object:
    return await policies.list_refused(**_read_filters(request))


async def _suggest(policies: Policies, request: Request) -> object:
    enforce = request.read(_SuggestRequest).enforce
    return await policies.suggest(**_read_filters(request), enforce=enforce)


def _read_filters(request: Request) -> dict[str, Any]:
    filters = rpc.list_fields(request.read(_Filters))
    filters["host"] = filters.pop("recorded_by")
    return filters


_HANDLERS: Mapping[str, Callable[[Policies, Request], Awaitable[object]]] = {
    "": _show,
    "/apply": _apply,
    "/remove": _remove,
    "/test": _test,
    "/refused": _list_refused,
    "/suggest": _suggest,
}


async def handle_rpc(node: Node, question: Question) -> bytes:
    """Serve another peer's request on the policy topic. Raises MeshError on failure."""
    return await _serve(node, question.payload)


async def _serve(node: Node, payload: bytes) -> bytes:
    fields = rpc.load_message(payload)
    method = rpc.read_message(rpc.Call, fields).method
    service = await node.shared(provide_policy).start()
    response: Value
    match method:
        case "confirm":
            response = await _confirm(node, service, rpc.read_message(rpc.ConfirmRequest, fields))
        case "judge":
            response = await _judge(service, rpc.read_message(rpc.JudgeRequest, fields))
        case "refusals":
            response = await _list_refusals(service, rpc.read_message(rpc.RefusalsRequest, fields))
        case "subjects":
            subjects = await service.list_subjects()
            response = rpc.SubjectsResponse({n: tuple(s) for n, s in subjects.items() if "/" in n})
    return rpc.pack_message(response)


async def _confirm(node: Node, service: PolicyService, request: rpc.ConfirmRequest) -> Value:
    async with PolicyStore(node.mesh) as store:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_DIGEST_WAIT_S):
                async for _ in store.changes():
                    if store.digest == request.digest:
                        break
        if store.digest != request.digest:
            return rpc.ConfirmResponse(store.digest)
    status = await service.commit()
    return rpc.ConfirmResponse(
        request.digest, status.error, status.blocking_error, status.isolated, status.invalid
    )


async def _judge(service: PolicyService, request: rpc.JudgeRequest) -> Value:
    try:
        ingress, egress = (
            [(ip_address(source), ip_address(destination)) for source, destination in flows]
            for flows in (request.ingress, request.egress)
        )
    except ValueError:
        raise DeliveryError("malformed message: a flow is not a pair of addresses") from None
    is_port = request.protocol in PROTOCOLS and 0 < request.port <= MAX_PORT
    if max(len(ingress), len(egress)) > rpc.MAX_FLOWS or not is_port:
        raise DeliveryError("malformed message: it has too many flows, or an invalid port")
    # A verdict describes the compiled rules, which the kernel may have refused.
    if error := (await service.commit()).error:
        raise DeliveryError(f"its rules are not in force: {error}")

    async def judge(direction: Direction, flow: tuple[Address, Address]) -> rpc.Judgement:
        source, destination = map(str, flow)
        verdict = await service.judge(
            direction, source, destination, request.protocol, request.port
        )
        return rpc.Judgement(verdict.is_allowed, *verdict)

    return rpc.JudgeResponse(
        tuple([await judge("ingress", flow) for flow in ingress]),
        tuple([await judge("egress", flow) for flow in egress]),
    )


async def _list_refusals(service: PolicyService, request: rpc.RefusalsRequest) -> Value:
    recorded, now = await service.list_refusals(), time.time()
    found = [each async for each in iter_cooperatively(recorded) if _matches(each, request, now)]
    latest = heapq.nlargest(rpc.MAX_REFUSALS, found, key=lambda each: each.last_seen)
    rows = [_build_row(each, now) async for each in iter_cooperatively(latest)]
    return rpc.RefusalsResponse(tuple(rows), len(found) - len(rows))


def _matches(refusal: Refusal, request: rpc.RefusalsRequest, now: float) -> bool:
    return (
        request.policy in ("", *refusal.policies)
        and request.action in ("", _get_action(refusal))
        and request.protocol in ("", refusal.protocol)
        and (not request.last_port or request.first_port <= refusal.port <= request.last_port)
        and (not request.since_s or now - refusal.last_seen <= request.since_s)
    )


def _get_action(refusal: Refusal) -> Action:
    if refusal.direction == "guard":
        return "guard"
    return "audited" if refusal.is_audit else "refused"


def _build_row(refusal: Refusal, now: float) -> dict[str, object]:
    """Return the fields of a `RefusalRow`."""
    row = refusal._asdict() | {"action": _get_action(refusal)}
    del row["is_audit"]
    row["age_s"] = round(max(0.0, now - row.pop("last_seen")), 1)
    return row
