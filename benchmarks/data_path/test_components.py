"""Microbenchmarks of individual data path and routing components."""

import itertools

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from meshnet.core.discovery.rings import Rings
from meshnet.core.switch.ethernet import DEFAULT_OVERLAY_MTU
from meshnet.core.switch.switch import Switch
from meshnet.core.topology.routes import LinkGraph, RouteTable
from meshnet.ids import PeerName
from meshnet.wire.ciphers import CipherId
from meshnet.wire.datagram import HEADER_BYTES, PartType, pack_part, parse_parts
from meshnet.wire.inplace_aead import create_slots
from meshnet.wire.replay import ReplayWindow
from support.samples import BOB, NETWORK_ID, ethernet, identity, mac, session_pair

COUNT = 1000
PEERS, RINGS = 300, 8


def test_switch(benchmark: BenchmarkFixture) -> None:
    """Measure 1,000 forwarding decisions for frames between known MAC addresses."""
    switch = Switch(DEFAULT_OVERLAY_MTU)
    frames = [ethernet(mac(number), mac(5000)) for number in range(COUNT)]
    for number in range(COUNT):
        switch.from_peer(ethernet(mac(5000), mac(number)), BOB.name, 0.0)

    def decide() -> bool:
        return all(switch.from_local(frame, 1.0) == BOB.name for frame in frames)

    assert benchmark(decide)


@pytest.mark.parametrize("batch", [1, 50])
def test_replay_window(benchmark: BenchmarkFixture, batch: int) -> None:
    """Measure accepting 1,000 consecutive counters, individually or in batches."""
    window, starts = ReplayWindow(), itertools.count(0, COUNT)

    def accept() -> bool:
        start = next(starts)
        if batch == 1:
            return all(map(window.accept, range(start, start + COUNT)))
        return all(window.accept_run(at, batch) for at in range(start, start + COUNT, batch))

    assert benchmark(accept)


@pytest.mark.parametrize("sessions", [1, 2])
def test_in_place_encryption(benchmark: BenchmarkFixture, sessions: int) -> None:
    """Measure encrypting two super-frames of 45 datagrams, with one session or two alternating."""
    datagram_bytes, count = 1416, 45
    slots = create_slots(bytearray(count * datagram_bytes), datagram_bytes)
    first, second = session_pair(CipherId.AEGIS_128L)
    senders = [first, second if sessions == 2 else first]
    plaintext_bytes = datagram_bytes - HEADER_BYTES - first.cipher.tag_bytes

    def seal() -> None:
        for sender in senders:
            slots.seal(sender.cipher, sender.send_key, plaintext_bytes, count, plaintext_bytes)

    benchmark(seal)


def test_pack_and_parse_parts(benchmark: BenchmarkFixture) -> None:
    """Measure packing 20 small frames into one datagram and parsing them again."""
    frames = [ethernet(mac(1), mac(2), bytes(46))] * 20

    def pack_and_parse() -> int:
        return len(parse_parts(b"".join(pack_part(PartType.FRAME, frame) for frame in frames)))

    assert benchmark(pack_and_parse) == len(frames)


def build_graph() -> tuple[LinkGraph, list[PeerName], Rings]:
    names = sorted(identity(number).name for number in range(PEERS))
    rings = Rings(NETWORK_ID, RINGS)
    for name in names:
        rings.add(name)
    graph = LinkGraph(names[0])
    for name in names:
        graph.announce(name, dict.fromkeys(rings.get_neighbours(name), 100))
    return graph, names, rings


def test_full_route_computation(benchmark: BenchmarkFixture) -> None:
    """Measure computing the routes among 300 peers of degree about 16 from scratch."""
    graph, names, _ = build_graph()

    def find() -> int:
        table = RouteTable(graph, names[0])
        table.work(10**9)
        return len(table.routes)

    assert benchmark(find) == PEERS - 1


def test_incremental_route_update(benchmark: BenchmarkFixture) -> None:
    """Measure updating the routes after one peer loses a link and regains it."""
    graph, names, rings = build_graph()
    table = RouteTable(graph, names[0])
    table.work(10**9)
    costs = dict.fromkeys(rings.get_neighbours(names[7]), 100)
    fewer = dict(list(costs.items())[1:])

    def change() -> int:
        for announced in (fewer, costs):
            table.mark(graph.announce(names[7], announced))
            table.work(10**9)
        return len(table.routes)

    assert benchmark(change) == PEERS - 1
