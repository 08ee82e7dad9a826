"""The launcher of the add-on's pod: readiness, restarts, and the hand-over between pods."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

import pytest

from meshnet.features.kubernetes.pod_layout import FORMER_CLUSTER_FILE
from meshnet.node.pod.launcher import MAX_CRASHES
from meshnet.node.pod.paths import get_marker_path
from meshnet.node.pod.succession import Succession
from support import pod_programs, polling
from support.matrix import deep_only

TIMEOUT_S = 30


wait_until = partial(polling.block_until, timeout_s=TIMEOUT_S, poll_s=0.01)


class Host:
    """A host's directories, and the containers that have been started on it."""

    def __init__(self, path):
        self.path = path
        self.containers = []

    def start(self, pod, files=(), **options):
        """Start the pod's container, or restart it with the same emptyDir."""
        directory = self.path / pod
        directory.mkdir(exist_ok=True)
        (directory / "ready").unlink(missing_ok=True)
        for name, text in dict(files).items():
            (directory / name).write_text(text)
        program = [sys.executable, "-P", pod_programs.__file__, "launcher"]
        return self.run([*program, self.path, directory, json.dumps(options)])

    def run(self, command):
        self.containers.append(subprocess.Popen(command, stderr=subprocess.PIPE, text=True))
        return self.containers[-1]

    def start_ready(self, pod, **options):
        container = self.start(pod, **options)
        wait_until(lambda: self.is_ready(pod))
        return container

    def is_ready(self, pod):
        return (self.path / pod / "ready").exists()

    def read(self, name):
        return (self.path / name).read_text() if (self.path / name).exists() else ""

    @property
    def starts(self):
        """The pod of each node that has held the state directory, in order."""
        return self.read("starts").split()[::2]

    @property
    def node_pid(self):
        return int(self.read("starts").split()[-1])

    def stop(self):
        for container in self.containers:
            container.send_signal(signal.SIGINT)
        for container in self.containers:
            print(container.communicate(timeout=TIMEOUT_S)[1])


@pytest.fixture
def host():
    with tempfile.TemporaryDirectory() as path:  # tmp_path is too long for a socket's address.
        host = Host(Path(path))
        yield host
        host.stop()


def is_running(pid):
    return Path(f"/proc/{pid}").exists()


@pytest.mark.slow
def test_the_plugin_is_installed_only_once_pods_can_get_addresses(host):
    files = dict.fromkeys(("blocked", "no-address", "read-only"), "")
    container = host.start("a", files, check_interval_s=0.3)
    assert "waiting" in container.stderr.readline()
    wait_until(lambda: host.read("a/trouble") == "blocked")
    assert host.starts == []
    (host.path / "a/blocked").unlink()
    wait_until(lambda: len(host.read("a/requests")) >= 2)
    assert not (host.path / "a/install-failed").exists()
    (host.path / "a/no-address").unlink()
    wait_until((host.path / "a/install-failed").exists)
    assert not host.is_ready("a")
    (host.path / "a/read-only").unlink()
    wait_until(lambda: host.is_ready("a"))
    assert (host.read("plugin"), host.starts) == ("a", ["a"])
    assert (host.path / "state").stat().st_mode & 0o777 == 0o700


@pytest.mark.slow
def test_the_state_of_a_former_cluster_is_removed_unless_another_pod_uses_it(host):
    (host.path / "state/kubernetes").mkdir(parents=True)
    stale = [host.path / "state/kubernetes/snapshot", host.path / "state/targets"]
    for path in stale:
        path.touch()
    host.start_ready("a", files={FORMER_CLUSTER_FILE: ""})
    assert not any(map(Path.exists, stale))
    stale[1].touch()
    host.start_ready("b", files={FORMER_CLUSTER_FILE: ""})
    assert stale[1].exists()


def test_a_ready_pod_repairs_the_plugin(host):
    host.start_ready("a")
    (host.path / "plugin").unlink()
    wait_until(lambda: host.read("plugin") == "a")
    assert host.starts == ["a"]


@pytest.mark.slow
def test_a_killed_node_is_restarted_until_it_is_a_crash_loop(host):
    container = host.start_ready("a")
    container.send_signal(signal.SIGHUP)
    wait_until((host.path / "a/reloaded").exists)
    for count in range(1, MAX_CRASHES + 1):
        wait_until(lambda count=count: len(host.starts) == count)
        os.kill(host.node_pid, signal.SIGKILL)
    assert container.wait(TIMEOUT_S) == 1
    assert len(host.starts) == MAX_CRASHES
    assert not host.is_ready("a")


def test_an_unresponsive_node_is_replaced(host):
    container = host.start_ready("a", check_interval_s=0.05)
    hung = host.node_pid
    (host.path / "a/hang").touch()
    wait_until(lambda: len(host.starts) >= 2 and host.is_ready("a"))
    assert not is_running(hung)
    assert container.poll() is None


@pytest.mark.slow
@pytest.mark.parametrize(("files", "starts"), [({"invalid": ""}, []), ({"crash": "2"}, ["a"])])
def test_invalid_settings_end_the_container(host, files, starts):
    assert host.start("a", files).wait(TIMEOUT_S) == 2
    assert host.starts == starts


@pytest.mark.slow
def test_the_old_pod_resumes_after_a_failed_update_and_yields_to_a_good_one(host):
    old = host.start_ready("old")
    assert host.start("bad", {"crash": "1"}).wait(TIMEOUT_S) == 1
    wait_until(lambda: host.starts == ["old", "bad", "old"])
    assert not host.is_ready("bad")
    assert host.is_ready("old")
    assert host.read("plugin") == "old"

    new = host.start_ready("new")
    assert host.is_ready("old"), "the DaemonSet controller would delete an unready old pod"
    old.terminate()
    assert old.wait(TIMEOUT_S) == 0

    host.start_ready("old")  # A restarted container of the older pod stands by.
    assert host.starts == ["old", "bad", "old", "new"]
    assert host.read("plugin") == "new"

    new.terminate()  # A rollback.
    wait_until(lambda: host.read("plugin") == "old")
    assert host.starts == ["old", "bad", "old", "new", "old"]


@pytest.mark.slow
def test_aborted_takeovers_are_no_crash_loop_of_the_old_pod(host):
    host.start_ready("old")
    for count in range(2, MAX_CRASHES + 2):
        os.kill(host.node_pid, signal.SIGUSR2)
        wait_until(lambda count=count: len(host.starts) == count or not host.is_ready("old"))
        assert host.is_ready("old")


@deep_only
def test_only_a_successor_is_on_probation(host):
    host.start_ready("old", probation_s=3600)
    new = host.start("new", probation_s=3600, check_interval_s=0.3)
    wait_until(lambda: len(host.read("new/requests")) >= 3)
    assert (host.is_ready("new"), host.read("plugin")) == (False, "old")
    os.kill(host.node_pid, signal.SIGKILL)
    assert new.wait(TIMEOUT_S) == 1
    wait_until(lambda: host.starts == ["old", "new", "old"])


@deep_only
def test_a_new_node_that_loses_the_peers_yields_until_the_old_pod_is_deleted(host):
    old = host.start_ready("old", files={"peers": "a b c d"})
    # The peers a, x and y have received the same bad update.
    host.start("bad", {"peers": "a x y"}, rejoin_timeout_s=0.1)
    wait_until(lambda: host.read("bad/trouble") == "kubernetes-update-stalled")
    wait_until(lambda: host.starts == ["old", "bad", "old"])
    assert (host.is_ready("old"), host.is_ready("bad"), host.read("plugin")) == (True, False, "old")
    old.send_signal(signal.SIGINT)
    wait_until(lambda: host.is_ready("bad"))
    assert host.starts == ["old", "bad", "old", "bad"]


@pytest.mark.slow
def test_half_of_the_old_nodes_peers_suffice(host):
    host.start_ready("old", files={"peers": "a b"})
    host.start_ready("new", files={"peers": "b"})
    assert host.starts == ["old", "new"]


@deep_only
def test_a_stalled_update_is_retried(host):
    host.start_ready("old", files={"peers": "a"})
    new = host.start("new", rejoin_timeout_s=0.1, retry_delay_s=0.1)
    assert "waiting" in new.stderr.readline()
    (host.path / "new/peers").write_text("a")
    wait_until(lambda: host.is_ready("new"))


@pytest.mark.slow
def test_the_old_pod_resumes_although_a_killed_pods_node_is_slow_to_exit(host):
    old = host.start_ready("old")
    new = host.start_ready("new")
    orphan = host.node_pid
    new.kill()  # Outside a PID namespace, its node survives, and keeps the state directory locked.
    try:
        wait_until(lambda: host.read("plugin") == "old" or old.poll() is not None)
        assert old.poll() is None
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(orphan, signal.SIGKILL)


def test_a_pod_that_is_deleted_while_blocked_changes_nothing(host):
    container = host.start("a", {"blocked": ""})
    wait_until(lambda: host.read("a/trouble"))
    container.terminate()
    assert container.wait(TIMEOUT_S) == 0
    assert not (host.path / "state").exists()


@pytest.mark.slow
def test_a_deleted_pod_forwards_until_its_successor_takes_over(host):
    old = host.start_ready("old", successor_timeout_s=TIMEOUT_S)
    old.terminate()
    host.start("new", {"no-api-server": ""})
    wait_until((host.path / "new/rank").exists)
    assert is_running(host.node_pid)
    assert not host.is_ready("new"), "only the old pod's node answers"
    (host.path / "new/no-api-server").unlink()
    assert old.wait(TIMEOUT_S) == 0
    wait_until(lambda: host.is_ready("new"))
    assert host.starts == ["old", "new"]


@pytest.mark.slow
def test_pods_without_a_successor_stop(host):
    running = host.start_ready("a", successor_timeout_s=0.1)
    waiting = host.start("b", {"no-api-server": ""})
    wait_until((host.path / "b/rank").exists)
    for container in (waiting, running):
        container.terminate()
        assert container.wait(TIMEOUT_S) == 0
    assert not is_running(host.node_pid)
    assert host.starts == ["a"]


def test_a_node_outside_kubernetes_is_left_alone(host):
    state = host.path / "state"
    state.mkdir()
    (state / "identity").touch()
    container = host.start("a")
    assert container.wait(TIMEOUT_S) == 1
    assert "meshnet uninstall" in container.stderr.read()
    assert [path.name for path in state.iterdir()] == ["identity"]


def test_state_that_is_recreated_after_its_loss_belongs_to_the_add_on(host):
    host.start_ready("a")
    marker = get_marker_path(host.path / "state")
    marker.unlink()
    os.kill(host.node_pid, signal.SIGKILL)
    wait_until(lambda: host.starts == ["a", "a"])
    assert marker.exists()


def test_a_new_pod_outranks_a_running_one_after_the_clock_was_stepped_back(tmp_path):
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
    (tmp_path / "old/rank").write_text(str(2**60))
    with (
        contextlib.closing(Succession(tmp_path / "api", tmp_path / "old")) as old,
        contextlib.closing(Succession(tmp_path / "api", tmp_path / "new")) as new,
    ):
        old.claim()
        assert (old.has_successor, old.has_predecessor, old.is_superseded) == (True, False, False)
        new.claim()
        assert (new.has_successor, new.has_predecessor, new.is_superseded) == (False, True, False)
        assert old.is_superseded


def start_cleanup(host):
    (host.path / "cleanup").mkdir()
    options = {"state-dir": "state", "run-dir": "run", "pod-dir": "cleanup"}
    options |= {"cni-bin-dir": "bin", "cni-conf-dir": "conf", "ready-file": "cleanup/ready"}
    options |= {"host-run-dir": "host-run"}
    arguments = [f"--{name}={host.path / path}" for name, path in options.items()]
    return host.run([sys.executable, "-m", "meshnet.node.pod.cleanup", *arguments])


@pytest.mark.slow
def test_the_cleanup_waits_for_the_add_on(host):
    add_on = host.start_ready("a")
    cleanup = start_cleanup(host)
    assert "waiting" in cleanup.stderr.readline()
    assert get_marker_path(host.path / "state").exists()
    assert not host.is_ready("cleanup")
    add_on.send_signal(signal.SIGINT)
    wait_until(lambda: host.is_ready("cleanup"))
    assert [*(host.path / "state").iterdir(), *(host.path / "run").iterdir()] == []


def test_the_cleanup_keeps_the_state_of_a_node_outside_kubernetes(host):
    (host.path / "state").mkdir()
    (host.path / "state/identity").write_text("kept")
    start_cleanup(host)
    wait_until(lambda: host.is_ready("cleanup"))
    assert host.read("state/identity") == "kept"
