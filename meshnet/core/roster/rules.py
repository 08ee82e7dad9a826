"""The rules that compute a locked mesh's members from signed records (wire.md section 8.4).

The result depends only on the set of records, never on their order. Keep lists take the place of
timestamps, which an evicted admin could backdate.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from functools import cached_property
from itertools import groupby

from meshnet.errors import AuthenticationError
from meshnet.ids import PeerName
from meshnet.values import Value
from meshnet.wire.crypto import blake2s
from meshnet.wire.roster import (
    Admission,
    Eviction,
    Invitation,
    Lock,
    Promotion,
    Record,
    verify_record,
)

# The limit on what one admin can make a host store. A large record counts once per unit.
MAX_RECORDS_PER_ADMIN = 16384
_RECORD_UNIT_BYTES = 4096
# A host has several admissions only if admins admitted it concurrently, or one has lapsed.
MAX_OWN_ADMISSIONS = 8
# With 1,000 records, the digests of 32 buckets are as long as the IDs in one bucket.
_BUCKET_BITS = 5
# Automatic evictions leave this much of an admin's quota to the operator's.
_RESERVED_RECORDS = 1024
_CACHED = "buckets", "digest", "unique_nicknames", "taken_nicknames", "ephemeral_members"

RELEASE_ID = blake2s(b"meshnet release")
"""The ID, of no record, whose presence in a keep list marks an eviction as automatic."""
EPHEMERAL_MARK, LEFT_MARK = b"meshnet ephemeral", b"meshnet left"
"""The contexts of `derive_mark` for an ephemeral invitation, and for a member that has left."""


def derive_mark(context: bytes, subject: bytes) -> bytes:
    """Return the key, of no invitation, that an admin closes to mark an invitation or a host."""
    return blake2s(context + subject)


class RosterChange(Value):
    """The result of `Roster.merge`: the ``records`` that are new to the store, and their effect."""

    records: tuple[Record, ...] = ()
    joined: tuple[PeerName, ...] = ()
    left: tuple[PeerName, ...] = ()


class Roster:
    """One host's store of roster records, and the members that follow from them.

    Callers must not modify the attributes.
    """

    def __init__(self, owner: bytes, our_name: PeerName) -> None:
        self.owner = owner
        self.owner_name = PeerName.of(owner)
        self.our_name = our_name
        self.undone: set[PeerName] = set()
        """The hosts whose eviction counted here, and no longer does."""
        self._retained: dict[bytes, Record] = {}
        """The records that this host needs even if they do not count; see `_is_retained`."""
        self._counted: set[bytes] = set()
        """The keys of the counted invitations that this host has issued."""
        self._clear()

    def _clear(self) -> None:
        self.records: dict[bytes, Record] = {}
        """The records that count, by ID."""
        self.is_locked = False
        self.admins: set[PeerName] = set()
        self.members: dict[PeerName, Record] = {}
        """Each member, with the promotion or admission that binds its nickname."""
        self.evicted: set[PeerName] = set()
        self.invitations: dict[bytes, Record] = {}
        """The open invitations, by key."""
        self.usage: Counter[PeerName] = Counter()
        """Each signer's share of `MAX_RECORDS_PER_ADMIN`."""
        self._promoted: set[PeerName] = set()
        self._kept: dict[bytes, frozenset[bytes]] = {}
        """For each evicted host and closed invitation, what all of its evictions keep."""
        self._kept_by_any: dict[PeerName, set[bytes]] = {}
        """For each evicted admin, what any of its evictions keeps."""
        self._owner_records: list[Record] = []
        self._by_subject: dict[bytes, list[Record]] = {}

    @cached_property
    def buckets(self) -> dict[bytes, list[bytes]]:
        """The IDs of the records that count, grouped by their leading bits, by each group's hash.

        A signer that chooses its records can only overfill a bucket, and not cause a collision.
        """
        groups = groupby(sorted(self.records), key=lambda id_: id_[0] >> (8 - _BUCKET_BITS))
        return {blake2s(b"".join(ids)): ids for ids in (list(group) for _, group in groups)}

    @cached_property
    def digest(self) -> bytes:
        """A hash of the records that count."""
        return blake2s(b"".join(self.buckets))

    @cached_property
    def unique_nicknames(self) -> dict[PeerName, str]:
        """The nickname of each member that shares it with no other member."""
        groups = self.group_by_nickname().values()
        return {group[0]: self.get_nickname(group[0]) for group in groups if len(group) == 1}

    @cached_property
    def taken_nicknames(self) -> frozenset[str]:
        """The members' nicknames, in lower case."""
        return frozenset(self.group_by_nickname())

    @cached_property
    def ephemeral_members(self) -> set[PeerName]:
        """The members, except admins, that only ephemeral invitations have admitted."""
        return {
            host
            for host in self.members.keys() - self.admins
            if all(self.is_ephemeral(each.invitation) for each in self.list_admissions(host))
        }

    @property
    def stored(self) -> dict[bytes, Record]:
        """All records that this host must persist, by ID."""
        return self._retained | self.records

    def is_closed(self, invitation: bytes) -> bool:
        """Return True if an eviction that counts names this invitation."""
        return invitation in self._kept

    def is_ephemeral(self, invitation: bytes) -> bool:
        """Return True if an admin has marked this invitation, which may be closed, as ephemeral."""
        return self.is_closed(derive_mark(EPHEMERAL_MARK, invitation))

    def is_marked_left(self, host: PeerName) -> bool:
        """Return True if an admin has recorded that ``host`` announced its permanent departure."""
        return self.is_closed(derive_mark(LEFT_MARK, host))

    def is_released(self, host: PeerName) -> bool:
        """Return True if ``host`` was evicted, but by no operator."""
        return RELEASE_ID in self._kept.get(host, ())

    def has_release_quota(self, admin: PeerName) -> bool:
        """Return True if ``admin`` may sign another automatic eviction."""
        return self.usage[admin] < MAX_RECORDS_PER_ADMIN - _RESERVED_RECORDS

    def list_admissions(self, host: PeerName) -> list[Admission]:
        """Return the counting admissions of a host."""
        return [each.body for each in self.find_about(host) if isinstance(each.body, Admission)]

    def find_about(self, subject: bytes) -> list[Record]:
        """Return the counting admissions and evictions of a host, or evictions of an invitation."""
        return self._by_subject.get(subject, [])

    def find_closures(self, host: PeerName, records: Iterable[Record]) -> Iterator[Record]:
        """Yield the evictions that close an invitation with which ``records`` admit ``host``."""
        for record in records:
            if isinstance(record.body, Admission) and record.body.host == host:
                yield from self.find_about(record.body.invitation)

    def list_credential(self, peer: PeerName) -> list[Record]:
        """Return the records that anyone may see, and that decide about this host and ``peer``."""
        own = self._list_own()[-MAX_OWN_ADMISSIONS:]
        return [*self._owner_records, *own, *self.find_about(self.our_name), *self.find_about(peer)]

    def _list_own(self) -> list[Record]:
        return [each for each in self._retained.values() if _get_host(each) == self.our_name]

    def select_valid(self, records: Iterable[Record]) -> list[Record]:
        """Return those of a peer's records that are new, authentic and within their quota."""
        valid, promoted = [], set()
        for record in records:
            is_owners = record.signer == self.owner_name
            is_admins = record.signer in self._promoted or record.signer in promoted
            has_quota = self.usage[record.signer] < MAX_RECORDS_PER_ADMIN
            if record.id in self.records or not (is_owners or (is_admins and has_quota)):
                continue
            try:
                verify_record(record, self.owner)
            except AuthenticationError:
                continue
            valid.append(record)
            if is_owners and isinstance(record.body, Promotion):
                promoted.add(record.body.host)
        return valid

    def merge(self, records: Iterable[Record]) -> RosterChange:
        """Add authentic records, and drop those that no longer count (rule 5)."""
        fresh = {record.id: record for record in records if record.id not in self.records}
        was_retained = fresh.keys() & self._retained.keys()
        if any(map(self._affects_others, fresh.values())):
            counted, members, evicted = self.records, self.members, self.evicted
            self._evaluate((self.stored | fresh).values())
            self.undone = (self.undone | evicted) - self.evicted
            added = [record for id_, record in self.records.items() if id_ not in counted]
            joined, left = self.members.keys() - members, members.keys() - self.members
        else:
            # Nothing depends on such records, so a mesh of thousands grows at a constant cost.
            hosts = {host for host in map(_get_host, fresh.values()) if host not in self.members}
            added = [record for record in fresh.values() if self._add_if_counting(record)]
            joined, left = self.members.keys() & hosts, set()
        for record in fresh.values():
            body = record.body
            if isinstance(body, Invitation) and body.uses and record.signer == self.our_name:
                self._counted.add(body.key)
        for id_, record in fresh.items():
            if id_ not in was_retained and self._is_retained(record):
                self._retained[id_] = record
                added += [] if id_ in self.records else [record]
        if added:
            for cached in _CACHED:
                vars(self).pop(cached, None)
        return RosterChange(tuple(added), tuple(sorted(joined)), tuple(sorted(left)))

    def _affects_others(self, record: Record) -> bool:
        """Return True for a promotion or an eviction that counts, by rule 1 or 2."""
        if record.signer == self.owner_name:
            return isinstance(record.body, Promotion | Eviction)
        is_kept = record.id in self._kept_by_any.get(record.signer, ())
        return isinstance(record.body, Eviction) and (record.signer in self.admins or is_kept)

    def _is_retained(self, record: Record) -> bool:
        """Return True for this host's own admission, and for its counted invitations and uses.

        The former counts again if an eviction is undone. Without the latter, an eviction that
        leaves the invitation open, or that is undone, would refund a use.
        """
        match record.body:
            case Admission(host) if host == self.our_name and record.signer in self._promoted:
                return record.id in self.records or len(self._list_own()) < MAX_OWN_ADMISSIONS
            case Admission(invitation=key) | Invitation(key=key):
                return record.signer == self.our_name and key in self._counted
        return False

    def count_uses(self) -> Counter[bytes]:
        """Count the known admissions by invitation. Only its issuer knows an exact count."""
        bodies = (record.body for record in self.stored.values())
        return Counter(body.invitation for body in bodies if isinstance(body, Admission))

    def _evaluate(self, records: Collection[Record]) -> None:
        self._clear()
        owners = [record for record in records if record.signer == self.owner_name]
        # Rule 1: only the owner makes and evicts admins.
        self._promoted = {r.body.host for r in owners if isinstance(r.body, Promotion)}
        for record, eviction in _iter_evictions(owners):
            self._add_eviction(record, eviction, eviction.hosts)
            for host in eviction.hosts & self._promoted:
                self._kept_by_any.setdefault(host, set()).update(eviction.keep)
        self.admins = self._promoted - self.evicted
        # Rule 2: an evicted admin's eviction counts if any eviction of that admin keeps it.
        for record, eviction in _iter_evictions(records):
            if record.signer != self.owner_name and self._affects_others(record):
                self._add_eviction(record, eviction, eviction.hosts - self._promoted)
        for record in records:
            self._add_if_counting(record)

    def _add_eviction(self, record: Record, body: Eviction, hosts: frozenset[PeerName]) -> None:
        self._store(record, (*hosts, *body.invitations))
        self.evicted |= hosts
        for dependency in (*hosts, *body.invitations):
            known = self._kept.get(dependency)
            self._kept[dependency] = body.keep if known is None else known & body.keep

    def _add_if_counting(self, record: Record) -> bool:
        """Store a record other than an eviction if it counts, and return whether it does."""
        match record.body:
            case Lock() if record.signer == self.owner_name:
                self.is_locked = True
                self._store(record)
            case Promotion(host) if record.signer == self.owner_name:
                self._store(record)
                if host in self.admins:
                    self._bind(host, record)
            case Admission(host) as admission if self._is_counting(record, admission):
                self._store(record, (host,))
                self._bind(host, record)
            # Rule 4: an invitation is open while its issuer is an admin and no eviction names it.
            case Invitation(key) if record.signer in self.admins and not self.is_closed(key):
                self._store(record)
                if record.id <= self.invitations.get(key, record).id:
                    self.invitations[key] = record
            case _:
                return False
        return True

    def _is_counting(self, record: Record, admission: Admission) -> bool:
        """Apply rule 3: every eviction of an admission's dependencies must keep the admission."""
        if record.signer not in self._promoted or admission.host in self.evicted:
            return False
        dependencies = (record.signer, admission.issuer, admission.invitation)
        return all(record.id in self._kept[each] for each in dependencies if each in self._kept)

    def _store(self, record: Record, subjects: Iterable[bytes] = ()) -> None:
        self.records[record.id] = record
        self.usage[record.signer] += 1 + len(record.raw) // _RECORD_UNIT_BYTES
        if record.signer == self.owner_name and not isinstance(record.body, Lock):
            self._owner_records.append(record)
        for subject in subjects:
            self._by_subject.setdefault(subject, []).append(record)

    def _bind(self, host: PeerName, record: Record) -> None:
        self.members[host] = min(self.members.get(host, record), record, key=_rank_binding)

    def get_nickname(self, host: PeerName) -> str:
        """Return the nickname with which a member was admitted; empty for any other host."""
        body = self.members[host].body if host in self.members else None
        return body.nickname if isinstance(body, Promotion | Admission) else ""

    def group_by_nickname(self) -> dict[str, list[PeerName]]:
        """Return the members that have a nickname, by that nickname in lower case."""
        groups: dict[str, list[PeerName]] = {}
        for host in self.members:
            if nickname := self.get_nickname(host):
                groups.setdefault(nickname.lower(), []).append(host)
        return groups


def get_invitation(record: Record) -> Invitation:
    """Return the body of a record in `Roster.invitations`."""
    assert isinstance(record.body, Invitation), "the caller passes an invitation"
    return record.body


def _get_host(record: Record) -> PeerName | None:
    return record.body.host if isinstance(record.body, Admission) else None


def _iter_evictions(records: Iterable[Record]) -> Iterator[tuple[Record, Eviction]]:
    return ((record, record.body) for record in records if isinstance(record.body, Eviction))


def _rank_binding(record: Record) -> tuple[int, bytes]:
    """Order the records that name one member: promotions first, and then admissions by age."""
    return record.body.admitted_at if isinstance(record.body, Admission) else -1, record.id
