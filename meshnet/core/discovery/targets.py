"""The dial targets of one peer: configured addresses and discovered peers.

A target whose peer is linked is not dialled, whichever end established the link. A configured
address is wanted unless `links.referrals` releases it; `discovery.neighbours` decides for
discovered peers.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from collections.abc import Set as AbstractSet

from meshnet._util.hostnames import is_ip_address
from meshnet.core.discovery.dial_delays import FAST_RETRIES, DialDelays
from meshnet.core.discovery.dial_queue import MAX_DIALS, DialQueue
from meshnet.core.discovery.target import (
    Contacts,
    DialFailure,
    DialPriority,
    Target,
    TargetHistory,
    TargetState,
)
from meshnet.errors import CloseCode
from meshnet.ids import Endpoint, PeerName, join_host_port
from meshnet.ports import Rng
from meshnet.wire.crypto import blake2b

# Re-resolve a name that pointed to this host after this long; hosts often share one list of names.
OURSELVES_DELAY_S = 300.0

# Even if half of the addresses are dead, 99.6 % of the hosts select a live one.
MAX_SEEDS = 8


class Targets:
    """Indexes dial targets by address and by peer, and tracks the outcome of each dial."""

    def __init__(self, our_name: PeerName, rng: Rng) -> None:
        self._our_name = our_name
        self._contacts = Contacts()
        self._queue = DialQueue(self._contacts)
        self._delays = DialDelays(our_name, rng, self._contacts, self._queue)
        self._targets: dict[int, Target] = {}
        self._next_id = 1
        # Indexes, since there may be thousands of targets.
        self._by_peer: dict[PeerName, Target] = {}
        self._configured: dict[tuple[str, int], Target] = {}
        self._configured_by_peer: dict[PeerName, dict[int, Target]] = {}

    def __iter__(self) -> Iterator[Target]:
        return iter(self._targets.values())

    def get(self, target_id: int) -> Target | None:
        return self._targets.get(target_id)

    @property
    def discovered(self) -> AbstractSet[PeerName]:
        return self._by_peer.keys()

    @property
    def discovered_count(self) -> int:
        return len(self._by_peer)

    @property
    def linked_count(self) -> int:
        return len(self._contacts.linked)

    @property
    def expected_link_count(self) -> int:
        """The number of established links plus dials in progress."""
        return self._queue.expected_link_count

    def add_configured(self, host: str, port: int, now: float) -> Target:
        """Add a configured address as a dial target; if it already is one, redial it now."""
        known = self.find_configured(host, port)
        if known is not None:
            known.has_left = False
            if known.seed_of is not None:
                known.seed_of.seeds.remove(known)
                known.seed_of = None
            if known.state is TargetState.RESTING:
                known.reset()
                known.insists = True
            if known.state in (TargetState.WAITING, TargetState.FAILED, TargetState.OURSELVES):
                known.failures = 0
                self._queue.set(known, now, now)
            return known
        target = Target(self._next_id, ((host, port),), configured=True)
        self._configured[host, port] = target
        return self._add(target, now, now)

    def list_configured(self) -> list[Target]:
        """Return the dial targets whose addresses the user configured."""
        return list(self._configured.values())

    def set_resolved(self, name: Target, addresses: Iterable[Endpoint], now: float) -> list[Target]:
        """Dial the seeds among a configured name's addresses. Return its obsolete seeds."""
        resolved = frozenset(addresses)
        if name.state is TargetState.OURSELVES and resolved != name.resolved:
            self._queue.set(name, now, now)
        name.resolved = resolved

        # A server may answer with a rotating subset, which must not close working links.
        wanted = [(each.host, each.port) for each in select_seeds(self._our_name, resolved)]
        unlinked = (seed for seed in name.seeds if seed.state is not TargetState.LINKED)
        obsolete = [seed for seed in unlinked if seed.address not in wanted]
        name.seeds = [seed for seed in name.seeds if seed not in obsolete]

        for address in wanted:
            if address not in self._configured and len(name.seeds) < MAX_SEEDS:
                seed = self.add_configured(*address, now)
                seed.seed_of = name
                name.seeds.append(seed)
        return obsolete

    def find_configured(self, host: str, port: int) -> Target | None:
        """Return the dial target configured with this address, or None."""
        return self._configured.get((host, port))

    def is_configured(self, peer: PeerName) -> bool:
        """Return True if ``peer`` responds at an address that the user configured."""
        return peer in self._configured_by_peer

    def release(self, peer: PeerName) -> None:
        """Stop dialling the configured addresses of ``peer``, whose link is about to close."""
        for target in self._configured_by_peer.get(peer, {}).values():
            target.link_established(by_its_dial=False)
            target.reset()
            target.mark_idle()
            self._queue.cancel(target)

    def is_released(self, peer: PeerName) -> bool:
        """Return True if a configured address of ``peer`` is released."""
        targets = self._configured_by_peer.get(peer, {}).values()
        return any(target.state is TargetState.RESTING for target in targets)

    def resume(self, peer: PeerName, now: float, *, insists: bool) -> None:
        """Dial the released addresses of ``peer`` again."""
        for target in self._configured_by_peer.get(peer, {}).values():
            if target.state is TargetState.RESTING:
                target.insists = insists
                target.reset()
                self._queue.set(target, now, now)

    def mark_left(self, peer: PeerName, endpoints: Iterable[Endpoint]) -> None:
        """Mark the configured addresses of a removed peer, which had announced ``endpoints``.

        They are still dialled, because the host may be reinstalled.
        """
        announced = {(endpoint.host, endpoint.port) for endpoint in endpoints}
        for address, target in self._configured.items():
            known = target.peer or target.former_peer
            if known == peer or (target.peer is None and address in announced):
                target.has_left = True

    def get_history(self) -> dict[str, TargetHistory]:
        """Return the history of each configured ``HOST:PORT`` that has one."""
        return {
            join_host_port(*address): TargetHistory(peer, target.has_left)
            for address, target in self._configured.items()
            if (peer := target.peer or target.former_peer) is not None or target.has_left
            if target.seed_of is None
        }

    def restore_history(self, host: str, port: int, history: TargetHistory) -> None:
        """Restore an earlier run's history of a configured address that has not responded yet."""
        target = self.find_configured(host, port)
        if target is not None and target.peer is None:
            target.former_peer, target.has_left = history

    def forget(self, target: Target) -> None:
        """Remove ``target`` so that it is no longer dialled."""
        del self._targets[target.id]
        self._queue.remove(target)
        if target.configured:
            del self._configured[target.address]
            self._unindex_configured(target)
        elif target.peer is not None:
            del self._by_peer[target.peer]

    def find_by_peer(self, peer: PeerName) -> list[Target]:
        """Return the dial targets that lead to ``peer``, configured addresses first."""
        found = list(self._configured_by_peer.get(peer, {}).values())
        discovered = self._by_peer.get(peer)
        return found if discovered is None else [*found, discovered]

    def get_dial_time(self, target: Target) -> float | None:
        """Return the time of the target's next dial; an unreachable peer may be dialled earlier.

        Return None if the target is linked, being dialled, not needed, or our own address.
        """
        return self._queue.get_dial_time(target)

    def set_discovered(
        self,
        peer: PeerName,
        endpoints: Iterable[Endpoint],
        now: float,
        *,
        priority: DialPriority = DialPriority.WANTED,
    ) -> None:
        """Replace the announced addresses of ``peer``; remove its dial target if there are none.

        ``priority`` applies only to a new peer. Use `set_priority` for a known one.
        """
        addresses = tuple((endpoint.host, endpoint.port) for endpoint in endpoints)
        known = self._by_peer.get(peer)
        if known is None and addresses:
            target = Target(
                self._next_id, addresses, configured=False, peer=peer, priority=priority
            )
            self._by_peer[peer] = target
            if peer in self._contacts.linked:
                target.state = TargetState.LINKED
            self._add(target, self._delays.compute_first_dial_time(peer, priority, now), now)
        elif known is not None and not addresses:
            self.forget(known)
        elif known is not None and known.addresses != addresses:
            known.addresses = addresses
            next_try = self.get_dial_time(known)
            if next_try is not None:
                soon = now + self._delays.after_change_s(known)
                self._schedule(known, min(soon, next_try), now)

    def set_priority(
        self, peer: PeerName, priority: DialPriority, now: float, *, delay_s: float = 0.0
    ) -> None:
        """Change a discovered peer's priority; if it becomes wanted, dial ``delay_s`` later."""
        target = self._by_peer.get(peer)
        if target is None:
            return
        target.was_reachable |= peer in self._contacts.reachable
        if target.priority is priority:
            return
        next_try, target.priority = self.get_dial_time(target), priority
        if priority is DialPriority.WANTED:
            # Dials that failed, or started, while it was unreachable say little about the next.
            target.failures = min(target.failures, FAST_RETRIES - 1)
        if target.state in (TargetState.LINKED, TargetState.CONNECTING):
            return  # The next dial is scheduled when the link or the current dial ends.
        if priority is DialPriority.WANTED:
            if target.state is TargetState.RESTING:
                target.reset()
            next_try = now + delay_s + self._delays.after_wanted_s(target, peer)
        elif priority is DialPriority.UNREACHABLE and target.state is TargetState.RESTING:
            target.reset()
            next_try = now + self._delays.after_unreachable_s(target)
        elif priority is DialPriority.UNREACHABLE and not target.dials:
            next_try = self._delays.compute_first_dial_time(peer, priority, now)
        self._schedule(target, next_try or now, now)

    def set_reachable(self, peers: AbstractSet[PeerName]) -> None:
        """Record which peers are reachable, directly or via relays; they are dialled less often."""
        self._contacts.reachable = peers

    def boost(self, now: float) -> None:
        """Temporarily increase the rate of dials to unreachable peers."""
        self._queue.boost(now)

    def end_boost(self) -> None:
        """Return to the normal rate of dials to unreachable peers."""
        self._queue.end_boost()

    def retry_waiting(self, now: float) -> None:
        """Redial waiting targets immediately, because the host's network may have changed.

        Their number may exceed the concurrency limit, so those most likely to respond go first.
        """
        waiting = [target for target in self if target.state is TargetState.WAITING]
        waiting.sort(
            key=lambda target: (
                not target.configured,
                target.priority is DialPriority.UNREACHABLE,
                target.failures,
            )
        )
        for target in waiting[:MAX_DIALS]:
            target.failures = 0
            self._schedule(target, now, now)

    def retry_rejected(self, now: float) -> None:
        """Immediately redial the targets that rejected us, because the cause may be fixed."""
        for target in self:
            if target.state is TargetState.FAILED and target.failure is DialFailure.REJECTED:
                target.reset()
                self._schedule(target, now, now)

    def pop_due_targets(self, now: float, overload_backoff_s: float = 0.0) -> list[Target]:
        """Return the peers and addresses to dial now. Report outcomes to `failed` or `linked`."""
        return self._queue.pop_due_targets(now, overload_backoff_s)

    def next_deadline(self) -> float | None:
        """Return when the next dial is due; None if none is queued or at the concurrency limit."""
        return self._queue.next_deadline()

    def failed(
        self,
        target_id: int | None,
        reason: str,
        now: float,
        *,
        rejected: bool,
        failure: DialFailure = DialFailure.DIAL_FAILED,
        code: CloseCode | None = None,
    ) -> None:
        """Record a failed dial and back off; ``rejected`` means that the cause is persistent."""
        target = self._find_dialled(target_id)
        if target is not None and target.state is TargetState.CONNECTING:
            target.dial_failed(reason, failure, rejected=rejected)
            target.close_code = code
            self._schedule_retry(target, now)

    def mark_own_address(self, target_id: int | None, reason: str, now: float) -> None:
        """Record that the dialled address belongs to this node.

        Reports show this for a configured address. An IP address is not dialled again; a host name
        is, because it may later resolve to another host. If a peer announced the address, only that
        address is dropped: hosts may share one, such as that of a container bridge.
        """
        target = self._find_dialled(target_id)
        if target is None:
            return
        if not target.configured:
            self._drop_address(target, now)
            return
        self.failed(target_id, reason, now, rejected=True, failure=DialFailure.OURSELVES)
        target.state, target.failures = TargetState.OURSELVES, 0
        if is_ip_address(target.address[0]):
            self._queue.cancel(target)
        else:
            self._queue.set(target, now + OURSELVES_DELAY_S, now)

    def authenticated(self, target_id: int | None, peer: PeerName, now: float) -> None:
        """Record that ``peer`` authenticated at the address dialled for the target."""
        target = self._find_dialled(target_id)
        if target is None or target.peer == peer:
            return
        if target.configured:
            self._unindex_configured(target)
            target.peer = peer
            self._configured_by_peer.setdefault(peer, {})[target.id] = target
        else:
            self._drop_address(target, now)

    def linked(self, peer: PeerName, target_id: int | None, now: float) -> None:
        """Record a link to ``peer``; ``target_id`` is the target that was dialled, if any."""
        self._contacts.linked.setdefault(peer, now)
        self.authenticated(target_id, peer, now)
        for target in self.find_by_peer(peer):
            target.link_established(by_its_dial=target.id == target_id)
            self._queue.cancel(target)

    def unlinked(
        self,
        peer: PeerName,
        reason: str,
        now: float,
        *,
        failure: DialFailure = DialFailure.LINK_LOST,
    ) -> None:
        """Record that the last link to ``peer`` closed, and schedule a redial."""
        lasted_s = now - self._contacts.linked.pop(peer, now)
        for target in self.find_by_peer(peer):
            if target.state is TargetState.LINKED:
                target.link_ended(reason, failure, lasted_s)
                self._schedule_retry(target, now)

    def _find_dialled(self, target_id: int | None) -> Target | None:
        """Return a connection's dial target, or None if it is inbound or the target was removed."""
        return self._targets.get(target_id) if target_id is not None else None

    def _schedule_retry(self, target: Target, now: float) -> None:
        self._schedule(target, now + self._delays.after_failure_s(target), now)

    def _schedule(self, target: Target, at: float, now: float) -> None:
        """Schedule a dial to an unlinked target, or mark it idle if no link is needed."""
        if target.priority is DialPriority.UNNEEDED:
            self._queue.cancel(target)
            target.mark_idle()
        elif self._is_history(target):
            self._queue.set(target, now + self._delays.after_unreachable_s(target), now)
        else:
            self._queue.set(target, at, now)

    def _is_history(self, target: Target) -> bool:
        """Return True for one of many peers that the mesh had lost before this node joined it."""
        is_unseen = target.priority is DialPriority.UNREACHABLE and not target.was_reachable
        return is_unseen and bool(self._contacts.linked) and self._queue.has_many_unreachable

    def _drop_address(self, target: Target, now: float) -> None:
        """Drop the dialled address, where a different peer responded, and try the others."""
        if target.state is TargetState.LINKED:
            return  # The peer has dialled us meanwhile. The next dial detects the mismatch again.
        target.addresses = tuple(a for a in target.addresses if a != target.dialled)
        if target.addresses:
            target.state = TargetState.WAITING
            self._schedule(target, now, now)
        else:
            self.forget(target)

    def _add(self, target: Target, first_try: float, now: float) -> Target:
        self._targets[target.id] = target
        self._next_id += 1
        if target.state is TargetState.WAITING:
            self._schedule(target, first_try, now)
        return target

    def _unindex_configured(self, target: Target) -> None:
        if target.peer is not None:
            configured = self._configured_by_peer[target.peer]
            del configured[target.id]
            if not configured:
                del self._configured_by_peer[target.peer]


def select_seeds(our_name: PeerName, addresses: Collection[Endpoint]) -> list[Endpoint]:
    """Return the *seeds* among a name's addresses. One address of each family is a single host.

    A name may stand for a group of hosts, which must form one mesh whatever the order of the DNS
    answers. Each ranks the addresses by rendezvous hashing, so the links form a random graph. That
    graph is connected with high probability, has no hub, and changes little when the name gains or
    loses an address.
    """
    family_sizes = Counter(each.is_ipv6 for each in addresses)
    group = [each for each in addresses if family_sizes[each.is_ipv6] > 1]
    group.sort(key=lambda each: blake2b(our_name + each.host.encode(), b"meshnet-seed"))
    return group[:MAX_SEEDS]
