"""Tests of `BroadcastTrees`: lazy computation, convergence and expiry."""

from meshnet.core.topology.broadcast_tree import CONVERGENCE_S, BroadcastTrees
from meshnet.core.topology.routes import LinkGraph
from meshnet.ids import PeerName

US, A, B, C, D = (PeerName(bytes(15) + bytes((number,))) for number in range(5))
NOW = 100.0
LINKS = {
    US: {A: 5, B: 5},
    A: {US: 5, B: 5, C: 5},
    B: {US: 5, A: 5},
    C: {A: 5},
}


def build_trees(graph: LinkGraph) -> BroadcastTrees:
    for peer, links in LINKS.items():
        graph.announce(peer, links)
    return BroadcastTrees(graph)


def test_tables_are_not_built_before_the_first_query() -> None:
    graph = LinkGraph(US)
    trees = build_trees(graph)
    trees.mark(graph.announce(D, {A: 5}), NOW)
    assert trees.work(1000, NOW) == 0
    assert trees.children(US, NOW) is None
    assert trees.behind
    assert trees.work(1000, NOW) > 0
    assert trees.children(US, NOW) == (A, B)
    assert trees.children(A, NOW) == trees.children(C, NOW) == ()


def test_children_of_an_unknown_source_are_unknown() -> None:
    trees = build_trees(LinkGraph(US))
    trees.children(US, NOW)
    trees.work(1000, NOW)
    assert trees.children(D, NOW) is None


def test_previous_tree_is_used_during_an_update() -> None:
    graph = LinkGraph(US)
    trees = build_trees(graph)
    trees.children(US, NOW)
    trees.work(1000, NOW)
    trees.mark(graph.announce(A, {US: 5, B: 5, C: 5, D: 5}), NOW)
    trees.mark(graph.announce(D, {A: 5}), NOW)
    assert trees.behind
    assert trees.children(US, NOW) == (A, B)


def test_children_are_unknown_until_a_new_neighbours_table_is_built() -> None:
    graph = LinkGraph(US)
    trees = build_trees(graph)
    trees.children(US, NOW)
    trees.work(1000, NOW)
    trees.mark(graph.announce(US, {**LINKS[US], D: 5}), NOW)
    assert trees.children(US, NOW) is None
    while trees.behind:
        trees.work(3, NOW)
    assert trees.children(US, NOW) == (A, B, D)
    assert trees.children(C, NOW) == (D,)
    trees.mark(graph.announce(US, LINKS[US]), NOW)
    trees.work(1000, NOW)
    assert trees.children(US, NOW) == (A, B, D), "D's new parent may not have converged yet"
    assert trees.children(US, NOW + CONVERGENCE_S) == (A, B)


def test_unrelated_link_change_does_not_affect_the_children() -> None:
    """In a large mesh, some link is always coming up or going down."""
    graph = LinkGraph(US)
    trees = build_trees(graph)
    trees.children(US, NOW)
    trees.work(1000, NOW)
    assert trees.children(B, NOW) == (), "A receives directly from B"
    for links in ({A: 5, D: 5}, {A: 5}):
        trees.mark([*graph.announce(C, links), *graph.announce(D, {C: 5})], NOW)
        trees.work(1000, NOW)
        assert trees.children(US, NOW) == (A, B)
        assert trees.children(B, NOW) == ()


def test_rerouted_neighbour_gets_broadcasts_from_both_parents_temporarily() -> None:
    graph = LinkGraph(US)
    trees = build_trees(graph)
    trees.children(US, NOW)
    trees.work(1000, NOW)
    assert trees.children(B, NOW) == ()
    trees.mark(graph.announce(B, {US: 5}), NOW)
    trees.work(1000, NOW)
    assert trees.children(B, NOW + 60) == (A,)
    trees.mark(graph.announce(B, LINKS[B]), NOW)
    trees.work(1000, NOW + 60)
    assert trees.children(B, NOW + 60) == (A,), "B may not know yet that it is A's parent again"
    assert trees.children(B, NOW + 60 + CONVERGENCE_S) == ()


def test_idle_tables_are_dropped() -> None:
    trees = build_trees(LinkGraph(US))
    trees.children(US, NOW)
    trees.work(1000, NOW)
    trees.drop_if_idle(NOW)
    assert trees.children(US, NOW) == (A, B), "the tables were queried since the last check"
    trees.drop_if_idle(NOW)
    trees.drop_if_idle(NOW)
    assert trees.children(US, NOW) is None
