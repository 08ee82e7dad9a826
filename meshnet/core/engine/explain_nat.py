"""Derives what `meshnet explain` shows about NATs and hole punching."""

from __future__ import annotations

from meshnet.core.engine.components import Components
from meshnet.core.nat.messages import MAX_CANDIDATES
from meshnet.core.nat.puncher import are_incompatible
from meshnet.core.sessions.peer_state import ANSWERED, NO_ANSWER, PeerState
from meshnet.core.topology.cost import NO_UDP_COST
from meshnet.ids import Endpoint, PeerName
from meshnet.report import AttemptReport, ExplainCause, NatKind, NatReport

_UNDETECTED = {NatKind.NONE, NatKind.UNKNOWN}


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


def explain_nat(components: Components, state: PeerState) -> tuple[ExplainCause, str] | None:
    """Return how NAT affects the path of a session, or None if it plays no known part."""
    ours, theirs = _get_kind(components, components.name), _get_kind(components, state.peer)
    if state.current is None or {ours, theirs} <= _UNDETECTED:
        return None
    if state.peer not in components.router.routes:
        return None
    if state.path == "direct":
        if state.peer in components.linked or _UNDETECTED & {ours, theirs}:
            return None
        if components.nat.observations.get_translated(state.peer) is None:
            return None  # The peer is on the same LAN, or has a port forward.
        text = "frames take a direct path through both NATs, and need no link"
        return ExplainCause.NAT_TRAVERSED, text
    if components.router.is_tunnelled(state.peer):
        return None  # UDP also fails where no NAT is in the way.
    if are_incompatible(ours, theirs):
        text = f"a direct path between a {ours} NAT here and a {theirs} NAT there "
        return ExplainCause.NAT_INCOMPATIBLE, text + "would require guessing ports"
    punching = components.nat.puncher.states.get(state.peer)
    if not state.current.accepts_checks:
        text = "the peer cannot traverse NAT: it runs an older release, or has --no-nat-traversal"
    elif punching is None or not punching.checked:
        text = "hole punching is in progress"
    elif NatKind.UNCLASSIFIED in (ours, theirs):
        text = "hole punching gets no response, and the unclassified NAT may be symmetric"
    else:
        text = "hole punching gets no response, probably due to a firewall"
    return ExplainCause.NAT_NOT_TRAVERSED, text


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
