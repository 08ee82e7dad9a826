"""Derives what `meshnet explain` shows about NATs and hole punching."""

from __future__ import annotations

from typing import NamedTuple

from meshnet.core.engine.components import Components
from meshnet.core.nat.messages import MAX_CANDIDATES
from meshnet.core.nat.puncher import are_incompatible
from meshnet.core.sessions.peer_state import ANSWERED, NO_ANSWER, PeerState
from meshnet.core.topology.cost import NO_UDP_COST
from meshnet.ids import Endpoint, PeerName
from meshnet.report import AttemptReport, ExplainCause, NatKind, NatReport

_UNDETECTED = {NatKind.NONE, NatKind.UNKNOWN}
_ENABLE = "or remove its --no-nat-traversal."


class NatFinding(NamedTuple):
    """The effect of NAT on a path, and what an operator can do if the path is relayed."""

    cause: ExplainCause
    text: str
    advice: str = "Forward the mesh's port to one of the two hosts, and set its --advertise."


def report_nat(components: Components, peer: PeerName) -> NatReport:
    """Return the kind of NAT in front of ``peer``, which may be this peer, and its addresses."""
    observations, kind = components.nat.observations, _get_kind(components, peer)
    punching = components.nat.puncher.states.get(peer)
    if kind in _UNDETECTED:
        seen = []
    elif peer == components.name:
        seen = observations.public_endpoints[:MAX_CANDIDATES]
    elif (translated := observations.get_translated(peer)) is not None:
        seen = [translated]
    else:
        seen = list(punching.candidates) if punching is not None else []
    return {"kind": kind, "addresses": list(map(str, seen))}


def _get_kind(components: Components, peer: PeerName) -> NatKind:
    observations, record = components.nat.observations, components.records.get(peer)
    if peer == components.name:
        kind = observations.our_kind
        is_seen = any(isinstance(each.remote, Endpoint) for each in observations.list_sessions())
    else:
        kind = observations.get_kind(peer)
        has_udp = record is not None and any(cost < NO_UDP_COST for cost in record.costs.values())
        is_seen = has_udp and observations.get_session(peer) is not None
    return kind if is_seen or kind is not NatKind.NONE else NatKind.UNKNOWN


def explain_nat(components: Components, state: PeerState) -> NatFinding | None:
    """Return how NAT affects the path of a session, or None if it plays no known part."""
    peer, router = state.peer, components.router
    if state.current is None or peer not in router.routes:
        return None
    if state.is_punched:
        text = "frames take a direct path through NAT, and need no link"
        return NatFinding(ExplainCause.NAT_TRAVERSED, text)
    if state.path == "direct" or router.is_tunnelled(peer):
        return None
    ours, theirs = _get_kind(components, components.name), _get_kind(components, peer)
    if are_incompatible(ours, theirs):
        text = f"a direct path between a {ours} NAT here and a {theirs} NAT there "
        return NatFinding(ExplainCause.NAT_INCOMPATIBLE, text + "would require guessing ports")
    cause, punching = ExplainCause.NAT_NOT_TRAVERSED, components.nat.puncher.states.get(peer)
    if ours is NatKind.UNKNOWN and state.current.accepts_checks and state.relay:
        text = "the peer's addresses do not respond, and no neighbour can help to traverse a NAT"
        return NatFinding(
            cause, text, f"Open the UDP port. Behind NAT, upgrade the relay, {_ENABLE}"
        )
    if {ours, theirs} <= _UNDETECTED:
        return None
    if not state.current.accepts_checks:
        text = "the peer does not take part in NAT traversal"
        return NatFinding(cause, text, f"Upgrade that host, {_ENABLE}")
    if punching is None or not punching.checked:
        return NatFinding(cause, "hole punching is in progress")
    text = "hole punching gets no response, "
    if NatKind.UNCLASSIFIED in (ours, theirs):
        return NatFinding(cause, text + "and the unclassified NAT may be symmetric")
    advice = "Allow outbound UDP to any port at both hosts, or forward the mesh's port to one."
    return NatFinding(cause, text + "probably due to a firewall", advice)


def list_checks(
    components: Components, peer: PeerName, known: list[AttemptReport]
) -> list[AttemptReport]:
    """Return the results of the last round of hole punching that ``known`` does not include."""
    punching = components.nat.puncher.states.get(peer)
    listed = {row["address"] for row in known if row["transport"] == "udp"}
    return [
        {"address": str(address), "transport": "udp", "result": ANSWERED if works else NO_ANSWER}
        for address, works in (punching.checked.items() if punching is not None else ())
        if str(address) not in listed
    ]
