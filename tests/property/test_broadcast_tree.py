"""Property test of broadcast trees under arbitrary topology changes.

Once all peers know the same links, a broadcast reaches each reachable peer exactly once.
"""

from collections import Counter, deque

from hypothesis import given, settings
from hypothesis import strategies as st

from meshnet.core.topology.broadcast_tree import CONVERGENCE_S, BroadcastTrees
from meshnet.core.topology.routes import LinkGraph
from meshnet.ids import PeerName
from meshnet.testing.sim.convergence import compute_reference_routes

PEERS = [PeerName(bytes(15) + bytes((number,))) for number in range(8)]
COSTS = st.integers(1, 4)
# A link change: both ends, and the costs that they announce, or None to remove the link.
CHANGES = st.tuples(
    st.sampled_from(PEERS), st.sampled_from(PEERS), st.none() | st.tuples(COSTS, COSTS)
).filter(lambda change: change[0] != change[1])
BATCHES = st.lists(st.lists(CHANGES, min_size=1, max_size=16), min_size=1, max_size=4)


class Network:
    """All peers, each with its own link graph and broadcast trees."""

    def __init__(self) -> None:
        self.announced: dict[PeerName, dict[PeerName, int]] = {peer: {} for peer in PEERS}
        self.graphs = {peer: LinkGraph(peer) for peer in PEERS}
        self.now = 0.0
        self.views = {peer: BroadcastTrees(graph) for peer, graph in self.graphs.items()}

    def change(self, one: PeerName, other: PeerName, costs: tuple[int, int] | None) -> None:
        for at, (end, far_end) in enumerate(((one, other), (other, one))):
            links = dict(self.announced[end])
            links.pop(far_end, None)
            if costs is not None:
                links[far_end] = costs[at]
            self.announced[end] = links
            for peer in PEERS:
                self.views[peer].mark(self.graphs[peer].announce(end, links), self.now)

    def converge(self) -> None:
        for view in self.views.values():
            while view.behind:
                view.work(7, self.now)
        self.now += CONVERGENCE_S

    def broadcast(self, source: PeerName) -> Counter[PeerName]:
        """Simulate a broadcast and count how often each peer receives it."""
        received: Counter[PeerName] = Counter()
        queue = deque([source])
        while queue:
            peer = queue.popleft()
            for child in self.views[peer].children(source, self.now) or ():
                received[child] += 1
                assert received.total() < 100, "broadcast loop"
                queue.append(child)
        return received


@given(BATCHES)
@settings(deadline=None)
def test_a_broadcast_reaches_each_peer_once(
    batches: list[list[tuple[PeerName, PeerName, tuple[int, int] | None]]],
) -> None:
    mesh = Network()
    for changes in batches:
        for one, other, costs in changes:
            mesh.change(one, other, costs)
        for source in PEERS:
            # The first query creates the tables, which are then updated incrementally.
            mesh.broadcast(source)
        mesh.converge()
        for source in PEERS:
            reachable = compute_reference_routes(source, mesh.announced)
            assert mesh.broadcast(source) == dict.fromkeys(reachable, 1)
