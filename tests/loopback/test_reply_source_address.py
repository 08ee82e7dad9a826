"""A multihomed host replies from the local address at which it was contacted."""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import closing

import pytest
from attrs import evolve

from meshnet import Mesh, MeshConfig
from meshnet.aio.net.pktinfo import TaggedEndpoint
from meshnet.aio.net.sockets import listen
from meshnet.aio.net.udp import UdpSocket
from meshnet.ids import Endpoint
from meshnet.ports import Offload
from meshnet.testing import MemoryPort
from meshnet.wire.datagram import DatagramType
from meshnet.wire.offload.rx_buffer import Burst

FIRST, SECOND = "127.0.0.1", "127.0.0.2"


@pytest.fixture(params=["", "0.0.0.0"], ids=["both families", "IPv4"])
def server(request: pytest.FixtureRequest) -> Iterator[UdpSocket]:
    tcp, udp = listen(request.param, 0)
    tcp.close()
    udp.use_offloads(Offload)
    yield udp
    udp.close()


@pytest.fixture
def client() -> Iterator[socket.socket]:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as caller:
        caller.bind((FIRST, 0))
        caller.settimeout(5)
        yield caller


def send_to_server(
    client: socket.socket, server: UdpSocket, host: str, data: bytes = b"call"
) -> Endpoint:
    client.sendto(data, (host, server._socket.getsockname()[1]))
    read = server.receive()
    assert read is not None
    [(received, source)] = Burst(*read).datagrams()
    assert received == data
    assert source == Endpoint(*client.getsockname())
    return source


@pytest.mark.parametrize("called", [FIRST, SECOND, "127.1.2.3"])
def test_replies_are_sent_from_the_contacted_address(
    server: UdpSocket, client: socket.socket, called: str
) -> None:
    source = send_to_server(client, server, called)
    # Cover both a single datagram and a GSO batch.
    assert server.send([(b"answer", source)]) == 0
    assert server.send([(bytes(1200), source)] * 3) == 0
    for _ in range(4):
        assert client.recvfrom(65536)[1][0] == called


def test_each_contacted_address_replies_with_its_own_source(
    server: UdpSocket, client: socket.socket
) -> None:
    sources = {host: send_to_server(client, server, host) for host in (SECOND, FIRST, "127.0.0.3")}
    for host, source in sources.items():
        server.send([(b"answer", source)])
        assert client.recvfrom(65536) == (b"answer", (host, server._socket.getsockname()[1]))


def test_datagrams_in_a_burst_keep_their_destination_addresses(
    server: UdpSocket, client: socket.socket
) -> None:
    port, sent = server._socket.getsockname()[1], []
    for number, host in enumerate([SECOND] * 30 + [FIRST] + [SECOND] * 5 + [FIRST] * 9):
        data = bytes((number,)) * 1200
        client.sendto(data, (host, port))
        sent.append((data, host))
    received = []
    while (read := server.receive()) is not None:
        for data, source in Burst(*read).datagrams():
            assert isinstance(source, TaggedEndpoint)
            received.append((data, socket.inet_ntoa(source.local_ip[-4:])))
    assert received == sent


def test_receiving_without_replying_causes_no_route_lookup(
    server: UdpSocket, client: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Source addresses can be spoofed at line rate, so a lookup per source would be a DoS
    vector."""
    lookups: list[object] = []
    monkeypatch.setattr(server._source_selector, "_find_source", lambda *of: lookups.append(of))
    for _ in range(3):
        send_to_server(client, server, SECOND, bytes((DatagramType.INITIATION,)))
    assert lookups == []
    server.send([(b"answer", send_to_server(client, server, SECOND))])
    assert len(lookups) == 1


def test_peer_dialled_at_a_secondary_address_gets_a_direct_path() -> None:
    async def test() -> None:
        config = MeshConfig(listen="0.0.0.0:0", psk=bytes(32), discovery=False)
        with closing(MemoryPort()) as here, closing(MemoryPort()) as there:
            async with Mesh(config, here) as called:
                port = called.address.rpartition(":")[2]
                caller = evolve(config, peers=[f"{SECOND}:{port}"])
                async with Mesh(caller, there) as calling:
                    await calling.wait_connected()
                    assert await calling.ping(called.name) is not None
                    assert await called.ping(calling.name) is not None
                    for mesh in (called, calling):
                        assert [c["path"] for c in mesh.report()["connections"]] == ["direct"]

    asyncio.run(asyncio.wait_for(test(), 20))
