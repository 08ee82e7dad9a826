"""``--take-over`` between node processes without a TAP device, including its failures."""

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from meshnet.client import Client
from meshnet.errors import ApiError, ListenError, StateError
from meshnet.features import load
from meshnet.node.takeover import successor
from meshnet.node.takeover.predecessor import MAX_UNAUTHENTICATED
from meshnet.node.takeover.protocol import Connection, Credentials
from meshnet.settings.options import EXIT_FAILURE, EXIT_REPLACED, EXIT_USAGE, parse_options
from meshnet.store.state import LOCK_FILE, FileState
from support import polling
from support.matrix import deep_only
from support.node_process import environment, node_command

TIMEOUT_S = 60.0


class Nodes(contextlib.ExitStack):
    """Starts node processes that share one state directory and API socket."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = directory
        self.client = Client(directory / "api.sock")

    def start(self, nickname: str, *options: str, **variables: str) -> subprocess.Popen[bytes]:
        command = node_command(self.directory, "--nickname", nickname, *options)
        process = self.enter_context(subprocess.Popen(command, env=environment() | variables))
        self.callback(process.kill)
        return process

    def start_serving(
        self, nickname: str, *options: str, **variables: str
    ) -> subprocess.Popen[bytes]:
        process = self.start(nickname, *options, **variables)
        wait_until(lambda: self.find_nickname() == nickname)
        return process

    def find_nickname(self) -> str | None:
        with contextlib.suppress(ApiError):
            return self.client.report()["nickname"]
        return None

    def take_over_in_process(self, *options: str) -> successor.Successor:
        starting = self.create_successor(*options)
        asyncio.run(starting.take_over())
        return starting

    def create_successor(self, *options: str) -> successor.Successor:
        config = parse_options(node_command(self.directory, *options)[3:], {}, load)
        return self.enter_context(contextlib.closing(successor.Successor(config)))


wait_until = partial(polling.block_until, timeout_s=TIMEOUT_S)


@pytest.fixture
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    with Nodes(tmp_path_factory.mktemp("t")) as started:
        yield started


@deep_only
def test_of_two_concurrent_successors_exactly_one_remains_as_the_same_peer(nodes: Nodes) -> None:
    """The first node has a supervisor that expects both notifications and takeovers."""
    old = nodes.start_serving("old", "--take-over", NOTIFY_SOCKET=str(nodes.directory / "notify"))
    name = nodes.client.report()["name"]
    new = {nickname: nodes.start(nickname, "--take-over") for nickname in ("one", "two")}
    assert old.wait(TIMEOUT_S) == EXIT_REPLACED
    wait_until(lambda: any(process.poll() is not None for process in new.values()))
    statuses = {process.poll(): nickname for nickname, process in new.items()}
    assert statuses.keys() == {EXIT_REPLACED, None}
    report = nodes.client.report()
    assert (report["name"], report["nickname"]) == (name, statuses[None])


@pytest.mark.slow
def test_node_survives_unusable_successors_and_fails_if_one_exits_midway(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        served = f"127.0.0.1:{probe.getsockname()[1]}"
    old = nodes.start_serving("old", "--status-addr", served)
    assert nodes.start("invalid", "--take-over", "--mtu", "1").wait(TIMEOUT_S) == EXIT_USAGE
    with socket.create_server(("127.0.0.1", 0)) as taken:
        for option in ("--listen", "--status-addr", "--metrics"):
            with pytest.raises(ListenError, match=option):
                nodes.take_over_in_process(option, f"127.0.0.1:{taken.getsockname()[1]}")

    # A node that hangs must not stop later for a successor that has given up.
    old.send_signal(signal.SIGSTOP)
    with monkeypatch.context() as patch, pytest.raises(StateError):  # noqa: PT012
        patch.setattr(successor, "GREETING_TIMEOUT_S", 0.1)
        nodes.take_over_in_process()
    old.send_signal(signal.SIGCONT)
    assert nodes.find_nickname() == "old"

    starting = nodes.take_over_in_process("--metrics", served)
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


@pytest.mark.slow
def test_client_without_the_token_gets_nothing_and_blocks_no_successor(nodes: Nodes) -> None:
    """The client runs as the node's user, and knows only the name that /proc/net/unix lists."""
    old = nodes.start_serving("old")
    credentials = Credentials.parse((nodes.directory / "state" / LOCK_FILE).read_bytes())
    assert credentials is not None

    def connect() -> socket.socket:
        client = nodes.enter_context(socket.socket(socket.AF_UNIX))
        client.settimeout(TIMEOUT_S)
        client.connect(credentials.address)
        return client

    guessing = connect()
    guessing.sendall(credentials.name)
    assert guessing.recv(1) == b""
    silent = [connect() for _ in range(2 * MAX_UNAUTHENTICATED)]
    assert {client.recv(1) for client in silent[:MAX_UNAUTHENTICATED]} == {b""}
    assert nodes.find_nickname() == "old"
    nodes.start("new", "--take-over")
    assert old.wait(TIMEOUT_S) == EXIT_REPLACED


@pytest.mark.slow
def test_node_fails_if_its_successor_is_stopped_while_starting(nodes: Nodes) -> None:
    """The successor may not have adopted the fast path yet, so the node must remove it."""
    feature = nodes.directory / "stopping.py"
    feature.write_text(
        "import asyncio, contextlib, signal\n"
        "from meshnet.feature import Feature\n"
        "@contextlib.asynccontextmanager\n"
        "async def run(node):\n"
        "    signal.raise_signal(signal.SIGTERM)\n"
        "    yield await asyncio.Event().wait()\n"
        "FEATURE = Feature('stopping', run)\n"
    )
    old = nodes.start_serving("old")
    new = nodes.start("new", "--take-over", "--feature", str(feature))
    assert (new.wait(TIMEOUT_S), old.wait(TIMEOUT_S)) == (0, EXIT_FAILURE)


def test_lock_holder_without_a_takeover_socket_is_reported(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(successor, "LISTEN_TIMEOUT_S", 0.1)
    with FileState(nodes.directory / "state"), pytest.raises(StateError, match="library peer"):
        nodes.take_over_in_process()


def take_over_from_mock(
    nodes: Nodes, respond: Callable[[Connection, Credentials], Awaitable[None]]
) -> successor.Successor:
    """Take over from a lock holder that exits after it has called ``respond`` for one client."""
    credentials, starting = Credentials.generate(), nodes.create_successor()

    async def serve() -> None:
        with (
            FileState(nodes.directory / "state") as state,
            socket.socket(socket.AF_UNIX) as listener,
        ):
            listener.bind(credentials.address)
            listener.listen()
            listener.setblocking(False)
            os.write(state.lock_descriptor, credentials.pack())
            taking_over = asyncio.create_task(starting.take_over())
            connected, _ = await asyncio.get_running_loop().sock_accept(listener)
            with contextlib.closing(Connection(connected)) as connection:
                await connection.verify_token(credentials.successor_token)
                await respond(connection, credentials)
        await taking_over

    asyncio.run(serve())
    assert starting.lock is not None
    os.close(starting.lock)
    return starting


def test_successor_starts_afresh_if_a_node_of_another_release_dies(nodes: Nodes) -> None:
    unknown = ["meshnet.removed", "meshnet.removed.module", "meshnet.ids.module"]
    unwanted = ["this", "meshnet.node.pod.__main__"]

    async def die_after_request(connection: Connection, credentials: Credentials) -> None:
        connection.send_token(credentials.predecessor_token)
        await connection.send({"modules": unknown + unwanted, "ports": [], "tap": None, "new": 1})
        await connection.receive()

    loaded = sys.modules.keys() & unwanted
    assert not take_over_from_mock(nodes, die_after_request).has_predecessor
    assert sys.modules.keys() & unwanted == loaded


def test_successor_sends_no_request_to_a_listener_without_the_token(nodes: Nodes) -> None:
    async def echo_token(connection: Connection, credentials: Credentials) -> None:
        connection.send_token(credentials.successor_token)
        await connection.send({"ports": [], "tap": None})
        with pytest.raises(ConnectionResetError):
            await connection.receive()

    assert not take_over_from_mock(nodes, echo_token).has_predecessor
