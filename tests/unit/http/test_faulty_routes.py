"""A faulty route handler does not affect other requests."""

import asyncio
import json
from pathlib import Path

import pytest

from meshnet.client import Client
from meshnet.errors import ApiError
from meshnet.http import server
from meshnet.http.messages import FAILED, Answer, Request
from meshnet.http.routing import respond
from meshnet.http.server import HttpServer
from meshnet.node.api.server import bind_unix


def test_system_exit_in_handler_becomes_an_error_response() -> None:
    async def exit_process(_request: Request) -> object:
        raise SystemExit(3)

    response = asyncio.run(respond({("GET", "/leave"): exit_process}, Request("GET", "/leave", {})))
    assert isinstance(response, Answer)
    assert response.status == FAILED


def test_hung_handler_times_out_and_frees_its_slot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "HANDLER_TIMEOUT_S", 0.05)
    monkeypatch.setattr(server, "MAX_ACTIVE_REQUESTS", 1)

    async def hang(_request: Request) -> object:
        await asyncio.Event().wait()
        raise AssertionError("unreachable")

    async def quick(_request: Request) -> object:
        return json.loads("1")

    async def test() -> None:
        http = HttpServer({("GET", "/hang"): hang, ("GET", "/quick"): quick})
        await http.start(bind_unix(tmp_path / "api.sock"))
        client = Client(tmp_path / "api.sock")
        with pytest.raises(ApiError, match=r"/hang .* 0\.05 s"):
            await asyncio.to_thread(client.call, "GET", "/hang")
        assert await asyncio.to_thread(client.call, "GET", "/quick") == 1
        await http.stop()

    asyncio.run(asyncio.wait_for(test(), 20))
