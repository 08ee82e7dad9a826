"""A model of hosts that share a small IPAM range, with fault injection.

`simulate` runs one mesh through a fault schedule and a recovery phase, and returns the first
violated invariant. Time has no unit. ``without`` disables one of `SAFEGUARDS`, to plant a bug.
"""

import heapq
import random
from collections import Counter
from ipaddress import ip_network
from itertools import count, product
from typing import Any
from unittest.mock import patch

from meshnet.features.ipam import ownership
from meshnet.features.ipam.allocations import Allocations, Use
from meshnet.features.ipam.allocator import QUIET_PERIOD_S, Allocator
from meshnet.features.ipam.messages import (
    AddressRequest,
    pack_request,
    pack_response,
    parse_request,
    parse_response,
)
from meshnet.features.ipam.owner_map import OwnerMap
from meshnet.features.ipam.ownership import compute_segments
from meshnet.features.ipam.range_map import NO_OWNER, RangeMap
from meshnet.ids import PeerName

RANGE = ip_network("10.32.0.0/28")
TICK = 5.0  # the interval of a node's periodic work
SECONDS = 0.05  # of node time per unit of model time
RESPONSE_TIMEOUT = 8 * TICK
AGE_S = 1e3  # the age difference between consecutive containers
SAFEGUARDS = (
    "persist",
    "republish",
    "retain",
    "removal_order",
    "rediscover",
    "successor",
    "next_version",
    "verify",
    "lowest_name",
)
FAULTS = [
    "cut",
    "kill",
    "pause",
    "full",
    "clock",
    "wipe",
    "rmpeer",
    "old",
    "forget",
    "lose",
    "copy",
]
DUPLICATING_FAULTS = {"forget", "lose", "copy"}
"""The faults after which two hosts may legitimately hold the same address."""


class Node:
    """One peer. It replicates each writer's fragment of the owner map, with a version number."""

    def __init__(self, host: Host, name=None, disk=None):
        self.host, self.is_enabled = host, host.world.is_enabled
        self.random = host.world.random
        self.name = name or PeerName(self.random.randbytes(16))
        self.disk = disk if disk is not None else {self.name: (0, OwnerMap())}
        self.fragments = dict(self.disk)
        uses = Allocations()
        if self.is_enabled("rediscover"):
            for container, address in host.containers.items():
                if address is not None:
                    uses.add(Use(str(container), address, host.get_start_time(container)))
        self.pending_requests = {}
        self.allocator = Allocator(self.name, RANGE, uses, join(self.fragments))
        self.instrument()

    def instrument(self):
        """Instrument the range's initialisation, and disable the safeguard under test."""
        ownership = self.allocator.ownership
        initialise, write = ownership.initialise, ownership._write

        def observed_initialise(range_):
            self.host.world.on_initialise(self.host)
            self.initialised_at = self.now
            initialise(range_)

        def write_to_self(range_, ranges, owner):
            return write(range_, ranges, self.name if owner == NO_OWNER else owner)

        ownership.initialise = observed_initialise
        if not self.is_enabled("successor"):
            ownership._write = write_to_self
        if not self.is_enabled("republish"):
            ownership._republish_owned = lambda _range: None
        if not self.is_enabled("lowest_name"):
            self.allocator._has_lowest_name = lambda: True

    @property
    def now(self):
        return self.host.world.now * SECONDS

    def owned(self):
        """Return the offsets that this node owns, according to its persisted records."""
        parts = self.allocator.ownership.segments(RANGE)
        if self.allocator.ownership.pending_delta is not None:
            parts = compute_segments(join(self.fragments)[RANGE], RANGE.num_addresses)
        return {n for p in parts if p.owner == self.name for n in range(p.first, p.last + 1)}

    # The model of the channel.

    def write(self):
        """Persist the allocator's delta. Return False, publishing nothing, if the disk is full."""
        self.allocator.records.clear()  # Allocations are rediscovered from the containers' ports.
        if (delta := self.allocator.ownership.pending_delta) is None:
            return True
        number, fragment = self.fragments[self.name]
        fragment = fragment.merge(delta)
        if not self.is_enabled("retain"):  # Drop the records that newer ones supersede.
            owner_map = join(self.fragments).merge(fragment)
            kept = [
                p for p in fragment[RANGE] if p.owner == self.name and owner_map[RANGE].covers(p)
            ]
            fragment = OwnerMap({RANGE: RangeMap(kept)})
        if self.host.world.now < self.host.full_until:
            if self.random.random() < 0.5:  # A failed write may still reach the disk.
                self.disk[self.name] = self.next_version(number), fragment
            return False
        if (
            self.allocator.ownership.is_initialising
            and self.now - self.initialised_at < QUIET_PERIOD_S
        ):
            # A peer that initialised the range during this write did so concurrently.
            self.host.world.tolerate_if_stale(self.host, self.host.world.get_own_fragments())
        self.store(self.name, (self.next_version(number), fragment))
        self.allocator.ownership.acknowledge_write(delta)
        return True

    def next_version(self, number):
        """Return a greater version number that no clone of this node also picks."""
        return number + 1 + self.random.random()

    def store(self, writer, fragment):
        self.fragments[writer] = fragment
        if writer == self.name and self.is_enabled("persist"):
            self.disk[writer] = fragment

    def remove_fragment(self, peer):
        """Remove a peer's fragment mesh-wide. A writer that is still alive republishes it."""
        if peer in self.fragments and list(self.fragments[peer][1]):
            self.store(peer, (self.fragments[peer][0] + 0.5, OwnerMap()))
            self.allocator.ownership.learn(join(self.fragments))

    def gossip(self):
        for peer in self.host.known_hosts:
            self.host.send(
                peer,
                Node.on_gossip,
                {w: self.fragments[w] for w in self.host.world.sample(self.fragments)},
            )
        if self.host.world.now >= self.host.full_until:
            for writer, fragment in self.fragments.items():
                if self.random.random() < 0.2:
                    self.disk[writer] = fragment

    def on_gossip(self, _sender, received):
        updates = {w: f for w, f in received.items() if f[0] > self.fragments.get(w, (-1,))[0]}
        if not updates:
            return
        own = updates.pop(self.name, None)
        self.fragments |= updates
        if own is not None:  # This node's state was rolled back.
            number, fragment = own
            self.store(
                self.name, (self.next_version(number), fragment.merge(self.fragments[self.name][1]))
            )
        self.allocator.ownership.learn(join(self.fragments))
        self.drain()

    # The model of the driver.

    def tick(self):
        waiting = [c for c, address in self.host.containers.items() if address is None]
        allocated = {c: self.allocator.allocate(str(c), RANGE, self.now) for c in waiting}
        is_written = self.drain()
        for container, address in allocated.items():
            if not is_written:
                self.allocator.release(str(container), self.now)
            elif address is not None:
                self.allocator.uses.add(
                    Use(str(container), address, self.host.get_start_time(container))
                )
                self.host.assign(container, address)
        self.gossip()

    def drain(self):
        allocator, world = self.allocator, self.host.world
        reachable = self.host.reachable()
        allocator.set_peers(reachable, expects_peers=bool(self.host.known_hosts))
        allocator.handle_timer(self.now)
        deadline = allocator.next_deadline()
        world.check(deadline is None or deadline > self.now, "a node's timer is livelocked")
        if not self.write():
            return False
        while allocator.requests:
            peer, request = allocator.requests.popleft()
            number = next(world.numbers)
            self.pending_requests[number] = peer, request
            world.call_later(RESPONSE_TIMEOUT, self.complete_request, number, None)
            if self.is_enabled("verify") or not isinstance(request, AddressRequest):
                self.host.send(peer, Node.on_request, number, pack_request(request))
        while allocator.lost:  # The next tick allocates a replacement.
            self.host.assign(int(allocator.lost.popleft().use.id), None)
        return True

    def on_request(self, sender, number, payload):
        response = self.allocator.handle_request(sender, parse_request(payload), self.now)
        if self.write():
            self.host.send(sender, Node.on_response, number, pack_response(response, self.name))

    def on_response(self, sender, number, payload):
        self.complete_request(number, parse_response(payload, sender))

    def complete_request(self, number, response):
        if number in self.pending_requests and self.host.node is self:
            self.allocator.handle_response(*self.pending_requests.pop(number), response, self.now)
            self.drain()

    def remove(self, peer):
        """Remove a peer permanently, as `reset`, `rmpeer` or an expired peer lease does."""
        if not self.is_enabled("removal_order"):
            self.remove_fragment(peer)
        self.allocator.ownership.remove(peer)
        is_written = self.write()
        if (
            peer in self.fragments
            and is_written
            and is_redundant(strip_versions(self.fragments), peer)
        ):
            self.remove_fragment(peer)


def is_redundant(fragments, writer):
    """Return True if ``writer``'s records add nothing to those of the other writers."""
    others = OwnerMap()
    for name in fragments.keys() - {writer}:
        others.apply(fragments[name])
    return not others.absorb(fragments[writer])


def strip_versions(fragments):
    return {writer: fragment for writer, (_, fragment) in fragments.items()}


def join(fragments):
    """Return the join of all fragments in ``fragments``."""
    owner_map = OwnerMap()
    for fragment in strip_versions(fragments).values():
        owner_map.apply(fragment)
    return owner_map


class Host:
    """A machine, whose containers keep running while its node is down."""

    def __init__(self, world: World, name=None, disk=None):
        self.world, self.index = world, len(world.hosts)
        self.is_running, self.busy_until, self.full_until = bool(disk), 0.0, 0.0
        self.clock_ahead = 0
        """The wall clock's skew, in multiples of `AGE_S`."""
        self.known_hosts = set()
        """The indices of the hosts that this host has discovered."""
        self.safe = set()
        """The containers whose addresses this host's node owns."""
        self.containers = {}
        """Container -> address. Older containers have lower numbers."""
        self.node = Node(self, name, disk)
        world.hosts.append(self)
        world.call_later(world.random.uniform(0, TICK), self.tick)

    def get_start_time(self, container):
        """Return a container's start time by this host's clock, spaced beyond any message delay."""
        return (container - self.clock_ahead - 1e6) * AGE_S

    def assign(self, container, address):
        """Assign or revoke a container's address.

        Only a duplicate of an older one may be revoked.
        """
        old, world = self.containers[container], self.world
        world.check(old is None or (container, old) in world.duplicates, f"{container} lost {old}")
        self.containers[container] = address
        holders = [c for h in world.hosts for c, a in h.containers.items() if a == address]
        found = sorted(holders) if address is not None else []
        if len(found) > 1:
            # The oldest container keeps the address, but with skewed clocks any may appear oldest.
            world.duplicates |= {(c, address) for c in (found[1:] if world.clocks_agree else found)}
        world.check(
            len(found) < 2 or world.tolerates_duplicates,
            f"containers {found} have address {address}",
        )

    def reachable(self):
        partitions = self.world.partitions
        peers: list[Host] = [self.world.hosts[index] for index in self.known_hosts]
        return sorted(
            {
                h.node.name
                for h in peers
                if h.is_running and partitions.get(h) == partitions.get(self)
            }
        )

    def send(self, to, handler, *content):
        world, chance = self.world, self.world.random.random
        for target in [h for h in world.hosts if to in (h.index, h.node.name)][-1:]:
            roll = 0.5 if world.is_lossless else chance()
            for _ in range(0 if roll < 0.1 else 2 if roll > 0.9 else 1):  # lost or duplicated
                world.call_later(
                    chance() * TICK / 2, target.receive, self, handler, self.node.name, content
                )

    def receive(self, source: Host, handler, sender, content):
        world = self.world
        if world.now < self.busy_until:  # The message waits until the pause ends.
            world.call_later(
                self.busy_until - world.now, self.receive, source, handler, sender, content
            )
        elif self.is_running and world.partitions.get(source) == world.partitions.get(self):
            self.known_hosts |= {source.index, *source.known_hosts} - {self.index}
            handler(self.node, sender, *content)

    def tick(self):
        world, oldest = self.world, next(iter(self.containers), None)
        world.call_later(TICK, self.tick)
        if (
            oldest is not None and world.random.random() < 0.2 and not world.faults_ended
        ):  # It exits.
            self.node.allocator.release(str(oldest), self.node.now)
            del self.containers[oldest]
        # This limit keeps the number of containers within the range's capacity.
        max_containers = world.random.randrange(4 if self.index < 4 else 3)
        if len(self.containers) < max_containers and not world.faults_ended:
            self.containers[next(world.numbers)] = None
        if self.is_running and world.now >= self.busy_until:
            self.node.tick()
        if not world.tolerates_duplicates:
            self.check_ownership()

    def check_ownership(self):
        world, owned = self.world, self.node.owned()
        first = RANGE.network_address
        ours = {
            container
            for container, address in self.containers.items()
            if address is not None and int(address) - int(first) in owned
        }
        lost, self.safe = (self.safe & self.containers.keys()) - ours, ours
        world.check(not lost, f"other peers own the addresses of containers {lost}")
        owners = [number for host in world.hosts for number in host.node.owned()]
        world.check(len(set(owners)) == len(owners), "an address has two owners")


class World:
    """The hosts, the network, and the conditions under which a duplicate address is tolerated."""

    def __init__(self, seed, without=None):
        self.random, self.without, self.numbers = random.Random(seed), without, count()
        self.now, self.events, self.partitions = 0.0, [], {}
        self.hosts: list[Host] = []
        self.violation = None
        self.dead = {}
        """The last fragment of each permanently dead peer."""
        self.duplicates = set()
        """The (container, address) pairs that duplicate an older container's address."""
        self.tolerates_duplicates = False
        self.clocks_agree = True
        self.is_lossless, self.faults_ended = True, False
        """Whether the network is lossless, and whether the fault schedule has finished."""
        topology, gap = self.random.randrange(5), self.random.choice((0, 0, 2, 10)) * TICK
        hosts = range(self.random.choice((2, 3, 4, 4)))
        # Initial targets: the first host (two variants), the first two, the previous one, or all.
        for i in hosts:
            topologies = [{j for j in hosts if not j}, {j for j in hosts if not j or i + j == 1}]
            topologies += [
                {j for j in hosts if j < 2},
                {j for j in hosts if j == i - 1},
                set(hosts),
            ]
            Host(self).known_hosts = topologies[topology] - {i}
            self.call_later(i * gap, self.start, self.hosts[i])

    def is_enabled(self, safeguard):
        return safeguard != self.without

    def sample(self, items) -> list[Any]:
        return [item for item in items if self.is_lossless or self.random.random() < 0.25]

    def awake(self) -> list[Host]:
        return [host for host in self.hosts if host.is_running and self.now >= host.busy_until]

    def check(self, condition, message):
        self.violation = self.violation or (None if condition else message)

    def call_later(self, delay, call, *arguments):
        heapq.heappush(self.events, (self.now + delay, next(self.numbers), call, arguments))

    def run(self, span):
        end = self.now + span
        while self.events[0][0] <= end:
            self.now, _, call, arguments = heapq.heappop(self.events)
            call(*arguments)
        self.now = end

    def tolerate_if_stale(self, host: Host, written):
        """Tolerate duplicates if ``host`` initialises or removes without having seen all writes."""
        known = join(host.node.fragments)
        self.tolerates_duplicates |= any(known.merge(fragment) != known for fragment in written)

    def get_own_fragments(self):
        """Return every node's own fragment, including failed writes that a restart would find."""
        nodes = [host.node for host in self.hosts]
        return [kept[node.name][1] for node in nodes for kept in (node.fragments, node.disk)]

    def on_initialise(self, host: Host):
        self.tolerate_if_stale(host, [*self.dead.values(), *self.get_own_fragments()])
        self.check(
            self.faults_ended or not self.is_lossless or not self.tolerates_duplicates,
            "two peers initialised the range without a fault",
        )

    def remove(self, hosts: list[Host], peers):
        for host, peer in product(hosts, peers):
            self.tolerate_if_stale(
                host, [self.dead[peer]] if peer in self.dead else self.get_own_fragments()
            )
            host.node.remove(peer)

    # Faults, which `simulate` looks up by name. ``n`` is a random number.

    def cut(self, _host, n):
        """Split the network into up to four partitions, or occasionally heal it."""
        self.partitions = {h: n >> h.index & 3 for h in self.hosts} if n % 8 else {}

    def kill(self, host: Host, n):
        """Kill one node, or all as in a power failure, and restart them later."""
        for each in self.hosts if n % 2 else [host]:
            each.is_running = False
            self.call_later(self.random.uniform(0, 2 * TICK), self.start, each)

    def start(self, host: Host):
        if not host.is_running:
            host.node, host.is_running = Node(host, host.node.name, host.node.disk), True

    def pause(self, host: Host, n):
        host.busy_until = self.now + 3 * n

    def full(self, host: Host, n):
        """Make the host's disk reject writes for a while."""
        host.full_until = self.now + 3 * n

    def clock(self, host: Host, n):
        """Skew the host's wall clock, which takes effect when its node next starts."""
        host.clock_ahead, self.clocks_agree = n - 32, False
        # Any container that already shares an address may now appear to be the oldest.
        assignments = [each for other in self.hosts for each in other.containers.items()]
        counts = Counter(address for _, address in assignments)
        self.duplicates |= {
            (c, address) for c, address in assignments if address and counts[address] > 1
        }

    def wipe(self, host: Host, n):
        """Reinstall the machine, sometimes after a `reset`."""
        if n % 2 and host in self.awake():
            host.node.remove(host.node.name)
            host.node.tick()
        self.dead[host.node.name] = host.node.fragments[host.node.name][1]
        host.containers = {}
        host.node = Node(host)

    def rmpeer(self, _host, _n):
        self.remove(self.sample(self.awake()), [*self.dead, None])

    def old(self, host: Host, _n):
        """Run `rmpeer --data` with an older release that does not support IPAM."""
        for peer in sorted(self.dead.keys() & host.node.fragments.keys()):
            host.node.remove_fragment(peer)

    def forget(self, _host, _n):
        """Expire the peer lease of all unreachable peers."""
        awake = self.awake()
        for host in self.sample(awake):
            gone = [
                o
                for o in self.hosts
                if o not in awake or self.partitions.get(host) != self.partitions.get(o)
            ]
            self.remove([host], [other.node.name for other in gone])

    def lose(self, host: Host, _n):
        """Lose the host's disk, while its containers keep running."""
        host.node = Node(host)

    def copy(self, host: Host, n):
        """Clone the host's disk, and run both copies until the clone is reset."""
        if len(self.hosts) < 5:
            Host(self, host.node.name, dict(host.node.disk)).known_hosts = {host.index}
            self.call_later(n, self.lose, self.hosts[-1], 0)


def simulate(seed, faults, without=None):
    """Run one mesh through faults, given as (delay, kind, host, n). Return any violation."""
    world = World(seed, without)
    segment_function = (
        compute_segments
        if world.is_enabled("next_version")
        else compute_segments_ignoring_next_version
    )
    with patch.object(ownership, "compute_segments", segment_function):
        world.run(world.random.choice((0, 0, 0, 12 * TICK)))
        for gap, fault, host, n in faults:
            world.run(gap)
            world.is_lossless, world.tolerates_duplicates = (
                False,
                world.tolerates_duplicates or fault in DUPLICATING_FAULTS,
            )
            getattr(world, fault)(world.hosts[host % len(world.hosts)], n)
        world.is_lossless, world.faults_ended, world.partitions = True, True, {}
        for host in world.hosts:
            host.busy_until = host.full_until = 0
            world.start(host)
        for _ in range(20):
            world.run(4 * TICK)
            views = [host.node.allocator.ownership.segments(RANGE) for host in world.hosts]
            names = {host.node.name for host in world.hosts}
            addresses = [address for host in world.hosts for address in host.containers.values()]
            owners = {part.owner for view in views for part in view}
            agree = all(view == views[0] for view in views)
            if agree and owners <= names and len({*addresses} - {None}) == len(addresses):
                return world.violation
            gone = sorted(owners - names - {NO_OWNER, None})
            world.remove(world.hosts[:1], [*gone, *([None] if None in owners else [])])
        return world.violation or f"no convergence: {views}, containers have {addresses}"


def compute_segments_ignoring_next_version(records, size):
    """Compute segments while ignoring the preceding record's ``next_version``: a planted bug."""
    return compute_segments(
        RangeMap(p._replace(next_version=min(p.next_version, p.version)) for p in records), size
    )


def draw_schedule(seed):
    """Draw the fault schedule for a seed."""
    chance = random.Random(-seed)
    faults = chance.sample([f for f in FAULTS if seed % 2 == 0 or f not in DUPLICATING_FAULTS], 3)
    gaps = (1, TICK, 4 * TICK)
    return [
        (
            chance.choice(gaps) * chance.uniform(0.5, 1.5),
            chance.choice(faults),
            chance.randrange(5),
            chance.randrange(64),
        )
        for _ in range(chance.randrange(2, 12))
    ]
