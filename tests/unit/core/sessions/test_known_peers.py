"""Lookup of reachable peers by name and by Noise static key."""

from meshnet.core.sessions.peer_table import KnownPeer, KnownPeers
from meshnet.core.topology.records import MANY_CHANNELS, Description, PeerRecord
from meshnet.ids import PeerName
from meshnet.wire.identity import Identity
from support.samples import ALICE, BOB, CAROL, endpoint, identity


def build_record(peer: Identity) -> PeerRecord:
    description = Description("", 1376, MANY_CHANNELS, 7, (endpoint(5),))
    return PeerRecord(peer.name, peer.public_key, description, {})


def build_known_peers(*identities: Identity) -> tuple[dict[PeerName, PeerRecord], KnownPeers]:
    records = {peer.name: build_record(peer) for peer in identities}
    known = KnownPeers(records)
    known.reachable = set(records)
    return records, known


def test_peer_is_found_by_name_and_by_key() -> None:
    _, known = build_known_peers(ALICE, BOB)
    bob = KnownPeer(BOB.name, BOB.static.public, 7, (endpoint(5),))
    assert known.find_by_name(BOB.name) == bob
    assert known.find_by_static(BOB.static.public) == bob
    assert known.find_by_name(CAROL.name) is None
    assert known.find_by_static(CAROL.static.public) is None


def test_lookup_follows_joins_and_departures() -> None:
    records, known = build_known_peers(ALICE)
    assert known.find_by_static(CAROL.static.public) is None
    records[CAROL.name] = build_record(CAROL)
    assert known.find_by_static(CAROL.static.public) is None, "it is not reachable yet"
    known.reachable = {CAROL.name}
    assert known.find_by_static(CAROL.static.public) is not None
    assert known.find_by_static(ALICE.static.public) is None
    del records[CAROL.name]
    assert known.find_by_static(CAROL.static.public) is None


def test_key_index_is_bounded_under_churn() -> None:
    records, known = build_known_peers(ALICE)
    for number in range(100, 200):
        peer = identity(number)
        records[peer.name] = build_record(peer)
        known.find_by_static(bytes(32))
        del records[peer.name]
    assert len(known._by_static) <= 5
