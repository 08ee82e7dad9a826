"""Derives the troubles of a locked mesh from its roster."""

from __future__ import annotations

from collections.abc import Iterator

from meshnet.core.roster.decisions import is_full
from meshnet.core.roster.gate import RosterGate
from meshnet.troubles import Trouble

# A host that joins needs one dial and one RPC, and its peers may be starting too.
_JOIN_GRACE_S = 10.0


def find_roster_troubles(gate: RosterGate, nickname: str) -> Iterator[Trouble]:
    """Yield the current troubles of a host that has an owner and is configured as ``nickname``."""
    roster = gate.roster
    if not gate.is_enforcing:
        return
    if roster.our_name not in roster.members:
        yield _explain_exclusion(gate)
        return
    if (bound := roster.get_nickname(roster.our_name)) and bound.lower() != nickname.lower():
        text = f"this host was admitted as {bound}, so selectors and DNS ignore its new nickname"
        advice = "Restore --nickname. To rename a host, evict it, reset it and invite it again."
        yield Trouble("nickname-bound", text, "", advice)
    if not roster.admins:
        text = "the mesh has no admin, so nobody can change its members, policies or services"
        advice = "Promote a member with the recovery key."
        yield Trouble("no-admin", text, "", advice, f"meshnet promote {roster.our_name}")
    if roster.our_name in roster.admins and is_full(roster):
        text = "this admin has signed too many records to admit another host"
        advice = "Evict the members that are gone, or invite on another admin."
        yield Trouble("roster-full", text, "", advice, "meshnet evict --gone")
    for host in sorted(roster.undone):
        text = f"the eviction of {roster.get_nickname(host) or host.short} no longer counts"
        advice = "Its signer was evicted, or the host was promoted. Evict it again if necessary."
        yield Trouble("eviction-undone", text, str(host), advice, f"meshnet evict {host}")
    for shared, hosts in roster.group_by_nickname().items():
        if len(hosts) > 1:
            text = f"{len(hosts)} members have the nickname {shared}, which selects none of them"
            about = " ".join(map(str, sorted(hosts)))
            advice = "Evict all but one of them by name, and invite them with other nicknames."
            yield Trouble("duplicate-nickname", text, about, advice, "meshnet members")


def _explain_exclusion(gate: RosterGate) -> Trouble:
    if gate.roster.our_name in gate.roster.evicted:
        advice = "To join again, run `meshnet reset` here, and `meshnet invite` on an admin."
        return Trouble("evicted", "this host was evicted from the mesh", "", advice)
    text = "this host is not a member of the locked mesh"
    if gate.join_refusal is not None:
        lasts_s = _JOIN_GRACE_S if gate.join_refusal.is_transient else 0.0
        return Trouble("not-admitted", f"{text}: {gate.join_refusal.text}", lasts_s=lasts_s)
    advice = "Join with a token from `meshnet invite`, and with the address of a running member."
    return Trouble("not-admitted", text, "", advice, lasts_s=_JOIN_GRACE_S)
