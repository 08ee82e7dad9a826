"""Property tests of broadcast relaying in arbitrary graphs, with loss, duplication and reordering.

No peer delivers a frame twice, its own frame, or a frame that was never sent. Without loss, every
reachable peer delivers every frame.
"""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.core.datapath.broadcast import TreeBroadcaster
from meshnet.core.topology.records import Description, PeerRecord
from meshnet.ids import PeerName
from meshnet.wire.ciphers import CipherId
from meshnet.wire.datagram import PartType
from meshnet.wire.key_lifetime import KeyLifetime
from support.fake_data_path import FakeDataPath
from support.samples import BROADCAST, NETWORK_ID, ethernet, identity, mac, rng

IDENTITIES = [identity(number) for number in range(50, 56)]
RECORDS = {
    who.name: PeerRecord(who.name, who.public_key, Description("", 1376, 0, 1, ()), {})
    for who in IDENTITIES
}
EDGES = st.sets(st.tuples(st.integers(0, 5), st.integers(0, 5)), min_size=3)
# (action, selector). Actions: send, deliver a part, deliver and keep a duplicate, advance time.
STEPS = st.lists(st.tuples(st.sampled_from("sdkt"), st.integers(0, 2**16)), max_size=150)


class Mesh:
    """Six broadcasters whose in-flight parts can be delivered in any order."""

    def __init__(self, edges: set[tuple[int, int]]) -> None:
        self.now = 0.0
        self.sent_count = 0
        self.in_flight: list[tuple[int, int, PartType, bytes]] = []
        self.data_paths = [FakeDataPath(*self._neighbours(number, edges)) for number in range(6)]
        self.peers = [
            TreeBroadcaster(
                who,
                NETWORK_ID,
                1,
                CipherId.CHACHA20_POLY1305,
                records=RECORDS,
                sessions=data_path,
                transmitter=data_path,
                forwarder=data_path,
                rng=rng(who.name),
                key_life=KeyLifetime(rekey_after_s=3.0),
            )
            for who, data_path in zip(IDENTITIES, self.data_paths, strict=True)
        ]
        self.numbers = {who.name: number for number, who in enumerate(IDENTITIES)}

    @staticmethod
    def _neighbours(number: int, edges: set[tuple[int, int]]) -> list[PeerName]:
        directed_edges = sorted({*edges, *((b, a) for a, b in edges)})
        return [IDENTITIES[b].name for a, b in directed_edges if a == number != b]

    def collect(self) -> None:
        for number, data_path in enumerate(self.data_paths):
            self.in_flight += [
                (number, self.numbers[to], kind, body) for to, kind, body in data_path.sent
            ]
            data_path.sent.clear()

    def broadcast(self, number: int) -> bytes:
        self.sent_count += 1
        frame = ethernet(BROADCAST, mac(number + 1), self.sent_count.to_bytes(4, "big"))
        self.peers[number].send([frame], self.now)
        self.collect()
        return frame

    def deliver(self, at: int, *, duplicate: bool = False) -> None:
        if not self.in_flight:
            return
        at %= len(self.in_flight)
        source, to, kind, body = self.in_flight[at] if duplicate else self.in_flight.pop(at)
        self.peers[to].receive(kind, body, IDENTITIES[source].name, self.now)
        self.collect()

    def wait(self) -> None:
        self.now += 0.5
        for peer in self.peers:
            peer.handle_timer(self.now)
        self.collect()

    def count_delivered(self, number: int) -> Counter[bytes]:
        return Counter(frame for _, frame in self.data_paths[number].delivered)


@given(EDGES, STEPS)
def test_no_frame_is_delivered_twice_despite_loss_and_reordering(
    edges: set[tuple[int, int]], steps: list[tuple[str, int]]
) -> None:
    mesh = Mesh(edges)
    senders: dict[bytes, int] = {}
    for action, selector in steps:
        if action == "s":
            senders[mesh.broadcast(selector % 6)] = selector % 6
        elif action == "t":
            mesh.wait()
        else:
            mesh.deliver(selector, duplicate=action == "k")
    for number in range(6):
        delivered = mesh.count_delivered(number)
        assert set(delivered.values()) <= {1}
        assert all(senders[frame] != number for frame in delivered)
        origins = [(source, senders[frame]) for source, frame in mesh.data_paths[number].delivered]
        assert all(mesh.numbers[source] == sender for source, sender in origins)


@pytest.mark.slow
@given(EDGES, st.lists(st.integers(0, 5), min_size=1, max_size=8), st.integers(0, 2**16))
def test_without_loss_every_reachable_peer_gets_every_frame(
    edges: set[tuple[int, int]], senders: list[int], order: int
) -> None:
    mesh = Mesh(edges)
    sent = [(sender, mesh.broadcast(sender)) for sender in senders]
    lcg_state = order
    while mesh.in_flight:
        lcg_state = lcg_state * 1103515245 + 12345 & 0x7FFFFFFF
        mesh.deliver(lcg_state >> 8)
    for number in range(6):
        reachable, frontier = {number}, [number]
        for one in frontier:
            near = {mesh.numbers[name] for name in mesh.data_paths[one].neighbours} - reachable
            reachable |= near
            frontier += sorted(near)
        expected = [frame for sender, frame in sent if sender in reachable and sender != number]
        assert mesh.count_delivered(number) == Counter(expected)
