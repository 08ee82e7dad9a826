"""Server-sent event streams: resumption, resync, and isolation from slow clients."""

import asyncio
import json
import socket
import struct
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import uvloop

from meshnet.client import Client, StreamEvent
from meshnet.errors import ApiError
from meshnet.http import server as http
from meshnet.http.messages import Request, Routes
from meshnet.http.server import HttpServer
from meshnet.http.streams import Feed
from meshnet.node.api.server import bind_unix
from support.polling import until
from support.prerequisites import require

PATH = "/v1/news"


def routes(feed: Feed) -> Routes:
    async def stream_events(request: Request) -> object:
        return feed.follow(request.last_event_id)

    async def quick(_request: Request) -> object:
        return "here"

    return {("GET", PATH): stream_events, ("GET", "/quick"): quick}


@asynccontextmanager
async def serving(path: Path, feed: Feed, timeout_s: float = 5.0) -> AsyncIterator[HttpServer]:
    server = HttpServer(routes(feed), timeout_s=timeout_s)
    await server.start(bind_unix(path))
    try:
        yield server
    finally:
        await server.stop()


def run(test: Callable[[], Awaitable[None]]) -> None:
    asyncio.run(asyncio.wait_for(test(), 30))


class Subscriber:
    """A client that reads a stream in a worker thread, as a plugin does."""

    def __init__(self, path: Path) -> None:
        self._events: Iterator[StreamEvent] = Client(path).follow(PATH)

    async def next(self) -> tuple[str, object]:
        event = await asyncio.to_thread(next, self._events)
        return event.name, event.value


@pytest.mark.parametrize("path", [PATH, "/quick"])
def test_client_that_resets_before_the_response_logs_nothing(path, caplog) -> None:
    async def test() -> None:
        is_answered = asyncio.Event()

        async def respond(routes, request):
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            client.close()
            await asyncio.sleep(0.1)
            is_answered.set()
            return await http.respond(routes, request)

        server = HttpServer(routes(Feed()), respond=respond)
        await server.start(listener := socket.create_server(("127.0.0.1", 0)))
        with socket.create_connection(listener.getsockname()) as client:
            client.sendall(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
            await is_answered.wait()
        await asyncio.sleep(0.1)
        await server.stop()

    uvloop.run(test())
    assert not caplog.records


def test_new_subscriber_gets_a_resync_event_and_then_each_change(tmp_path: Path) -> None:
    async def test() -> None:
        feed = Feed()
        feed.tell("added", "before")
        async with serving(tmp_path / "api.sock", feed):
            subscriber = Subscriber(tmp_path / "api.sock")
            assert await subscriber.next() == ("anew", None)
            for number in range(3):
                feed.tell("added", {"number": number, "text": "ü\n"})
            for number in range(3):
                assert await subscriber.next() == ("added", {"number": number, "text": "ü\n"})

    run(test)


def test_no_event_is_missed_after_a_reconnect(tmp_path: Path) -> None:
    async def test() -> None:
        feed, path = Feed(), tmp_path / "api.sock"
        async with serving(path, feed):
            subscriber = Subscriber(path)
            await subscriber.next()
            feed.tell("added", 1)
            assert await subscriber.next() == ("added", 1)
        feed.tell("added", 2)
        async with serving(path, feed):
            feed.tell("added", 3)
            assert [await subscriber.next() for _ in range(2)] == [("added", 2), ("added", 3)]

    run(test)


def test_subscriber_resyncs_after_a_node_restart(tmp_path: Path) -> None:
    async def test() -> None:
        path = tmp_path / "api.sock"
        async with serving(path, Feed()):
            subscriber = Subscriber(path)
            await subscriber.next()
        feed = Feed()
        feed.tell("added", 1)
        async with serving(path, feed):
            assert await subscriber.next() == ("anew", None)
            feed.tell("added", 2)
            assert await subscriber.next() == ("added", 2)

    run(test)


def test_subscriber_resyncs_after_missing_more_than_the_backlog(tmp_path: Path) -> None:
    async def test() -> None:
        feed, path = Feed(kept_bytes=1000), tmp_path / "api.sock"
        async with serving(path, feed):
            subscriber = Subscriber(path)
            await subscriber.next()
        for number in range(100):
            feed.tell("added", number)
        async with serving(path, feed):
            assert await subscriber.next() == ("anew", None)
            feed.tell("added", 100)
            assert await subscriber.next() == ("added", 100)

    run(test)


def test_subscribers_reconnect_when_a_feed_ends(tmp_path: Path) -> None:
    """This happens when a feature fails and restarts."""

    async def test() -> None:
        first, second, path = Feed(), Feed(), tmp_path / "api.sock"
        table = dict(routes(first))
        server = HttpServer(table)
        await server.start(bind_unix(path))
        subscriber = Subscriber(path)
        await subscriber.next()
        table.update(routes(second))
        first.end()
        assert await subscriber.next() == ("anew", None)
        await server.stop()

    run(test)


def test_missing_node_or_stream_fails_immediately(tmp_path: Path) -> None:
    async def test() -> None:
        path = tmp_path / "api.sock"
        async with serving(path, Feed()):
            with pytest.raises(ApiError, match="no /nothing in this version") as error:
                await asyncio.to_thread(next, Client(path).follow("/nothing"))
            assert error.value.code == "unknown_route"

    run(test)
    with pytest.raises(ApiError, match="no node at") as error:
        next(Client(tmp_path / "api.sock").follow(PATH))
    assert error.value.code == "no_node"


# Other clients than the Python one.


async def curl(path: Path, *arguments: str) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(
        "curl", "-sN", "--unix-socket", str(path), *arguments, stdout=subprocess.PIPE
    )


async def next_event(stream: asyncio.StreamReader) -> dict[str, str]:
    """Parse the next event as browsers do (HTML standard, section 9.2.6)."""
    event: dict[str, str] = {}
    while True:
        line = (await stream.readline()).decode().rstrip("\n")
        if not line and "data" in event:
            return event
        if line and not line.startswith(":"):
            key, _, value = line.partition(":")
            event[key] = value.removeprefix(" ")


def test_curl_and_browsers_follow_and_resume(tmp_path: Path) -> None:
    require("curl", "curl", "--version")

    async def test() -> None:
        feed, path = Feed(heartbeat_s=0.05), tmp_path / "api.sock"
        async with serving(path, feed):
            process = await curl(path, "-i", f"http://node{PATH}")
            assert process.stdout is not None
            head = await process.stdout.readuntil(b"\r\n\r\n")
            assert head.startswith(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n")
            assert (await next_event(process.stdout))["event"] == "anew"
            feed.tell("added", {"a": 1})
            event = await next_event(process.stdout)
            assert (event["event"], json.loads(event["data"])) == ("added", {"a": 1})
            # An idle stream sends a comment as a keepalive.
            assert await process.stdout.readline() == b":\n"
            process.terminate()
            await process.wait()
            feed.tell("added", 2)
            again = await curl(path, "-H", f"Last-Event-ID: {event['id']}", f"http://node{PATH}")
            assert again.stdout is not None
            assert (await next_event(again.stdout))["data"] == "2"
            again.terminate()
            await again.wait()

    run(test)


def test_head_and_http_1_0_requests_are_served(tmp_path: Path) -> None:
    require("curl", "curl", "--version")

    async def test() -> None:
        path = tmp_path / "api.sock"
        async with serving(path, Feed()) as server:
            head = await curl(path, "-I", f"http://node{PATH}")
            assert b"text/event-stream" in (await head.communicate())[0]
            old = await curl(path, "--http1.0", f"http://node{PATH}")
            assert old.stdout is not None
            assert (await next_event(old.stdout))["event"] == "anew"
            old.terminate()
            await old.wait()
            await until(lambda: not server._streams)

    run(test)


@pytest.mark.parametrize("last", ["x", "-", "0-1", "1", "\xff", "9" * 5000])
def test_unknown_last_event_id_causes_a_resync(tmp_path: Path, last: str) -> None:
    async def test() -> None:
        feed = Feed()
        name = (await anext(feed.follow().parts), await anext(aiter(feed.follow().parts)))
        assert name
        for event_id in (last, f"{feed._name}-{last}", f"{feed._name}-5"):
            parts = feed.follow(event_id).parts
            await anext(parts)
            assert b"event: anew\n" in await anext(parts)
            await parts.aclose()

    run(test)


# Clients that stall, lag or disconnect.


async def connected(path: Path) -> socket.socket:
    """Return a socket that has requested the stream and does not read from it."""
    connection = socket.socket(socket.AF_UNIX)
    connection.setblocking(False)
    loop = asyncio.get_running_loop()
    await loop.sock_connect(connection, str(path))
    await loop.sock_sendall(connection, f"GET {PATH} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
    return connection


def test_disconnected_subscriber_is_removed_immediately(tmp_path: Path) -> None:
    async def test() -> None:
        path = tmp_path / "api.sock"
        async with serving(path, Feed()) as server:
            connection = await connected(path)
            await until(lambda: len(server._streams) == 1)
            connection.close()
            await until(lambda: not server._streams)

    run(test)


def test_stalled_subscriber_is_disconnected_without_delaying_others(tmp_path: Path) -> None:
    async def test() -> None:
        feed, path = Feed(), tmp_path / "api.sock"
        async with serving(path, feed, timeout_s=0.3) as server:
            hanging, reader = await connected(path), Subscriber(path)
            await reader.next()
            await until(lambda: len(server._streams) == 2)
            number = 0
            while len(server._streams) == 2:
                number += 1
                feed.tell("added", [number, "x" * 10_000])
                _, value = await reader.next()
                assert value == [number, "x" * 10_000]
            hanging.close()

    run(test)


def test_streams_do_not_use_up_the_request_connection_limit(tmp_path: Path) -> None:
    async def test() -> None:
        feed, path = Feed(), tmp_path / "api.sock"
        async with serving(path, feed) as server:
            connections = [await connected(path) for _ in range(http.MAX_STREAMS)]
            await until(lambda: len(server._streams) == http.MAX_STREAMS)
            for _ in range(http.MAX_CONNECTIONS + 1):
                assert await asyncio.to_thread(Client(path).call, "GET", "/quick") == "here"
            with pytest.raises(ApiError, match=f"{http.MAX_STREAMS} streams") as error:
                await asyncio.to_thread(next, Client(path).follow(PATH))
            assert error.value.code == "busy"
            assert len(server._streams) == http.MAX_STREAMS
            for connection in connections:
                connection.close()

    run(test)


def test_stream_and_plain_response_are_not_confused(tmp_path: Path) -> None:
    async def test() -> None:
        client = Client(tmp_path / "api.sock")
        async with serving(client.path, Feed()), asyncio.timeout(10):
            with pytest.raises(ApiError, match="/quick is not a stream"):
                await asyncio.to_thread(next, client.follow("/quick"))
            with pytest.raises(ApiError, match=f"{PATH} is a stream"):
                await asyncio.to_thread(client.call, "GET", PATH)

    run(test)


def test_client_waits_for_space_in_a_full_listen_backlog(tmp_path: Path) -> None:
    async def test() -> None:
        client, server = Client(tmp_path / "api.sock"), HttpServer(routes(Feed()))
        with bind_unix(client.path) as bound:
            bound.listen(0)
            assert client.answers  # This connection fills the backlog.
            waiting = asyncio.create_task(asyncio.to_thread(client.call, "GET", "/quick"))
            with pytest.raises(ApiError, match="queue is full"):
                await asyncio.to_thread(client.call, "GET", "/quick", timeout_s=0.05)
            assert client.answers
            await server.start(bound)
            assert await waiting == "here"
            await server.stop()

    run(test)


def test_remote_events_are_stripped_of_terminal_escapes(tmp_path: Path) -> None:
    async def test() -> None:
        feed, path = Feed(), tmp_path / "api.sock"
        async with serving(path, feed):
            events = Client(path, host="other").follow(PATH)
            await asyncio.to_thread(next, events)
            feed.tell("added", "\x1b[2J")
            assert "\x1b" not in (await asyncio.to_thread(next, events)).value

    run(test)
