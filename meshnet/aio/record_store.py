"""`RecordStore`: the records of a permanent channel, such as `policies`.

In a permanent channel (wire.md section 6.7), the removal of a host deletes neither its puts nor its
tombstones, so it cannot delete a record or resurrect one.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from types import MappingProxyType
from typing import TYPE_CHECKING, Self

from meshnet.crdt.record_map import RecordMap
from meshnet.errors import LocalProtocolError
from meshnet.ids import SERVICES, ChannelId, PeerName

if TYPE_CHECKING:
    from meshnet.aio.channel import Channel
    from meshnet.aio.mesh import Mesh

_DIGEST_BYTES = 16

Changes = Mapping[str, bytes | None]


class RecordStore:
    """A consistent view of a channel's records, and the means to change them.

    Use it as an async context manager, which is entered once the channel is loaded. Opening the
    store writes nothing, and several stores may share one mesh. ``on_change`` receives each batch
    of changed records, with None for a removed one; it must neither raise nor write.
    """

    def __init__(
        self, mesh: Mesh, channel: ChannelId, on_change: Callable[[Changes], object] | None = None
    ) -> None:
        self._mesh = mesh
        self._name = channel.name
        self._needs_admin = channel != SERVICES
        self._channel: Channel[RecordMap] | None = None
        self._on_change = on_change
        self._records: dict[str, bytes] = {}
        self._is_shared = False
        """True if a caller may hold ``_records``, which is then copied on write."""
        self._source: RecordMap | None = None
        self._revision = 0
        self._digest: str | None = None
        self._changed = asyncio.Event()
        self._stack = contextlib.ExitStack()

    async def __aenter__(self) -> Self:
        channel = self._mesh.channel(self._name, RecordMap)
        await channel.wait_consistent()
        self._channel = channel
        self._stack.enter_context(channel.observe(self._take_snapshot, self._close))
        self._take_snapshot(channel.value)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._stack.close()
        self._close()

    @property
    def records(self) -> Mapping[str, bytes]:
        """An immutable snapshot of the records by name, which holds each write whole or not at all.

        It never holds a local write that is not yet on disk.
        """
        self._is_shared = True
        return MappingProxyType(self._records)

    @property
    def is_behind(self) -> bool:
        """True while the store is open, and received updates are still being merged."""
        return self._channel is not None and self._channel.is_behind

    def get(self, name: str) -> bytes | None:
        """Return one of `records`, without the copy that a snapshot costs at the next change."""
        return self._records.get(name)

    def find_writer(self, name: str) -> PeerName | None:
        """Return the peer that last set or removed a record, or None after concurrent writes."""
        channel = self._open_channel
        entries = channel.value.pack_entries(name).items()
        writers = [
            writer
            for writer, tree in channel._opened.trees.items()
            if all(tree.get(key) == value for key, value in entries)
        ]
        return writers[0] if entries and len(writers) == 1 else None

    @property
    def digest(self) -> str:
        """A hexadecimal hash of `records`, which is equal on hosts that have equal records."""
        if self._digest is None:
            digest = hashlib.blake2b(digest_size=_DIGEST_BYTES)
            for name, value in sorted(self._records.items()):
                key = name.encode()
                digest.update(b"%d %d %b%b" % (len(key), len(value), key, value))
            self._digest = digest.hexdigest()
        return self._digest

    async def write(self, put: Mapping[str, bytes], remove: Collection[str] = ()) -> None:
        """Set the records ``put`` and delete the records ``remove``, in one signed update.

        On return, the update is on disk and in `records`. Raises ValueError for an oversized name
        or value, StateError if the disk write fails, and LocalProtocolError if the replicated state
        is full or the store is closed. Raises MembershipError if the channel is reserved for the
        admins of a locked mesh. A failed write changes nothing.
        """
        await self.wait_merged()  # The channel rejects updates while it rolls a failed one back.
        if self._needs_admin:
            self._mesh.require_admin(f"change the {self._name}")
        write = RecordMap.write_ahead if self._mesh.is_locked else RecordMap.write
        await self._open_channel.update(write, put, remove)
        await self.wait_merged()

    async def wait_merged(self) -> None:
        """Wait until `records` includes all updates that this host has received.

        A large update is merged in batches, so call this after `Mesh.wait_synced`.
        """
        channel = self._open_channel
        await channel.wait_consistent()
        self._take_snapshot(channel.value)

    async def wait_persisted(self) -> None:
        """Wait until `records` would survive a crash of this host. Raises StateError."""
        await self._open_channel.wait_persisted()

    async def changes(self) -> AsyncIterator[Mapping[str, bytes]]:
        """Yield `records` immediately, and after each change, until the store or the mesh closes.

        Changes that occur while the caller is busy are coalesced.
        """
        while self._channel is not None:
            changed = self._changed
            yield self.records
            await changed.wait()

    @property
    def _open_channel(self) -> Channel[RecordMap]:
        if self._channel is None:
            raise LocalProtocolError("the record store is closed; use it in `async with`")
        return self._channel

    def _take_snapshot(self, value: RecordMap) -> None:
        # The channel replaces its value when it rolls an update back.
        is_same = value is self._source
        keys = value.list_changed(self._revision) if is_same else self._records | value.records
        self._source, self._revision = value, value.revision
        old, new = self._records, value.records
        changes = {key: new.get(key) for key in keys if new.get(key) != old.get(key)}
        if not changes:
            return
        if self._is_shared:
            self._records, self._is_shared = old.copy(), False
        for key, record in changes.items():
            if record is None:
                del self._records[key]
            else:
                self._records[key] = record
        self._digest = None
        self._wake_readers()
        if self._on_change is not None:
            self._on_change(changes)

    def _close(self) -> None:
        self._channel = None
        self._wake_readers()

    def _wake_readers(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()
