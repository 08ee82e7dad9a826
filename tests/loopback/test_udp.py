"""`UdpSocket` preserves the boundaries and sources of datagrams with every combination of
offloads."""

import asyncio
import random
import select
import socket
import time
from collections.abc import Iterator

import pytest

from meshnet.aio import clock
from meshnet.aio.driver.driver import _MAX_BURSTS
from meshnet.aio.net.sockets import listen_udp
from meshnet.aio.net.udp import UdpSocket
from meshnet.errors import DropReason
from meshnet.ids import Endpoint
from meshnet.ports import Offload
from meshnet.wire.datagram import DatagramType
from meshnet.wire.offload.rx_buffer import Burst
from support.local_mesh import local_mesh
from support.prerequisites import require_ipv6_loopback

SIZES = (1, 117, 201, 402, 960, 1200, 1472, 8000)


@pytest.fixture(params=[(), (Offload.GSO,), (Offload.GRO,), tuple(Offload)], ids=str)
def sockets(request: pytest.FixtureRequest) -> Iterator[list[UdpSocket]]:
    udp_sockets = []
    for _ in range(3):
        bound = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        bound.bind(("127.0.0.1", 0))
        udp_sockets.append(UdpSocket(bound))
        udp_sockets[-1].use_offloads(request.param)
    yield udp_sockets
    for each in udp_sockets:
        each.close()


def get_endpoint(udp: UdpSocket) -> Endpoint:
    return Endpoint(*udp._socket.getsockname())


def receive_datagrams(udp: UdpSocket, count: int) -> list[tuple[bytes, Endpoint]]:
    found: list[tuple[bytes, Endpoint]] = []
    deadline = time.monotonic() + 5.0
    while len(found) < count and time.monotonic() < deadline:
        if (read := udp.receive()) is not None:
            found += Burst(*read).datagrams()
    return found


def test_bursts_of_mixed_sizes_are_received_unchanged(sockets: list[UdpSocket]) -> None:
    *senders, receiver = sockets
    rng, to = random.Random(5), get_endpoint(receiver)
    for _ in range(200):
        sent: list[tuple[bytes, Endpoint]] = []
        for _ in range(rng.randint(1, 8)):
            sender = rng.choice(senders)
            sizes = [rng.choice(SIZES)] * rng.randint(1, 4) + rng.choices(SIZES, k=2)
            burst = [(rng.randbytes(size), to) for size in sizes]
            assert sender.send(burst) == 0
            sent += [(datagram, get_endpoint(sender)) for datagram, _ in burst]
        assert receive_datagrams(receiver, len(sent)) == sent


def test_plaintext_never_follows_ciphertext_in_one_batch(sockets, monkeypatch):
    """nftables sees only the first datagram of a GSO batch."""
    sender, _, receiver = sockets
    batches, to = [], get_endpoint(receiver)
    monkeypatch.setattr(sender, "_send_segments", lambda batch, *_: batches.append(batch) or 0)
    sealed, clear = (bytes([kind]) * 100 for kind in (DatagramType.DATA, DatagramType.CLEAR_DATA))
    sender.send([(each, to) for each in (sealed, sealed, clear, clear)])
    assert batches == [[sealed, sealed], [clear, clear]]


def test_arrival_time_excludes_the_wait_in_the_socket(sockets: list[UdpSocket]) -> None:
    sender, _, receiver = sockets
    assert receiver.queue.get_arrival_time(5.0) == 5.0, "nothing has arrived yet"
    # The kernel enables timestamps asynchronously, and a preemption can skew one reading.
    for _ in range(200):
        before = clock.now()
        sender.send([(b"probe", get_endpoint(receiver))])
        after = clock.now()
        time.sleep(0.02)
        receive_datagrams(receiver, 1)
        if before - 0.002 < receiver.queue.get_arrival_time(clock.now()) < after + 0.002:
            return
    pytest.fail("no arrival time matches the time of sending")


def test_empty_datagram_is_returned_and_does_not_block_the_next(sockets: list[UdpSocket]) -> None:
    sender, _, receiver = sockets
    sender._socket.sendto(b"", receiver._socket.getsockname())
    sender.send([(b"after", get_endpoint(receiver))])
    source = get_endpoint(sender)
    assert receive_datagrams(receiver, 2) == [(b"", source), (b"after", source)]


def test_empty_datagram_is_counted_as_truncated() -> None:
    async def test() -> None:
        async with local_mesh() as mesh:
            host, _, port = mesh.address.rpartition(":")
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
                client.sendto(b"", (host, int(port)))
            assert select.select([mesh._running.udp], [], [], 30.0)[0]
            await mesh.wait_idle()
            counters = mesh._running_engine.counters
            assert (counters.datagrams_received, counters.drops) == (1, {DropReason.TRUNCATED: 1})

    asyncio.run(test())


def test_short_datagrams_after_a_longer_one_are_not_merged(sockets: list[UdpSocket]) -> None:
    # Their total size is below that of the first, so they could pass for one final segment.
    sender, _, receiver = sockets
    sent = [bytes((number,)) * size for number, size in enumerate((960, 201, 201, 201))]
    to = get_endpoint(receiver)
    assert sender.send([(sent[0], to)]) == 0
    assert sender.send([(datagram, to) for datagram in sent[1:]]) == 0
    assert [datagram for datagram, _ in receive_datagrams(receiver, 4)] == sent


def test_last_buffered_datagram_is_processed_without_further_input() -> None:
    """Each datagram is longer than its predecessor, so it is read with that one and buffered."""

    async def test() -> None:
        async with local_mesh() as mesh:
            host, _, port = mesh.address.rpartition(":")
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
                for number in range(_MAX_BURSTS + 1):
                    client.sendto(bytes(100 + number), (host, int(port)))
            counters = mesh._running_engine.counters
            async with asyncio.timeout(5.0):
                while counters.datagrams_received < _MAX_BURSTS + 1:
                    await asyncio.sleep(0.01)

    asyncio.run(test())


@pytest.mark.parametrize("listen", ["127.0.0.1", "::1", "::"])
def test_datagrams_that_gro_does_not_coalesce_are_read_in_a_batch(listen: str) -> None:
    """One call reads all datagrams after the first and keeps their sources distinct."""
    if ":" in listen:
        require_ipv6_loopback()
    family = socket.AF_INET6 if ":" in listen else socket.AF_INET
    bound = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    if listen == "::":
        bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    bound.bind((listen, 0))
    receiver = UdpSocket(bound)
    receiver.use_offloads(Offload)
    assert receiver._batch_reader is not None
    host = "127.0.0.1" if listen != "::1" else "::1"
    to = (host, bound.getsockname()[1])
    senders = [
        socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM)
        for _ in range(2)
    ]
    one, other = senders
    sizes = [(one, 1400)] * 60 + [(other, 1400), (one, 1400), (one, 9000), (one, 700), (one, 0)]
    sizes += [(one, 700)] * 3 + [(other, 60)]
    sent = []
    for number, (sender, size) in enumerate(sizes):
        data = bytes((number,)) * size
        sender.sendto(data, to)
        sent.append((data, Endpoint(host, sender.getsockname()[1])))
    bursts = []
    while (read := receiver.receive()) is not None:
        bursts.append(Burst(*read).datagrams())
    assert [datagram for each in bursts for datagram in each] == sent
    assert len(bursts[0]) > 40
    assert not receiver.buffered
    receiver.close()
    for sender in senders:
        sender.close()


def test_port_above_65535_binds_an_ephemeral_port() -> None:
    with listen_udp("127.0.0.1", 65535 + 1) as one, listen_udp("127.0.0.1", 65535 + 2) as other:
        assert min(one.getsockname()[1], other.getsockname()[1]) > 1023


def test_nothing_is_sent_via_the_overlay_and_the_route_lookup_is_cached(
    sockets: list[UdpSocket],
) -> None:
    sender, _, receiver = sockets
    to, lookups = get_endpoint(receiver), list[Endpoint]()

    def routes_via_overlay(endpoint: Endpoint) -> bool:
        lookups.append(endpoint)
        return len(lookups) == 1

    sender.loop_guard.routes_via_overlay = routes_via_overlay
    assert sender.send([(b"lost", to)]) == 1
    assert sender.send([(b"lost", to)] * 3) == 3
    assert lookups == [to]
    sender.invalidate_routes()
    for _ in range(2):
        assert sender.send([(b"sent", to)] * 3) == 0
    assert lookups == [to, to]
    assert receive_datagrams(receiver, 6) == [(b"sent", get_endpoint(sender))] * 6
