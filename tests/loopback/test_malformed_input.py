"""Malformed input on the TCP and UDP ports is rejected with a reason and does not affect peers."""

import asyncio
import random
import socket
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

import pytest

from meshnet import Mesh, MeshConfig
from meshnet.aio.driver import driver
from meshnet.errors import CloseCode
from meshnet.ids import network_id
from meshnet.wire.link import MAGIC, VERSION
from support import polling
from support.two_meshes import two

PSK = bytes(32)
HELLO = MAGIC + bytes((VERSION, VERSION, 0, 0)) + network_id("meshnet")


def run(test: Callable[[], Awaitable[None]]) -> None:
    asyncio.run(asyncio.wait_for(test(), 30))


until = partial(polling.until, timeout_s=5)


def get_port(mesh: Mesh) -> int:
    return int(mesh.address.rpartition(":")[2])


async def exchange(mesh: Mesh, data: bytes) -> bytes:
    """Send ``data`` on a new connection and return all bytes received until the mesh closes it."""
    reader, writer = await asyncio.open_connection("127.0.0.1", get_port(mesh))
    try:
        writer.write(data)
        return await asyncio.wait_for(reader.read(), 10)
    except ConnectionResetError:
        return b""
    finally:
        writer.close()


def refusals(caplog: pytest.LogCaptureFixture) -> list[str]:
    records: list[Any] = [r for r in caplog.records if r.msg == "link refused"]
    return [record.reason for record in records]


def build_plaintext_close(code: CloseCode) -> bytes:
    return bytes((0, 2, 2, code))


@pytest.mark.parametrize(
    ("data", "answer", "reason"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", b"", "not a meshnet peer"),
        (bytes(range(200, 256)), b"", "not a meshnet peer"),
        (
            MAGIC + bytes((VERSION + 1, VERSION + 9, 0, 0)) + network_id("meshnet"),
            HELLO + build_plaintext_close(CloseCode.OTHER_VERSION),
            "other version",
        ),
        (
            MAGIC + bytes((VERSION, VERSION, 0, 0)) + network_id("elsewhere"),
            HELLO + build_plaintext_close(CloseCode.OTHER_NETWORK),
            "other network",
        ),
        (
            HELLO + b"\xff\xff\x01",
            HELLO + build_plaintext_close(CloseCode.PROTOCOL_ERROR),
            "oversized handshake frame",
        ),
        (
            HELLO + b"\x00\x00",
            HELLO + build_plaintext_close(CloseCode.PROTOCOL_ERROR),
            "empty frame",
        ),
        (
            HELLO + b"\x00\x05\x03junk",
            HELLO + build_plaintext_close(CloseCode.PROTOCOL_ERROR),
            "frame kind 3",
        ),
        (
            HELLO + b"\x00\x05\x01junk",
            HELLO + build_plaintext_close(CloseCode.PROTOCOL_ERROR),
            "handshake message",
        ),
    ],
)
def test_invalid_tcp_handshake_gets_one_response_and_one_log_line(
    data: bytes, answer: bytes, reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def test() -> None:
        async with two(psk=PSK) as (one, other):
            assert await exchange(one, data) == answer
            assert [text for text in refusals(caplog) if reason in text] == refusals(caplog)
            assert len(refusals(caplog)) == 1
            assert await one.ping(other.name) is not None

    run(test)


@pytest.mark.slow
def test_truncated_hello_is_closed_after_the_handshake_timeout(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def test() -> None:
        async with two(psk=PSK) as (one, other):
            assert await exchange(one, HELLO[:10]) == b""
            assert "handshake timed out" in refusals(caplog)
            assert await one.ping(other.name) is not None

    run(test)


def test_closing_link_is_aborted_if_the_peer_does_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(driver, "CLOSE_TIMEOUT_S", 0.2)

    async def test() -> None:
        async with two(psk=PSK) as (one, other):
            assert one._driver is not None
            links = one._driver._links
            known = set(links)
            with socket.create_connection(("127.0.0.1", get_port(one))):
                await until(lambda: bool(links.keys() - known))
                # This exceeds the socket buffer. A peer can cause it with many requests.
                link = links[(links.keys() - known).pop()]
                link.send(bytes(driver.MAX_LINK_BACKLOG_BYTES), close=True)
                await until(lambda: links.keys() == known)
            assert await one.ping(other.name) is not None

    run(test)


def test_link_is_aborted_when_its_send_backlog_exceeds_the_limit(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(driver, "MAX_LINK_BACKLOG_BYTES", 2**20)

    async def test() -> None:
        async with two(psk=PSK) as (one, other):
            assert one._driver is not None
            links = one._driver._links
            known = set(links)
            with socket.create_connection(("127.0.0.1", get_port(one))):
                await until(lambda: bool(links.keys() - known))
                link = links[(links.keys() - known).pop()]
                link.send(bytes(2**19), close=False)
                assert link in links.values()
                link.send(bytes(2**25), close=False)  # This also exceeds the socket buffer.
                await until(lambda: links.keys() == known)
            messages = [record.msg for record in caplog.records]
            assert messages.count("link cut: the peer does not read") == 1
            assert await one.ping(other.name) is not None

    run(test)


def test_idle_unauthenticated_connections_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(driver, "MAX_UNAUTHENTICATED", 3)

    async def test() -> None:
        config = MeshConfig(listen="127.0.0.1:0", psk=PSK, conn_limit=1)
        async with Mesh(config) as mesh, AsyncExitStack() as stack:
            readers = []
            for _ in range(6):
                reader, writer = await asyncio.open_connection("127.0.0.1", get_port(mesh))
                stack.callback(writer.close)
                readers.append(reader)
            assert mesh._driver is not None
            await until(lambda: sum(is_closed(reader) for reader in readers) == 2)
            assert [is_closed(reader) for reader in readers] == [False] * 4 + [True] * 2
            assert len(mesh._driver._links) == 4

    run(test)


def is_closed(reader: asyncio.StreamReader) -> bool:
    return reader.at_eof() or reader.exception() is not None


def test_random_udp_datagrams_are_only_counted_as_drops() -> None:
    async def test() -> None:
        rng = random.Random(7)
        async with two(psk=PSK) as (one, other):
            transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(
                asyncio.DatagramProtocol, remote_addr=("127.0.0.1", get_port(one))
            )
            sent = [rng.randbytes(rng.randrange(1, 1500)) for _ in range(500)]
            sent += [bytes((kind,)) + rng.randbytes(200) for kind in (1, 2, 3, 4) for _ in range(5)]
            for datagram in sent:
                transport.sendto(datagram)
                await asyncio.sleep(0)
            async with asyncio.timeout(5):
                while sum(one.report()["data_path"]["drops"].values()) < len(sent):
                    await asyncio.sleep(0.01)
            drops = one.report()["data_path"]["drops"]
            assert set(drops) <= {
                "truncated",
                "unknown_type",
                "unknown_session",
                "bad_handshake",
                "bad_mac",
            }
            assert drops["bad_mac"] >= 5
            assert await one.ping(other.name) is not None
            transport.close()

    run(test)
