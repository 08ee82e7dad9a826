"""Property tests of routing under arbitrary link announcements.

The incrementally updated table matches a reference implementation, path costs are symmetric, and
forwarding is loop-free.
"""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
)

from meshnet.core.topology.routes import MAX_HOPS, LinkGraph, Route, RouteTable
from meshnet.ids import PeerName
from meshnet.testing.sim.convergence import compute_reference_routes

PEERS = [PeerName(bytes(15) + bytes((number,))) for number in range(9)]
LOCAL = PEERS[0]
# A small range of costs makes ties common.
COSTS = st.integers(1, 4)
LINKS = st.dictionaries(st.sampled_from(PEERS), COSTS, max_size=6)
MESHES = st.dictionaries(
    st.tuples(st.sampled_from(PEERS), st.sampled_from(PEERS)).filter(
        lambda ends: ends[0] < ends[1]
    ),
    st.tuples(COSTS, COSTS),
    max_size=24,
)
Announced = dict[PeerName, dict[PeerName, int]]


def build_announcements(mesh: dict[tuple[PeerName, PeerName], tuple[int, int]]) -> Announced:
    announced: Announced = {}
    for (one, other), (forward, reverse) in mesh.items():
        announced.setdefault(one, {})[other] = forward
        announced.setdefault(other, {})[one] = reverse
    return announced


def add_local_links(announced: Announced) -> Announced:
    """Add the reverse of each local link, which is valid whether or not its other end announces
    it."""
    ours = announced.get(LOCAL, {})
    seen = {peer: dict(costs) for peer, costs in announced.items()}
    for peer, cost in ours.items():
        seen.setdefault(peer, {}).setdefault(LOCAL, cost)
    return seen


class RouteMachine(RuleBasedStateMachine):
    """Changes announcements at any time and updates the table in batches of any size."""

    @initialize(max_hops=st.sampled_from((2, 3, MAX_HOPS)), source=st.sampled_from(PEERS[:2]))
    def start(self, max_hops: int, source: PeerName) -> None:
        self.max_hops = max_hops
        self.announced: Announced = {}
        self.graph = LinkGraph(LOCAL)
        self.source = source
        self.table = RouteTable(self.graph, source, max_hops)
        self.used = dict(self.table.routes)

    @rule(peer=st.sampled_from(PEERS), links=LINKS)
    def announce(self, peer: PeerName, links: dict[PeerName, int]) -> None:
        self.announced[peer] = links
        self.table.mark(self.graph.announce(peer, links))

    @rule(mesh=MESHES)
    def replace_all_announcements(
        self, mesh: dict[tuple[PeerName, PeerName], tuple[int, int]]
    ) -> None:
        announced = build_announcements(mesh)
        for peer in PEERS:
            self.announce(peer, announced.get(peer, {}))

    @rule(data=st.data())
    @precondition(lambda self: any(self.announced.values()))
    def change_one_link(self, data: Any) -> None:
        peer = data.draw(st.sampled_from(sorted(p for p, links in self.announced.items() if links)))
        links = dict(self.announced[peer])
        other = data.draw(st.sampled_from(sorted(links)))
        cost = data.draw(st.none() | COSTS)
        if cost is None:
            del links[other]
        else:
            links[other] = cost
        self.announce(peer, links)

    @rule(peer=st.sampled_from(PEERS))
    def die(self, peer: PeerName) -> None:
        self.announce(peer, {})

    @rule(limit=st.integers(1, 12))
    def run_one_batch(self, limit: int) -> None:
        was_behind = self.table.behind
        spent = self.table.work(limit)
        assert (spent > 0) == was_behind
        if self.table.behind:
            assert spent >= limit
            assert self.table.routes == self.used, "routes must not change mid-update"
        self._check_published_routes()

    @rule()
    def run_to_completion(self) -> None:
        while self.table.behind:
            self.table.work(5)
        self._check_published_routes()

    def _check_published_routes(self) -> None:
        if not self.table.behind:
            previous, self.used = self.used, dict(self.table.routes)
            different = {p for p in PEERS if previous.get(p) != self.used.get(p)}
            assert self.table.changed.keys() == different
            self.table.changed.clear()
            assert self.used == self._compute_reference()

    def _compute_reference(self) -> dict[PeerName, Route]:
        return compute_reference_routes(self.source, add_local_links(self.announced), self.max_hops)

    @invariant()
    def previous_routes_stay_in_use_during_an_update(self) -> None:
        if hasattr(self, "table"):
            assert self.table.routes == self.used


TestRouteMachine = pytest.mark.slow(RouteMachine.TestCase)
TestRouteMachine.settings = settings(max_examples=150, stateful_step_count=30, deadline=None)


def compute_tables(announced: Announced) -> dict[PeerName, dict[PeerName, Route]]:
    """Compute every peer's routes from the same announcements."""
    found = {}
    for peer in PEERS:
        graph = LinkGraph(peer)
        for writer, links in announced.items():
            graph.announce(writer, links)
        table = RouteTable(graph, peer)
        table.work(10**9)
        found[peer] = table.routes
    return found


@given(MESHES)
def test_path_cost_is_symmetric(
    mesh: dict[tuple[PeerName, PeerName], tuple[int, int]],
) -> None:
    found = compute_tables(build_announcements(mesh))
    for peer, routes in found.items():
        for other, route in routes.items():
            reverse = found[other][peer]
            assert (route.cost, route.hops) == (reverse.cost, reverse.hops)


@given(MESHES)
def test_each_hop_gets_closer_so_forwarding_is_loop_free(
    mesh: dict[tuple[PeerName, PeerName], tuple[int, int]],
) -> None:
    found = compute_tables(build_announcements(mesh))
    for peer, routes in found.items():
        for other, route in routes.items():
            cost, hops, at = route.cost, route.hops, route.via
            while at != other:
                rest = found[at][other]
                assert rest.cost < cost
                assert rest.hops < hops
                cost, hops, at = rest.cost, rest.hops, rest.via
            assert hops == 1
            assert at != peer


@given(st.dictionaries(st.sampled_from(PEERS), LINKS))
def test_routes_match_the_reference_for_any_announcements(announced: Announced) -> None:
    table = RouteTable(LinkGraph(LOCAL), LOCAL)
    graph = LinkGraph(LOCAL)
    for peer, links in announced.items():
        graph.announce(peer, links)
    table = RouteTable(graph, LOCAL)
    table.work(10**9)
    assert table.routes == compute_reference_routes(LOCAL, add_local_links(announced))
