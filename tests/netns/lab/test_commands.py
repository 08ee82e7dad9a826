"""The `meshnet lab` commands find a running lab, and inject and repair faults in it."""

import contextlib
import os
import re
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from meshnet.client import Client
from meshnet.errors import ApiError
from netns.fixtures.lab_command import LabCommand, lab_command
from netns.fixtures.tools import get_error_line, wait_until
from support.matrix import deep_only

DEAD_WITHIN_S = 10.0
IN_A_USER_NAMESPACE = ("unshare", "--user", "--map-root-user", "--net")


@pytest.fixture(scope="module")
def lab() -> Iterator[LabCommand]:
    """Run one shared lab. Tests must leave it without partitions and with every node running."""
    # Use a short path, as Unix socket paths are limited to 107 bytes.
    with (
        tempfile.TemporaryDirectory(prefix="netns-") as directory,
        lab_command(Path(directory), "--nat", "h3") as running,
    ):
        yield running


def get_connected_peers(lab: LabCommand, host: int) -> set[str]:
    """Return the nicknames of the peers that a host is connected to, directly or relayed."""
    api = lab.status()["hosts"][host - 1]["api"]
    with contextlib.suppress(ApiError):
        rows = Client(Path(api)).report()["connections"]
        return {row["nickname"] for row in rows if row["state"] == "established"}
    return set()


@deep_only
def test_mesh_reacts_to_cut_heal_kill_start_and_rebind(lab: LabCommand) -> None:
    wait_until(lambda: get_connected_peers(lab, 1) == {"h2", "h3"}, 30, "a full mesh")
    lab.control("cut", "h2")
    assert [row["cut_off_from"] for row in lab.status()["hosts"]] == [[], ["h1", "h3"], []]
    wait_until(lambda: get_connected_peers(lab, 1) == {"h3"}, DEAD_WITHIN_S, "h1 loses h2")
    assert len(lab.control("heal").splitlines()) == 1
    assert not any(row["cut_off_from"] for row in lab.status()["hosts"])
    wait_until(lambda: get_connected_peers(lab, 1) == {"h2", "h3"}, 30, "h2 reconnects")

    lab.control("kill", "h2")
    assert [row["node"] for row in lab.status()["hosts"]] == ["running", "killed", "running"]
    wait_until(lambda: get_connected_peers(lab, 1) == {"h3"}, DEAD_WITHIN_S, "h1 loses h2")
    lab.control("start", "h2")
    wait_until(lambda: get_connected_peers(lab, 1) == {"h2", "h3"}, 30, "h2 reconnects")

    lab.control("rebind", "h3")
    wait_until(
        lambda: get_connected_peers(lab, 3) == {"h1", "h2"}, 30, "h3 reconnects through the NAT"
    )


def test_partitioned_pair_uses_a_relay(lab: LabCommand) -> None:
    lab.control("cut", "h1", "h2")

    def path() -> str | None:
        rows = Client(Path(lab.status()["hosts"][0]["api"])).report()["connections"]
        return next((row["path"] for row in rows if row["nickname"] == "h2"), None)

    wait_until(lambda: path() == "relay", 20, "a relay")
    lab.control("heal", "h2", "h1")
    wait_until(lambda: path() == "direct", 30, "the direct path")


def test_status_distinguishes_an_exited_node_from_a_killed_one(lab: LabCommand) -> None:
    enter_command = lab.status()["hosts"][1]["enter"].split()
    subprocess.run([*enter_command, "ip", "link", "delete", "mesh0"], check=True)
    wait_until(lambda: lab.status()["hosts"][1]["node"] == "ended", 10, "the node exits")
    lab.control("start", "h2")
    assert lab.status()["hosts"][1]["node"] == "running"


@pytest.mark.parametrize(
    ("arguments", "terms"),
    [
        (("cut", "h9"), ("'h9'", "h1", "h3")),
        (("cut", "h1", "h1"), ("h1", "itself")),
        (("start", "h1"), ("h1", "running")),
        (("rebind", "h1"), ("h1", "--nat")),
        (("status", "--lab", "0"), ("lab 0",)),
    ],
    ids=["unknown host", "same host twice", "already running", "not behind NAT", "unknown lab"],
)
def test_invalid_command_fails_with_one_line(
    lab: LabCommand, arguments: tuple[str, ...], terms: tuple[str, ...]
) -> None:
    line = get_error_line(lab.meshnet("lab", *arguments), 1)
    for term in terms:
        assert term in line


def test_blocked_udp_is_listed_until_it_is_healed(lab: LabCommand) -> None:
    lab.control("block-udp", "h2", "--direction", "in")
    assert [row["udp_blocked_to"] for row in lab.status()["hosts"]] == [["h2"], [], ["h2"]]
    lab.control("heal", "h2", "h1")
    assert [row["udp_blocked_to"] for row in lab.status()["hosts"]] == [[], [], ["h2"]]
    lab.control("heal", "h2")
    assert not any(row["udp_blocked_to"] for row in lab.status()["hosts"])


def test_command_that_conflicts_with_a_fault_names_the_repair_command(lab: LabCommand) -> None:
    lab.control("cut", "h1")
    assert "`meshnet lab heal h1`" in get_error_line(lab.meshnet("lab", "heal", "h2", "h1"), 1)
    assert "h1" in lab.control("heal", "h1")
    assert not any(row["cut_off_from"] for row in lab.status()["hosts"])
    lab.control("kill", "h1")
    assert "lab start h1" in get_error_line(lab.meshnet("lab", "kill", "h1"), 1)
    lab.control("start", "h1")


def test_idle_or_malformed_control_client_does_not_block_the_lab(lab: LabCommand) -> None:
    [path] = lab.scratch.glob("meshnet-lab-*/control.sock")
    with socket.socket(socket.AF_UNIX) as idle, socket.socket(socket.AF_UNIX) as malformed:
        idle.connect(str(path))
        malformed.connect(str(path))
        malformed.sendall(b'{"command": "__class__", "hosts": 5}\n')
        started = time.monotonic()
        lab.status()
        assert time.monotonic() - started < 10
        assert b"error" in malformed.recv(1000)
    for line in (b"\n", b"[]\n", b'{"command": "cut", "hosts": []}\n', b"\xff\n", b"["):
        with socket.socket(socket.AF_UNIX) as malformed:
            malformed.connect(str(path))
            malformed.sendall(line)
            malformed.shutdown(socket.SHUT_WR)
            assert b'"error": "invalid' in malformed.recv(1000), line
    lab.status()


def test_error_without_a_running_lab_names_the_start_command(scratch: Path) -> None:
    lab = LabCommand(scratch, "--help")
    lab.process.wait(20)
    assert "meshnet lab run" in get_error_line(lab.meshnet("lab", "cut", "h1"), 1)


@deep_only
def test_lab_option_selects_one_of_two_labs(scratch: Path) -> None:
    with lab_command(scratch, "--hosts", "1") as one:
        # The second lab needs its own output file but the same temporary directory.
        one.output.rename(scratch / "first")
        with lab_command(scratch, "--hosts", "2") as other:
            names = [str(one.process.pid), str(other.process.pid)]
            error = get_error_line(other.meshnet("lab", "status"), 1)
            listed = ", ".join(sorted(names, key=int))
            assert "--lab" in error
            assert listed in error
            assert "h2" in other.control("status", "--lab", names[1])
            assert "h2" not in other.control("status", "--lab", names[0])
            other.control("cut", "h2", "--lab", names[1])
        (scratch / "first").rename(one.output)
        # The second lab has exited, so --lab is no longer needed.
        assert [row["host"] for row in one.status()["hosts"]] == ["h1"]


@deep_only
def test_lab_in_a_user_namespace_supports_impairments_and_faults(scratch: Path) -> None:
    options = ("--hosts", "3", "--nat", "1", "--loss", "1", "--delay", "2")
    with lab_command(scratch, *options, inside=IN_A_USER_NAMESPACE) as lab:
        lab.control("cut", "h1", "h2")
        lab.control("heal")
        lab.control("rebind", "h3")
        lab.control("kill", "h1")
        lab.control("start", "h1")
        wait_until(lambda: get_connected_peers(lab, 1) == {"h2", "h3"}, 30, "h1 reconnects")


def test_lab_exits_with_an_error_if_the_link_emulator_dies(scratch: Path) -> None:
    lab = LabCommand(scratch, "--hosts", "2", "--delay", "1")
    try:
        lab.wait_ready()
        [emulator] = find_children(lab.process.pid, "meshnet.cli.lab.link_process")
        os.kill(emulator, signal.SIGKILL)
        assert lab.process.wait(30) == 1
        last_line = lab.output.read_text().splitlines()[-1]
        assert last_line.startswith("meshnet: ")
        assert "emulator" in last_line
    finally:
        lab.stop()


def find_children(parent: int, command: str) -> list[int]:
    """Return the PIDs of the children of ``parent`` whose command line contains ``command``."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            with contextlib.suppress(OSError):
                status = (entry / "status").read_text()
                line = (entry / "cmdline").read_bytes().decode(errors="replace")
                if re.search(rf"^PPid:\s+{parent}$", status, re.M) and command in line:
                    found.append(int(entry.name))
    return found
