"""Example-based tests of `RouteTable`. `tests/property/test_routes_model.py` has the properties."""

import itertools
from collections.abc import Mapping

from meshnet.core.discovery.rings import Rings
from meshnet.core.topology.routes import MAX_HOPS, LinkGraph, Route, RouteTable
from meshnet.ids import PeerName
from meshnet.testing.sim.convergence import compute_reference_routes

US, A, B, C, D = PEERS = [PeerName(bytes(15) + bytes((number,))) for number in range(5)]
NO_LIMIT = 10**9


def symmetric(*links: tuple[PeerName, PeerName, int]) -> dict[PeerName, dict[PeerName, int]]:
    """Return the announcements for links on which both ends agree."""
    announced: dict[PeerName, dict[PeerName, int]] = {}
    for one, other, cost in links:
        announced.setdefault(one, {})[other] = cost
        announced.setdefault(other, {})[one] = cost
    return announced


def build_graph(announced: Mapping[PeerName, Mapping[PeerName, int]]) -> LinkGraph:
    graph = LinkGraph(US)
    for peer, costs in announced.items():
        graph.announce(peer, costs)
    return graph


def compute_routes(announced: Mapping[PeerName, Mapping[PeerName, int]]) -> dict[PeerName, Route]:
    table = RouteTable(build_graph(announced), US)
    table.work(NO_LIMIT)
    assert not table.behind
    return table.routes


def test_remote_link_is_valid_only_if_both_ends_announce_it() -> None:
    known = symmetric((US, A, 5), (A, B, 5))
    assert compute_routes(known) == {A: Route(5, 1, A), B: Route(10, 2, A)}
    del known[B][A]
    assert compute_routes(known) == {A: Route(5, 1, A)}


def test_local_announcement_alone_decides_local_links() -> None:
    assert compute_routes({US: {A: 5}}) == {A: Route(5, 1, A)}
    assert compute_routes({A: {US: 5}}) == {}


def test_link_has_the_higher_of_its_two_costs() -> None:
    assert compute_routes({US: {A: 5}, A: {US: 7}})[A].cost == 7
    assert compute_routes({US: {A: 9}, A: {US: 7}})[A].cost == 9


def test_routes_are_ranked_by_cost_then_hops_then_name() -> None:
    assert compute_routes(symmetric((US, C, 30), (US, A, 10), (A, C, 10)))[C] == Route(20, 2, A)
    assert compute_routes(symmetric((US, C, 20), (US, A, 10), (A, C, 10)))[C] == Route(20, 1, C)
    square = symmetric((US, B, 10), (US, A, 10), (B, C, 10), (A, C, 10))
    assert compute_routes(square)[C] == Route(20, 2, A)


def test_self_loop_is_ignored() -> None:
    assert compute_routes({US: {US: 1, A: 5}, A: {A: 1, US: 5}}) == {A: Route(5, 1, A)}


def test_peers_beyond_the_hop_limit_are_unreachable() -> None:
    chain = [PeerName(number.to_bytes(16, "big")) for number in range(MAX_HOPS + 3)]
    links = symmetric(*((one, other, 1) for one, other in itertools.pairwise(chain)))
    assert max(route.hops for route in compute_routes(links).values()) == MAX_HOPS


def test_neighbour_is_reachable_when_the_cheaper_path_exceeds_the_hop_limit() -> None:
    ring = [PeerName(number.to_bytes(16, "big")) for number in range(MAX_HOPS + 4)]
    links = symmetric(
        *((one, other, 1) for one, other in itertools.pairwise(ring)), (US, ring[-1], 1000)
    )
    assert compute_routes(links)[ring[-1]] == Route(1000, 1, ring[-1])
    assert compute_routes(links).keys() == set(ring[1:])


def test_reference_router_finds_the_shortest_paths() -> None:
    announced = symmetric((US, A, 5), (A, B, 5), (US, B, 11), (C, D, 1))
    assert compute_reference_routes(US, announced) == {A: Route(5, 1, A), B: Route(10, 2, A)}


def test_previous_routes_are_used_until_the_update_completes() -> None:
    graph = build_graph(symmetric((US, A, 5), (A, B, 5), (B, C, 5)))
    table = RouteTable(graph, US)
    table.work(NO_LIMIT)
    former = dict(table.routes)
    table.changed.clear()
    table.mark(graph.announce(US, {}))
    steps = 0
    while table.behind:
        assert table.routes == former
        assert not table.changed
        table.work(1)
        steps += 1
    assert steps >= 3
    assert table.routes == {}
    assert table.changed.keys() == {A, B, C}
    assert table.work(1) == 0


def test_cost_of_an_update_is_proportional_to_its_effect() -> None:
    # A star of 2,000 peers, which a change at one leaf does not affect.
    hub, *leaves = [PeerName(number.to_bytes(16, "big")) for number in range(1, 2000)]
    far = leaves[-1]
    graph = build_graph(symmetric((US, hub, 1), *((hub, leaf, 1) for leaf in leaves)))
    table = RouteTable(graph, US)
    assert table.work(NO_LIMIT) > 2000
    end = PeerName(b"\xff" * 16)
    marks = [*graph.announce(far, {hub: 1, end: 1}), *graph.announce(end, {far: 1})]
    table.mark(marks)
    assert table.work(NO_LIMIT) < 20
    assert table.routes[end] == Route(3, 3, hub)


def test_losing_most_of_the_mesh_costs_little_more_than_a_rebuild() -> None:
    """Failed peers leave records with their links, so a mass failure leaves a connected graph."""
    rings = Rings(bytes(8), 8)
    names = [PeerName(number.to_bytes(2, "big") * 8) for number in range(1, 301)]
    for name in names:
        rings.add(name)
    announced = {name: dict.fromkeys(sorted(rings.get_neighbours(name)), 400) for name in names}
    for name in names[:8]:
        announced[name][US] = 400
    announced[US] = dict.fromkeys(names[:8], 400)
    graph = build_graph(announced)
    table = RouteTable(graph, US)

    def finish() -> int:
        processed = 0
        while table.behind:
            processed += table.work(500)
        return processed

    rebuild_cost = finish()
    for left in (1, 0):
        announced[US] = dict.fromkeys(names[:left], 400)
        table.mark(graph.announce(US, announced[US]))
        assert finish() <= 2 * rebuild_cost
        assert table.routes == compute_reference_routes(US, announced)


def test_clique_at_the_hop_limit_visits_each_link_a_bounded_number_of_times() -> None:
    """Members can announce a clique in which each peer costs slightly more to reach."""
    chain = [PeerName(number.to_bytes(16, "big")) for number in range(MAX_HOPS)]
    clique = [PeerName(number.to_bytes(16, "big")) for number in range(1000, 1100)]
    links = [(one, other, 1) for one, other in itertools.pairwise(chain)]
    links += [(chain[-1], peer, 2 * number + 3) for number, peer in enumerate(clique)]
    links += [(one, other, 1) for one, other in itertools.combinations(clique, 2)]
    table = RouteTable(build_graph(symmetric(*links)), US)
    assert table.work(NO_LIMIT) < 8 * len(links)
    assert table.routes == compute_reference_routes(US, symmetric(*links))


def test_repeatedly_changed_peer_is_processed_once() -> None:
    hub, *leaves = [PeerName(number.to_bytes(16, "big")) for number in range(1, 1000)]
    graph = build_graph(symmetric((US, hub, 1), *((hub, leaf, 1) for leaf in leaves)))
    table = RouteTable(graph, US)
    table.work(NO_LIMIT)
    for cost in range(2, 100):
        for leaf in leaves[:10]:
            table.mark(graph.announce(leaf, {hub: cost}))
    assert table.work(NO_LIMIT) < 2 * len(leaves)


def test_processing_only_the_source_counts_as_work() -> None:
    table = RouteTable(build_graph({}), US)
    table.mark([US])
    assert table.behind
    assert table.work(NO_LIMIT) > 0
    assert not table.behind
