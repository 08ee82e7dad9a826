"""Tracks which peer owns which addresses, and which of this peer's addresses are free."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import islice, pairwise, takewhile
from operator import attrgetter
from typing import NamedTuple

from meshnet.features.ipam.allocations import Allocations, Use, find_within
from meshnet.features.ipam.free_list import MAX_STRANDED, FreeList
from meshnet.features.ipam.owner_map import OwnerMap, build_marker, get_range_size
from meshnet.features.ipam.range_map import NO_OWNER, OwnerRecord, RangeMap
from meshnet.features.ipam.range_set import Interval, RangeSet
from meshnet.ids import Address, Network, PeerName

# Number of released ids whose previous addresses are remembered for reuse.
MAX_REMEMBERED_IDS = 4096
# The maximum number of addresses that `attach` assigns to one container.
_MAX_REMEMBERED_PER_ID = 16
# Enough to skip a /24 of statically configured hosts.
_MAX_SKIPPED = 256
# Per host and join. A delegated address keeps two intervals from merging, so more would fragment.
_MAX_DELEGATED = 2
# The number of peers to remove, or intervals to reclaim, in a few milliseconds of the event loop.
MAX_BATCH = 64
# Bounds the work of one removal. `Reclaimer` repeats any earlier removal whose record is lost.
_MAX_COPIED = 128


class UnknownSegment(NamedTuple):
    """An interval of an IP range whose ownership record has not arrived."""

    first: int
    last: int
    version: int
    owner: None = None


Segment = OwnerRecord | UnknownSegment
"""An interval of an IP range with one owner. Most are the records themselves, and need no copy."""


def _find_overlapping(segments: list[Segment], first: int, last: int) -> slice:
    start = bisect_left(segments, first, key=attrgetter("last"))
    return slice(start, bisect_right(segments, last, key=attrgetter("first")))


def _select_owned(segments: list[Segment], owner: PeerName) -> RangeSet:
    return RangeSet((each.first, each.last) for each in segments if each.owner == owner)


class Ownership:
    """This peer's view of address ownership, and the free lists of the addresses that it owns.

    docs/internals/ipam.md defines which peer may allocate, transfer or reclaim an address.
    """

    def __init__(
        self,
        me: PeerName,
        owner_map: OwnerMap,
        uses: Allocations,
        seems_used: Callable[[Address], bool],
        may_have_lost_uses: bool,
    ) -> None:
        self._me = me
        self._received = OwnerMap()
        self._owner_map = OwnerMap()
        self._written = OwnerMap()
        """The records that this peer has written since it started."""
        self._marked: set[Network] = set()
        self._uses = uses
        self.ranges: list[Network] = []
        """The ranges in effect. New addresses come from the first."""
        self._segments: dict[Network, list[Segment]] = {}
        self._owned: dict[Network, RangeSet] = {}
        self._free_lists: dict[Network, FreeList] = {}
        self._previous: OrderedDict[str, list[Address]] = OrderedDict()
        """The previous addresses of each id, most recent first."""
        self.foreign: dict[Address, None] = dict.fromkeys(use.address for use in uses)
        """Addresses in use on this host that this peer does not own."""
        self.reservations: dict[Address, Use] = {}
        """Mesh-wide allocations. Each address here that this peer owns is in use, never free."""
        self._cancelled: OrderedDict[Address, None] = OrderedDict()
        """The addresses of recently cancelled reservations, which clients may have cached."""
        self.pending_delta: OwnerMap | None = None
        """Records waiting to be written to the channel."""
        self.may_have_lost_uses = may_have_lost_uses
        """If True, the addresses that are normally allocated first may be in use, unrecorded."""
        self.is_initialising = False
        """True until the initial claim is on disk. Nothing is allocated or transferred before."""
        self.revision = 0
        """Increases whenever the owners may have changed."""
        self._seems_used = seems_used
        """Detects use by a host that has not claimed the address, such as one without IPAM."""
        self.learn(owner_map)
        self._restored = {range_: RangeSet(owned) for range_, owned in self._owned.items()}
        """Offsets owned since the start. After a rollback, another peer may own them by now."""

    def learn(self, owner_map: OwnerMap) -> None:
        """Merge the replicated IP owner map, which holds all records this peer has received."""
        if owner_map == self._received:
            return
        self._received = owner_map.copy()
        if self.is_initialising and self._written.merge(owner_map) != self._written:
            self.abort_initialisation()  # Another peer initialised the range first.
        else:
            self._owner_map = owner_map.merge(self._written)
            self._refresh_all()

    def abort_initialisation(self) -> None:
        """Withdraw this peer's initial ownership of the whole IP range, unseen by other peers."""
        self._written, self.pending_delta, self.is_initialising = OwnerMap(), None, False
        self._segments, self._owned, self._free_lists = {}, {}, {}
        self._marked.clear()
        self.foreign = dict.fromkeys(use.address for use in self._uses)
        self._owner_map = self._received.copy()
        self._refresh_all()

    def acknowledge_write(self, delta: OwnerMap) -> None:
        """Acknowledge that the IP ownership ``delta`` is in the replicated map and on disk."""
        if self.pending_delta is delta:
            self.pending_delta, self.is_initialising = None, False
            self._reclaim()

    def accept(self, transfer: OwnerMap) -> None:
        """Apply IP ownership records that a peer transferred, which may not be replicated yet."""
        self._owner_map.apply(transfer)
        self._refresh_all()

    def _refresh_all(self) -> None:
        # Include ranges with no records left: a peer without IPAM may remove their only writer.
        for range_ in dict.fromkeys((*self._owner_map, *self._segments)):
            self._refresh(range_)
            self._republish_owned(range_)
            self._publish(range_, list(islice(self._iter_superseding(range_), MAX_BATCH)))
        self._update_ranges()
        for range_ in filter(self._owner_map.is_configured, self.ranges):
            self.mark_configured(range_)  # The marker must outlive its first writer.
        self._reclaim()

    def _update_ranges(self) -> None:
        if (ranges := list_effective_ranges(self._owner_map)) != self.ranges:
            self.ranges = ranges
            used = (use.address for use in self._uses)
            self.foreign = {each: None for each in used if self.find_owner(each) != self._me}

    def mark_configured(self, range_: Network) -> None:
        """Give ``range_`` precedence over default ranges, if this peer has written to it."""
        if range_ not in self._marked and self._written[range_]:
            self._marked.add(range_)
            pseudo_range, record = build_marker(range_)
            self._publish(pseudo_range, [record])

    def segments(self, range_: Network) -> list[Segment]:
        """Return the intervals that partition an IP range by owning peer, in order."""
        return self._segments.get(range_) or compute_segments(RangeMap(), get_range_size(range_))

    @property
    def has_owner(self) -> bool:
        """True if this peer knows of any peer that owns IP addresses."""
        owners = (segment.owner for segments in self._segments.values() for segment in segments)
        return any(owner and owner != NO_OWNER for owner in owners)

    def find_owner(self, address: Address) -> PeerName | None:
        """Return the owner of ``address``; None if it is unowned, unknown or outside all ranges."""
        if (found := self.locate(address)) is None:
            return None
        range_, offset = found
        segments = self._segments[range_]
        segment = segments[bisect_left(segments, offset, key=attrgetter("last"))]
        return segment.owner if segment.owner != NO_OWNER else None

    def is_foreign(self, address: Address) -> bool:
        """Return True if ``address`` is in a mesh range but this peer does not own it."""
        return self.locate(address) is not None and self.find_owner(address) != self._me

    def locate(self, address: Address) -> tuple[Network, int] | None:
        """Return the mesh IP range that contains ``address`` and its offset there, or None."""
        for range_ in self.ranges:
            if address in range_:
                return range_, int(address) - int(range_.network_address)
        return None

    def count_by_owner(self, subnet: Network | None = None) -> Counter[PeerName]:
        """Return the number of addresses that each peer owns, in all or for hosts of ``subnet``."""
        spans = [(range_, 0, get_range_size(range_) - 1) for range_ in self.ranges]
        if subnet is not None:
            location = self._find_host_offsets(subnet)
            spans = [location] if location else []
        found: Counter[PeerName] = Counter()
        for range_, first, last in spans:
            segments = self._segments[range_]
            for segment in segments[_find_overlapping(segments, first, last)]:
                if segment.owner is not None and segment.owner != NO_OWNER:
                    found[segment.owner] += min(segment.last, last) - max(segment.first, first) + 1
        return found

    def count_with_unowned(self, subnet: Network) -> Counter[PeerName]:
        """Return `count_by_owner`, plus the unowned addresses that each peer has to reclaim."""
        found = self.count_by_owner(subnet)
        if (location := self._find_host_offsets(subnet)) is None:
            return found
        range_, first, last = location
        segments = self._segments[range_]
        # The range wraps, so its last owner precedes its first address.
        successor = next((s.owner for s in reversed(segments) if s.owner != NO_OWNER), None)
        for segment in segments:
            overlap = min(segment.last, last) - max(segment.first, first) + 1
            if segment.owner != NO_OWNER:
                successor = segment.owner
            elif successor is not None and overlap > 0:
                found[successor] += overlap
        return found

    def initialise(self, range_: Network) -> None:
        """Take ownership of the whole IP range. Call this only if no other owner is known."""
        self.is_initialising = True
        for each in self.ranges or [range_]:
            self._write(each, [(0, get_range_size(each) - 1)], self._me)
        self._update_ranges()

    def remove(self, *peers: PeerName | None) -> None:
        """Mark removed peers' addresses as unowned, so that their successors reclaim them.

        The peers may include this one, and None selects addresses of unknown owner. Concurrent
        removals write identical records. A peer's fragment may be dropped from the channel once
        ``pending_delta`` is on disk.
        """
        removed = set(peers)
        for range_, segments in list(self._segments.items()):
            intervals = [(each.first, each.last) for each in segments if each.owner in removed]
            self._write(range_, intervals, NO_OWNER)
        self._reclaim()
        for range_ in self.ranges:
            # A removed peer's fragment may be deleted, with the only record of an earlier removal.
            self._publish(range_, self._list_unwritten(range_, NO_OWNER)[:_MAX_COPIED])

    def republish(self, records: OwnerMap) -> None:
        """Copy another peer's ownership records into this peer's fragment."""
        for range_ in records:
            self._publish(range_, list(records[range_]))

    def transfer_free(
        self, peer: PeerName, subnet: Network, count: int, *, stays_successor: bool = False
    ) -> OwnerMap | None:
        """Give up to ``count`` free IPs to ``peer``; return the ownership records, or None.

        With ``stays_successor``, this peer keeps the address that precedes another's interval.
        """
        if count == 0 or (location := self._find_host_offsets(subnet)) is None:
            return None
        range_, first, last = location

        def makes_successor(offset: int) -> bool:
            if not stays_successor or offset == last:
                return False
            return self.find_owner(range_[offset + 1]) not in (self._me, peer)

        free_list = self._free_lists[range_]
        intervals = free_list.select_for_transfer(count, first, last, makes_successor)
        return self._transfer(peer, range_, intervals)

    def transfer_address(self, peer: PeerName, address: Address) -> OwnerMap:
        """Transfer an IP that this peer owns to ``peer``, and return the new ownership record."""
        location = self.locate(address)
        assert location is not None
        return self._transfer(peer, location[0], [(location[1], location[1])])

    def appoint_successor(self, peer: PeerName) -> None:
        """Give ``peer`` the first free address of each large interval that follows an unowned one.

        Unowned addresses wait for the owner before them, which may be dead. If this peer were
        removed, its interval would wait too, and so in turn would the rest of the range.
        """
        for range_ in self.ranges:
            segments, free_list = self._segments[range_], self._free_lists[range_]
            heads = []
            for first, last in self._owned[range_]:
                before = segments[_find_overlapping(segments, first, last).start - 1]
                if before.owner == NO_OWNER and free_list.count_within(first, last) > MAX_STRANDED:
                    offset = next(each for each in range(first, last) if each in free_list)
                    heads.append((offset, offset))
            self._write(range_, heads, peer)

    def delegate_succession(self, newcomer: PeerName, live: Collection[PeerName]) -> None:
        """Give ``newcomer`` the free addresses that precede the largest unreachable intervals.

        The owner of such an address reclaims the interval, but only after a peer lease. A rolling
        replacement may remove this host before then, and removes the newest host last.
        """
        for range_ in self.ranges:
            sizes, free_list = Counter[int](), self._free_lists[range_]
            for _, last in self._owned[range_]:
                following = takewhile(lambda s: s.owner not in live, self._iter_after(range_, last))
                size = sum(segment.last - segment.first + 1 for segment in following)
                if size > MAX_STRANDED and last in free_list:
                    sizes[last] = size
            largest = sizes.most_common(_MAX_DELEGATED)
            self._write(range_, [(last, last) for last, _ in largest], newcomer)

    def compact(self) -> None:
        """Replace the records of each interval that this process has acquired with one.

        Restored intervals stay as they are, as a new version could override a forgotten transfer.
        """
        for range_ in self.ranges:
            segments = self._segments[range_]
            fragmented = (
                interval
                for interval in self._owned[range_].without(self._restored.get(range_, RangeSet()))
                if len(segments[_find_overlapping(segments, *interval)]) > 1
            )
            self._write(range_, list(islice(fragmented, MAX_BATCH)), self._me)

    def _iter_superseding(self, range_: Network) -> Iterator[OwnerRecord]:
        """Yield the received records that each replace several of those that this peer wrote.

        A peer must not drop its outdated records, but can overwrite them with such a copy.
        """
        received = self._received[range_]
        for pair in pairwise(self._written[range_]):
            record = received.at(pair[0].first)
            if record and record.last >= pair[1].last and all(map(received.covers, pair)):
                yield record

    def _transfer(self, peer: PeerName, range_: Network, intervals: list[Interval]) -> OwnerMap:
        restored = self._restored.get(range_, RangeSet())
        for first, last in intervals:
            restored.remove(first, last + 1)  # This includes a retained address.
        return OwnerMap({range_: RangeMap(self._write(range_, intervals, peer))})

    def _reclaim(self) -> None:
        """Reclaim one batch of unowned intervals. `acknowledge_write` starts the next batch."""
        for range_ in list(self._segments):
            segments = islice(self._iter_reclaimable(range_), MAX_BATCH)
            batch = RangeSet((each.first, each.last) for each in segments)
            self._write(range_, list(batch), self._me)

    def _iter_reclaimable(self, range_: Network) -> Iterator[Segment]:
        """Yield the unowned IP address intervals that directly follow one owned by this peer."""
        for _, last in self._owned[range_]:
            yield from takewhile(lambda s: s.owner == NO_OWNER, self._iter_after(range_, last))

    def _iter_after(self, range_: Network, offset: int) -> Iterator[Segment]:
        """Yield the other segments in order, from the one after ``offset``. The range wraps."""
        segments = self._segments[range_]
        start = _find_overlapping(segments, offset, offset).stop
        for at in range(start, start + len(segments) - 1):
            yield segments[at % len(segments)]

    def _republish_owned(self, range_: Network) -> None:
        """Republish the ownership records of this peer's IPs, because the donor may drop them."""
        self._publish(range_, self._list_unwritten(range_, self._me))

    def _list_unwritten(self, range_: Network, owner: PeerName) -> list[OwnerRecord]:
        written = self._written[range_]
        records = (record for record in self._owner_map[range_] if record.owner == owner)
        return [record for record in records if not written.covers(record)]

    def _write(
        self, range_: Network, intervals: list[Interval], owner: PeerName
    ) -> list[OwnerRecord]:
        """Record ``owner`` for these IP intervals, each with a version above all of its own.

        One record replaces all those of an interval, which keeps the owner map from fragmenting.
        """
        segments = self.segments(range_)
        records = []
        for first, last in intervals:
            span = _find_overlapping(segments, first, last)
            version = max(segment.version for segment in segments[span]) + 1
            following = segments[span.stop - 1]
            if following.last == last:
                following = segments[span.stop % len(segments)]
            records.append(OwnerRecord(first, last, version, owner, following.version))
        self._publish(range_, records)
        return records

    def _publish(self, range_: Network, records: list[OwnerRecord]) -> None:
        if records:
            delta = OwnerMap({range_: RangeMap(records)})
            self._written.apply(delta)
            self._owner_map.apply(delta)
            pending = self.pending_delta
            self.pending_delta = delta if pending is None else pending.merge(delta)
            self._refresh(range_)

    def _refresh(self, range_: Network) -> None:
        """Recompute an IP range's per-owner intervals and free list from the owner map."""
        self.revision += 1
        unowned = _select_owned(self._segments.get(range_, []), NO_OWNER)
        size = get_range_size(range_)
        segments = self._segments[range_] = compute_segments(self._owner_map[range_], size)
        ours = _select_owned(segments, self._me)
        free_list = self._free_lists.get(range_)
        if free_list is None:
            # Start at an offset derived from the peer name.
            start = int.from_bytes(self._me, "big") % size
            free_list = self._free_lists[range_] = FreeList(start)
        previously_owned = self._owned.get(range_, RangeSet())
        self._owned[range_] = ours
        for first, last in previously_owned.without(ours):
            free_list.remove(first, last)
            self.foreign |= dict.fromkeys(self._uses.within(range_, first, last))
        for first, last in ours.without(previously_owned):
            free_list.add(first, last, inherited=bool(unowned.within(first, last)))
            for address in find_within(self.reservations, range_, first, last):
                if self._uses.find(address) is None:
                    self._uses.add(self.reservations[address])
            for address in self._uses.within(range_, first, last):
                self.foreign.pop(address, None)
                offset = int(address) - int(range_.network_address)
                free_list.remove(offset, offset)

    def count_free(self, subnet: Network) -> int:
        """Count the free addresses that this peer owns in ``subnet``."""
        location = self._find_host_offsets(subnet)
        return self._free_lists[location[0]].count_within(*location[1:]) if location else 0

    def is_low(self, subnet: Network) -> bool:
        """Return True if under 25 % of this peer's addresses in ``subnet`` are free."""
        free, owned = self._counts(subnet)
        return 4 * free < owned

    def count_spare(self, subnet: Network) -> int:
        """Count the free addresses that this peer can transfer while keeping 25 % free."""
        free, owned = self._counts(subnet)
        return max(0, (4 * free - owned) // 3)

    def _counts(self, subnet: Network) -> tuple[int, int]:
        if (location := self._find_host_offsets(subnet)) is None:
            return 0, 0
        if subnet != location[0]:
            return self.count_free(subnet), self.count_by_owner(subnet)[self._me]
        return self._free_lists[subnet].count, self._owned[subnet].count

    def allocate(
        self, id_: str, subnet: Network, now: float, others: Iterable[Network] = ()
    ) -> Address | None:
        """Allocate an IP to a workload, preferring its previous one; None if none is free.

        Those of the ``others`` that are smaller than ``subnet`` are used last.
        """
        for address in self._uses.get_addresses(id_):
            if address in subnet:
                return address
        location = self._find_host_offsets(subnet)
        if location is None or self.is_initialising:
            return None
        range_, first, last = location
        start = range_.network_address
        previous = (
            int(each) - int(start) for each in self._previous.get(id_, ()) if each in subnet
        )
        preferred = next(previous, None)
        free_list = self._free_lists[range_]
        wanted = preferred
        if wanted is None and self.may_have_lost_uses:
            wanted = free_list.find_least_likely_used(first, last)
        avoided = [
            (int(each[0]) - int(start), int(each[-1]) - int(start))
            for each in others
            if each.prefixlen > subnet.prefixlen and each[0] in subnet
        ]
        offset = free_list.take(first, last, now, wanted, avoided)
        for _ in range(_MAX_SKIPPED):
            if offset is None or offset == preferred or not self._is_avoided(start + offset):
                break
            free_list.release(offset, now)  # Allocate it last; its user may be gone by then.
            offset = free_list.take(first, last, now, None, avoided)
        if offset is None:
            return None
        self._cancelled.pop(start + offset, None)
        self._uses.add(Use(id_, start + offset, now))
        return start + offset

    def _is_avoided(self, address: Address) -> bool:
        return address in self._cancelled or self._seems_used(address)

    def reserve(self, use: Use) -> None:
        """Reserve an address for an id, which gets it whenever this peer owns it and it is free."""
        self.reservations[use.address] = use
        self._cancelled.pop(use.address, None)
        self._hold_reserved(use.address)

    def cancel_reservation(self, address: Address, now: float) -> None:
        """End the reservation of ``address``, and release it if the reservation's id has it."""
        reservation, use = self.reservations.pop(address), self._uses.find(address)
        self._cancelled[address] = None
        if len(self._cancelled) > MAX_REMEMBERED_IDS:
            self._cancelled.popitem(last=False)
        if use is not None and use.id == reservation.id:
            self.release(address, now)

    def _hold_reserved(self, address: Address) -> None:
        is_free = self._uses.find(address) is None
        if address in self.reservations and is_free and self.find_owner(address) == self._me:
            self.use(self.reservations[address])

    def use(self, use: Use) -> None:
        """Record an existing IP allocation, whether or not this peer owns the address."""
        self._uses.add(use)
        location = self.locate(use.address)
        if location is not None and self.find_owner(use.address) == self._me:
            self._free_lists[location[0]].remove(location[1], location[1])
        else:
            self.foreign[use.address] = None

    def release(self, address: Address, now: float) -> None:
        """Release an IP address, and remember it as a previous address of its workload."""
        use = self._uses.find(address)
        assert use is not None
        self._uses.remove(address)
        earlier = (each for each in self._previous.pop(use.id, ()) if each != address)
        self._previous[use.id] = [address, *earlier][:_MAX_REMEMBERED_PER_ID]
        if len(self._previous) > MAX_REMEMBERED_IDS:
            self._previous.popitem(last=False)
        if address in self.foreign:
            del self.foreign[address]
        elif (location := self.locate(address)) is not None:
            self._free_lists[location[0]].release(location[1], now)
            self._hold_reserved(address)

    def _find_host_offsets(self, subnet: Network) -> tuple[Network, int, int] | None:
        """Return the IP range containing ``subnet``, and its first and last host offsets there."""
        for range_ in self.ranges:
            if subnet.network_address in range_ and subnet.prefixlen >= range_.prefixlen:
                first = int(subnet.network_address) - int(range_.network_address)
                last = first + get_range_size(subnet) - 1
                # Skip the network and broadcast addresses, except in a /31 (RFC 3021).
                edge = 1 if last - first > 1 else 0
                return range_, first + edge, last - edge
        return None


def list_effective_ranges(owner_map: OwnerMap) -> list[Network]:
    """Return the IP ranges in effect, omitting any that overlaps an earlier one.

    Configured ranges precede the others, and lower ranges precede higher ones.
    """
    found: list[Network] = []
    for range_ in sorted(owner_map, key=lambda each: not owner_map.is_configured(each)):
        is_marker = range_.num_addresses == 1 and all(
            record.owner == NO_OWNER for record in owner_map[range_]
        )
        if not is_marker and not any(map(range_.overlaps, found)):
            found.append(range_)
    return found


def iter_intervals(owner_map: OwnerMap) -> Iterator[tuple[Address, Address, PeerName | None]]:
    """Yield the first address, the last one and any known owner of each interval in effect."""
    for range_ in list_effective_ranges(owner_map):
        for segment in compute_segments(owner_map[range_], get_range_size(range_)):
            owner = None if segment.owner == NO_OWNER else segment.owner
            yield range_[segment.first], range_[segment.last], owner


def compute_segments(records: RangeMap, size: int) -> list[Segment]:
    """Partition an IP range of ``size`` addresses into intervals by owning peer, in order.

    If the preceding record shows that an offset has a newer version than this peer has seen, its
    owner is unknown, because the missing record may have transferred it.
    """
    segments: list[Segment] = []
    offset = next_version = 0
    for record in records:
        if record.last == size - 1:
            next_version = record.next_version  # The range wraps around.
    for record in records:
        if offset < record.first:
            segments += _build_unknown_segments(offset, record.first - 1, next_version)
            next_version = 0
        if next_version <= record.version:
            segments.append(record)
        else:
            segments.append(UnknownSegment(record.first, record.first, next_version))
            if record.first < record.last:
                segments.append(record.slice(record.first + 1, record.last))
        offset, next_version = record.last + 1, record.next_version
    if offset < size:
        segments += _build_unknown_segments(offset, size - 1, next_version)
    return segments


def _build_unknown_segments(first: int, last: int, next_version: int) -> Iterator[Segment]:
    if next_version:
        yield UnknownSegment(first, first, next_version)
        first += 1
    if first <= last:
        yield UnknownSegment(first, last, 0)
