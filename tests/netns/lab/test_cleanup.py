"""Labs and nodes leave the host unchanged, whether they exit, are interrupted or are killed.

A dedicated network namespace acts as the host, with a device and firewall rules that must survive.
An environment variable marks every process that the lab starts. Other labs can therefore run
concurrently.
"""

import contextlib
import os
import re
import secrets
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from meshnet.cli.lab.hosts import Namespace, Underlay
from netns.fixtures.tools import (
    MESHNET,
    Node,
    assert_succeeds,
    list_listening_sockets,
    marked_processes,
    wait_for_stable_addresses,
    wait_until,
)
from support.matrix import deep_only

Snapshot = dict[str, str]
LAB_TIMEOUT_S = 90
RULES = "table inet keep { chain input { type filter hook input priority 0; tcp dport 1 drop; }; }"


class Machine:
    """The host on which a lab runs: a network namespace and a temporary directory."""

    def __init__(self, namespace: Namespace, directory: Path) -> None:
        self.namespace = namespace
        self.directory = directory
        self.mark = f"LAB_OF_TEST={secrets.token_hex(8)}"

    def command(self, *arguments: str) -> list[str]:
        return ["env", self.mark, f"TMPDIR={self.directory}", *MESHNET, *arguments]

    def snapshot(self) -> Snapshot:
        """Capture all host state that a lab or a node could leave behind."""
        state = {"ip addr": wait_for_stable_addresses(self.namespace)}
        for text in ("ip -d link", "ip netns", "ip rule", "ip -4 route", "ip -6 route"):
            state[text] = self.namespace.run(*text.split()).stdout
        state["nft"] = self.namespace.run("nft", "list", "ruleset").stdout
        state["sockets"] = list_listening_sockets(self.namespace)
        state["directories"] = "\n".join(self.lab_directories())
        state["processes"] = str(marked_processes(self.mark))
        return state

    def lab_directories(self) -> list[str]:
        return sorted(path.name for path in self.directory.glob("meshnet-lab-*"))


@pytest.fixture
def machine(scratch: Path) -> Iterator[Machine]:
    with contextlib.closing(Namespace()) as namespace:
        namespace.ip(
            "link add keep0 type veth peer name keep1",
            "addr add 198.51.100.1/24 dev keep0",
            "link set keep0 up",
        )
        assert namespace.run("nft", RULES).returncode == 0
        machine = Machine(namespace, scratch)
        try:
            yield machine
        finally:
            for pid in marked_processes(machine.mark):
                with contextlib.suppress(ProcessLookupError):  # It may have exited already.
                    os.kill(pid, signal.SIGKILL)


@pytest.fixture
def underlay() -> Iterator[Underlay]:
    with Underlay(1) as one_host:
        yield one_host


def run_lab(machine: Machine, *options: str) -> subprocess.CompletedProcess[str]:
    command = machine.command("lab", "run", *options)
    return machine.namespace.run(*command, timeout_s=LAB_TIMEOUT_S)


@contextlib.contextmanager
def running_lab(machine: Machine) -> Iterator[tuple[subprocess.Popen[bytes], Path]]:
    """Start `lab run --check`; once it is pinging, yield its process and its output file."""
    output = machine.directory / "output"
    with output.open("wb") as file:
        lab = machine.namespace.start(
            *machine.command("lab", "run", "--hosts", "3", "--check"), stdout=file
        )
    try:
        wait_until(lambda: "pinging" in output.read_text(), 30, "the lab starts pinging")
        assert "api.sock" in str(marked_processes(machine.mark))
        assert len(machine.lab_directories()) == 1
        yield lab, output
    finally:
        lab.kill()
        lab.wait()


def test_lab_check_leaves_the_host_unchanged(machine: Machine) -> None:
    before = machine.snapshot()
    assert "keep0" in before["ip -d link"]
    assert "drop" in before["nft"]
    result = run_lab(machine, "--hosts", "3", "--check")
    assert result.returncode == 0, result.stdout + result.stderr
    assert result.stdout.count("established") == 3
    assert machine.snapshot() == before


def test_interrupted_lab_leaves_the_host_unchanged(machine: Machine) -> None:
    before = machine.snapshot()
    with running_lab(machine) as (lab, output):
        # Signal the whole process group, as the terminal does on Ctrl-C.
        os.killpg(lab.pid, signal.SIGINT)
        assert lab.wait(20) == 130
        assert "Traceback" not in output.read_text()
    assert machine.snapshot() == before


def test_terminated_lab_leaves_the_host_unchanged(machine: Machine) -> None:
    before = machine.snapshot()
    with running_lab(machine) as (lab, output):
        lab.terminate()
        assert lab.wait(20) != 0
        assert "Traceback" not in output.read_text()
    assert machine.snapshot() == before


def test_killed_lab_leaves_the_host_unchanged(machine: Machine) -> None:
    before = machine.snapshot()
    with running_lab(machine) as (lab, _):
        lab.kill()
        lab.wait()
        wait_until(lambda: machine.snapshot() == before, 10, "the host state is restored")


IMPAIRMENT_OPTIONS = ("--loss", "1", "--delay", "2", "--rate", "50", "--nat", "h3")


@contextlib.contextmanager
def running_impaired_lab(machine: Machine) -> Iterator[subprocess.Popen[bytes]]:
    """Start a lab with impairments and NAT, inject faults into it, and yield its process."""
    output = machine.directory / "output"
    with output.open("wb") as file:
        lab = machine.namespace.start(
            *machine.command("lab", "run", *IMPAIRMENT_OPTIONS), stdout=file
        )
    try:
        wait_until(lambda: "Ctrl-C" in output.read_text(), 60, "the lab is ready")
        for command in (("cut", "h1"), ("cut", "h1", "h2"), ("kill", "h2"), ("start", "h2")):
            assert_succeeds(machine.namespace.run(*machine.command("lab", *command)))
        running = str(marked_processes(machine.mark))
        assert "meshnet.cli.lab.link_process" in running
        yield lab
    finally:
        lab.kill()
        lab.wait()


@deep_only
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_impaired_lab_leaves_the_host_unchanged(machine: Machine, number: signal.Signals) -> None:
    before = machine.snapshot()
    with running_impaired_lab(machine) as lab:
        os.killpg(lab.pid, number)
        lab.wait(20)
        wait_until(lambda: machine.snapshot() == before, 10, "the host state is restored")
    # No stale state prevents the next lab from running.
    result = run_lab(machine, "--hosts", "2", "--check", *IMPAIRMENT_OPTIONS[:-2])
    assert result.returncode == 0, result.stdout + result.stderr
    assert machine.snapshot() == before


def test_next_lab_removes_a_directory_left_by_a_host_crash(
    machine: Machine,
) -> None:
    stale = machine.directory / "meshnet-lab-left"
    (stale / "h1").mkdir(parents=True)
    result = run_lab(machine, "--hosts", "1", "--check")
    assert result.returncode == 0, result.stdout + result.stderr
    assert machine.lab_directories() == []


def test_directory_of_a_running_lab_is_not_removed_by_another_lab(machine: Machine) -> None:
    with running_lab(machine) as (lab, _):
        [directory] = machine.lab_directories()
        assert run_lab(machine, "--hosts", "1", "--check").returncode == 0
        assert machine.lab_directories() == [directory]
        assert lab.poll() is None


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_stopped_or_killed_node_leaves_its_namespace_unchanged(
    underlay: Underlay, scratch: Path, number: signal.Signals
) -> None:
    [host] = underlay.hosts
    machine = Machine(host, scratch)
    before = machine.snapshot()
    options = ("--address", "10.32.0.1/24", "--address", "fd32::1/64", "--tap", "tap7")
    with Node(host, scratch / "node", *options) as node:
        during = machine.snapshot()
        changed = {key for key in before if during[key] != before[key]}
        assert changed >= {"ip -d link", "ip addr", "ip -4 route", "ip -6 route", "sockets"}
        assert re.search(r"\btap7\b", during["ip -d link"])
        wait_until(lambda: machine.snapshot()["nft"] != before["nft"], 10, "the isolation rules")
        status = node.stop(number)
        assert status == (0 if number is signal.SIGTERM else -signal.SIGKILL)
    if number is signal.SIGKILL:  # Firewall rules do not end with a process.
        assert machine.snapshot() | {"nft": before["nft"]} == before
        state = ("--state-dir", str(node.directory / "state"), "--api", str(node.api))
        assert host.run(*MESHNET, "reset", "--force", *state).returncode == 0
    assert machine.snapshot() == before
