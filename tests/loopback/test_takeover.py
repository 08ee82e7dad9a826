"""``--take-over`` between node processes without a TAP device, including its failures."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from meshnet.client import Client
from meshnet.errors import ApiError, StateError
from meshnet.node.takeover import successor
from meshnet.node.takeover.predecessor import _find_refusal
from meshnet.node.takeover.protocol import Connection
from meshnet.settings.options import EXIT_FAILURE, EXIT_REPLACED, EXIT_USAGE, parse_options
from meshnet.store.state import FileState
from support.node_process import environment, node_command

TIMEOUT_S = 60.0


class Nodes(contextlib.ExitStack):
    """Starts node processes that share one state directory and API socket."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = directory
        self.client = Client(directory / "api.sock")

    def start(self, nickname: str, *options: str, **variables: str) -> subprocess.Popen[bytes]:
        command = node_command(self.directory, "--take-over", "--nickname", nickname, *options)
        process = self.enter_context(subprocess.Popen(command, env=environment() | variables))
        self.callback(process.kill)
        return process

    def start_serving(self, nickname: str, **variables: str) -> subprocess.Popen[bytes]:
        process = self.start(nickname, **variables)
        wait_until(lambda: self.find_nickname() == nickname)
        return process

    def find_nickname(self) -> str | None:
        with contextlib.suppress(ApiError):
            return self.client.report()["nickname"]
        return None

    def take_over_in_process(self) -> successor.Successor:
        options = node_command(self.directory)[3:]
        starting = successor.Successor(parse_options(options, {}))
        self.callback(starting.close)
        asyncio.run(starting.take_over())
        return starting


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


@pytest.fixture
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    with Nodes(tmp_path_factory.mktemp("t")) as started:
        yield started


def test_of_two_concurrent_successors_exactly_one_remains_as_the_same_peer(nodes: Nodes) -> None:
    old = nodes.start_serving("old")
    name = nodes.client.report()["name"]
    new = {nickname: nodes.start(nickname) for nickname in ("one", "two")}
    assert old.wait(TIMEOUT_S) == EXIT_REPLACED
    wait_until(lambda: any(process.poll() is not None for process in new.values()))
    statuses = {process.poll(): nickname for nickname, process in new.items()}
    assert statuses.keys() == {EXIT_REPLACED, None}
    report = nodes.client.report()
    assert (report["name"], report["nickname"]) == (name, statuses[None])


def test_node_survives_unusable_successors_and_fails_if_one_exits_midway(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = nodes.start_serving("old")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        invalid = nodes.start("invalid", "--mtu", "1")
        blocked = nodes.start("blocked", "--listen", f"127.0.0.1:{taken.getsockname()[1]}")
        assert (invalid.wait(TIMEOUT_S), blocked.wait(TIMEOUT_S)) == (EXIT_USAGE, EXIT_FAILURE)

    # A node that hangs must not stop later for a successor that has given up.
    old.send_signal(signal.SIGSTOP)
    with monkeypatch.context() as patch, pytest.raises(StateError):  # noqa: PT012
        patch.setattr(successor, "GREETING_TIMEOUT_S", 0.1)
        nodes.take_over_in_process()
    old.send_signal(signal.SIGCONT)
    assert nodes.find_nickname() == "old"

    starting = nodes.take_over_in_process()
    assert starting.has_predecessor
    assert starting.lock is not None
    os.close(starting.lock)
    starting.close()
    assert old.wait(TIMEOUT_S) == EXIT_FAILURE


def test_node_under_systemd_refuses(nodes: Nodes) -> None:
    nodes.start_serving("service", NOTIFY_SOCKET=str(nodes.directory / "notify"))
    with pytest.raises(StateError, match="systemctl"):
        nodes.take_over_in_process()
    assert nodes.find_nickname() == "service"


def test_only_root_and_the_own_user_may_take_over() -> None:
    assert not _find_refusal(0)
    assert not _find_refusal(os.geteuid())
    assert _find_refusal(os.geteuid() + 1)


def test_lock_holder_without_a_takeover_socket_is_reported(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An older release holds the lock in the same way as a program that uses the library."""
    monkeypatch.setattr(successor, "LISTEN_TIMEOUT_S", 0.1)
    with FileState(nodes.directory / "state"), pytest.raises(StateError, match="older release"):
        nodes.take_over_in_process()


def test_successor_starts_afresh_if_the_node_dies_after_the_request(nodes: Nodes) -> None:
    name = f"meshnet-takeover-{os.urandom(8).hex()}".encode()
    starting = successor.Successor(parse_options(node_command(nodes.directory)[3:], {}))

    async def accept_and_die() -> None:
        with (
            FileState(nodes.directory / "state") as state,
            socket.socket(socket.AF_UNIX) as listener,
        ):
            listener.bind(b"\0" + name)
            listener.listen()
            listener.setblocking(False)
            os.write(state.lock_descriptor, name)
            taking_over = asyncio.create_task(starting.take_over())
            connected, _ = await asyncio.get_running_loop().sock_accept(listener)
            with contextlib.closing(Connection(connected)) as connection:
                await connection.send({"modules": ["meshnet.removed"], "ports": [], "tap": None})
                await connection.receive()
        await taking_over

    asyncio.run(accept_and_die())
    assert not starting.has_predecessor
    assert starting.lock is not None
    os.close(starting.lock)
