"""Compare strategies for disseminating an update among many peers, under identical conditions.

    python benchmarks/dissemination.py [PEERS ...]

Only the gossip state machines run, without links or engines, on a random graph of degree 16 with
10 to 30 ms per hop. Byte counts model TCP on the wire: 52 bytes of headers per segment, 18 bytes
per encrypted record, and an empty segment as the acknowledgement.

Results for 1,000 peers, per peer and update (`Plumtree` ships with at least 6 eager links):

    strategy          messages  bytes  seconds to reach 50 / 99 / 100 %  bytes in a burst
    flooding              14.9   5093  0.05 / 0.06 / 0.07                            5093
    random subset         11.2   4403  0.06 / 0.07 / 0.08                            3703
    Plumtree              10.2   1753  0.11 / 0.67 / 0.69                             635
    at least 6 eager       9.2   1703  0.10 / 0.15 / 0.19                             840
"""

import heapq
import itertools
import math
import random
import sys
from collections.abc import Callable, Iterator
from typing import NamedTuple
from unittest import mock

from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.core.gossip.state.replica import FragmentId, Replica
from meshnet.core.gossip.sync import exchange, plumtree
from meshnet.core.gossip.sync.exchange import Gossip
from meshnet.core.gossip.sync.neighbour import Neighbour
from meshnet.core.gossip.sync.plumtree import Plumtree
from meshnet.ids import ChannelId, PeerName, network_id
from meshnet.wire.identity import Identity
from meshnet.wire.messages import MessageType

NETWORK = network_id("dissemination")
CHANNEL = ChannelId("names", "opaque")
DEGREE = 16
WRITERS = 10
HEADERS_BYTES = 52
RECORD_BYTES = 18

# A writer's initial entries. Each update changes one of them.
_INITIAL_ENTRIES = [(bytes((number,)), b"x" * 20) for number in range(30)]

Message = tuple[MessageType, bytes]


class Flooding(Plumtree):
    """A dissemination strategy that pushes every update to all neighbours immediately."""

    def relay(self, neighbour: Neighbour, key: FragmentId, now: float) -> None:  # noqa: ARG002
        neighbour.due[key] = None


class RandomSubset(Plumtree):
    """A strategy that pushes each update to a fresh random sample of O(log peers) neighbours."""

    fan_out = 0
    draw = random.Random(1)

    def __init__(
        self,
        name: PeerName,
        replica: Replica,
        neighbours: dict[PeerName, Neighbour],
        announces_link: Callable[[PeerName, PeerName], bool],
    ) -> None:
        super().__init__(name, replica, neighbours, announces_link)
        self._chosen: tuple[FragmentId, int, frozenset[PeerName]] | None = None

    def handle_duplicate(self, neighbour: Neighbour, writer: PeerName, now: float) -> None:
        pass

    def relay(self, neighbour: Neighbour, key: FragmentId, now: float) -> None:
        fragment = self._replica.get(*key)
        assert fragment is not None
        update = (key, fragment.head.sequence)
        if self._chosen is None or self._chosen[:2] != update:
            names = sorted(self._neighbours)
            chosen = self.draw.sample(names, min(self.fan_out, len(names)))
            self._chosen = (*update, frozenset(chosen))
        neighbour.push.eager = neighbour.peer in self._chosen[2]
        super().relay(neighbour, key, now)


class Strategy(NamedTuple):
    """A dissemination strategy to benchmark. ``min_eager`` overrides `plumtree.MIN_EAGER`."""

    name: str
    kind: Callable[..., Plumtree]
    min_eager: int = 0


class UpdateCost(NamedTuple):
    """The per-peer cost of one update, acknowledgements included, and its propagation latency."""

    messages: float
    wire_bytes: float
    hops: int
    seconds: tuple[float, float, float]
    """Time until the update reached 50 %, 99 % and 100 % of the peers."""


class GossipSimulation:
    """A network of gossip state machines that runs in virtual time."""

    def __init__(self, peers: int, strategy: Strategy, seed: int) -> None:
        self.draw = random.Random(seed)
        self.now = 0.0
        self.messages = self.wire_bytes = 0
        self.names: list[PeerName] = []
        self.nodes: dict[PeerName, Gossip] = {}
        self._links: dict[PeerName, set[PeerName]] = {}
        self._queue: list[tuple[float, int, PeerName, PeerName, list[Message]]] = []
        self._serial = itertools.count()
        self._deadlines: dict[PeerName, float] = {}
        self._arrived: dict[tuple[PeerName, PeerName], float] = {}
        self.known: dict[PeerName, tuple[float, int]] = {}
        """Arrival time and hop count of the tracked update, for each peer that has received it."""
        self._tracked: tuple[PeerName, int] | None = None
        plumtree.MIN_EAGER = strategy.min_eager
        RandomSubset.fan_out = math.ceil(math.log2(peers)) + 1
        for number in range(peers):
            identity = Identity.of_seed(number.to_bytes(4, "big") * 8)
            with mock.patch.object(exchange, "Plumtree", strategy.kind):
                gossip = Gossip(
                    identity,
                    NETWORK,
                    incarnation=1,
                    first_sequence=0,
                    announces_link=lambda writer, peer: peer in self._links[writer],
                    is_alive=lambda _peer: True,
                )
            self.names.append(identity.name)
            self.nodes[identity.name] = gossip
            self._links[identity.name] = set()
        for one, other in self._generate_edges(peers):
            self._links[one].add(other)
            self._links[other].add(one)
            self.nodes[one].neighbour_up(other)
            self.nodes[other].neighbour_up(one)
        for name in self.names:
            self._drain(name)
        self.run_for(1.0)

    def _generate_edges(self, peers: int) -> Iterator[tuple[PeerName, PeerName]]:
        """Yield the edges of a random graph, built as a union of random Hamiltonian cycles."""
        seen: set[frozenset[PeerName]] = set()
        for _ in range(DEGREE // 2):
            ring = self.draw.sample(self.names, peers)
            for one, other in zip(ring, [*ring[1:], ring[0]], strict=True):
                if frozenset((one, other)) not in seen:
                    seen.add(frozenset((one, other)))
                    yield one, other

    def write(self, writer: PeerName) -> None:
        node = self.nodes[writer]
        own = node.replica.get(CHANNEL, writer)
        tree = own.tree if own is not None else MerkleTree.from_entries(_INITIAL_ENTRIES)
        tree = tree.updated([(bytes((self.draw.randrange(30),)), self.draw.randbytes(20))])
        self._publish(writer, node, tree)

    def _publish(self, writer: PeerName, node: Gossip, tree: MerkleTree) -> None:
        fragment = node.sign(CHANNEL, tree)
        self._tracked = (writer, fragment.head.sequence)
        self.known = {writer: (self.now, 0)}
        node.publish(CHANNEL, fragment)
        self._drain(writer)

    def fail_links(self, share: float) -> None:
        """Break a fraction of the links, dropping their in-flight messages for anti-entropy to
        repair."""
        pairs = [(a, b) for a in self.names for b in sorted(self._links[a]) if a < b]
        for a, b in self.draw.sample(pairs, int(len(pairs) * share)):
            self._links[a].discard(b)
            self._links[b].discard(a)
            self.nodes[a].neighbour_down(b)
            self.nodes[b].neighbour_down(a)

    def run_for(self, duration_s: float) -> None:
        end = self.now + duration_s
        while self._queue and self._queue[0][0] <= end:
            self.now, _, source, to, messages = heapq.heappop(self._queue)
            if messages:
                self._deliver(source, to, messages)
            elif self._deadlines.get(to) == self.now:
                del self._deadlines[to]
                self.nodes[to].handle_timer(self.now)
                self._drain(to)
        self.now = end

    def _deliver(self, source: PeerName, to: PeerName, messages: list[Message]) -> None:
        if source not in self._links[to]:
            return
        self.wire_bytes += HEADERS_BYTES  # The acknowledgement.
        for kind, body in messages:
            self.nodes[to].receive(source, kind, body, self.now)
        if self._tracked is not None and to not in self.known and source in self.known:
            writer, sequence = self._tracked
            stored = self.nodes[to].replica.get(CHANNEL, writer)
            if stored is not None and stored.head.sequence >= sequence:
                self.known[to] = (self.now, self.known[source][1] + 1)
        self._drain(to)

    def _drain(self, name: PeerName) -> None:
        node = self.nodes[name]
        written: dict[PeerName, list[Message]] = {}
        for to, kind, body in node.messages_to_send():
            written.setdefault(to, []).append((kind, body))
        while node.next_event() is not None:
            pass
        for to, messages in written.items():
            self.messages += len(messages)
            size = sum(RECORD_BYTES + 1 + len(body) for _, body in messages)
            self.wire_bytes += size + HEADERS_BYTES * math.ceil(size / 1448)
            at = self.now + self.draw.uniform(0.01, 0.03)
            at = max(at, self._arrived.get((name, to), 0.0))
            self._arrived[name, to] = at
            heapq.heappush(self._queue, (at, next(self._serial), name, to, messages))
        deadline = node.next_deadline()
        if deadline is not None and deadline < self._deadlines.get(name, math.inf):
            self._deadlines[name] = at = max(deadline, self.now)
            heapq.heappush(self._queue, (at, next(self._serial), name, name, []))

    def collect_cost(self) -> UpdateCost:
        """Return the tracked update's latency and the traffic since the last call, and reset the
        counters."""
        peers = len(self.names)
        start = self.known[self._tracked[0]][0] if self._tracked else 0.0
        times = sorted(at - start for at, _ in self.known.values())
        times += [math.inf] * (peers - len(times))
        quantiles = tuple(times[math.ceil(peers * share) - 1] for share in (0.5, 0.99, 1.0))
        hops = max(hops for _, hops in self.known.values())
        messages, wire_bytes = self.messages / peers, self.wire_bytes / peers
        self.messages = self.wire_bytes = 0
        return UpdateCost(messages, wire_bytes, hops, (quantiles[0], quantiles[1], quantiles[2]))


def measure(peers: int, strategy: Strategy, seed: int) -> None:
    simulation = GossipSimulation(peers, strategy, seed)
    writers = simulation.draw.sample(simulation.names, WRITERS)
    for writer in writers:
        simulation.write(writer)
        simulation.run_for(3.0)
    simulation.collect_cost()
    rows: list[UpdateCost] = []
    for writer in writers:
        simulation.write(writer)
        simulation.run_for(5.0)
        rows.append(simulation.collect_cost())
    print_row("one update at a time", strategy, peers, rows)
    for _ in range(10):
        for writer in writers:
            simulation.write(writer)
            simulation.run_for(0.02)
    simulation.run_for(5.0)
    last = simulation.collect_cost()
    print(
        f"{'':24}{'100 in 2 s, each':24}{last.messages / 100:8.2f}{last.wire_bytes / 100:9.0f}"
        f"{'':6}{last.seconds[0]:7.2f}{last.seconds[1]:7.2f}{last.seconds[2]:7.2f}"
    )
    simulation.fail_links(0.3)
    rows = []
    for writer in writers[:5]:
        simulation.write(writer)
        simulation.run_for(5.0)
        rows.append(simulation.collect_cost())
    print_row("30 % of links broken", strategy, peers, rows)


def print_row(scenario: str, strategy: Strategy, peers: int, rows: list[UpdateCost]) -> None:
    def worst(number: int) -> float:
        return max(row.seconds[number] for row in rows)

    count = len(rows)
    print(
        f"{peers:5} {strategy.name:18}{scenario:24}{sum(r.messages for r in rows) / count:8.2f}"
        f"{sum(r.wire_bytes for r in rows) / count:9.0f}{max(r.hops for r in rows):6}"
        f"{worst(0):7.2f}{worst(1):7.2f}{worst(2):7.2f}",
        flush=True,
    )


STRATEGIES = (
    Strategy("flooding", Flooding),
    Strategy("random subset", RandomSubset),
    Strategy("Plumtree", Plumtree, 0),
    Strategy("at least 3 eager", Plumtree, 3),
    Strategy("at least 4 eager", Plumtree, 4),
    Strategy("at least 6 eager", Plumtree, 6),
)

if __name__ == "__main__":
    print(
        f"{'peers':5} {'strategy':18}{'scenario':24}messages    bytes  hops    50 %   99 %  100 %"
    )
    for count in [int(text) for text in sys.argv[1:]] or [100, 300, 1000]:
        for each_strategy in STRATEGIES:
            measure(count, each_strategy, seed=1)
