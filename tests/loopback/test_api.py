"""The local API: client calls, the socket's lifecycle and permissions, and malformed requests."""

import asyncio
import signal
import socket
import stat
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

from meshnet import Mesh
from meshnet.client import Client
from meshnet.crdt import LwwMap
from meshnet.errors import ApiError, ListenError
from meshnet.node.api.server import bind_unix
from meshnet.node.run import run as run_node
from meshnet.report import Reloaded
from meshnet.troubles import Trouble
from support.cli import run_meshnet
from support.local_mesh import local_mesh
from support.local_node import run_api
from support.node_process import environment, node_command
from support.prerequisites import AS_NOBODY, require
from support.settings import parse_options

PSK = bytes(32)


async def reload() -> Reloaded:
    """Return a fixed reload result in place of a node's."""
    return {"unchanged": ["mtu"], "warnings": ["it is open"]}


@asynccontextmanager
async def served(path: Path) -> AsyncIterator[tuple[Mesh, Mesh]]:
    """Yield two connected meshes. The first serves its API at ``path``."""
    async with (
        local_mesh(nickname="one", psk=PSK) as one,
        local_mesh(one, nickname="other", psk=PSK) as other,
    ):
        await asyncio.gather(one.wait_connected(), other.wait_connected())
        async with run_api(one, path, reload):
            yield one, other


def run(test: Callable[[], Awaitable[None]]) -> None:
    asyncio.run(asyncio.wait_for(test(), 30))


def test_reload_result_reaches_the_client_and_the_command(tmp_path: Path) -> None:
    path = tmp_path / "api.sock"

    async def test() -> None:
        async with served(path):
            assert await asyncio.to_thread(Client(path).reload) == await reload()
            done = await run_meshnet(path, "reload")
            reloaded, warning = done.stdout.splitlines()
            assert "restart" in reloaded
            assert reloaded.endswith(": mtu")
            assert warning == "warning: it is open"

    run(test)


def test_client_receives_the_mesh_report(tmp_path: Path) -> None:
    path = tmp_path / "api.sock"

    async def test() -> None:
        async with served(path) as (one, other):
            report = await asyncio.to_thread(Client(path).report)
            assert report["name"] == str(one.name)
            assert [row["peer"] for row in report["connections"]] == [str(other.name)]
            assert [row["state"] for row in report["connections"]] == ["established"]

    run(test)


@pytest.mark.parametrize("by", ["nickname", "name", "prefix"])
def test_ping_accepts_a_nickname_name_or_prefix(tmp_path: Path, by: str) -> None:
    path = tmp_path / "api.sock"

    async def test() -> None:
        async with served(path) as (_, other):
            names = {"nickname": "other", "name": str(other.name), "prefix": other.name.short}
            pong = await asyncio.to_thread(Client(path).ping, names[by], seq=7)
            assert pong["seq"] == 7
            assert pong["rtt_ms"] is not None

    run(test)


def test_ping_of_an_unknown_peer_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "api.sock"

    async def test() -> None:
        async with served(path):
            with pytest.raises(ApiError, match="unknown peer 'nobody'"):
                await asyncio.to_thread(Client(path).ping, "nobody")

    run(test)


def test_missing_node_error_suggests_the_api_option(tmp_path: Path) -> None:
    with pytest.raises(ApiError, match="--api") as error:
        Client(tmp_path / "none.sock").report()
    assert error.value.code == "no_node"


def test_socket_has_mode_0660_and_is_removed_on_shutdown(tmp_path: Path) -> None:
    path = tmp_path / "run" / "api.sock"

    async def test() -> None:
        async with served(path):
            assert stat.S_IMODE(path.stat().st_mode) == 0o660
        assert not path.parent.exists()

    run(test)


def test_preexisting_socket_directory_is_not_removed(tmp_path: Path) -> None:
    directory = tmp_path / "mine"
    directory.mkdir(mode=0o700)

    async def test() -> None:
        async with served(directory / "api.sock"):
            pass
        assert directory.is_dir()

    run(test)


def test_a_socket_left_by_a_killed_node_is_replaced(tmp_path: Path) -> None:
    path = tmp_path / "api.sock"
    bind_unix(path).close()  # Closed without unlinking, as kill -9 does.
    assert path.exists()
    again = bind_unix(path)
    # A socket that a starting node has bound is not stale.
    with pytest.raises(ListenError, match="another node"):
        bind_unix(path)
    again.close()


def test_socket_in_use_is_detected_before_the_mesh_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[Mesh] = []

    async def start(mesh: Mesh) -> Mesh:
        started.append(mesh)
        raise ListenError("the mesh was started")

    monkeypatch.setattr(Mesh, "__aenter__", start)
    config = parse_options(node_command(tmp_path)[3:], {})
    other = bind_unix(tmp_path / "api.sock")
    with pytest.raises(ListenError, match="another node"):
        asyncio.run(run_node(config, lambda: config))
    assert (started, config.api.exists()) == ([], True)
    other.close()
    # The node releases the path if the mesh fails to start.
    with pytest.raises(ListenError, match="the mesh was started"):
        asyncio.run(run_node(config, lambda: config))
    assert not config.api.exists()


def test_a_socket_of_a_live_node_is_not_taken(tmp_path: Path) -> None:
    path = tmp_path / "api.sock"
    first = bind_unix(path)
    first.listen()
    with pytest.raises(ListenError, match="another node"):
        bind_unix(path)
    first.close()


def test_bind_does_not_block_on_a_hung_node(tmp_path: Path) -> None:
    path = tmp_path / "api.sock"
    with bind_unix(path) as first, socket.socket(socket.AF_UNIX) as client_socket:
        first.listen(0)
        client_socket.connect(str(path))  # This connection is never accepted and fills the backlog.
        before = signal.signal(signal.SIGALRM, _fail_on_alarm)
        signal.alarm(5)
        try:
            with pytest.raises(ListenError, match="another node"):
                bind_unix(path)
        finally:
            signal.alarm(0)
            signal.signal(signal.SIGALRM, before)


def _fail_on_alarm(_number: int, _frame: FrameType | None) -> None:
    raise AssertionError("bind_unix blocked on a hung node")


def test_regular_file_at_the_socket_path_is_not_removed(tmp_path: Path) -> None:
    path = tmp_path / "api.sock"
    path.write_text("precious")
    with pytest.raises(ListenError, match="not a socket"):
        bind_unix(path)
    assert path.read_text() == "precious"


# Streams.


def test_mesh_events_are_served_as_a_stream(tmp_path: Path) -> None:
    path = tmp_path / "api.sock"

    async def test() -> None:
        async with served(path) as (one, other):
            events = Client(path).follow("/v1/events")

            async def wait_for_event(name: str) -> Any:
                while (event := await asyncio.to_thread(next, events)).name != name:
                    pass
                return event.value

            await wait_for_event("anew")
            trouble = Trouble("port-taken", "Port 53 is taken.", advice="Stop what uses it.")
            one.troubles.tell("names", [trouble])
            assert await wait_for_event("trouble_began") == {
                "id": "port-taken",
                "text": "Port 53 is taken.",
                "about": "",
                "advice": "Stop what uses it.",
                "command": "",
            }
            await one.channel("names", LwwMap).update(LwwMap.put, "www", b"10.32.0.5")
            assert await wait_for_event("channel_changed") == {"channel": "names"}
            name = str(other.name)
            await other.stop()
            gone = {"peer": name, "nickname": "other", "reason": "goodbye"}
            assert await wait_for_event("peer_gone") == gone

    run(test)


@pytest.mark.slow
def test_event_stream_resumes_after_the_node_is_killed_and_restarted(tmp_path: Path) -> None:
    def start_node() -> subprocess.Popen[bytes]:
        return subprocess.Popen(node_command(tmp_path), env=environment())

    client, process = Client(tmp_path / "api.sock"), start_node()
    try:
        while not client.answers:
            time.sleep(0.02)
        events = client.follow("/v1/events")
        assert next(events).name == "anew"
        process.kill()
        process.wait()
        process = start_node()
        assert next(events).name == "anew"
        assert client.report()["ready"]
    finally:
        process.terminate()
        assert process.wait(10) == 0


@pytest.mark.parametrize(
    "data",
    [
        b"\x00\xff" * 50,
        b"GET\r\n\r\n",
        b"POST /v1/ping HTTP/1.1\r\nHost: x\r\n\r\n",
        b"HEAD /v1/report HTTP/1.1\r\nHost: x\r\n\r\n",
        b"GET //[x HTTP/1.1\r\nHost: x\r\n\r\n",
        b"",
    ],
)
def test_malformed_requests_do_not_affect_other_clients(tmp_path: Path, data: bytes) -> None:
    path = tmp_path / "api.sock"

    async def test() -> None:
        async with served(path):
            reader, writer = await asyncio.open_unix_connection(str(path))
            writer.write(data)
            writer.write_eof()
            await asyncio.wait_for(reader.read(), 5)
            writer.close()
            assert (await asyncio.to_thread(Client(path).report))["ready"]

    run(test)


def test_user_outside_the_group_cannot_connect(tmp_path: Path) -> None:
    require("the privilege to become another user", *AS_NOBODY, "true")
    path = tmp_path / "api.sock"
    tmp_path.chmod(0o755)
    for parent in list(tmp_path.parents)[:2]:
        parent.chmod(parent.stat().st_mode | 0o055)

    def as_nobody() -> str:
        """Connect as uid 65534 in a child process and return the outcome."""
        # The child drops its privileges itself, because that user may not be able to run Python.
        code = """
import os, socket, sys
os.setgroups([])
os.setgid(65534)
os.setuid(65534)
try:
    socket.socket(socket.AF_UNIX).connect(sys.argv[1])
    print("connected")
except OSError as error:
    print(type(error).__name__)
"""
        return subprocess.check_output([sys.executable, "-c", code, path], text=True).strip()

    async def test() -> None:
        async with served(path):
            assert await asyncio.to_thread(as_nobody) == "PermissionError"

    run(test)
