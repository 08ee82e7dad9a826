"""Local API handlers for the roster; see docs/reference/http-api.md."""

from __future__ import annotations

import os
import shlex
from collections.abc import Awaitable, Callable

from meshnet.aio.config import DEFAULT_PORT, MeshConfig
from meshnet.aio.members.reports import format_invitation_id
from meshnet.errors import MembershipError
from meshnet.feature import Node
from meshnet.features.dns import ACCEPT_DOMAINS
from meshnet.features.firewall import ACCEPT_ROUTES
from meshnet.features.ipam import DEFAULT_RANGES, RANGE, service_of
from meshnet.features.kubernetes import NODE_NAME
from meshnet.features.members import TIMEOUT_S
from meshnet.http.messages import BAD_REQUEST, CONFLICT, FORBIDDEN, NOT_FOUND, Refused, Request
from meshnet.http.server import extend_timeout
from meshnet.ids import PeerName, join_host_port, split_host_port
from meshnet.settings.core import ADDRESS
from meshnet.settings.parsing import AUTO
from meshnet.settings.pod import NOT_LOCKABLE
from meshnet.values import Value
from meshnet.wire.identity import Identity
from meshnet.wire.tokens import parse_token

_Handler = Callable[[Node, Request], Awaitable[object]]
# Every other code of MembershipError is a conflict with the roster's state.
_STATUSES = {
    "bad_request": BAD_REQUEST,
    "unknown_member": NOT_FOUND,
    **dict.fromkeys(("not_admin", "needs_recovery_key", "wrong_recovery_key"), FORBIDDEN),
}


class _LockRequest(Value, secret=("recovery_key",)):
    recovery_key: str
    """Required, because a key that the node generated would be lost with the response."""
    force: bool = False
    peers: tuple[str, ...] | None = None


class _InviteRequest(Value):
    expires_s: float | None = 3600.0
    uses: int | None = 1
    ephemeral: bool = False


class _EvictRequest(Value, secret=("recovery_key",)):
    hosts: tuple[str, ...] = ()
    invitations: tuple[str, ...] = ()
    gone: bool = False
    keep_invitation: bool = False
    recovery_key: str | None = None
    force: bool = False


class _PromoteRequest(Value, secret=("recovery_key",)):
    member: str
    """Not ``host``, with which a query selects another host's node."""
    recovery_key: str


def _guard(handler: _Handler) -> _Handler:
    """Restrict a route to root and the node's user, extend its timeout, and map its errors."""

    async def handle(node: Node, request: Request) -> object:
        # The socket also admits its group, which cannot read the password either.
        if request.uid not in (0, os.geteuid()):
            text = "only root and the node's user can change the mesh's members; use sudo"
            raise Refused(FORBIDDEN, text)
        if node.settings[NODE_NAME]:
            raise Refused(CONFLICT, NOT_LOCKABLE)
        extend_timeout(TIMEOUT_S)
        try:
            return await handler(node, request)
        except MembershipError as error:
            raise Refused(_STATUSES.get(error.code, CONFLICT), str(error), error.code) from None

    return handle


async def list_members(node: Node, _request: Request) -> object:
    """Return the roster, which has no secret."""
    return node.mesh.members()


@_guard
async def check(node: Node, request: Request) -> object:
    """Return the peers that a lock would admit. This is no GET, as it sends each peer an RPC."""
    request.read(Value)
    return {"peers": await node.mesh.check_peers()}


@_guard
async def lock(node: Node, request: Request) -> object:
    """Lock the mesh with the client's recovery key."""
    body = request.read(_LockRequest)
    try:
        peers = None if body.peers is None else list(map(PeerName.parse, body.peers))
    except ValueError:
        raise Refused(BAD_REQUEST, "invalid peers: expected full peer names") from None
    report = await node.mesh.lock(body.recovery_key, force=body.force, peers=peers)
    return {key: value for key, value in report.items() if key != "recovery_key"}


@_guard
async def invite(node: Node, request: Request) -> object:
    """Publish an invitation, and return its token and the command that joins a host with it."""
    body = request.read(_InviteRequest)
    token = await node.mesh.invite(
        expires_s=body.expires_s, uses=body.uses, ephemeral=body.ephemeral
    )
    port = split_host_port(node.mesh.address, None)[1]
    configured = [join_host_port(*split_host_port(a, port)) for a in node.mesh.config.advertise]
    addresses = configured or node.mesh.report()["addresses"]
    # A configured address that a host cannot reach is a lasting trouble there. Of the detected
    # addresses, the first is the most likely to be reachable.
    peers = [each.removesuffix(f":{DEFAULT_PORT}") for each in configured or addresses[:1]]
    words = ["meshnet", "install", *(peers or ["ADDRESS"]), *_list_shared_options(node)]
    words += [f"{ACCEPT_ROUTES.option}={each}" for each in node.settings[ACCEPT_ROUTES]]
    words += [f"{ACCEPT_DOMAINS.option}={each}" for each in node.settings[ACCEPT_DOMAINS]]
    return {
        "id": format_invitation_id(Identity.of_seed(parse_token(token).seed).public_key),
        "token": token,
        "addresses": addresses,
        "next_host": f"echo {token} | {shlex.join(words)}",
    }


def _list_shared_options(node: Node) -> list[str]:
    """Return the options of `meshnet install` that must match on all hosts, except defaults."""
    addresses = node.settings[ADDRESS]
    networks = dict.fromkeys(each.network for each in addresses if each != AUTO)
    # A longer prefix leaves no address for another host.
    words = [f"--address={n}" for n in networks if n.num_addresses > 2 and n != DEFAULT_RANGES[0]]
    if AUTO in addresses and words:
        words.append(f"--address={AUTO}")
    ipam = node.shared(service_of).running
    if ipam is not None and ipam.addresses.range != DEFAULT_RANGES[0]:
        words.append(f"{RANGE.option}={ipam.addresses.range}")
    config, defaults = node.mesh.config, MeshConfig()
    words += [f"--network={config.network}"] if config.network != defaults.network else []
    return words + ([f"--mtu={config.mtu}"] if config.mtu != defaults.mtu else [])


@_guard
async def evict(node: Node, request: Request) -> object:
    """Evict members and close invitations."""
    body = request.read(_EvictRequest)
    return await node.mesh.evict(
        *body.hosts,
        invitations=body.invitations,
        gone=body.gone,
        keep_invitation=body.keep_invitation,
        recovery_key=body.recovery_key,
        force=body.force,
    )


@_guard
async def promote(node: Node, request: Request) -> object:
    """Make a member an admin."""
    body = request.read(_PromoteRequest)
    return await node.mesh.promote(body.member, body.recovery_key)
