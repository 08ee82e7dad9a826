"""Every parameter of a request that changes state is applied, or the request is refused."""

import asyncio
import json
import socket
from collections.abc import AsyncGenerator

import pytest

from meshnet.http.messages import JSON, Request, Stream
from meshnet.http.server import HttpServer
from meshnet.values import Value


class Removal(Value):
    name: str
    targets: tuple[str, ...] = ()
    timeout_s: float = 1.0


async def remove(request: Request) -> object:
    removal = request.read(Removal)
    return [removal.name, *removal.targets]


async def list_rows(_request: Request) -> object:
    async def generate() -> AsyncGenerator[bytes]:
        for chunk in (b"[1", b", 2", b"]"):
            await asyncio.sleep(0.01)  # The half-close arrives before the list is complete.
            yield chunk

    return Stream(generate(), JSON)


ROUTES = {("POST", "/r"): remove, ("GET", "/r"): remove, ("GET", "/rows"): list_rows}


def call(line: str, body: str = "", family: int = socket.AF_UNIX) -> tuple[int, object]:
    """Send a request, half-close the connection, and return the status and the decoded body."""

    async def exchange() -> bytes:
        if family == socket.AF_UNIX:
            ours, theirs = socket.socketpair()
        else:
            with socket.create_server(("127.0.0.1", 0)) as listener:
                ours = socket.create_connection(listener.getsockname())
                theirs = listener.accept()[0]
        reader, writer = await asyncio.open_connection(sock=ours)
        writer.write(f"{line} HTTP/1.0\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
        writer.write_eof()
        await HttpServer(ROUTES).accept(*await asyncio.open_connection(sock=theirs))
        response = await reader.read()
        writer.close()
        return response

    head, _, content = asyncio.run(exchange()).partition(b"\r\n\r\n")
    return int(head.split()[1]), json.loads(content)


@pytest.mark.parametrize(
    ("line", "body"),
    [
        ("POST /r?name=db", '{"targets": ["a"]}'),
        ("POST /r?targets=a", '{"name": "db"}'),
        ("POST /r?name=db", '{"name": "db", "targets": ["a"]}'),
        ("POST /r?name=db&targets=a&timeout_s=&host=", "{}"),
        ("POST /r?name=db&targets=a", "null"),
        ("GET /r?name=db&targets=a&token=x", ""),
    ],
)
def test_query_and_body_are_merged(line: str, body: str) -> None:
    assert call(line, body) == (200, ["db", "a"])


@pytest.mark.parametrize(
    ("query", "body"),
    [
        ("name=db&target=a", ""),
        ("name=db&target=", ""),
        ("name=db&targets=", ""),
        ("name=db&name=web", ""),
        ("target=a", '{"name": "db"}'),
        ("name=db", '{"target": ["a"]}'),
        ("name=db", '{"name": "web"}'),
        ("name=db", '{"targets": ["a"]'),
        ("name=db", '{"targets": ["a"], "targets": []}'),
        ("name=db", '["a"]'),
        ("name=db", "targets=a"),
    ],
)
def test_parameter_that_would_be_dropped_is_refused(query: str, body: str) -> None:
    assert call(f"POST /r?{query}", body)[0] == 400


@pytest.mark.parametrize(
    "body", [{"name": "db", "targets": ["a"] * 50_000}, {"name": "db", "x" * 900_000: 1}]
)
def test_oversized_input_gets_a_short_refusal(body: dict[str, object]) -> None:
    status, error = call("POST /r", json.dumps(body))
    assert status == 400
    assert len(str(error)) < 300


@pytest.mark.parametrize("family", [socket.AF_UNIX, socket.AF_INET])
def test_half_closed_client_receives_the_whole_stream(family: int) -> None:
    assert call("GET /rows", family=family) == (200, [1, 2])
