"""A network of bare `Gossip` instances, connected by queues that the test steps manually."""

from collections import deque
from collections.abc import Callable
from functools import partial

from meshnet.core.gossip.state.events import Changed, GossipEvent, Malformed, Removed
from meshnet.core.gossip.state.fragments import Fragment
from meshnet.core.gossip.state.merkle import EMPTY, MerkleTree
from meshnet.core.gossip.sync.exchange import Gossip
from meshnet.ids import ChannelId, PeerName
from meshnet.wire.cursor import MalformedError
from meshnet.wire.identity import Identity
from meshnet.wire.messages import MessageType
from support.samples import NETWORK_ID

CHANNELS = [ChannelId("one", "opaque"), ChannelId("two", "opaque")]
IDENTITIES = [Identity.of_seed(bytes((7, number)) * 16) for number in range(30)]


class GossipNetwork:
    """Gossip peers connected by FIFO queues. Queued messages are lost when their link breaks."""

    def __init__(
        self,
        peers: int,
        announces_link: Callable[[PeerName, PeerName], bool] | None = None,
    ) -> None:
        self.nodes = {
            who.name: Gossip(
                who,
                NETWORK_ID,
                incarnation=1,
                first_sequence=0,
                announces_link=announces_link or self.has_link,
                is_alive=partial(self.is_reachable, who.name),
            )
            for who in IDENTITIES[:peers]
        }
        self.queues: dict[tuple[PeerName, PeerName], deque[tuple[MessageType, bytes]]] = {}
        self.seen: dict[PeerName, dict[tuple[ChannelId, PeerName], dict[bytes, bytes]]] = {
            name: {} for name in self.nodes
        }
        self.events: dict[PeerName, list[GossipEvent]] = {name: [] for name in self.nodes}
        self.sent: list[tuple[PeerName, PeerName, MessageType, bytes]] = []
        self.now = 0.0

    @property
    def sent_bytes(self) -> int:
        return sum(len(body) + 1 for *_, body in self.sent)

    def has_link(self, writer: PeerName, peer: PeerName) -> bool:
        return (writer, peer) in self.queues

    def is_reachable(self, who: PeerName, peer: PeerName) -> bool:
        """Return True if a path of links leads from ``who`` to ``peer``."""
        reached, frontier = {who}, [who]
        while frontier:
            one = frontier.pop()
            others = [b for a, b in self.queues if a == one and b not in reached]
            reached.update(others)
            frontier += others
        return peer in reached

    def link(self, a: PeerName, b: PeerName) -> None:
        if a != b and (a, b) not in self.queues:
            for one, other in ((a, b), (b, a)):
                self.queues[one, other] = deque()
                self.nodes[one].neighbour_up(other)
            for node in self.nodes.values():
                node.revive()

    def unlink(self, a: PeerName, b: PeerName) -> None:
        if (a, b) in self.queues:
            for one, other in ((a, b), (b, a)):
                del self.queues[one, other]
                self.nodes[one].neighbour_down(other)

    def publish(self, who: PeerName, tree: MerkleTree, channel: ChannelId = CHANNELS[0]) -> None:
        node = self.nodes[who]
        node.publish(channel, node.sign(channel, tree))
        self.drain_events(who)

    def write(self, who: PeerName, channel: ChannelId, key: bytes, value: bytes | None) -> None:
        mine = self.nodes[who].replica.get(channel, who)
        tree = (mine.tree if mine is not None else EMPTY).updated([(key, value)])
        self.publish(who, tree, channel)

    def remove(self, who: PeerName, channel: ChannelId, writer: PeerName) -> None:
        self.nodes[who].replica.remove(channel, writer)
        self.seen[who].pop((channel, writer), None)

    def get_fragment(
        self, who: PeerName, writer: PeerName, channel: ChannelId = CHANNELS[0]
    ) -> Fragment | None:
        return self.nodes[who].replica.get(channel, writer)

    def collect(self, who: PeerName) -> None:
        for to, kind, body in self.nodes[who].messages_to_send():
            self.queues[who, to].append((kind, body))
            self.sent.append((who, to, kind, body))
        self.drain_events(who)

    def deliver(self, a: PeerName, b: PeerName) -> bool:
        queue = self.queues.get((a, b))
        if not queue:
            return False
        self.nodes[b].receive(a, *queue.popleft(), self.now)
        self.drain_events(b)
        return True

    def drain_events(self, who: PeerName) -> None:
        """Drain a peer's events and assert that they are consistent with its earlier events."""
        while (event := self.nodes[who].next_event()) is not None:
            self.events[who].append(event)
            if isinstance(event, Malformed):
                # Raise the same error as synchronous parsing would.
                raise MalformedError(event.text)
            if isinstance(event, Changed):
                seen = self.seen[who].setdefault((event.channel, event.writer), {})
                for key, before, now in event.now.changes_since(event.before):
                    assert seen.get(key) == before
                    if now is None:
                        del seen[key]
                    else:
                        seen[key] = now
            elif isinstance(event, Removed):
                seen = self.seen[who].pop((event.channel, event.writer))
                assert seen == dict(event.before)

    def step(self) -> bool:
        """Queue every peer's output and deliver one message per queue; return False if idle."""
        for who in self.nodes:
            self.collect(who)
        delivered = [self.deliver(a, b) for a, b in list(self.queues)]
        return any(delivered) or any(node.has_more_to_send for node in self.nodes.values())

    def advance_time(self) -> bool:
        """Advance time to the next deadline and run the timers; return False if none is set."""
        deadlines = [at for n in self.nodes.values() if (at := n.next_deadline()) is not None]
        if not deadlines:
            return False
        self.now = max(self.now, min(deadlines))
        for who, node in self.nodes.items():
            node.handle_timer(self.now)
            self.drain_events(who)
        return True

    def run(self) -> None:
        """Run until no messages or timers remain."""
        for _ in range(10_000):
            if not self.step() and not self.advance_time():
                return
        raise AssertionError("gossip did not become quiescent")

    def converge(self) -> None:
        """Make all links writable, start anti-entropy on each, and run until quiescent."""
        for node in self.nodes.values():
            for peer in self.nodes:
                node.set_writable(peer, True)
        self.send_digests()
        self.run()

    def send_digests(self) -> None:
        for a, b in list(self.queues):
            self.nodes[a].send_digest(b)
