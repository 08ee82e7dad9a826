"""The HTTP server bounds its resources and stays responsive with slow or malformed clients."""

import asyncio
import json
import socket
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from http import HTTPStatus
from pathlib import Path

import pytest

from meshnet.aio.net.sockets import listen_tcp
from meshnet.errors import StateError
from meshnet.http import server as http
from meshnet.http.messages import Answer, Refused, Request, as_json
from meshnet.http.server import HttpServer
from support.prerequisites import require

BIG = 64 * 1024 * 1024


async def echo(request: Request) -> Answer:
    return as_json({"method": request.method, "values": dict(request.values)})


async def refuse(_request: Request) -> Answer:
    raise Refused(HTTPStatus.CONFLICT, "not now")


async def fail(_request: Request) -> Answer:
    raise RuntimeError("a bug")


async def count(request: Request) -> object:
    return {"bytes": len(request.body)}


async def raise_state_error(_request: Request) -> object:
    raise StateError("the disk is full")


async def big(_request: Request) -> Answer:
    return Answer(b"x" * BIG)


ROUTES = {
    ("GET", "/echo"): echo,
    ("POST", "/act"): echo,
    ("POST", "/count"): count,
    ("GET", "/refuse"): refuse,
    ("GET", "/cannot"): raise_state_error,
    ("GET", "/fail"): fail,
    ("GET", "/big"): big,
}


@asynccontextmanager
async def serving(timeout_s: float = 5.0) -> AsyncIterator[int]:
    """Run a server and yield its port."""
    bound = listen_tcp("127.0.0.1", 0, "--status-addr")
    port: int = bound.getsockname()[1]
    server = HttpServer(ROUTES, timeout_s=timeout_s)
    await server.start(bound)
    try:
        yield port
    finally:
        await server.stop()


def run(test: Callable[[], Awaitable[None]]) -> None:
    asyncio.run(asyncio.wait_for(test(), 30))


async def curl(*arguments: str) -> bytes:
    """Run `curl -s` and return its output."""
    process = await asyncio.create_subprocess_exec("curl", "-s", *arguments, stdout=subprocess.PIPE)
    response, _ = await process.communicate()
    return response


async def send_request(port: int, request: bytes) -> tuple[int, bytes]:
    """Send a raw request and return (status, body), or (0, b"") if there is no response."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(request)
        response = await asyncio.wait_for(reader.read(), 10)
    except ConnectionError:
        return 0, b""
    finally:
        writer.close()
    head, _, body = response.partition(b"\r\n\r\n")
    return (int(head.split()[1]), body) if head else (0, b"")


def get(target: str, method: str = "GET", headers: str = "") -> bytes:
    return f"{method} {target} HTTP/1.1\r\nHost: x\r\n{headers}\r\n".encode()


ECHO = get("/echo")


def test_handler_receives_all_query_values() -> None:
    async def test() -> None:
        async with serving() as port:
            status, body = await send_request(port, get("/echo?a=1&a=2&b=%2F"))
            assert status == HTTPStatus.OK
            assert json.loads(body) == {"method": "GET", "values": {"a": ["1", "2"], "b": ["/"]}}

    run(test)


def test_status_line_has_a_reason_phrase() -> None:
    async def test() -> None:
        async with serving() as port:
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(get("/nothing"))
            assert await reader.readline() == b"HTTP/1.1 404 Not Found\r\n"
            writer.close()

    run(test)


def test_head_is_get_without_the_body() -> None:
    async def test() -> None:
        async with serving() as port:
            assert await send_request(port, get("/echo", "HEAD")) == (HTTPStatus.OK, b"")

    run(test)


@pytest.mark.parametrize(
    ("request_bytes", "status"),
    [
        (get("/nothing"), HTTPStatus.NOT_FOUND),
        (get("/echo", "POST"), HTTPStatus.METHOD_NOT_ALLOWED),
        (get("/act"), HTTPStatus.METHOD_NOT_ALLOWED),
        (get("/act", "HEAD"), HTTPStatus.METHOD_NOT_ALLOWED),
        (get("/refuse"), HTTPStatus.CONFLICT),
        (get("//[x"), HTTPStatus.BAD_REQUEST),
        (get("/echo?" + "a&" * 1001), HTTPStatus.BAD_REQUEST),
        (b"GET /echo HTTP/1.1\r\n\r\n", HTTPStatus.BAD_REQUEST),  # RFC 9112 3.2: no Host
        (b"GET\r\n\r\n", HTTPStatus.BAD_REQUEST),
        (b"\x00\xff" * 50 + b"\r\n\r\n", HTTPStatus.BAD_REQUEST),
        (
            get("/echo", headers=f"X: {'x' * 40_000}\r\n"),
            HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE,
        ),
        (
            get("/echo", headers="Content-Length: 1048577\r\n") + bytes(1_048_577),
            HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
        ),
    ],
)
def test_invalid_request_is_rejected_with_a_status_and_a_reason(
    request_bytes: bytes, status: HTTPStatus
) -> None:
    async def test() -> None:
        async with serving() as port:
            actual_status, body = await send_request(port, request_bytes)
            assert actual_status == status
            assert json.loads(body)["error"] if b"HEAD" not in request_bytes else not body
            assert (await send_request(port, ECHO))[0] == HTTPStatus.OK

    run(test)


def test_error_response_has_a_machine_readable_code() -> None:
    async def test() -> None:
        async with serving() as port:
            codes = {}
            for path in ("/nothing", "/act", "/refuse", "/cannot"):
                status, body = await send_request(port, get(path))
                codes[path] = (status, json.loads(body)["code"])
            assert codes == {
                "/nothing": (404, "unknown_route"),
                "/act": (405, "method_not_allowed"),
                "/refuse": (409, "conflict"),
                "/cannot": (409, "conflict"),
            }
            response = json.loads((await send_request(port, get("/cannot")))[1])
            assert response["error"] == "the disk is full"

    run(test)


@pytest.mark.parametrize(
    ("path", "allowed"), [("/act", b"Allow: POST\r\n"), ("/echo", b"Allow: GET, HEAD\r\n")]
)
def test_method_not_allowed_lists_the_allowed_methods(path: str, allowed: bytes) -> None:
    require("curl", "curl", "--version")

    async def test() -> None:
        async with serving() as port:
            response = await curl("-i", "-X", "PUT", f"http://127.0.0.1:{port}{path}")
            assert response.startswith(b"HTTP/1.1 405 Method Not Allowed\r\n")
            assert allowed in response

    run(test)


def test_expect_100_continue_is_honoured(tmp_path: Path) -> None:
    """Without the interim response (RFC 9110, section 10.1.1), curl waits for a second."""
    require("curl", "curl", "--version")
    body = tmp_path / "body"
    body.write_bytes(bytes(http.MAX_BODY_BYTES))

    async def test() -> None:
        async with serving() as port:
            expect_options = ["-i", "-H", "Expect: 100-continue", "--expect100-timeout", "60"]
            url = f"http://127.0.0.1:{port}/count"
            response = await curl(*expect_options, "--data-binary", f"@{body}", url)
            assert response.startswith(b"HTTP/1.1 100 \r\n\r\nHTTP/1.1 200 OK\r\n")
            assert json.loads(response.splitlines()[-1]) == {"bytes": http.MAX_BODY_BYTES}

    run(test)


@pytest.mark.slow
@pytest.mark.parametrize("expect", ["Expect: 100-continue", "Expect:"])
@pytest.mark.parametrize("length", ["Transfer-Encoding: chunked", "X: default Content-Length"])
def test_oversized_body_is_rejected_during_upload(tmp_path: Path, expect: str, length: str) -> None:
    require("curl", "curl", "--version")
    body = tmp_path / "body"
    with body.open("wb") as file:
        file.truncate(BIG)

    async def test() -> None:
        async with serving() as port:
            headers = ["-H", expect, "-H", length, "--data-binary", f"@{body}"]
            response = await curl(*headers, f"http://127.0.0.1:{port}/count")
            assert f"{http.MAX_BODY_BYTES} bytes" in json.loads(response)["error"]

    run(test)


def test_handler_exception_is_logged_and_affects_only_its_connection(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def test() -> None:
        async with serving() as port:
            status, body = await send_request(port, get("/fail"))
            assert status == HTTPStatus.INTERNAL_SERVER_ERROR
            assert "log" in json.loads(body)["error"]
            assert (await send_request(port, ECHO))[0] == HTTPStatus.OK

    run(test)
    assert "a bug" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("sent", [b"", b"GET /echo HTTP/1.1\r\nHost:", get("/big")])
def test_stalled_client_is_disconnected_after_the_timeout(sent: bytes) -> None:
    """The client sends nothing, stops in mid-request, or does not read the response."""

    async def test() -> None:
        async with serving(timeout_s=0.3) as port:
            with socket.create_connection(("127.0.0.1", port)) as hanging:
                hanging.setblocking(False)
                await asyncio.get_running_loop().sock_sendall(hanging, sent)
                deadline = asyncio.get_running_loop().time() + 5
                while has_open_connections(port):
                    assert asyncio.get_running_loop().time() < deadline
                    await asyncio.sleep(0.02)

    run(test)


def has_open_connections(port: int) -> bool:
    """Return True if the server has an established connection on ``port``."""
    with open("/proc/net/tcp", encoding="ascii") as table:  # noqa: PTH123
        rows = [line.split() for line in table][1:]
    return any(row[1].endswith(f":{port:04X}") and row[3] == "01" for row in rows)


def test_stalled_clients_do_not_starve_a_responsive_one() -> None:
    async def test() -> None:
        async with serving(timeout_s=30.0) as port:
            hanging = [
                await asyncio.open_connection("127.0.0.1", port)
                for _ in range(3 * http.MAX_CONNECTIONS)
            ]
            for _ in range(10):
                assert (await send_request(port, ECHO))[0] == HTTPStatus.OK
            # The server has closed the connections above its limit.
            async with asyncio.timeout(5):
                while sum(not reader.at_eof() for reader, _ in hanging) > http.MAX_CONNECTIONS:
                    await asyncio.sleep(0.01)
            for _, writer in hanging:
                writer.close()

    run(test)


def test_concurrent_clients_are_all_served() -> None:
    async def test() -> None:
        async with serving() as port:
            answers = await asyncio.gather(*(send_request(port, ECHO) for _ in range(100)))
            assert {status for status, _ in answers} == {HTTPStatus.OK}

    run(test)


def test_request_sent_byte_by_byte_is_served() -> None:
    async def test() -> None:
        async with serving() as port:
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            for number in range(len(ECHO)):
                writer.write(ECHO[number : number + 1])
                await writer.drain()
                await asyncio.sleep(0)
            assert (await reader.read()).startswith(b"HTTP/1.1 200")
            writer.close()

    run(test)


def test_evicting_and_stopping_end_the_connections_tasks_and_log_nothing(monkeypatch, caplog):
    monkeypatch.setattr(http, "MAX_CONNECTIONS", 1)

    def list_connection_tasks():
        return {task for task in asyncio.all_tasks() if task.get_coro().__name__ == "accept"}

    async def test() -> None:
        async with serving() as port:
            evicted, first = await asyncio.open_connection("127.0.0.1", port)
            while not (tasks := list_connection_tasks()):
                await asyncio.sleep(0.01)
            _, second = await asyncio.open_connection("127.0.0.1", port)
            assert await evicted.read() == b""
            tasks |= list_connection_tasks()
        first.close()
        second.close()
        assert [task.done() for task in tasks] == [True, True]

    run(test)
    assert not caplog.records
