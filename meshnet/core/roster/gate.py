"""The roster exchange, which lets only members link, and informs them first (wire.md section 8.3).

Each link has an `_Exchange`, whose `_Phase` records its progress. The specification defines the
steps, and the terms *pending*, *credential*, *bucket* and *summary*.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Callable, Iterable

import attrs

from meshnet.core.links.link import Link, LinkId
from meshnet.core.links.manager import LinkManager
from meshnet.core.roster.decisions import check_join
from meshnet.core.roster.rules import MAX_OWN_ADMISSIONS, Roster, RosterChange
from meshnet.errors import AuthenticationError, CloseCode
from meshnet.events import JoinRequested, MembersChanged
from meshnet.ids import PeerName
from meshnet.wire.crypto import HASH_BYTES, blake2s
from meshnet.wire.cursor import MalformedError
from meshnet.wire.link import ROSTER
from meshnet.wire.messages import MessageType, pack_batch, parse_batch
from meshnet.wire.roster import (
    MAX_RECORD_BYTES,
    Admission,
    Eviction,
    Invitation,
    Lock,
    Promotion,
    Record,
    parse_record,
)
from meshnet.wire.roster_messages import (
    MAX_BATCH_BYTES,
    Join,
    JoinRefusal,
    RosterMessage,
    pack_join,
    parse_ids,
    parse_join,
    parse_refusal,
    parse_roster_message,
    verify_join,
)
from meshnet.wire.tokens import derive_roster_psk

# The memory for partly received records, which all pending links share.
MAX_PENDING_BYTES = 4 * 1024 * 1024
# The records that do not count, of a peer that is not a member. Each may cost an evaluation of the
# roster. An honest credential has at most the lapsed admissions of the link's two ends.
MAX_VOID_RECORDS = 2 * MAX_OWN_ADMISSIONS
# Enough to show an operator why an autoscaling group does not join.
MAX_REFUSALS = 8
# The queued messages that a link sends between two timer steps, so that backpressure can apply.
_BURST_MESSAGES = 16
_NO_OWNER = "the other end does not enforce the roster (--owner)"

Message = tuple[RosterMessage, bytes]

# A receiver drops a record that does not count yet, and enforces a lock at once. It must also
# never see a promotion or an admission without the eviction that ends it.
_ORDER = (Promotion, Eviction, Invitation, Admission, Lock)
_LENGTH_BYTES = 2


class Outbox:
    """One link's queue of records, in order of dependency, and of the messages that follow them.

    It holds references to stored records, so a peer that does not read costs little memory.
    """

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


class _Phase(enum.Enum):
    """This end's progress on a pending link. It only moves forward, and a refusal halts it."""

    AWAITING_CREDENTIAL = enum.auto()
    DECIDING = enum.auto()
    """The peer's credential has arrived, or its DIGEST has shown it to be unnecessary."""
    REDEEMING = enum.auto()
    """The driver has been asked to redeem the peer's token. A member skips this phase."""
    ACCEPTING = enum.auto()
    """Both ends are known to be members. ACCEPT follows the records that the peer lacks."""
    ACCEPT_SENT = enum.auto()


@attrs.define(eq=False, repr=False)
class _Exchange:
    """The state of the roster exchange on one link."""

    link: Link
    peer: PeerName
    outbox: Outbox
    phase: _Phase = _Phase.AWAITING_CREDENTIAL
    sent_digest: bytes = b""
    credential_digest: bytes | None = None
    """The credential's digest in this host's summary, if it has sent one."""
    their_digest: bytes | None = None
    their_summary: bytes = b""
    compared: bytes = b""
    """Both digests at the last exchange of IDs. They stay different if a quota is exceeded."""
    shared_ids: set[bytes] = attrs.field(factory=set)
    """The IDs and bucket digests received so far that this host has too."""
    partial: bytearray = attrs.field(factory=bytearray)
    void_records: int = 0
    is_writable: bool = True
    burst_left: int = _BURST_MESSAGES
    sent_join: Join | None = None
    their_join: Join | None = None
    refusal: tuple[CloseCode, str] | None = None
    """The code and reason with which a pending link closes once its outbox is empty."""
    # The peer's messages can set these two in any phase.
    is_informed: bool = False
    """True once the records that the peer lacks are queued."""
    received_accept: bool = False

    @property
    def is_undecided(self) -> bool:
        """True while the link is pending, and this end has not begun to accept it."""
        is_accepted = self.phase in (_Phase.ACCEPTING, _Phase.ACCEPT_SENT)
        return self.link.pending is not None and not is_accepted


class RosterGate:
    """Holds links back until both ends know each other as members, and replicates the roster.

    ``join`` is this host's request for admission. ``on_change`` runs after each change, once the
    links of former members have been closed.
    """

    def __init__(
        self,
        roster: Roster,
        links: LinkManager,
        on_change: Callable[[RosterChange, float], None],
        join: Join | None,
    ) -> None:
        self.roster = roster
        self.psk = derive_roster_psk(roster.owner)
        self.requires_lock = False
        """True if a password suffices until the roster has a lock record."""
        self.join = join
        self.next_joins: list[Join] = []
        """The requests that replace ``join`` in turn, each time that its nickname is taken."""
        self.join_refusal: JoinRefusal | None = None
        """The latest reason why ``join`` was refused."""
        self.refused: dict[PeerName, tuple[str, JoinRefusal, float]] = {}
        """The nickname, reason and time of the latest refusals of other hosts, oldest first."""
        self.unsaved: list[Record] = []
        """The new records, which the driver takes and persists after `MembersChanged`."""
        self.events: deque[MembersChanged | JoinRequested] = deque()
        self._links = links
        self._on_change = on_change
        self._exchanges: dict[LinkId, _Exchange] = {}
        self._ready: dict[LinkId, _Exchange] = {}
        """The writable exchanges that have more to send."""

    @property
    def is_enforcing(self) -> bool:
        """True unless this host still lets in every peer that knows its password."""
        return self.roster.is_locked or not self.requires_lock

    def permits(self, peer: PeerName) -> bool:
        """Return True if ``peer`` may take part in the mesh."""
        return peer in self.roster.members or not self.is_enforcing

    def add_records(self, records: Iterable[Record], now: float) -> None:
        """Merge and flood records that are known to be authentic."""
        self._merge(records, None, now)

    def receive_records(self, encoded: Iterable[bytes], now: float) -> None:
        """Verify, merge and flood records that arrived by RPC. Raises MalformedError."""
        records = [parse_record(raw, self.roster.owner) for raw in encoded]
        self._merge(self.roster.select_valid(records), None, now)

    def refuse_join(self, link_id: LinkId, refusal: JoinRefusal, now: float) -> None:
        """Answer `JoinRequested` with a refusal. An admission needs only `receive_records`."""
        exchange = self._exchanges.get(link_id)
        if exchange is not None and exchange.refusal is None and not self._trusts(exchange):
            exchange.outbox.messages.append((RosterMessage.JOIN_REFUSED, bytes((refusal,))))
            exchange.refusal = _explain_refusal(refusal, exchange.peer.short)
            if exchange.their_join is not None:
                self.record_refusal(exchange.their_join, refusal, now)
            self._advance(exchange, now)

    def record_refusal(self, join: Join, refusal: JoinRefusal, now: float) -> None:
        """Remember the refusal of a genuine token for `status`, if it needs an operator."""
        if refusal.is_transient or refusal is JoinRefusal.EVICTED:
            return
        self.refused.pop(join.host, None)
        self.refused[join.host] = join.nickname, refusal, now
        if len(self.refused) > MAX_REFUSALS:
            del self.refused[next(iter(self.refused))]

    def check_links(self, now: float) -> None:
        """Close the links that the roster forbids, and continue the exchanges that it unblocks."""
        for link in list(self._links.by_peer.values()):
            exchange = self._exchanges.get(link.id)
            if self.is_enforcing and (exchange is None or exchange.their_digest is None):
                self._refuse(link, _NO_OWNER, now)
        for exchange in list(self._exchanges.values()):
            self._advance(exchange, now)

    # The `LinkGate` interface.

    def link_authenticated(self, link: Link, now: float) -> None:
        identity = link.pending
        assert identity is not None, "the link has completed its Noise handshake"
        if identity.capabilities & link.protocol.capabilities & ROSTER:
            exchange = self._open(link, identity.peer)
            link.is_vouched_for = self._trusts(exchange)
            if self.join is not None and self.roster.our_name not in self.roster.members:
                exchange.sent_join = self.join
                self._send(exchange, RosterMessage.JOIN, pack_join(self.join))
            self._send_digest(exchange)
        elif self.is_enforcing or link.protocol.matched_psk == self.psk:
            self._refuse(link, _NO_OWNER, now)
        else:
            self._links.establish(link, now)

    def link_closed(self, link: Link) -> None:
        self._exchanges.pop(link.id, None)
        self._ready.pop(link.id, None)

    def receive(self, link: Link, message: bytes, now: float) -> None:
        kind, body = parse_roster_message(message)
        exchange = self._exchanges.get(link.id)
        if exchange is None:
            assert link.peer is not None, "every pending link has an exchange"
            exchange = self._open(link, link.peer)
        if exchange.refusal is not None:
            return
        if exchange.their_digest is None and kind not in (RosterMessage.DIGEST, RosterMessage.JOIN):
            raise MalformedError(f"{kind.name} precedes the roster's digest")
        match kind:
            case RosterMessage.DIGEST:
                self._receive_digest(exchange, body[:HASH_BYTES], body[HASH_BYTES:])
            case RosterMessage.RECORDS:
                self._receive_batch(exchange, parse_batch(body), now)
            case RosterMessage.PART | RosterMessage.LAST_PART:
                self._receive_part(exchange, body, now, is_last=kind is RosterMessage.LAST_PART)
            case RosterMessage.CREDENTIAL_END if exchange.phase is _Phase.AWAITING_CREDENTIAL:
                exchange.phase = _Phase.DECIDING
            case RosterMessage.IDS | RosterMessage.LAST_IDS:
                self._receive_ids(exchange, body, is_last=kind is RosterMessage.LAST_IDS)
            case RosterMessage.ACCEPT:
                exchange.received_accept = True
            case RosterMessage.JOIN:
                self._receive_join(exchange, parse_join(body, exchange.peer))
            case RosterMessage.JOIN_REFUSED if self.join is not None and link.pending is not None:
                self.join_refusal = parse_refusal(body)
                is_taken = self.join_refusal is JoinRefusal.NICKNAME_TAKEN
                if is_taken and self.next_joins and exchange.sent_join == self.join:
                    self.join = self.next_joins.pop(0)
                self._links.close(link, *_explain_refusal(self.join_refusal, "this host"), now)
        self._advance(exchange, now)

    # Other inputs from the engine.

    def send_digest(self, link: Link) -> None:
        """Start anti-entropy on an established link, unless records are still queued for it."""
        exchange = self._exchanges.get(link.id)
        if exchange is None and link.peer is not None:
            exchange = self._open(link, link.peer)  # The link predates an end's owner.
        if exchange is not None and not exchange.outbox:
            self._send_digest(exchange)

    def set_writable(self, link_id: LinkId, writable: bool, now: float) -> None:
        exchange = self._exchanges.get(link_id)
        if exchange is not None:
            exchange.is_writable = writable
            self._advance(exchange, now)

    @property
    def has_more_to_send(self) -> bool:
        """True if `handle_timer` is due."""
        return bool(self._ready)

    def handle_timer(self, now: float) -> None:
        for exchange in list(self._ready.values()):
            exchange.burst_left = _BURST_MESSAGES
            self._advance(exchange, now)

    # Received messages.

    def _receive_digest(self, exchange: _Exchange, digest: bytes, summary: bytes) -> None:
        roster = self.roster
        is_first = exchange.their_digest is None
        exchange.their_digest = digest
        exchange.their_summary = summary
        if exchange.link.pending is None:
            if is_first:  # This end's earlier digests arrived before the peer had an owner.
                exchange.is_informed = True
                self._send_digest(exchange)
            is_new = roster.digest != digest and exchange.compared != roster.digest + digest
            if is_new and not exchange.outbox.messages:
                exchange.compared = roster.digest + digest
                exchange.outbox.add_ids(roster.records)
        elif not is_first:
            raise MalformedError("second roster digest on a pending link")
        elif digest == exchange.sent_digest or summary[:HASH_BYTES] == exchange.credential_digest:
            exchange.phase = _Phase.DECIDING
            if roster.digest != exchange.sent_digest:  # Either end may have been evicted since.
                exchange.outbox.add(roster.list_credential(exchange.peer))
        else:
            exchange.outbox.add(roster.list_credential(exchange.peer))
            exchange.outbox.messages.append((RosterMessage.CREDENTIAL_END, b""))

    def _receive_part(self, exchange: _Exchange, part: bytes, now: float, *, is_last: bool) -> None:
        exchange.partial += part
        if len(exchange.partial) > MAX_RECORD_BYTES:
            raise MalformedError("oversized roster record")
        if is_last:
            raw = bytes(exchange.partial)
            exchange.partial = bytearray()
            self._receive_batch(exchange, [raw], now)
            return
        pending = [each for each in self._exchanges.values() if each.partial and each.link.pending]
        if sum(len(each.partial) for each in pending) > MAX_PENDING_BYTES:
            largest = max(pending, key=lambda each: (not self._trusts(each), len(each.partial)))
            reason = "evicted: pending links buffer too many roster records"
            self._links.close(largest.link, CloseCode.TIMEOUT, reason, now)

    def _receive_batch(self, exchange: _Exchange, encoded: list[bytes], now: float) -> None:
        records = [parse_record(raw, self.roster.owner) for raw in encoded]
        valid = self.roster.select_valid(records)
        self._merge(valid, exchange, now)
        if not self._trusts(exchange):
            exchange.outbox.add(self.roster.find_closures(exchange.peer, valid))
            exchange.void_records += sum(each.id not in self.roster.records for each in records)
            if exchange.void_records > MAX_VOID_RECORDS:
                self._refuse(exchange.link, "its roster records do not count", now)

    def _receive_ids(self, exchange: _Exchange, body: bytes, *, is_last: bool) -> None:
        if not self._trusts(exchange):
            exchange.their_join = None  # The peer regards itself as admitted, and no longer waits.
            return
        roster = self.roster
        ids = set(parse_ids(body))
        exchange.shared_ids |= (roster.records.keys() & ids) | (roster.buckets.keys() & ids)
        if is_last:
            shared = exchange.shared_ids
            exchange.shared_ids = set()
            for digest, bucket in roster.buckets.items():
                if digest not in shared:
                    exchange.outbox.add(roster.records[id_] for id_ in bucket if id_ not in shared)
            exchange.is_informed = True

    def _receive_join(self, exchange: _Exchange, join: Join) -> None:
        if exchange.their_join is not None or exchange.their_digest is not None:
            raise MalformedError("JOIN is not the first roster message")
        try:
            verify_join(join, self.roster.owner)
        except AuthenticationError:
            raise MalformedError("JOIN does not verify") from None
        exchange.their_join = join

    # Progress.

    def _merge(self, records: Iterable[Record], source: _Exchange | None, now: float) -> None:
        change = self.roster.merge(records)
        if not change.records:
            return
        self.unsaved += change.records
        self.events.append(MembersChanged(change.joined, change.left))
        counting = [record for record in change.records if record.id in self.roster.records]
        for exchange in self._exchanges.values():
            if exchange is not source and exchange.is_informed and self._trusts(exchange):
                exchange.outbox.add(counting)
        self.check_links(now)
        self._on_change(change, now)

    def _advance(self, exchange: _Exchange, now: float) -> None:
        """Take the next step of an exchange, and send what the link has room for."""
        link = exchange.link
        if link.id not in self._exchanges:
            return
        obstacle = self._find_obstacle(exchange)
        if exchange.is_undecided:
            if exchange.phase is not _Phase.AWAITING_CREDENTIAL and exchange.refusal is None:
                self._decide(exchange, obstacle, now)
        elif obstacle is not None:
            # The credential has the eviction of either end. A redial gets what exceeds one burst.
            exchange.outbox.replace(self.roster.list_credential(exchange.peer))
            exchange.burst_left = _BURST_MESSAGES
            self._flush(exchange)
            self._refuse(link, obstacle, now)
        if link.id not in self._exchanges:
            return  # The step above has closed the link, which ends its exchange.
        self._flush(exchange)
        if exchange.refusal is not None and not exchange.outbox:
            self._links.close(link, *exchange.refusal, now)
        elif link.pending is not None:
            if exchange.phase is _Phase.ACCEPTING and exchange.is_informed and not exchange.outbox:
                exchange.phase = _Phase.ACCEPT_SENT
                self._send(exchange, RosterMessage.ACCEPT, b"")
            if exchange.phase is _Phase.ACCEPT_SENT and exchange.received_accept:
                self._links.establish(link, now)

    def _find_obstacle(self, exchange: _Exchange) -> str | None:
        """Return why the roster forbids a link, or None if it permits the link."""
        if not self._trusts(exchange):
            return self._explain_exclusion(exchange.peer, exchange.peer.short)
        if not self.permits(self.roster.our_name):
            return self._explain_exclusion(self.roster.our_name, "this host")
        return None

    def _explain_exclusion(self, host: PeerName, subject: str) -> str:
        if host in self.roster.evicted:
            return f"{subject} was evicted"
        return f"{subject} is not a member"

    def _decide(self, exchange: _Exchange, obstacle: str | None, now: float) -> None:
        """Accept or refuse a peer whose credential has arrived, unless an admission may follow."""
        if obstacle is None:
            self._start_accepting(exchange)
        elif self._trusts(exchange):
            # This host is the non-member. With a token, it waits for its admission.
            if self.join is None:
                exchange.refusal = CloseCode.NOT_A_MEMBER, obstacle
        elif exchange.their_join is None:
            exchange.refusal = CloseCode.NOT_A_MEMBER, obstacle
        elif exchange.phase is _Phase.DECIDING:
            self._start_redeeming(exchange, exchange.their_join, now)

    def _start_redeeming(self, exchange: _Exchange, join: Join, now: float) -> None:
        refusal = check_join(self.roster, join)
        if refusal is not None:
            self.refuse_join(exchange.link.id, refusal, now)
            return
        exchange.phase = _Phase.REDEEMING
        exchange.link.is_vouched_for = True
        self.events.append(JoinRequested(exchange.link.id, join.host, pack_join(join)))

    def _start_accepting(self, exchange: _Exchange) -> None:
        roster = self.roster
        exchange.phase = _Phase.ACCEPTING
        exchange.link.is_vouched_for = True
        has_changed = roster.digest != exchange.sent_digest
        if exchange.their_digest == exchange.sent_digest:  # Neither end sends its IDs.
            exchange.is_informed = True
            if has_changed:
                exchange.outbox.add(roster.records.values())
        else:
            # Either end may have been admitted since the credential was sent.
            if has_changed:
                exchange.outbox.add(roster.list_credential(exchange.peer))
            exchange.outbox.add_ids(
                digest if digest in exchange.their_summary else b"".join(bucket)
                for digest, bucket in roster.buckets.items()
            )

    def _flush(self, exchange: _Exchange) -> None:
        while exchange.outbox and exchange.is_writable and exchange.burst_left:
            exchange.burst_left -= 1
            self._send(exchange, *exchange.outbox.pop())
        if exchange.outbox and exchange.is_writable:
            self._ready[exchange.link.id] = exchange
        else:
            self._ready.pop(exchange.link.id, None)

    def _trusts(self, exchange: _Exchange) -> bool:
        """Return True if the peer is a member, or has proved a password that still suffices."""
        if exchange.peer in self.roster.members:
            return True
        # The roster's own PSK proves no password, and former members know it too.
        return not self.is_enforcing and exchange.link.protocol.matched_psk != self.psk

    def _open(self, link: Link, peer: PeerName) -> _Exchange:
        exchange = self._exchanges[link.id] = _Exchange(link, peer, Outbox(self.roster.owner_name))
        return exchange

    def _send_digest(self, exchange: _Exchange) -> None:
        roster = self.roster
        summary = b""
        exchange.sent_digest = roster.digest
        # The number of buckets would reveal a small roster's size to an outsider.
        if exchange.link.pending is not None and self._find_obstacle(exchange) is None:
            credential = {record.id for record in roster.list_credential(exchange.peer)}
            exchange.credential_digest = blake2s(b"".join(sorted(credential)))
            summary = exchange.credential_digest + b"".join(roster.buckets)
        self._send(exchange, RosterMessage.DIGEST, roster.digest + summary)

    def _send(self, exchange: _Exchange, kind: RosterMessage, body: bytes) -> None:
        self._links.send_on(exchange.link, MessageType.ROSTER, bytes((kind,)) + body)

    def _refuse(self, link: Link, reason: str, now: float) -> None:
        self._links.close(link, CloseCode.NOT_A_MEMBER, reason, now)


def _explain_refusal(refusal: JoinRefusal, subject: str) -> tuple[CloseCode, str]:
    code = CloseCode.JOIN_DEFERRED if refusal.is_transient else CloseCode.NOT_A_MEMBER
    return code, f"{subject} is not admitted: {refusal.text}"
