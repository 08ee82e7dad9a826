"""The sans-IO protocol by which peers share an address range without a coordinator.

docs/internals/ipam.md has the rules. No response is essential: each transfer is also recorded in
the owner map, and a lost response changes nothing.

The driver owns the clock, the disk and the mesh. After each call to `Allocator`, and at
`next_deadline`, it

1. calls `handle_timer`, then retries each pending `allocate` and `claim`;
2. writes ``ownership.pending_delta`` to the channel and ``records`` to the journal;
3. returns addresses to callers, responds to peers, sends ``requests`` and reports ``lost``.

So after a crash at any point, no caller or peer holds an address or ownership record that is not on
disk. A failed write may still have reached the disk, so the driver retries it and withholds step 3
until it succeeds. A caller that was about to receive an address gets an error, and its id is
released.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Collection
from hashlib import blake2s
from math import inf

import attrs

from meshnet._util.backoff import compute_backoff_s
from meshnet.core.timers import earliest
from meshnet.features.ipam import STATIC, AddressInUse, describe_holder, is_service
from meshnet.features.ipam.allocations import Allocations, Use, check_id
from meshnet.features.ipam.messages import (
    AddressRequest,
    IpamRequest,
    IpamResponse,
    Outcome,
    OwnersRequest,
    SpaceRequest,
)
from meshnet.features.ipam.owner_map import OwnerMap
from meshnet.features.ipam.ownership import Ownership
from meshnet.features.ipam.shares import FULL_SHARE, Rebalancer
from meshnet.ids import Address, Network, PeerName
from meshnet.ports import Formation
from meshnet.values import Value

QUIET_PERIOD_S = 0.5
"""Initialise the range once no new peer has reported "no owner" for this long."""
STANDALONE_TIMEOUT_S = 3.0
"""Initialise the range if no peer has responded for this long."""
LOST_OWNERS_TIMEOUT_S = 15.0
"""The time that other peers get to redial one that has lost the owner map and knows no peer."""
MIN_TRANSFER = 16
"""Minimum number of addresses per transfer, if the donor can spare that many."""
MIN_RATIONED_TRANSFER = 4
"""The same for an ephemeral host in a small range, as its addresses outlast it by a lease."""
MIN_BACKOFF_S = 0.25
MAX_BACKOFF_S = 2.0
"""Bounds of the exponential backoff for retrying an unsuccessful request."""
MAX_SPARE_BACKOFF_S = 60.0
"""Maximum backoff for requests for spare space, on which no caller is waiting."""
NEWCOMERS_PER_DONOR = 3
"""Overloaded newcomers ask only their neighbours, until one in this many peers is an owner."""
LOWEST_VOTERS = 4
"""In a partial mesh, all candidates poll this many peers with the lowest names."""
ABSTAIN = Outcome.IN_USE
"""The response of a peer that is no candidate for the range. The requester ignores it."""

_Key = tuple[PeerName, IpamRequest]
"""Identifies a request by peer and content, excluding the age, which varies between retries."""


class Lost(Value):
    """A revoked IP allocation: ``use`` conflicted with an older one, whose id is ``holder``."""

    use: Use
    holder: str


@attrs.define(eq=False, repr=False)
class _Retry:
    retries: int = 0
    next_at: float = 0.0
    in_flight: bool = False


@attrs.define(eq=False, repr=False)
class _Election:
    """One peer's view of the election of the peer that initialises the range."""

    ownerless: set[PeerName] = attrs.field(factory=set)
    """Other peers that know of no owner."""
    candidates: set[PeerName] = attrs.field(factory=set)
    """The peers that have polled this one while it abstained."""
    abstainers: set[PeerName] = attrs.field(factory=set)
    """The peers that abstained when this one polled them."""
    quiet_since: float | None = None
    won_at: float = 0.0

    def restart(self, quiet_since: float | None) -> None:
        self.quiet_since = quiet_since
        self.ownerless.clear()

    def add_ownerless(self, peer: PeerName, now: float) -> None:
        if peer not in self.ownerless:
            self.ownerless.add(peer)
            self.quiet_since = now


class Allocator:
    """One peer's IPAM state machine. The driver exchanges the owner map with its ``ownership``.

    ``uses`` holds the journal's allocations, overridden by those found on container ports.
    ``owner_map`` is the channel's value once it is up to date. ``range_`` initialises the mesh's
    range if no peer owns one.

        uses = Allocations(journal.records(), epoch_s=time.time() - now)
        for port in ports:
            uses.add(Use(port.id, port.address, port.since))
        allocator = Allocator(mesh.name, range_, uses, channel.value)
    """

    def __init__(
        self,
        me: PeerName,
        range_: Network,
        uses: Allocations,
        owner_map: OwnerMap,
        seems_used: Callable[[Address], bool] = lambda _address: False,
        *,
        may_have_lost_owners: bool = False,
        may_have_lost_uses: bool = False,
        may_initialise: bool = True,
        is_transient: bool = False,
        is_range_configured: bool = False,
        list_programs: Callable[[], Collection[PeerName]] = tuple,
        list_ephemeral: Callable[[], Collection[PeerName]] = tuple,
        peer_lease_s: float = inf,
    ) -> None:
        self._me = me
        self._range = range_
        self._is_range_configured = is_range_configured
        self.uses = uses
        self.ownership = Ownership(me, owner_map, uses, seems_used, may_have_lost_uses)
        joined_at = min((use.since for use in uses), default=inf)
        self.rebalancer = Rebalancer(
            me, self.ownership, list_programs, list_ephemeral, joined_at + peer_lease_s
        )
        self.records = uses.records
        """Pending journal records, in order. The driver removes them once they are on disk."""
        self.requests: deque[tuple[PeerName, IpamRequest]] = deque()
        """Requests to send. The driver passes each result, or None, to `handle_response`."""
        self.lost: deque[Lost] = deque()
        self.may_have_lost_owners = may_have_lost_owners
        """If True, silence is no evidence that the range is unowned, as a peer may have used it."""
        self.may_initialise = may_initialise
        """If False, this peer waits for another to initialise the range."""
        self.is_joining = False
        """True while this peer has evidence of a mesh whose state it has not received."""
        self.formation = Formation()
        self.is_ephemeral = False
        """If True, this peer takes no address from a user on the address's owner."""
        self.is_transient = is_transient
        """If True, this peer requests no share, and its allocations lose each conflict."""
        self._reachable: Collection[PeerName] = ()
        self._expects_peers = False
        self._election = _Election()
        self._waiting: dict[tuple[str, Network], None] = {}
        """The ids that wait for a free address, each with its subnet."""
        self._claims: dict[tuple[str, Address], str | None] = {}
        """Pending claims on other peers' addresses, mapped to the conflicting id once known."""
        self._retries: dict[_Key, _Retry] = {}

    def set_peers(self, reachable: Collection[PeerName], *, expects_peers: bool) -> None:
        """Tell the IP allocator which peers are reachable, and whether others are expected."""
        self._reachable = reachable
        self.rebalancer.set_peers(reachable)
        self._expects_peers = expects_peers or bool(reachable)

    def allow_initialisation(self, now: float) -> None:
        """Set ``may_initialise``. The timeouts start now, so that new peers can still respond."""
        if not self.may_initialise:
            self.may_initialise = True
            self._election.quiet_since = now

    def allocate(self, id_: str, subnet: Network, now: float) -> Address | None:
        """Allocate an address in ``subnet`` to ``id_``, or return the one it already has.

        Returns None if none is free yet, and requests space from peers; retry after a state change,
        or call `cancel`. Raises ValueError if the id is too long or has control characters.
        """
        check_id(id_)
        self.rebalancer.add_subnet(subnet)
        address = self.ownership.allocate(id_, subnet, now, self.rebalancer.subnets)
        if address is None:
            self._waiting[id_, subnet] = None
        return address

    def claim(self, id_: str, address: Address, now: float) -> bool:
        """Assign ``address`` to ``id_``, requesting it from its owner if necessary.

        Returns False while the owner has not responded; retry after a state change, or call
        `cancel`. Raises AddressInUse if the address is taken, and ValueError for an invalid id.
        """
        check_id(id_)
        use = self.uses.find(address) or self.ownership.reservations.get(address)
        if use is None and self.ownership.is_foreign(address):
            holder = self._claims.setdefault((id_, address))
            if holder is None:
                return False
        elif use is None:
            self.ownership.use(Use(id_, address, now))
            holder = id_
        else:
            holder = use.id
        self._claims.pop((id_, address), None)
        # Equal ids on two hosts are two users, except that a service is the same on all hosts.
        is_remote = self.uses.find(address) is None
        if holder != id_ or (is_remote and not is_service(id_)):
            raise AddressInUse(f"{address} is in use by {describe_holder(holder)}")
        return True

    def adopt(self, use: Use) -> None:
        """Record an existing IP allocation, whoever owns it. Raises ValueError for a bad id."""
        check_id(use.id)
        self.ownership.use(use)

    def cancel(self, id_: str) -> None:
        """Cancel the pending IP address requests of the workload ``id_``."""
        self._waiting = {key: None for key in self._waiting if key[0] != id_}
        self._claims = {key: holder for key, holder in self._claims.items() if key[0] != id_}

    def release(self, id_: str, now: float, only: Address | None = None) -> None:
        """Release all IP addresses of the workload ``id_``, if it has any, or just ``only``."""
        self.cancel(id_)
        if only is None:  # Losses remain unreported while the disk is full.
            self.lost = deque(each for each in self.lost if each.use.id != id_)
        for address in self.uses.get_addresses(id_):
            if only in (None, address):
                self.ownership.release(address, now)

    def handle_timer(self, now: float) -> None:
        """Queue the IPAM requests to peers that are due. Also call it after each state change."""
        self._abort_slow_initialisation(now)
        has_owner = self.ownership.has_owner
        if has_owner:  # If the last owner is removed, the election starts from scratch.
            self._election.restart(None)
        requested = self._queue_requests(now) if has_owner else self._try_initialise(now)
        if self._is_range_configured and self._range in self.ownership.ranges[:1]:
            self.ownership.mark_configured(self._range)
        self._retries = {
            key: retry
            for key, retry in self._retries.items()
            if retry.in_flight or key in requested
        }
        if not self.is_transient:
            self.requests += self.rebalancer.handle_timer(now, self.formation)

    def next_deadline(self) -> float | None:
        """Return the IP allocator's next timer deadline, or None if it awaits a state change."""
        quiet_until = self._quiet_until() if not self.ownership.has_owner else None
        # Space is requested from one owner at a time, so the other owners' retries wait.
        requested = {request for (_, request), retry in self._retries.items() if retry.in_flight}
        later = (
            retry.next_at
            for (_, request), retry in self._retries.items()
            if not retry.in_flight and request not in requested
        )
        return earliest(quiet_until, self.rebalancer.deadline, *later)

    def _try_initialise(self, now: float) -> set[_Key]:
        """Take ownership of the whole IP range, unless another peer is about to do so."""
        if self._election.quiet_since is None or self.is_joining:
            self._election.quiet_since = now
        if (quiet_until := self._quiet_until()) is not None and now >= quiet_until:
            if self._has_lowest_name():
                self.ownership.initialise(self._range)
                self._election.quiet_since = None
                self._election.won_at = now
                return set()
            # The peer with the lowest name may have failed: poll all peers again immediately.
            self._election.restart(now)
            self._retries = {key: retry for key, retry in self._retries.items() if retry.in_flight}
        keys: list[_Key] = [(peer, OwnersRequest()) for peer in self._list_voters()]
        proposal = SpaceRequest(self._range, is_spare=True)
        if self._is_range_configured and not self._has_lowest_name():
            # Propose the range to the winner, which may have only a default.
            keys.append((min(self._election.ownerless), proposal))
        if self._is_range_configured and self.formation.is_newcomer:
            keys += [(peer, proposal) for peer in sorted(self._election.candidates)]
        return {self._queue_request(key, now) for key in keys}

    def _list_voters(self) -> Collection[PeerName]:
        """Return the peers to poll. In a large mesh, polling all would open N² sessions."""
        if self.formation.is_newcomer:
            return ()
        if self.formation.neighbours is None:
            return self._reachable
        return sorted({*self.formation.neighbours, *sorted(self._reachable)[:LOWEST_VOTERS]})

    def _abort_slow_initialisation(self, now: float) -> None:
        """Abort an IP range initialisation that is slow to persist; a peer may have taken over."""
        if self.ownership.is_initialising and now - self._election.won_at >= self._quiet_period_s:
            self.ownership.abort_initialisation()
            self._election.ownerless.clear()

    def _has_lowest_name(self) -> bool:
        return all(self._me < peer for peer in self._election.ownerless)

    @property
    def _quiet_period_s(self) -> float:
        return QUIET_PERIOD_S + self.formation.response_s

    def _quiet_until(self) -> float | None:
        if not self.may_initialise:
            return None
        all_responded = not any(retry.in_flight for retry in self._retries.values())
        if self.is_joining or (self._election.ownerless and all_responded):
            wait_s = self._quiet_period_s
        elif self.may_have_lost_owners:
            if self._expects_peers:
                return None
            wait_s = LOST_OWNERS_TIMEOUT_S
        else:
            wait_s = STANDALONE_TIMEOUT_S if self._expects_peers else 0.0
        return (self._election.quiet_since or 0.0) + wait_s

    def _queue_requests(self, now: float) -> set[_Key]:
        requested = set()
        for _, address in self._claims:
            requested |= self._request_address(address, None, now)
        for address in self.ownership.foreign:
            if (use := self.uses.find(address)) is not None:
                age_s = self._compute_age_s(use, now)
                if self.is_ephemeral and use.id != STATIC and not is_service(use.id):
                    age_s = None  # The mesh has released the address during this host's absence.
                requested |= self._request_address(address, age_s, now)
        self._waiting = {
            key: None for key in self._waiting if not self.ownership.count_free(key[1])
        }
        needed = dict.fromkeys(subnet for _, subnet in self._waiting)
        for subnet in needed:
            requested |= self._request_space(SpaceRequest(subnet, is_spare=False), now)
        for range_ in self.ownership.ranges:
            if range_ not in needed and self.ownership.is_low(range_):
                requested |= self._request_space(SpaceRequest(range_, is_spare=True), now)
        return requested

    def _compute_age_s(self, use: Use, now: float) -> float | None:
        """Return the age that decides a conflict, or None if the allocation must lose it."""
        return None if self.is_transient and not is_service(use.id) else now - use.since

    def _request_address(self, address: Address, age_s: float | None, now: float) -> set[_Key]:
        owner = self.ownership.find_owner(address)
        if owner is None or owner not in self._reachable:
            return set()
        return {self._queue_request((owner, AddressRequest(address, None)), now, age_s)}

    def _request_space(self, request: SpaceRequest, now: float) -> set[_Key]:
        """Request free IPs from the best donor, falling back to the next."""
        keys: list[_Key] = [(peer, request) for peer in self._list_donors(request.subnet)]
        if not any(key in self._retries and self._retries[key].in_flight for key in keys):
            due = next((key for key in keys if self._is_due(key, now)), None)
            if due is not None:
                self._queue_request(due, now)
        return set(keys)

    def _list_donors(self, subnet: Network) -> list[PeerName]:
        """Return the owners to ask, in order: by size, or spread out while a large mesh forms."""
        formation = self.formation
        owned = self.ownership.count_by_owner(subnet)
        owners = sorted(filter(owned.__contains__, self._reachable), key=lambda peer: -owned[peer])
        if not formation.neighbours or not (formation.is_newcomer or formation.is_congested):
            return owners
        near = [peer for peer in owners if peer in formation.neighbours]
        # A smaller donor would leave both peers short, and both would rebalance later.
        mean = owned.total() // (len(self._reachable) + 1)
        enough = min(mean, (NEWCOMERS_PER_DONOR + 1) * FULL_SHARE)
        rich = [peer for peer in owners if owned[peer] > max(enough, 2 * MIN_TRANSFER)]
        if near and near[0] in rich:
            return near
        has_few_donors = len(owners) * NEWCOMERS_PER_DONOR < len(self._reachable)
        if formation.is_congested and has_few_donors and not near:
            return []
        # Rendezvous hashing gives each newcomer its own stable order.
        rich.sort(key=lambda peer: blake2s(self._me + peer).digest())
        return rich + owners[len(rich) :]

    def _is_due(self, key: _Key, now: float) -> bool:
        retry = self._retries.get(key)
        return retry is None or (not retry.in_flight and now >= retry.next_at)

    def _queue_request(self, key: _Key, now: float, age_s: float | None = None) -> _Key:
        if self._is_due(key, now):
            self._retries.setdefault(key, _Retry()).in_flight = True
            peer, request = key
            if isinstance(request, AddressRequest):
                request = AddressRequest(request.address, age_s)
            self.requests.append((peer, request))
        return key

    def handle_response(
        self, peer: PeerName, request: IpamRequest, response: IpamResponse | None, now: float
    ) -> None:
        """Process a peer's response to an IPAM request, or its failure if ``response`` is None."""
        outcome = response.outcome if response is not None else None
        max_s = MAX_BACKOFF_S
        match request:
            case OwnersRequest():
                if outcome == Outcome.YES:
                    self._election.restart(now)
                elif outcome == Outcome.NO:
                    self._election.add_ownerless(peer, now)
                elif outcome == ABSTAIN:
                    self._election.abstainers.add(peer)
            case SpaceRequest(subnet, is_spare=True):
                self.rebalancer.handle_response(peer, subnet, outcome, now)
                max_s = MAX_SPARE_BACKOFF_S
            case AddressRequest(address):
                request = AddressRequest(address, None)
                if outcome == Outcome.IN_USE and response is not None:
                    self._handle_conflict(address, response.holder, now)
        if response is not None and response.transfer is not None:
            self.ownership.accept(response.transfer)
        if (retry := self._retries.get((peer, request))) is not None:
            backoff_s = compute_backoff_s(retry.retries, min_s=MIN_BACKOFF_S, max_s=max_s)
            retry.in_flight = False
            retry.next_at = now + backoff_s
            retry.retries += 1

    def _handle_conflict(self, address: Address, holder: str, now: float) -> None:
        for id_, claimed in self._claims:
            if claimed == address:
                self._claims[id_, claimed] = holder
        if address in self.ownership.foreign and (use := self.uses.find(address)) is not None:
            self.ownership.release(address, now)
            self.lost.append(Lost(use, holder))

    def _compute_transfer_size(self, peer: PeerName, request: SpaceRequest) -> int:
        owned = self.ownership.count_by_owner(request.subnet)
        is_rationed = peer in self.rebalancer.list_rationed(request.subnet, owned)
        count = max(MIN_RATIONED_TRANSFER if is_rationed else MIN_TRANSFER, owned[peer])
        if request.is_spare:
            count = self.rebalancer.compute_deficit(peer, self._me, request.subnet, owned) or count
            # Otherwise the last free addresses would pass from peer to peer.
            count = min(count, self.ownership.count_spare(request.subnet))
        elif self.formation.is_forming and not owned[peer]:
            count = max(count, self._compute_first_share(peer, request.subnet, owned))
        elif self.formation.is_congested and owned[peer] >= FULL_SHARE // 2:
            return 0  # The request is a retry, and gossip is delivering the earlier transfer.
        return min(count, (self.ownership.count_free(request.subnet) + 1) // 2)

    def _compute_first_share(
        self, peer: PeerName, subnet: Network, owned: Counter[PeerName]
    ) -> int:
        """Return enough addresses for a new host and those that will ask it; 0 for a program."""
        deficit = self.rebalancer.compute_deficit(peer, self._me, subnet, owned)
        if not deficit:
            return 0
        own_share = min(deficit, FULL_SHARE)
        waiting = set(self.formation.neighbours or ()) - owned.keys()
        if peer not in waiting:
            return own_share
        return max(own_share, owned[self._me] // (len(waiting) + 1))

    def handle_request(self, peer: PeerName, request: IpamRequest, now: float) -> IpamResponse:
        """Return the response to a peer's IPAM request; send it once pending writes are on disk."""
        self._abort_slow_initialisation(now)
        if self.ownership.is_initialising and not isinstance(request, OwnersRequest):
            return IpamResponse(Outcome.NO)
        match request:
            case SpaceRequest(subnet, is_spare=True) if not self.ownership.ranges:
                is_voter = peer in self._election.ownerless | self._election.abstainers
                if is_voter and not self._is_range_configured:
                    self._range = subnet
                    self._is_range_configured = True
                return IpamResponse(Outcome.NO)
            case SpaceRequest(subnet):
                count = self._compute_transfer_size(peer, request)
                transfer = self.ownership.transfer_free(
                    peer, subnet, count, stays_successor=self.rebalancer.is_long_lived
                )
            case AddressRequest(address, age_s):
                if self.ownership.find_owner(address) != self._me:
                    return IpamResponse(Outcome.NO)
                if (use := self.uses.find(address)) is not None:
                    own_age_s = self._compute_age_s(use, now)
                    if age_s is None or (own_age_s is not None and own_age_s >= age_s):
                        return IpamResponse(Outcome.IN_USE, holder=use.id)
                transfer = self.ownership.transfer_address(peer, address)
            case OwnersRequest():
                if self.ownership.has_owner:
                    return IpamResponse(Outcome.YES)
                if self.formation.is_newcomer:
                    self._election.candidates.add(peer)
                    return IpamResponse(ABSTAIN)
                self._election.add_ownerless(peer, now)
                return IpamResponse(Outcome.NO)
        return IpamResponse(Outcome.YES if transfer is not None else Outcome.NO, transfer)
