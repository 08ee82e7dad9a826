"""Persists IPAM state: ownership to the replicated channel, and allocations to the journal."""

from __future__ import annotations

import asyncio
import contextlib
import time

from meshnet.aio import clock
from meshnet.aio.channel import Channel
from meshnet.aio.shield import wait_shielded
from meshnet.crdt import MalformedError
from meshnet.errors import StateError
from meshnet.features.ipam import OWNERS_JOURNAL
from meshnet.features.ipam.allocations import Allocations
from meshnet.features.ipam.allocator import Allocator
from meshnet.features.ipam.forgery import read_owners
from meshnet.features.ipam.owner_map import RECORD_BYTES, OwnerMap
from meshnet.ids import PeerName
from meshnet.ports import JournalPort, StatePort

JOURNAL = "ipam"


class OwnerBackup:
    """A second copy of the ownership records that this peer has written to the channel.

    A peer whose replicated state was damaged would otherwise not know which addresses it has
    transferred, and would allocate them again until it reconnects. A peer that has written none
    keeps one record of another owner, as it would otherwise initialise the range again after a
    restart in a partition. Methods block on disk I/O, and raise StateError. A record is an entry's
    key, followed by its value.
    """

    def __init__(self, state: StatePort, me: PeerName) -> None:
        self._journal = state.journal_of(OWNERS_JOURNAL)
        self._me = me
        self._needs_rewrite = False
        self.records = OwnerMap()
        for record in self._journal.records():
            with contextlib.suppress(MalformedError):
                self.records.join_entry(me, record[:-RECORD_BYTES], record[-RECORD_BYTES:])

    def add(self, delta: OwnerMap) -> None:
        """Persist ownership records, unless the copy already has them."""
        merged = self.records.merge(delta)
        if merged == self.records:
            return
        is_rewrite = self._needs_rewrite or self._journal.wants_compaction
        entries = (merged if is_rewrite else delta).to_entries(self._me)
        write = self._journal.compact if is_rewrite else self._journal.append
        self._needs_rewrite = True
        write([key + value for key, value in entries.items()])
        self.records, self._needs_rewrite = merged, False


class Persister:
    """Persists the IP allocator's changes. Without a ``journal``, allocations are volatile."""

    def __init__(
        self,
        allocator: Allocator,
        channel: Channel[OwnerMap],
        journal: JournalPort | None,
        backup: OwnerBackup | None,
    ) -> None:
        self._allocator = allocator
        self._channel = channel
        self._journal = journal
        self._backup = backup
        self._unsaved = OwnerMap()
        """The ownership records that are in the channel, but not yet in the backup."""
        self._lock = asyncio.Lock()
        self._needs_rewrite = False
        """Set after a failed write, which may still have reached the disk."""
        self.error = ""
        """The error from the last write, or empty if it succeeded."""

    async def flush(self) -> None:
        """Write pending IP allocator changes to disk. Raises StateError; the next call retries."""
        async with self._lock:
            try:
                while (delta := self._allocator.ownership.pending_delta) is not None:
                    await self._channel.update(OwnerMap.write, delta)
                    self._allocator.ownership.acknowledge_write(delta)
                    self._unsaved.apply(delta)
                    await self._write_backup()
                    await asyncio.sleep(0)  # Without a disk, nothing else separates the batches.
                if self._backup is not None and self._backup.records == OwnerMap():
                    self._unsaved.apply(read_owners(self._channel).sample_owner())
                await self._write_backup()
                if self._journal is None:
                    self._allocator.records.clear()
                elif self._allocator.records:
                    await self._write_records(self._journal)
            except StateError as error:
                self.error = str(error)
                raise
            self.error = ""

    async def back_up(self, written: OwnerMap) -> None:
        """Add ownership records to the backup. After a disk error, `flush` retries."""
        self._unsaved.apply(written)
        with contextlib.suppress(StateError):
            await self._write_backup()

    async def _write_backup(self) -> None:
        if self._backup is not None and self._unsaved != OwnerMap():
            writing = asyncio.to_thread(self._backup.add, self._unsaved)
            await wait_shielded(asyncio.create_task(writing))
        self._unsaved = OwnerMap()

    async def _write_records(self, journal: JournalPort) -> None:
        records = list(self._allocator.records)
        if self._needs_rewrite or journal.wants_compaction:
            write, written = journal.compact, self._allocator.uses.snapshot()
        else:
            write, written = journal.append, iter(records)
        self._needs_rewrite = True
        # If the caller is cancelled, hold the lock until the thread has finished writing.
        await wait_shielded(asyncio.create_task(asyncio.to_thread(lambda: write(list(written)))))
        self._needs_rewrite = False
        for _ in records:
            self._allocator.records.popleft()


def load_allocations(state: StatePort | None) -> tuple[JournalPort | None, Allocations]:
    """Open the IPAM journal and load this host's allocations. Raises StateError on failure."""
    # The monotonic clock restarts at boot, so the journal stores wall-clock time.
    epoch_s = time.time() - clock.now()
    if state is None:
        return None, Allocations(epoch_s=epoch_s)
    journal = state.journal_of(JOURNAL)
    try:
        return journal, Allocations(journal.records(), epoch_s=epoch_s)
    except MalformedError as error:
        raise StateError(f"cannot read the journal {JOURNAL}: {error}") from None
