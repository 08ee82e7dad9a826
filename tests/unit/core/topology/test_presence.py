"""Tests of `find_present_peers`, including a comparison with a naive model."""

from hypothesis import given
from hypothesis import strategies as st

from meshnet.core.topology.routes import find_present_peers
from meshnet.ids import PeerName

US, A, B, C, D = (PeerName(bytes(15) + bytes((number,))) for number in range(5))
PEERS = [US, A, B, C, D]
VIEWS = st.dictionaries(st.sampled_from(PEERS), st.sets(st.sampled_from(PEERS[1:])))


def test_peer_announced_by_a_reachable_peer_is_present_without_a_record() -> None:
    assert find_present_peers(US, [A], {A: {US, B}}) == {US, A, B}


def test_announcements_of_unreachable_peers_are_ignored() -> None:
    # B is present but does not announce A, so its record may be stale.
    assert find_present_peers(US, [A], {A: {US, B}, B: {C}}) == {US, A, B}
    assert find_present_peers(US, [A], {A: {US, B}, B: {A, C}}) == {US, A, B, C}
    assert find_present_peers(US, [], {A: {US, B}, US: {A}}) == {US}


@given(VIEWS, st.sets(st.sampled_from(PEERS[1:])))
def test_presence_matches_the_naive_model(
    announced: dict[PeerName, set[PeerName]], linked: set[PeerName]
) -> None:
    reached = {US} | linked
    for _ in PEERS:
        reached |= {
            peer
            for peer in PEERS
            for other in reached - {US}
            if peer in announced.get(other, ()) and other in announced.get(peer, ())
        }
    named = {peer for other in reached - {US} for peer in announced.get(other, ())}
    assert find_present_peers(US, linked, announced) == {US} | linked | named
