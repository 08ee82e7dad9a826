"""`meshnet reset` with a running node, a killed node and no node."""

import signal
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from meshnet.client import Client
from meshnet.errors import ApiError
from support.matrix import deep_only
from support.node_process import LOCAL, environment, node_command
from support.polling import block_until


def is_up(api: Path) -> bool:
    try:
        return Client(api).report()["ready"]
    except ApiError:
        return False


@contextmanager
def running(directory: Path, *options: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a node until its API is ready, and kill it on exit if it is still running."""
    directory.mkdir(exist_ok=True)
    process = subprocess.Popen(
        node_command(directory, "--password", "x", *options),
        env=environment(),
        stderr=subprocess.DEVNULL,
    )
    try:
        block_until(lambda: is_up(directory / "api.sock"))
        yield process
    finally:
        process.kill()
        process.wait()


def reset(directory: Path, *options: str) -> subprocess.CompletedProcess[str]:
    """Run `meshnet reset` against the API socket in ``directory``."""
    return subprocess.run(
        [sys.executable, "-m", "meshnet", "reset", "--api", directory / "api.sock", *options],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        env=environment(),
    )


@pytest.mark.slow
def test_running_node_leaves_permanently_and_removes_its_state(tmp_path: Path) -> None:
    one, other = tmp_path / "one", tmp_path / "other"
    with running(one) as staying:
        address = Client(one / "api.sock").report()["listen"]
        with running(other, address) as leaving:
            client = Client(one / "api.sock")
            block_until(lambda: len(client.report()["peers"]) == 2)
            done = reset(other, "--force")
            assert (done.returncode, done.stderr) == (0, "")
            assert done.stdout == f"removed {other / 'state'}\n"
            assert leaving.wait(10) == 0
            assert list(other.iterdir()) == []
            block_until(lambda: len(client.report()["peers"]) == 1)
            # The peer record, and the MAC table with the multicast group list.
            assert client.report()["control"]["counters"]["removals"] == 2
        assert staying.poll() is None


SLOW_DISK_FEATURE = """
import sys
import time
from contextlib import asynccontextmanager

from meshnet.feature import Feature, Parts


def delay_deletion(event, arguments):
    if event == "os.remove" and str(arguments[0]).endswith("life.json"):
        time.sleep(2)


@asynccontextmanager
async def run(node):
    sys.addaudithook(delay_deletion)
    yield Parts()


FEATURE = Feature("slow", run)
"""


@pytest.mark.slow
def test_reset_returns_only_after_a_slow_node_has_removed_all_its_files(tmp_path: Path) -> None:
    feature, one = tmp_path / "slow.py", tmp_path / "one"
    feature.write_text(SLOW_DISK_FEATURE)
    with running(one, "--feature", str(feature)):
        assert reset(one, "--force").returncode == 0
        assert list(one.glob("state/*")) == []


@pytest.mark.slow
def test_nothing_is_removed_without_confirmation(tmp_path: Path) -> None:
    with running(tmp_path / "one") as process:
        done = reset(tmp_path / "one")
        assert (done.returncode, done.stdout) == (1, "")
        assert "--yes" in done.stderr
        assert done.stderr.count("\n") == 1
        assert process.poll() is None
        assert (tmp_path / "one" / "state" / "identity").exists()


@pytest.mark.slow
def test_files_of_a_killed_node_are_removed_and_foreign_files_stay(
    tmp_path: Path,
) -> None:
    one = tmp_path / "one"
    with running(one) as process:
        process.send_signal(signal.SIGKILL)
        process.wait()
    state, api = one / "state", one / "api.sock"
    assert stat.S_ISSOCK(api.stat().st_mode)
    (state / "notes").write_text("mine")
    done = reset(one, "--force")
    assert done.returncode == 1
    assert "no node at" in done.stderr
    assert "--state-dir" in done.stderr
    done = reset(one, "--yes", "--state-dir", str(state))
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.splitlines() == [f"removed {api}", f"removed {state}"]
    assert not api.exists()
    assert [path.name for path in state.iterdir()] == ["notes"]


@pytest.mark.slow
def test_reset_without_any_state_succeeds(tmp_path: Path) -> None:
    done = reset(tmp_path, "--force", "--state-dir", str(tmp_path / "none"))
    assert (done.returncode, done.stdout) == (0, "nothing to remove\n")
    assert not (tmp_path / "none").exists()


@pytest.mark.slow
def test_a_node_without_its_socket_keeps_its_state(tmp_path: Path) -> None:
    one = tmp_path / "one"
    with running(one) as process:
        (one / "api.sock").unlink()
        done = reset(one, "--force", "--state-dir", str(one / "state"))
        assert (done.returncode, done.stdout) == (1, "")
        assert "is in use by another node" in done.stderr
        assert (one / "state" / "identity").exists()
        assert process.poll() is None


@pytest.mark.slow
def test_removal_failure_is_a_one_line_error(tmp_path: Path) -> None:
    state = tmp_path / "state"
    (state / "identity").mkdir(parents=True)
    done = reset(tmp_path, "--force", "--state-dir", str(state))
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr.startswith(f"meshnet: cannot remove the state in {state}: ")
    assert done.stderr.count("\n") == 1


@deep_only
def test_reset_peer_restarts_with_a_new_identity(tmp_path: Path) -> None:
    one = tmp_path / "one"
    with running(one):
        before = Client(one / "api.sock").report()["name"]
        assert reset(one, "--force", "--json").returncode == 0
    with running(one, "--listen", LOCAL):
        assert Client(one / "api.sock").report()["name"] != before


HOOK_FEATURE = """
import asyncio
from contextlib import asynccontextmanager

from meshnet.crdt import LwwMap
from meshnet.feature import Feature, Parts


@asynccontextmanager
async def run(node):
    mesh = node.mesh
    words = mesh.channel("words", LwwMap)
    journal = await asyncio.to_thread(mesh.state.journal_of, "words")
    await asyncio.to_thread(journal.append, [b"started"])

    def write(key, what):
        return words.update(LwwMap.put, str(key), f"{what} {mesh.config.nickname}".encode())

    undo = [
        mesh.before_leaving(lambda: write(mesh.name, "left by")),
        mesh.before_removal(lambda peer: write(peer, "removed by")),
    ]
    try:
        yield Parts(report=lambda: {key: word.decode() for key, word in words.value.items()})
    finally:
        for each in undo:
            each()


FEATURE = Feature("words", run)
"""


@deep_only
def test_feature_hooks_run_before_a_peer_leaves_or_is_removed(tmp_path: Path) -> None:
    feature = tmp_path / "words.py"
    feature.write_text(HOOK_FEATURE)
    one, leaving, lost = (tmp_path / name for name in ("one", "leaving", "lost"))
    options = ("--feature", str(feature), "--nickname")
    with running(one, *options, "one"):
        client = Client(one / "api.sock")
        address = client.report()["listen"]
        with running(leaving, *options, "leaving", address) as process:
            with running(lost, *options, "lost", address):
                block_until(lambda: len(client.report()["peers"]) == 3)
                names = {row["nickname"]: row["name"] for row in client.report()["peers"]}
            assert (leaving / "state" / "words" / "journal").exists()
            assert reset(leaving, "--force").returncode == 0
            assert process.wait(10) == 0
            assert list(leaving.iterdir()) == [], "feature journals are removed too"
        block_until(lambda: len(client.report()["peers"]) == 2)
        block_until(lambda: any(row["gone"] is not None for row in client.report()["peers"]))
        client.rmpeer(["lost"])
        block_until(lambda: len(client.report()["peers"]) == 1)
        assert client.report()["words"] == {
            names["leaving"]: "left by leaving",
            names["lost"]: "removed by one",
        }
