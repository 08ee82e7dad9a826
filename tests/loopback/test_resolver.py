"""Host name resolution: non-blocking lookups, timeouts, address rotation and error messages."""

import asyncio
import os
import socket
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import pytest

from meshnet import Mesh, MeshConfig
from meshnet.aio.net import resolver as resolver_module
from meshnet.aio.net.resolver import ResolveError, Resolver
from meshnet.ids import Endpoint
from support.local_mesh import local_mesh

PSK = bytes(32)
Infos = list[tuple[int, int, int, str, tuple[str, int]]]


def run(test: Callable[[], Awaitable[None]]) -> None:
    asyncio.run(asyncio.wait_for(test(), 30))


def infos(*addresses: str) -> Infos:
    return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (address, 0)) for address in addresses]


@pytest.fixture
def dead_dns(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Block lookups of `.example` names until the test ends, and yield the names looked up."""
    lookups: list[str] = []
    finished = threading.Event()

    real = socket.getaddrinfo

    def getaddrinfo(host: str, *more: Any, **options: Any) -> Any:
        if not os.fsdecode(host).endswith(".example"):
            return real(host, *more, **options)
        lookups.append(host)
        finished.wait(20)
        return infos("127.0.0.1")

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    yield lookups
    finished.set()


def test_ip_address_needs_no_lookup(dead_dns: list[str]) -> None:
    async def test() -> None:
        assert await Resolver().resolve("192.0.2.1", 7) == [Endpoint("192.0.2.1", 7)]
        assert await Resolver().resolve("::ffff:192.0.2.1", 7) == [Endpoint("192.0.2.1", 7)]
        assert dead_dns == []

    run(test)


def test_unanswered_lookup_times_out_and_is_not_duplicated(
    dead_dns: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resolver_module, "_TIMEOUT_S", 0.05)

    async def test() -> None:
        resolver = Resolver()
        for _ in range(3):
            with pytest.raises(ResolveError, match=r"slow\.example timed out"):
                await resolver.resolve("slow.example", 7)
        assert dead_dns == ["slow.example"]

    run(test)


def test_timeout_allows_for_a_second_dns_server() -> None:
    # The system resolver tries the second server after 5 s and waits another 5 s.
    assert resolver_module._TIMEOUT_S > 2 * 5


def test_late_result_is_used_by_the_next_attempt(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resolver_module, "_TIMEOUT_S", 0.05)
    lookups, may_answer = [], threading.Event()

    def getaddrinfo(host: str, *_: object, **__: object) -> Infos:
        lookups.append(host)
        may_answer.wait(20)
        return infos("192.0.2.1")

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)

    async def test() -> None:
        resolver = Resolver()
        with pytest.raises(ResolveError, match="timed out"):
            await resolver.resolve("slow.example", 7)
        may_answer.set()
        while not all(answer.done() for answer in resolver._lookups.values()):
            await asyncio.sleep(0.01)
        assert await resolver.resolve("slow.example", 7) == [Endpoint("192.0.2.1", 7)]
        assert lookups == ["slow.example"]
        await resolver.resolve("slow.example", 7)
        assert lookups == ["slow.example"] * 2, "a result is not cached after use"

    run(test)


def test_new_lookup_starts_while_other_waiters_read_the_previous_result(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    answers: list[Infos] = [infos("192.0.2.1")]

    def getaddrinfo(*_: object, **__: object) -> Infos:
        if not answers:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return answers.pop()

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)

    async def test() -> None:
        resolver = Resolver()

        async def twice() -> None:
            await resolver.resolve("moving", 7)
            with pytest.raises(ResolveError, match="Name or service not known"):
                await resolver.resolve("moving", 7)

        await asyncio.gather(twice(), resolver.resolve("moving", 8))

    run(test)


def test_unknown_name_reports_the_resolver_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def getaddrinfo(*_: object, **__: object) -> Infos:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)

    async def test() -> None:
        with pytest.raises(ResolveError, match="nowhere: Name or service not known"):
            await Resolver().resolve("nowhere", 7)

    run(test)


def test_shutdown_does_not_wait_for_lookups(dead_dns: list[str]) -> None:
    async def test() -> None:
        async with local_mesh("a.example", "b.example", psk=PSK):
            while len(dead_dns) < 2:
                await asyncio.sleep(0.01)

    start = time.monotonic()
    run(test)
    assert time.monotonic() - start < 5


def test_addresses_of_a_name_are_tried_in_rotation(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test() -> None:
        async with local_mesh(psk=PSK) as one:
            port = one.address.rpartition(":")[2]
            # The first address has no listener, so the peer must move on to the second.
            found = infos("127.0.0.9", "127.0.0.1")
            monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
            config = MeshConfig(listen="127.0.0.1:0", psk=PSK, peers=[f"two.example:{port}"])
            async with Mesh(config) as other:
                await other.wait_connected()

    run(test)


def test_ipv6_zone_is_preserved(monkeypatch: pytest.MonkeyPatch) -> None:
    """A link-local address is unreachable without its zone."""
    number, zone = socket.if_nameindex()[0]
    found = [
        (socket.AF_INET6, socket.SOCK_STREAM, 6, "", ("fe80::1", 0, 0, number)),
        (socket.AF_INET6, socket.SOCK_STREAM, 6, "", ("2001:db8::1", 0, 0, 0)),
    ]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)

    async def test() -> None:
        endpoints = [Endpoint(f"fe80::1%{zone}", 7), Endpoint("2001:db8::1", 7)]
        assert await Resolver().resolve("printer.local", 7) == endpoints
        assert await Resolver().resolve(f"fe80::1%{zone}", 7) == endpoints[:1]

    run(test)
