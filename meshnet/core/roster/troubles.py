"""Derives the troubles of a locked mesh from its roster."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from meshnet.core.roster.decisions import is_full, is_half_full
from meshnet.core.roster.gate import RosterGate
from meshnet.ids import PeerName
from meshnet.troubles import Trouble

# A host that joins needs one dial and one RPC, and its peers may be starting too.
_JOIN_GRACE_S = 10.0
# A refused host retries every 15 s.
_REFUSAL_TTL_S = 60.0


def find_roster_troubles(gate: RosterGate, nickname: str) -> Iterator[Trouble]:
    """Yield the current troubles of a host that has an owner and is configured as ``nickname``."""
    roster = gate.roster
    if not gate.is_enforcing:
        return
    if roster.our_name not in roster.members:
        yield _explain_exclusion(gate)
        return
    bound = roster.get_nickname(roster.our_name)
    if bound and nickname.lower() not in (bound.lower(), bound.lower().partition(".")[0]):
        text = f"this host was admitted as {bound}, so selectors and DNS ignore its new nickname"
        advice = "Restore --nickname. To rename a host, evict it, reset it and invite it again."
        yield Trouble("nickname-bound", text, advice=advice)
    if not roster.admins:
        text = "the mesh has no admin, so nobody can change its members, policies or services"
        advice = "Promote a member with the recovery key."
        yield Trouble("no-admin", text, advice=advice, command=f"meshnet promote {roster.our_name}")
    if roster.our_name in roster.admins and is_full(roster):
        text = "this admin has signed too many records to admit another host"
        advice = "Evict the members that are gone, or invite on another admin."
        yield Trouble("roster-full", text, advice=advice, command="meshnet evict --gone")
    elif roster.our_name in roster.admins and is_half_full(roster):
        text = "this admin has signed half of the records after which it admits no more hosts"
        advice = "Promote another host, which has its own quota, and retire this admin."
        yield Trouble("roster-half-full", text, advice=advice)
    is_token_open = gate.join is not None and gate.join.invitation in roster.invitations
    if bound and roster.our_name in roster.ephemeral_members and not is_token_open:
        text = "this ephemeral host has no open invitation, so it could not rejoin after a release"
        advice = "Run `meshnet install --token-file FILE` here, with a new ephemeral token."
        yield Trouble("token-closed", text, advice=advice, lasts_s=_JOIN_GRACE_S)
    for host in sorted(roster.undone):
        text = f"the eviction of {roster.get_nickname(host) or host.short} no longer counts"
        advice = "Its signer was evicted, or the host was promoted. Evict it again if necessary."
        yield Trouble(
            "eviction-undone", text, about=str(host), advice=advice, command=f"meshnet evict {host}"
        )
    for shared, hosts in roster.group_by_nickname().items():
        if len(hosts) > 1:
            text = f"{len(hosts)} members have the nickname {shared}, which selects none of them"
            about = " ".join(map(str, sorted(hosts)))
            advice = "Evict all but one of them by name, and invite them with other nicknames."
            yield Trouble(
                "duplicate-nickname", text, about=about, advice=advice, command="meshnet members"
            )


def find_join_troubles(
    gate: RosterGate, known: Collection[PeerName], now: float
) -> Iterator[Trouble]:
    """Yield what keeps other hosts from joining. ``known`` are the peers with a peer record."""
    roster = gate.roster
    for host, (nickname, refusal, refused_at) in gate.refused.items():
        if host not in roster.members and now - refused_at < _REFUSAL_TTL_S:
            text = f"{nickname or host.short} was refused admission: {refusal.text}"
            yield Trouble("join-refused", text, about=str(host))
    if roster.our_name in roster.members and roster.admins and roster.admins.isdisjoint(known):
        text = "every admin has left the mesh, so its members, policies and services cannot change"
        advice = "Promote a member with the recovery key."
        command = f"meshnet promote {roster.our_name}"
        yield Trouble("no-admin", text, advice=advice, command=command, lasts_s=_JOIN_GRACE_S)


def _explain_exclusion(gate: RosterGate) -> Trouble:
    if gate.roster.our_name in gate.roster.evicted:
        advice = "To join again, run `meshnet reset` here, and `meshnet invite` on an admin."
        return Trouble("evicted", "this host was evicted from the mesh", advice=advice)
    text = "this host is not a member of the locked mesh"
    if gate.join_refusal is not None:
        lasts_s = _JOIN_GRACE_S if gate.join_refusal.is_transient else 0.0
        return Trouble("not-admitted", f"{text}: {gate.join_refusal.text}", lasts_s=lasts_s)
    advice = "Join with a token from `meshnet invite`, and with the address of a running member."
    return Trouble("not-admitted", text, advice=advice, lasts_s=_JOIN_GRACE_S)
