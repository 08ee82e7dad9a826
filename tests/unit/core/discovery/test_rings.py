"""Ring links are few and symmetric, and keep a mesh connected."""

import hashlib
import random
from collections.abc import Mapping, Set

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.core.discovery.rings import Rings, count_rings
from meshnet.ids import PeerName
from support.samples import NETWORK_ID

Graph = Mapping[PeerName, Set[PeerName]]


def make_name(number: int) -> PeerName:
    return PeerName(hashlib.blake2b(number.to_bytes(4, "big"), digest_size=16).digest())


def build_rings(peers: list[PeerName], count: int = 3) -> Rings:
    rings = Rings(NETWORK_ID, count)
    for peer in peers:
        rings.add(peer)
    return rings


def graph(rings: Rings, peers: list[PeerName]) -> dict[PeerName, frozenset[PeerName]]:
    return {peer: rings.get_neighbours(peer) for peer in peers}


def distances(links: Graph, start: PeerName) -> dict[PeerName, int]:
    """Return the hop count from ``start`` to each peer that is reachable within ``links``."""
    found, frontier = {start: 0}, [start]
    for peer in frontier:
        for other in links[peer]:
            if other in links and other not in found:
                found[other] = found[peer] + 1
                frontier.append(other)
    return found


@given(
    st.lists(st.tuples(st.booleans(), st.integers(0, 30)), max_size=60),
    st.integers(1, 5),
    st.randoms(use_true_random=False),
)
def test_links_depend_only_on_membership(
    changes: list[tuple[bool, int]], count: int, draw: random.Random
) -> None:
    rings, members = Rings(NETWORK_ID, count), set()
    for joins, number in changes:
        if joins:
            rings.add(make_name(number))
            members.add(make_name(number))
        else:
            rings.discard(make_name(number))
            members.discard(make_name(number))
    peers = sorted(members)
    draw.shuffle(peers)
    links = graph(build_rings(peers, count), peers)
    assert links == graph(rings, peers)
    assert len(rings) == len(members)
    for peer, neighbours in links.items():
        assert peer in rings
        assert peer not in neighbours
        assert min(len(peers) - 1, 1) <= len(neighbours) <= 2 * count
        assert all(peer in links[other] for other in neighbours), "links are symmetric"
        assert len(distances(links, peer)) == len(peers), "connected"


def test_join_or_leave_changes_few_links() -> None:
    peers, count = [make_name(number) for number in range(200)], 4
    rings = build_rings(peers, count)
    before = graph(rings, peers)
    rings.add(make_name(1000))
    after = graph(rings, peers)
    changed = {peer for peer in peers if before[peer] != after[peer]}
    assert changed == rings.get_neighbours(make_name(1000))
    rings.discard(make_name(1000))
    assert graph(rings, peers) == before


def test_each_network_and_each_ring_has_its_own_order() -> None:
    peers = [make_name(number) for number in range(50)]
    others = Rings(b"another!", 3)
    for peer in peers:
        others.add(peer)
    assert graph(others, peers) != graph(build_rings(peers), peers)
    one, two = (build_rings(peers, count) for count in (1, 2))
    for peer in peers:
        assert one.get_neighbours(peer) < two.get_neighbours(peer), "a second ring only adds links"


def test_ring_position_matches_the_specification() -> None:
    peers = [make_name(number) for number in range(20)]

    def position(peer: PeerName) -> bytes:
        data = (0).to_bytes(2, "big") + NETWORK_ID + peer
        return hashlib.blake2b(data, digest_size=8, person=b"meshnet ring").digest()

    ordered = sorted(peers, key=position)
    assert build_rings(peers, 1).get_neighbours(ordered[0]) == {ordered[1], ordered[-1]}


@pytest.mark.parametrize(("degree", "rings"), [(1, 1), (3, 1), (4, 2), (8, 2), (12, 3), (32, 8)])
def test_rings_use_half_the_degree_and_number_at_least_two_if_possible(
    degree: int, rings: int
) -> None:
    assert count_rings(degree) == rings
    assert degree < 8 or 2 * count_rings(degree) <= degree / 2


def test_thousand_peers_have_small_diameter_and_survive_losing_half() -> None:
    peers = [make_name(number) for number in range(1000)]
    rings = build_rings(peers, count_rings(32))
    links = graph(rings, peers)
    assert sum(map(len, links.values())) / len(peers) <= 16
    assert max(max(distances(links, peer).values()) for peer in peers[:20]) <= 5
    draw = random.Random(1)
    for _ in range(10):
        alive = set(draw.sample(peers, 500))
        left = {peer: links[peer] & alive for peer in alive}
        linked = [peer for peer in alive if left[peer]]
        assert len(distances(left, linked[0])) == len(linked)
