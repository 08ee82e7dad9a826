"""Builds the report of `Mesh.members`."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator

from meshnet.core.engine.engine import Engine
from meshnet.core.roster.rules import Roster, get_invitation
from meshnet.ids import PeerName
from meshnet.report import InvitationReport, MemberReport, MembershipReport, MembersReport
from meshnet.wire.roster import Admission
from meshnet.wire.tokens import format_owner

# Enough that two of a mesh's invitations never share an ID by chance.
_ID_BYTES = 6


def format_invitation_id(key: bytes) -> str:
    return key[:_ID_BYTES].hex()


def build_members_report(engine: Engine) -> MembersReport:
    """Report an engine's roster, which is empty if the mesh has no owner."""
    if (gate := engine.gate) is None:
        return MembersReport(
            owner="",
            locked=False,
            role="none",
            members=[],
            invitations=[],
            evicted=0,
            ephemeral=False,
        )
    roster, reachable = gate.roster, set(engine.views.reachable_peers())
    members = [_describe_member(engine, roster, host, reachable) for host in roster.members]
    return {
        "owner": format_owner(roster.owner),
        "locked": gate.is_enforcing,
        "role": engine.views.get_role(engine.name) or "none",
        "members": sorted(members, key=lambda row: (row["role"], row["nickname"], row["name"])),
        "invitations": sorted(iter_usable_invitations(roster), key=lambda row: row["id"]),
        "evicted": len(roster.evicted),
        "ephemeral": engine.name in roster.ephemeral_members,
    }


def summarise_roster(engine: Engine, roster: Roster) -> MembershipReport:
    """Count the members and invitations of an engine's roster, for its status report."""
    role = engine.views.get_role(engine.name)
    return {
        "locked": role is not None,
        "role": role,
        "admins": len(roster.admins),
        "members": len(roster.members) - len(roster.admins),
        "invitations": sum(1 for _ in iter_usable_invitations(roster)),
        "evicted": len(roster.evicted),
    }


def _describe_member(
    engine: Engine, roster: Roster, host: PeerName, reachable: Collection[PeerName]
) -> MemberReport:
    # A host that is not a member receives no peer records.
    is_gone = host not in engine.views.get_known_peers() and engine.name in roster.members
    row: MemberReport = {
        "name": str(host),
        "nickname": roster.get_nickname(host),
        "role": "admin" if host in roster.admins else "member",
        "state": "gone" if is_gone else "unreachable",
        "admitted_by": "",
        "invitation": "",
        "ephemeral": host in roster.ephemeral_members,
    }
    if host == engine.name or host in reachable:
        row["state"] = "self" if host == engine.name else "reachable"
    for record in sorted(roster.find_about(host), key=lambda record: record.id):
        if isinstance(record.body, Admission):
            row["admitted_by"] = str(record.signer)
            row["invitation"] = format_invitation_id(record.body.invitation)
    return row


def iter_usable_invitations(roster: Roster) -> Iterator[InvitationReport]:
    """Yield the open invitations that have neither expired nor been used up."""
    used, unix_time_s = roster.count_uses(), time.time()
    for key, record in roster.invitations.items():
        invitation = get_invitation(record)
        if not (0 < invitation.expires_at <= unix_time_s or 0 < invitation.uses <= used[key]):
            yield {
                "id": format_invitation_id(key),
                "issuer": str(record.signer),
                "expires_at": invitation.expires_at or None,
                "uses": invitation.uses or None,
                "used": used[key],
                "ephemeral": roster.is_ephemeral(key),
            }
