"""`EarlierUsers`: remembers who used a port before this host began to publish it."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Collection, Set
from functools import partial
from typing import NamedTuple

from meshnet.aio.shield import call_in_thread
from meshnet.errors import StateError
from meshnet.ports import JournalPort, StatePort

RESTART_GRACE_S = 5.0
"""An earlier user keeps its port while it is absent for this long, so that it can restart."""
BOOT_GRACE_S = 120.0
"""The same after a reboot, when the node may start before a daemon such as sshd."""


def name_user(uid: int) -> str:
    """Return the `PortUser.owner` of a socket."""
    return f"a program of user {uid}"


class PortUser(NamedTuple):
    """A container or a socket's uid, and what it occupies: "" for the whole port, ``::`` for only
    its IPv6 side, or else a loopback address."""

    owner: str
    scope: str = ""


class EarlierUsers:
    """The earlier users of each published port, by frontend key.

    A port gains one only while the host boots: if it has no record by then, root's daemons count as
    earlier although they start after the node.

    A journal record is the JSON array ``[key, users]``, with the key in hexadecimal.
    """

    def __init__(self) -> None:
        self._expires_at: dict[bytes, dict[PortUser, float]] = {}
        self._unrecorded: set[bytes] = set()
        self._journal: JournalPort | None = None
        self._stored: list[bytes] = []

    def load(self, state: StatePort | None, expires_at: float) -> None:
        """Load the users of the previous run, blocking on disk I/O. A failure loses them."""
        with contextlib.suppress(StateError):
            self._journal = state.journal_of("published") if state is not None else None
            self._stored = list(self._journal.records()) if self._journal is not None else []
        for key, users, *_ in map(json.loads, self._stored):
            self._expires_at[bytes.fromhex(key)] = {PortUser(*u[:2]): expires_at for u in users}

    def update(
        self, key: bytes, present: Set[PortUser], later: Set[PortUser], now: float
    ) -> list[PortUser]:
        """Return a port's earlier users. For a new port, those are the ``present`` but not
        ``later`` ones. ``now`` is the time since the boot, as `clock.now` returns it."""
        known = self._expires_at.get(key, dict.fromkeys(present - later, now))
        if now < BOOT_GRACE_S and (key in self._unrecorded or key not in self._expires_at):
            self._unrecorded.add(key)
            known |= {user: now for user in present if user.owner == name_user(0)}
        self._expires_at[key] = {
            user: now + RESTART_GRACE_S if user in present else expires_at
            for user, expires_at in known.items()
            if user in present or now < expires_at
        }
        return sorted(self._expires_at[key])

    async def save(self, keys: Collection[bytes]) -> None:
        """Forget all ports but ``keys``, and store any change. The next call retries a failure."""
        self._expires_at = {key: users for key, users in self._expires_at.items() if key in keys}
        records = [json.dumps([k.hex(), sorted(u)]).encode() for k, u in self._expires_at.items()]
        if self._journal is not None and records != self._stored:
            with contextlib.suppress(StateError):
                await call_in_thread(partial(self._journal.compact, records))
                self._stored = records
