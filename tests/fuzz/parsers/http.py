"""Any request gets at most one complete response, never an internal error, and nothing raises.

The plan lists the chunks of the request in order of arrival.
"""

import asyncio
from collections.abc import Iterator
from typing import cast

import h11

from fuzz.plan import Plan, pack_sized
from meshnet.http.messages import Answer, Request, as_json
from meshnet.http.server import HttpServer

COVERS = (
    "meshnet.http.server:Exchange._read_whole",
    "meshnet.http.server:Exchange.send",
    "meshnet.http.server:_build_request",
    "meshnet.http.server:HttpServer._serve",
)


async def _echo(request: Request) -> Answer:
    return as_json({"method": request.method, "query": request.query, "accept": request.accept})


_SERVER = HttpServer({("GET", "/echo"): _echo, ("POST", "/act"): _echo})


class _Writer:
    """A fake stream writer that records its output."""

    def __init__(self) -> None:
        self.output = b""

    def write(self, data: bytes) -> None:
        self.output += data

    async def drain(self) -> None:
        pass

    def is_closing(self) -> bool:
        return False

    def get_extra_info(self, _name: str) -> None:
        """Behave like uvloop's transport of a connection that the client has reset."""

    def write_eof(self) -> None:
        pass


def check(data: bytes) -> None:
    asyncio.run(_serve(data))


async def _serve(data: bytes) -> None:
    plan = Plan(data)
    reader, writer = asyncio.StreamReader(), _Writer()
    serving = asyncio.ensure_future(
        # The server uses only these methods.
        _SERVER._serve(reader, cast(asyncio.StreamWriter, writer))
    )
    await asyncio.sleep(0)
    while not plan.exhausted and not serving.done():
        if arrived := plan.read_sized(2):
            reader.feed_data(arrived)
        await asyncio.sleep(0)
    reader.feed_eof()
    await serving
    if writer.output:
        _check_response(writer.output, is_head=_get_method(data) == b"HEAD")


def _get_method(data: bytes) -> bytes:
    plan = Plan(data)
    request = b""
    while not plan.exhausted:
        request += plan.read_sized(2)
    return request.lstrip(b"\r\n").partition(b" ")[0]


def _check_response(output: bytes, *, is_head: bool) -> None:
    client = h11.Connection(h11.CLIENT)
    method = "HEAD" if is_head else "GET"
    client.send(h11.Request(method=method, target="/", headers=[("Host", "x")]))
    client.send(h11.EndOfMessage())
    client.receive_data(output)
    response = client.next_event()
    if isinstance(response, h11.InformationalResponse):  # 100 Continue, if the client expects it.
        response = client.next_event()
    assert isinstance(response, h11.Response)
    # 501 is the response to an unknown transfer coding (RFC 9112 section 6.1).
    assert response.status_code == 501 or 200 <= response.status_code < 500, output
    while isinstance(client.next_event(), h11.Data):
        pass
    assert client.their_state in (h11.DONE, h11.MUST_CLOSE), "truncated response"
    # If the request did not parse, the server cannot know that it was a HEAD and may send a body.
    was_parsed = not (is_head and response.status_code in (400, 431, 501))
    assert not was_parsed or client.trailing_data[0] == b"", "more than one response"


def _request(line: str, headers: str = "", body: bytes = b"") -> bytes:
    return f"{line} HTTP/1.1\r\nHost: x\r\n{headers}\r\n".encode() + body


def seeds() -> Iterator[bytes]:
    requests = (
        _request("GET /echo?a=1&b=%C3%BC&a=2", "Accept: text/plain\r\nAccept: */*\r\n"),
        _request("HEAD /echo"),
        _request("POST /act?peer=a", "Content-Length: 4\r\n", b"body"),
        _request("POST /act", "Transfer-Encoding: chunked\r\n", b"4\r\nbody\r\n0\r\n\r\n"),
        _request("POST /act", "Content-Length: 4\r\n", b"bo"),
        _request("GET /act"),
        _request("DELETE /echo"),
        _request("GET /nothing"),
        _request("GET //["),
        _request("GET http://[x/echo"),
        _request("GET /echo?" + "a&" * 1001),
        _request("GET /echo?" + "a=&" * 900),
        _request("GET /echo?%ff=%zz&=;"),
        _request("GET /echo", "X: " + "x" * 17000 + "\r\n"),
        _request("POST /act", "Content-Length: x\r\n"),
        _request("POST /act", "Transfer-Encoding: gzip\r\n"),
        _request("GET /echo", "Connection: Upgrade\r\nUpgrade: websocket\r\n"),
        _request("CONNECT x:1"),
        _request("GET /echo", "Expect: 100-continue\r\nContent-Length: 1\r\n", b"x"),
        _request("GET /echo") * 2,
        b"GET /echo HTTP/1.0\r\n\r\n",
        b"GET /echo HTTP/2.0\r\n\r\n",
        b"GET /echo HTTP/1.1\r\n\r\n",
        b"\x16\x03\x01\x02\x00",
        b"\r\n\r\n",
        b"",
    )
    for request in requests:
        yield pack_sized(request, 2)
        yield b"".join(
            pack_sized(request[at : at + 9], 2) for at in range(0, min(len(request), 300), 9)
        )
    long = _request("POST /act", "Content-Length: 70000\r\n")
    yield pack_sized(long, 2) + pack_sized(bytes(65000), 2) + pack_sized(bytes(5000), 2)
    chunked = _request("POST /act", "Transfer-Encoding: chunked\r\n")
    yield pack_sized(chunked, 2) + (pack_sized(b"8000\r\n" + bytes(0x8000) + b"\r\n", 2)) * 3
