"""The part of `Mesh` that locks a mesh, and that invites, lists, evicts and promotes its members.

A mesh without an owner imports nothing else of this package.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import TYPE_CHECKING

from meshnet.aio.config import MeshConfig
from meshnet.aio.host_interface import HostInterface
from meshnet.aio.loop_check import require_own_loop
from meshnet.errors import MembershipError
from meshnet.ids import PeerName
from meshnet.ports import FramePort, OwnedState, StatePort

if TYPE_CHECKING:
    from meshnet.aio.members.service import Members
    from meshnet.report import EvictionReport, HostReport, LockReport, MembersReport, Role

_MAX_ADMINS_NAMED = 5


@require_own_loop
class MemberInterface(HostInterface, ABC):
    """The base class of `Mesh` for locked meshes. A refused request raises MembershipError."""

    config: MeshConfig

    def __init__(self, port: FramePort | None) -> None:
        super().__init__(port)
        self._members: Members | None = None
        self._has_owner = asyncio.Event()
        self._owner_lock = asyncio.Lock()
        """Held by a call that may give the running mesh its owner."""

    @property
    def is_locked(self) -> bool:
        """True if this peer enforces a roster, so that only members can link to it."""
        return self._members is not None and self._members.gate.is_enforcing

    @property
    def is_ephemeral(self) -> bool:
        """True if its configuration or its invitation marks this peer as expected to vanish."""
        if self._members is None:
            return self.config.ephemeral
        roster = self._members.gate.roster
        is_marked = self.config.ephemeral or roster.our_name in roster.ephemeral_members
        return is_marked and roster.our_name not in roster.admins

    async def wait_released(self) -> None:
        """Wait until this peer, which has a token, learns that it was evicted automatically.

        It can then join again with a new identity. An operator's eviction does not end the wait.
        """
        await self._has_owner.wait()
        assert self._members is not None, "a mesh with an owner has a roster"
        await self._members.released.wait()

    def members(self) -> MembersReport:
        """Return the owner, the members with their roles, and the open invitations."""
        from meshnet.aio.members.reports import build_members_report

        return build_members_report(self._running_engine)

    def get_role(self, peer: PeerName) -> Role | None:
        """Return a host's role, or None unless the mesh is locked. This takes constant time."""
        return self._running_engine.views.get_role(peer)

    def require_admin(self, action: str) -> None:
        """Raise MembershipError, which names the admins, if the mesh is locked and this is none.

        ``action`` completes the message: "only an admin can ...".
        """
        if self._members is None or not self.is_locked:
            return
        roster = self._members.gate.roster
        if roster.our_name not in roster.admins:
            names = sorted(roster.get_nickname(each) or each.short for each in roster.admins)
            remedy = f"run this on {' or '.join(names[:_MAX_ADMINS_NAMED])}"
            if roster.admins.isdisjoint(self._members.engine.views.reachable_peers()):
                promote = "make one with `meshnet promote` and the recovery key"
                remedy = f"no admin is reachable; {promote}" + (f", or {remedy}" if names else "")
            raise MembershipError(f"only an admin can {action}: {remedy}", "not_admin")

    async def lock(
        self,
        recovery_key: str | None = None,
        *,
        force: bool = False,
        peers: Iterable[PeerName] | None = None,
    ) -> LockReport:
        """Make this peer an admin, admit the known peers, and keep all others out from now on.

            recovery_key = (await mesh.lock())["recovery_key"]

        Without ``recovery_key``, one is generated; store it offline. Other peers need its owner
        first (`meshnet.generate_recovery_key`, ``MeshConfig.owner``), unless ``force`` cuts them
        off until they have it. ``peers`` limits the admissions to peers that you have reviewed.
        """
        from meshnet.aio.members.commands import lock

        async with self._owner_lock:
            engine, members = self._running_engine, self._members
            return await lock(engine, members, self._gain_owner, recovery_key, force, peers)

    async def check_peers(self) -> list[HostReport]:
        """Return the peers that `lock` would admit, each with the reason why it is unprepared."""
        from meshnet.aio.members.commands import check_peers

        return await check_peers(self._running_engine, self._members)

    async def invite(
        self, *, expires_s: float | None = 3600.0, uses: int | None = 1, ephemeral: bool = False
    ) -> str:
        """Return a token for ``MeshConfig.token``. None lifts the limit on its time or its uses.

        Only this admin redeems a token with limited uses; any admin redeems another. The admins
        evict the members of an ``ephemeral`` invitation soon after those are gone.
        """
        from meshnet.aio.members.commands import invite

        return await invite(self._get_members("invite hosts"), expires_s, uses, ephemeral)

    async def evict(
        self,
        *hosts: PeerName | str,
        invitations: Iterable[str] = (),
        gone: bool = False,
        keep_invitation: bool = False,
        recovery_key: str | None = None,
        force: bool = False,
    ) -> EvictionReport:
        """Evict members permanently, release their addresses, and ask all others to confirm it.

        ``hosts`` are names, name prefixes or admitted nicknames; ``gone`` adds the members without
        a peer record. Their invitations are closed, unless ``keep_invitation``, and so are those
        with the IDs ``invitations``. Evicting an admin needs ``recovery_key``. Unless ``force``, a
        peer without a link refuses, because it may lack records, or mistake members for gone.
        """
        from meshnet.aio.members.commands import evict, select_hosts, select_invitations

        members = self._get_members("evict hosts")
        if isinstance(invitations, str):
            raise MembershipError("invalid invitations: expected a list of IDs")
        if not (hosts or gone or (invitations := list(invitations))):
            raise MembershipError("nothing to evict: name a host or an invitation")
        targets = select_hosts(members, hosts, gone=gone)
        closed = select_invitations(members, invitations, () if keep_invitation else targets)
        return await evict(members, targets, closed, recovery_key, gone=gone, force=force)

    async def promote(self, host: PeerName | str, recovery_key: str) -> HostReport:
        """Make a member, possibly this peer, an admin. Any member can call this."""
        from meshnet.aio.members.commands import promote

        return await promote(self._get_members(None), host, recovery_key)

    def _get_members(self, admin_action: str | None) -> Members:
        _ = self._running_engine
        if self._members is None or not self.is_locked:
            raise MembershipError("the mesh is not locked; run `meshnet lock` first", "not_locked")
        if admin_action is not None:
            self.require_admin(admin_action)
        return self._members

    # Called by `Mesh`.

    @abstractmethod
    async def _create_members(self, owner: bytes, config: MeshConfig) -> Members:
        """Load the roster of ``owner``, and pass it to the engine. Raises StateError."""

    @property
    def _owner_key(self) -> bytes | None:
        return self._members.gate.roster.owner if self._members is not None else None

    async def _restore_owner(self, config: MeshConfig, state: StatePort | None) -> None:
        stored = state.owner if isinstance(state, OwnedState) else None
        if (owner := config.parse_owner() or stored) is not None:
            await self._gain_owner(owner, config)

    async def _reload_owner(self, config: MeshConfig) -> None:
        if self._members is None and (owner := config.parse_owner()) is not None:
            async with self._owner_lock:
                await self._gain_owner(owner, config)
        if self._members is not None:
            self._members.use_token(config)

    async def _gain_owner(self, owner: bytes, config: MeshConfig | None = None) -> Members:
        if self._members is None:
            self._members = await self._create_members(owner, config or self.config)
            self._has_owner.set()
        return self._members

    async def _stop_members(self) -> None:
        members, self._members = self._members, None
        self._has_owner.clear()
        if members is not None:
            await members.stop()
