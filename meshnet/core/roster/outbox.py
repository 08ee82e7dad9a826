"""The roster messages that wait for one link.

It holds references to stored records, so a peer that does not read costs little memory.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from meshnet.ids import PeerName
from meshnet.wire.messages import pack_batch
from meshnet.wire.roster import Admission, Eviction, Invitation, Lock, Promotion, Record
from meshnet.wire.roster_messages import MAX_BATCH_BYTES, RosterMessage

Message = tuple[RosterMessage, bytes]

# A receiver drops a record that does not count yet, and enforces a lock at once. It must also
# never see a promotion or an admission without the eviction that ends it.
_ORDER = (Promotion, Eviction, Invitation, Admission, Lock)
_LENGTH_BYTES = 2


class Outbox:
    """A queue of records, in order of dependency, and of the messages that must follow them."""

    def __init__(self, owner_name: PeerName) -> None:
        self._owner_name = owner_name
        self._records: dict[bytes, Record] = {}
        self._batch: deque[Record] = deque()
        """The records that are being sent, in order."""
        self._offset = 0
        """The bytes of the first of those that were sent as parts."""
        self.messages: deque[Message] = deque()
        """The messages to send after all records."""

    def __bool__(self) -> bool:
        return bool(self._records or self._batch or self.messages)

    def add(self, records: Iterable[Record]) -> None:
        self._records |= {record.id: record for record in records}

    def replace(self, records: Iterable[Record]) -> None:
        """Queue only ``records``, after the rest of a record that is partly sent."""
        self._batch = deque([self._batch[0]] if self._offset else [])
        self._records = {record.id: record for record in records}
        self.messages.clear()

    def add_ids(self, ids: Iterable[bytes]) -> None:
        """Queue the IDs or bucket digests of this host's records, which requests all others."""
        packed = b"".join(ids)
        for at in range(0, len(packed) + 1, MAX_BATCH_BYTES):
            body = packed[at : at + MAX_BATCH_BYTES]
            is_full = len(body) == MAX_BATCH_BYTES
            self.messages.append((RosterMessage.IDS if is_full else RosterMessage.LAST_IDS, body))

    def pop(self) -> Message:
        """Return the next message. The queue must not be empty."""
        if not self._batch:
            self._batch.extend(sorted(self._records.values(), key=self._rank))
            self._records = {}
        if not self._batch:
            return self.messages.popleft()
        batch, free_bytes = [], MAX_BATCH_BYTES
        while self._batch and (free_bytes := free_bytes - len(self._batch[0].raw)) >= _LENGTH_BYTES:
            batch.append(self._batch.popleft().raw)
            free_bytes -= _LENGTH_BYTES
        return (RosterMessage.RECORDS, pack_batch(batch)) if batch else self._pop_part()

    def _pop_part(self) -> Message:
        raw, start = self._batch[0].raw, self._offset
        self._offset += MAX_BATCH_BYTES
        if self._offset < len(raw):
            return RosterMessage.PART, raw[start : self._offset]
        self._batch.popleft()
        self._offset = 0
        return RosterMessage.LAST_PART, raw[start:]

    def _rank(self, record: Record) -> int:
        if record.signer == self._owner_name and isinstance(record.body, Eviction):
            return -1
        return _ORDER.index(type(record.body))
