"""Tests of the commands that control a node, and of the examples in their help."""

import asyncio
import json
import os
import pty
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from click.testing import CliRunner

import meshnet.__main__  # noqa: F401  (registers the remaining commands)
from meshnet import Mesh
from meshnet.cli.commands import cli
from meshnet.client import Client
from meshnet.errors import ApiError
from meshnet.ids import PeerName
from meshnet.node.api import handlers
from meshnet.report import PeerReport
from support.cli import run_cli, run_meshnet
from support.docs_examples import first_words, list_examples_with_output
from support.local_mesh import local_mesh, stop_without_leaving
from support.node_process import environment
from support.polling import until
from support.served import served_mesh
from support.tree import ROOT

NAMES = ["host-1", "host-2", "host-3"]


def with_mesh(tmp_path: Path, test: Callable[[Path, list[Mesh]], Awaitable[None]]) -> None:
    api = tmp_path / "api.sock"

    async def run() -> None:
        async with served_mesh(api, NAMES) as meshes:
            await test(api, meshes)

    asyncio.run(asyncio.wait_for(run(), 110))


# Commands that control the node.


def test_forget_undoes_connect(tmp_path: Path) -> None:
    async def test(api: Path, _: list[Mesh]) -> None:
        with socket.socket() as bound:
            bound.bind(("127.0.0.1", 0))
            address = f"127.0.0.1:{bound.getsockname()[1]}"
            done = await run_meshnet(api, "connect", address, "--json")
            assert json.loads(done.stdout) == {"connecting": [address]}
            targets = json.loads((await run_meshnet(api, "targets", "--json")).stdout)
            assert [row["address"] for row in targets if row["given"]] == [address]
            done = await run_meshnet(api, "forget", address, "--json")
            assert json.loads(done.stdout) == {"forgotten": [address]}
            done = await run_meshnet(api, "forget", address)
            assert (done.returncode, done.stdout) == (1, "")
            assert done.stderr.startswith(f"meshnet: unknown target: {address};")

    with_mesh(tmp_path, test)


def test_connect_and_forget_apply_to_all_addresses_or_none(tmp_path: Path) -> None:
    async def test(api: Path, meshes: list[Mesh]) -> None:
        done = await run_meshnet(api, "connect", "192.0.2.1", "host..example")
        assert done.returncode == 1
        assert "host..example" in done.stderr
        assert [row for row in meshes[0].targets() if row["given"]] == []
        await run_meshnet(api, "connect", "127.0.0.1:1")
        done = await run_meshnet(api, "forget", "127.0.0.1:1", "127.0.0.1:2")
        assert done.returncode == 1
        assert "unknown target: 127.0.0.1:2;" in done.stderr
        assert [row["address"] for row in meshes[0].targets() if row["given"]] == ["127.0.0.1:1"]

    with_mesh(tmp_path, test)


def test_rmpeer_removes_only_unreachable_peers(tmp_path: Path) -> None:
    async def test(api: Path, meshes: list[Mesh]) -> None:
        first, second, third = meshes
        gone, name = third.name, str(third.name)
        for refused in ("host-3", name, name[:8]):
            done = await run_meshnet(api, "rmpeer", refused)
            assert (done.returncode, done.stdout) == (1, "")
            assert "host-3 is still reachable" in done.stderr
        await stop_without_leaving(third)
        while not all(row["gone"] for row in first.report()["peers"] if row["name"] == name):
            await asyncio.sleep(0.01)
        shown = (await run_meshnet(api, "peers")).stdout
        assert re.search(r"host-3 +- +no +stopped \d+ s ago, expires in 1[34] d", shown)
        assert re.search(r"3 known.*1 unreachable", (await run_meshnet(api, "status", "-v")).stdout)
        both = await run_meshnet(api, "rmpeer", "host-3", "host-2")
        assert (both.returncode, both.stdout) == (1, "")
        assert "host-2 is still reachable" in both.stderr
        assert first.find_peers(name) == [gone]
        done = await run_meshnet(api, "rmpeer", "host-3", "--json")
        assert done.returncode == 0, done.stderr
        [row] = json.loads(done.stdout)["removed"]
        assert (row["name"], row["nickname"]) == (name, "host-3")
        assert row["entries"] >= 1
        while any(mesh.find_peers(name) for mesh in (first, second)):
            await asyncio.sleep(0.01)
        again = await run_meshnet(api, "rmpeer", name)
        assert (again.returncode, again.stdout) == (0, f"{name}: no entries to remove\n")
        unknown = await run_meshnet(api, "rmpeer", "host-3")
        assert (unknown.returncode, unknown.stdout) == (1, "")
        assert "unknown peer 'host-3'" in unknown.stderr
        ours = await run_meshnet(api, "rmpeer", "host-1")
        assert re.search(r"'host-1' is this node.*`meshnet reset`", ours.stderr)

    with_mesh(tmp_path, test)


async def stop_with_stale_link(
    patch: pytest.MonkeyPatch, meshes: list[Mesh]
) -> Callable[[], object]:
    """Stop the third peer, while the second defers publishing its record, as under overload.

    Return a function that lets the second peer publish the loss of its link.
    """
    first, second, third = meshes
    name = third.name

    def get_row(peer: PeerName) -> PeerReport | None:
        return next((row for row in first.report()["peers"] if row["name"] == str(peer)), None)

    await until(lambda: get_row(name) and (row := get_row(second.name)) and row["connections"][1:])
    own_state = second._running_engine.local_state
    publish = own_state._publish
    patch.setattr(own_state, "_publish", lambda: None)
    await stop_without_leaving(third)
    await until(lambda: (row := get_row(name)) and row["gone"] and not second.is_alive(name))
    assert first.is_alive(name)
    return lambda: (publish(), second._drain())


def test_rmpeer_waits_until_all_peers_have_withdrawn_their_links(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(api: Path, meshes: list[Mesh]) -> None:
        publish = await stop_with_stale_link(monkeypatch, meshes)
        removal = asyncio.create_task(run_meshnet(api, "rmpeer", "host-3"))
        await asyncio.wait([removal], timeout=0.5)
        publish()
        done = await removal
        assert done.returncode == 0, done.stderr
        await until(lambda: not any(mesh.find_peers("host-3") for mesh in meshes[:2]))

    with_mesh(tmp_path, test)


def test_rmpeer_removes_no_peer_while_a_link_to_one_is_announced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handlers, "_CONVERGENCE_TIMEOUT_S", 0.05)

    async def test(api: Path, meshes: list[Mesh]) -> None:
        first = meshes[0]
        async with local_mesh(first, psk=first.config.psk, discovery=False) as fourth:
            removable = fourth.name
            await until(lambda: first.find_peers(str(removable)))
            await stop_without_leaving(fourth)
        await until(lambda: not any(mesh.is_alive(removable) for mesh in meshes))
        await stop_with_stale_link(monkeypatch, meshes)
        with pytest.raises(ApiError) as refused:
            await asyncio.to_thread(Client(api).rmpeer, [str(removable), "host-3"])
        await first.steps_done()
        assert first.find_peers(str(removable))
        assert first.find_peers("host-3")
        assert refused.value.code == "not_gone"

    with_mesh(tmp_path, test)


@pytest.mark.parametrize("command", ["connect", "forget", "explain", "rmpeer"])
def test_missing_argument_is_a_usage_error(command: str) -> None:
    done = run_cli(command)
    assert done.returncode == 2
    assert done.stderr.count("\n") == 1


@pytest.mark.slow
@pytest.mark.parametrize("given", [["--api", "/x", "status"], ["lab", "--hosts", "2", "run"]])
def test_option_before_its_command_gets_a_hint(given: list[str]) -> None:
    done = run_cli(*given)
    assert done.returncode == 2
    assert "options go after" in done.stderr
    assert done.stderr.count("\n") == 1


def test_help_mentions_the_api_option() -> None:
    assert "--api PATH" in CliRunner().invoke(cli, ["--help"]).output


def test_explain_accepts_a_peer_or_a_dialled_address(tmp_path: Path) -> None:
    async def test(api: Path, meshes: list[Mesh]) -> None:
        by_name = json.loads((await run_meshnet(api, "explain", "host-2", "--json")).stdout)
        assert by_name["peer"] == str(meshes[1].name)
        assert [row["cause"] for row in by_name["causes"]] == ["direct"]
        meshes[0].connect("127.0.0.1:1")
        by_address = json.loads((await run_meshnet(api, "explain", "127.0.0.1:1", "--json")).stdout)
        assert by_address["peer"] == ""
        assert by_address["causes"][0]["cause"] in ("dialling", "dial_failed")
        unknown = await run_meshnet(api, "explain", "nobody")
        assert (unknown.returncode, unknown.stdout) == (1, "")
        assert "unknown peer or target 'nobody'" in unknown.stderr
        for command in ("explain", "ping"):
            for ours in ("host-1", str(meshes[0].name), meshes[0].name.short):
                done = await run_meshnet(api, command, ours)
                assert (done.returncode, done.stdout) == (1, "")
                assert re.search(r"is this node.*`meshnet status`", done.stderr)
        unknown = await run_meshnet(api, "ping", "10.32.0.2")
        assert "unknown peer '10.32.0.2'" in unknown.stderr

    with_mesh(tmp_path, test)


# The --watch option.


@pytest.mark.slow
def test_watch_exits_with_status_0_on_ctrl_c(tmp_path: Path) -> None:
    async def test(api: Path, _: list[Mesh]) -> None:
        def watch() -> tuple[int, list[str], str]:
            with subprocess.Popen(
                [sys.executable, "-m", "meshnet", "peers", "--watch", "0.1", "--json"],
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
                env=environment() | {"MESHNET_API": str(api)},
            ) as process:
                assert process.stdout is not None
                lines = [process.stdout.readline() for _ in range(3)]
                process.send_signal(signal.SIGINT)
                _, err = process.communicate(timeout=10)
                return process.returncode, lines, err

        status, lines, err = await asyncio.to_thread(watch)
        assert (status, err) == (0, "")
        assert [len(json.loads(line)) for line in lines] == [3, 3, 3]

    with_mesh(tmp_path, test)


def start_on_terminal(api: Path, *arguments: str) -> tuple[subprocess.Popen[bytes], int]:
    """Start a command on a pseudo-terminal, and return the process and the master descriptor."""
    ours, theirs = pty.openpty()
    process = subprocess.Popen(
        [sys.executable, "-m", "meshnet", *arguments],
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
        env=environment() | {"MESHNET_API": str(api), "TERM": "xterm"},
    )
    os.close(theirs)
    return process, ours


@pytest.mark.slow
def test_watch_restores_the_terminal(tmp_path: Path) -> None:
    """--watch enters the alternate screen (xterm mode 1049), and leaves it on exit."""

    async def test(api: Path, _: list[Mesh]) -> None:
        process, ours = start_on_terminal(api, "connections", "--watch")

        def read_until(text: bytes) -> bytes:
            output = b""
            while text not in output:
                output += os.read(ours, 65536)
            return output

        output = await asyncio.to_thread(read_until, b"host-3")
        assert b"\x1b[?1049h" in output
        process.send_signal(signal.SIGINT)
        await asyncio.to_thread(read_until, b"\x1b[?1049l")
        assert await asyncio.to_thread(process.wait, 10) == 0
        os.close(ours)

    with_mesh(tmp_path, test)


@pytest.mark.parametrize("seconds", ["0", "x", "nan"])
@pytest.mark.parametrize("command", [["status", "--watch"], ["ping", "host-2", "--timeout"]])
def test_invalid_interval_is_a_usage_error(command: list[str], seconds: str) -> None:
    done = run_cli(*command, seconds)
    assert (done.returncode, done.stderr.count("\n")) == (2, 1), done.stderr


# The examples in the help. tests/netns/lab/test_help_examples.py runs those of `meshnet lab`.

# These commands leave the host unchanged. An example may need the effect of an earlier one.
EXECUTED = (
    *("help", "version", "status", "peers", "connections", "targets", "multicast", "explain"),
    *("ping", "connect", "forget", "reload", "genkey", "report", "lock", "ps"),
    *("ipam allocate", "ipam claim", "ipam lookup", "ipam show", "ipam release"),
    *("dns add", "dns lookup", "dns ls", "dns rm", "dns forward", "dns forwards", "dns unforward"),
    *("service create", "service ls", "service show", "service rm"),
    *("policy apply", "policy show", "policy rm", "policy suggest"),
    *("flows", "kubernetes manifest", "check-config"),
)


@pytest.mark.slow
def test_documented_examples_match_the_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(ROOT)  # An example names a file of the repository.

    async def test(api: Path, meshes: list[Mesh]) -> None:
        for example in list_examples_with_output(*EXECUTED):
            if example.command.startswith("meshnet targets"):  # It shows a failed dial.
                meshes[0].connect("127.0.0.9")
                while not [row for row in meshes[0].targets() if row["given"] and row["reason"]]:
                    await asyncio.sleep(0.01)
            # The examples use TEST-NET-1 addresses (RFC 5737); substitute loopback addresses.
            arguments = example.command.replace("192.0.2.", "127.0.0.").split()[1:]
            if "--watch" in arguments:
                done = await run_with_watch(api, len(example.output), *arguments)
            else:
                done = await run_meshnet(api, *arguments)
            assert done.returncode == 0, (example, done)
            output = done.stdout.splitlines()
            shown = first_words(example.output)
            assert first_words(output)[: len(shown)] == shown, (example, output)

    with_mesh(tmp_path, test)


@pytest.mark.slow
def test_commands_that_change_the_host_refuse_with_one_line(tmp_path: Path) -> None:
    statuses = {
        "rmpeer host-2": 1,
        "reset": 1,
        "attach web": 1,
        "detach /run/netns/nothing": 1,
        "view --lasting": 1,
        "docker network": 1,
        "cni install --subnet 10.33.5.7": 1,
        "netavark install --bin-dir /dev/null": 1,
        "install --password hunter2": 1,
        "uninstall --keep-state --purge": 2,
    }

    async def test(api: Path, _: list[Mesh]) -> None:
        for line, status in statuses.items():
            done = await run_meshnet(api, *line.split())
            assert done.returncode == status, (line, done)
            assert first_words(done.stderr.splitlines()) == ["meshnet:"], (line, done)

    with_mesh(tmp_path, test)


@pytest.mark.slow
def test_uninstalling_an_absent_plugin_succeeds(tmp_path: Path) -> None:
    for arguments in (("cni", "uninstall", "--conf-dir", tmp_path), ("netavark", "uninstall")):
        done = run_cli(*arguments, "--bin-dir", tmp_path)
        assert (done.returncode, done.stdout) == (0, "nothing to remove\n")


async def run_with_watch(
    api: Path, lines: int, *arguments: str
) -> subprocess.CompletedProcess[str]:
    """Run a --watch command, and interrupt it after it has printed ``lines`` lines."""

    def run() -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "meshnet", *arguments]
        with subprocess.Popen(
            command,
            stdout=subprocess.PIPE,
            text=True,
            env=environment() | {"MESHNET_API": str(api)},
        ) as process:
            assert process.stdout is not None
            first = "".join(process.stdout.readline() for _ in range(lines))
            process.send_signal(signal.SIGINT)
            rest, _ = process.communicate(timeout=10)
            return subprocess.CompletedProcess(command, process.returncode, first + rest, "")

    return await asyncio.to_thread(run)
