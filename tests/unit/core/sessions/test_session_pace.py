"""Handshakes are initiated in bounded batches when many peers become reachable together."""

from itertools import pairwise

from meshnet.core.gossip.state.codec import pack_delta
from meshnet.core.gossip.state.fragments import sign_fragment
from meshnet.core.gossip.state.merkle import EMPTY, MerkleTree
from meshnet.core.sessions.manager import MAX_INITIATIONS_PER_TICK
from meshnet.core.topology.cost import HOP_COST
from meshnet.core.topology.records import MANY_CHANNELS, TOPOLOGY, Description, build_record_entries
from meshnet.ids import PeerName
from meshnet.wire.identity import Identity
from meshnet.wire.messages import MessageType
from support.samples import BOB, NETWORK_ID, identity
from support.scripted_peer import ScriptedPeer, create_engine

OTHERS = [identity(number) for number in range(100, 150)]


def send_record(guest: ScriptedPeer, writer: Identity, *links: PeerName) -> None:
    """Send the engine a record of ``writer`` that has no addresses and lists ``links``."""
    entries = build_record_entries(
        Description("", 1376, MANY_CHANNELS, 7, ()), dict.fromkeys(links, HOP_COST)
    )
    tree = MerkleTree.from_entries(entries.items())
    head = sign_fragment(writer, NETWORK_ID, TOPOLOGY, tree, incarnation=1, sequence=1)
    guest.send_message(MessageType.DELTA, pack_delta(TOPOLOGY, head, EMPTY))


class AllReachable(dict[PeerName, PeerName]):
    """A next-hop table in which every peer is reachable."""

    def __contains__(self, peer: object) -> bool:
        return True


def test_handshakes_per_tick_are_bounded() -> None:
    engine = create_engine(discovery=False, degree=len(OTHERS) + 1)
    guest = ScriptedPeer(engine).dial()
    for other in OTHERS:
        send_record(guest, other, BOB.name)
    send_record(guest, BOB, engine.name, *(other.name for other in OTHERS))
    engine.data_path.transmitter.next_hops = AllReachable()
    started = [engine.counters.handshakes_started]
    while (deadline := engine.next_deadline()) is not None and deadline <= guest.now + 1.6:
        engine.handle_timer(deadline)
        guest.drain()
        started.append(engine.counters.handshakes_started)
    assert started[-1] >= len(OTHERS), "every peer gets a handshake"
    steps = [after - before for before, after in pairwise(started)]
    assert max(steps) <= MAX_INITIATIONS_PER_TICK
