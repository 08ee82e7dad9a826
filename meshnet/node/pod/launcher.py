"""Supervises the node in the add-on's pod, and hands it over between overlapping pods.

The DaemonSet starts a new pod before it deletes the old one. The new pod's node takes over from
the old one's, whose launcher then stands by, and resumes if the new pod fails. A pod that stands by
reports ready, because the DaemonSet controller deletes an unready old pod immediately. A new node
that cannot reach the old one's peers counts as failed, or a bad setting would partition the mesh.

The kubelet's restart takes seconds, so the launcher restarts a crashed node itself. It exits only
if that cannot help, so that the failure shows in the pod's status and stalls a rollout.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import pickle
import signal
import sys
import time
import traceback
from collections import deque
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import BinaryIO, NoReturn, cast

from meshnet.client import Client
from meshnet.errors import ApiError, MeshError, StateError
from meshnet.features.ipam import HOST
from meshnet.features.kubernetes.pod_layout import FORMER_CLUSTER_FILE, GRACE_PERIOD_S
from meshnet.node.pod.init import Child, Init
from meshnet.node.pod.paths import get_marker_path
from meshnet.node.pod.succession import Succession
from meshnet.settings.exit_status import EXIT_FAILURE, EXIT_REPLACED, EXIT_USAGE
from meshnet.troubles import Trouble
from meshnet.values import Value
lazy from meshnet.node.pod.cleanup import remove_former_mesh
lazy from meshnet.store.identity import IDENTITY_FILE

# The container exits once the node has crashed this often within the window.
MAX_CRASHES = 5
_CRASH_WINDOW_S = 300.0
# The node is killed after this many consecutive health checks without a response.
_MAX_MISSED_CHECKS = 6
# Locks cannot be watched, so they are polled. This adds to the outage when an older pod resumes.
_POLL_INTERVAL_S = 0.1
# The interval for checks that are more expensive than a lock's.
_SLOW_POLL_INTERVAL_S = 0.5
# The interval for checking the plugin's files. The kubelet asks the runtime about them every 5 s.
_REPAIR_INTERVAL_S = 1.0
# The part of the grace period that is reserved for the node's own shutdown.
_STOP_TIMEOUT_S = 5.0

_PARTITION = Trouble(
    "kubernetes-update-stalled",
    "the new pod's node could not reach the previous node's peers, so the previous pod has resumed",
    advice="Check the port and the firewalls, or undo the rollout. If the change is "
    "deliberate, delete all meshnet pods at once.",
)

_PROBE_TIMEOUT_S = 2.0

_log = logging.getLogger("meshnet")


class _PartitionError(Exception):
    """The node has not reached the peers of the node that it has replaced."""


class LaunchPlan(Value, secret=("bootstrap", "node", "variables")):
    """The commands that a launcher runs, their environment, and the paths that it uses.

    ``bootstrap`` prints a JSON object of further variables for ``node``. With ``needs_address``,
    the pod is not ready until the node has allocated an address for the host.

    ``successor_timeout_s`` is how long a deleted pod keeps forwarding while no successor has
    started. The DaemonSet controller creates one immediately, so it covers the start of a sandbox
    and a container. It is also the delay of an uninstallation.

    A node that has replaced an older pod's must run for ``probation_s``, and reach that node's
    peers within ``rejoin_timeout_s``. An attempt that times out is an outage for the host's pods,
    so the next one follows ``retry_delay_s`` later.
    """

    bootstrap: tuple[str, ...]
    node: tuple[str, ...]
    variables: Mapping[str, str]
    state_dir: Path
    api: Path
    pod_dir: Path
    ready_file: Path
    needs_address: bool
    successor_timeout_s: float = 10.0
    check_interval_s: float = 5.0
    probation_s: float = 3.0
    rejoin_timeout_s: float = 20.0
    retry_delay_s: float = 600.0


class Launcher:
    """The main process of the add-on's container."""

    def __init__(
        self,
        plan: LaunchPlan,
        install_plugin: Callable[[], object],
        repair_plugin: Callable[[], None],
        find_blocker: Callable[[], Trouble | None],
        report_trouble: Callable[[Trouble], None],
    ) -> None:
        """Register the pod on its host. Raises OSError.

        The launcher starts nothing for as long as ``find_blocker`` returns a trouble. It calls
        ``report_trouble`` repeatedly while a trouble keeps it from starting the node, and
        ``repair_plugin`` periodically while the pod is ready and runs the node.
        """
        self._find_blocker = find_blocker
        self._report_trouble = report_trouble
        self._plan = plan
        self._install_plugin = install_plugin
        self._repair_plugin = repair_plugin
        self._init = Init(plan.pod_dir / "notify")
        self._succession = Succession(plan.api, plan.pod_dir)
        self._probe = NodeProbe(plan.api)
        self._crash_times: deque[float] = deque(maxlen=MAX_CRASHES)

    def run(self) -> int:
        """Run until the container is to exit; return its status. Raises MeshError or OSError."""
        call_in_child(self._check_for_foreign_node)
        if (blocker := self._find_blocker()) is not None:
            self._wait_during(blocker, lambda: self._find_blocker() is not None)
        while not self._init.is_stopping:
            try:
                return self._launch()
            except _PartitionError:
                self._yield_to_predecessor()
        return 0

    def _launch(self) -> int:
        """Run the bootstrap, then the node whenever no newer pod does. Return an exit status."""
        self._plan.state_dir.mkdir(parents=True, exist_ok=True)
        # The kubelet creates a host path with mode 0755. A read-only disk refuses even a no-op.
        if self._plan.state_dir.stat().st_mode & 0o777 != 0o700:
            self._plan.state_dir.chmod(0o700)
        status, variables = self._run_bootstrap()
        if not status and self._leave_former_cluster():
            status, variables = self._run_bootstrap()
        if status:
            return status
        while self._stand_by(was_replaced=status == EXIT_REPLACED):
            peers = (
                self._probe.list_reachable_peers() if self._succession.has_predecessor else set()
            )
            self._succession.claim()
            status = self._run_until_replaced(variables, peers)
            if status != EXIT_REPLACED:
                return status
            self._succession.release()
        return 0

    def _leave_former_cluster(self) -> bool:
        """Remove the host's state if it is another cluster's; return True if that was done."""
        if not (notice := self._plan.pod_dir / FORMER_CLUSTER_FILE).exists():
            return False
        notice.unlink()
        if self._succession.has_predecessor or self._succession.has_successor:
            return False  # Another pod's node may be serving pods from that state.
        call_in_child(self._remove_former_mesh)
        _log.warning("state removed", extra={"reason": "this host was in another cluster"})
        return True

    def _remove_former_mesh(self) -> None:
        remove_former_mesh(self._plan.state_dir, self._plan.api)

    def _check_for_foreign_node(self) -> None:
        """Raise StateError if the state directory belongs to a node that no pod has started.

        That node may be stopped only for now, and the clean-up would wipe its state.
        """
        directory = self._plan.state_dir
        if (directory / IDENTITY_FILE).exists() and not get_marker_path(directory).exists():
            raise StateError(
                f"{directory} belongs to a meshnet node outside Kubernetes; remove that node and "
                "its state with `meshnet uninstall`, or keep the DaemonSet off this host"
            )

    def _yield_to_predecessor(self) -> None:
        """Let the older pod resume, and wait until it has gone or the next attempt is due."""
        self._set_ready(False)
        self._succession.release()
        retry_at = time.monotonic() + self._plan.retry_delay_s
        self._wait_during(
            _PARTITION, lambda: self._succession.has_predecessor and time.monotonic() < retry_at
        )

    def _wait_during(self, trouble: Trouble, is_lasting: Callable[[], bool]) -> None:
        """Report a trouble until it ends. Exiting would add the kubelet's backoff."""
        remedy = f"{trouble.advice} Run: {trouble.command}" if trouble.command else trouble.advice
        _log.error("pod waiting", extra={"reason": trouble.text, "text": remedy})
        while is_lasting() and not self._init.is_stopping:
            self._report_trouble(trouble)
            self._init.wait(_SLOW_POLL_INTERVAL_S)

    def _run_bootstrap(self) -> tuple[int, Mapping[str, str]]:
        """Run the bootstrap, and return the container's exit status and the node's variables."""
        path = self._plan.pod_dir / "bootstrap"
        path.touch(0o600)  # The output includes the mesh's key.
        with path.open("w+b") as output:
            path.unlink()
            child = self._init.spawn(
                self._plan.bootstrap, self._plan.variables, stdout=output.fileno()
            )
            while child.status is None and not self._init.is_stopping:
                self._init.wait(None)
            if child.status is None:
                self._init.stop(child, _STOP_TIMEOUT_S)
                return 0, {}
            if child.status:
                return _convert_status(child.status), {}
            output.seek(0)
            return 0, {**self._plan.variables, **json.load(output)}

    def _stand_by(self, *, was_replaced: bool) -> bool:
        """Wait while a newer pod claims the node. Return False if the container is to stop."""
        is_standing_by = False
        while self._succession.is_superseded and not self._init.is_stopping:
            if not is_standing_by:
                _log.info("pod standing by", extra={"reason": "a newer pod runs the node"})
                self._set_ready(True)
                is_standing_by = True
            self._init.wait(_POLL_INTERVAL_S)
        if (was_replaced or is_standing_by) and not self._init.is_stopping:
            _log.warning("pod resuming", extra={"reason": "the newer pod's node is down"})
        return not self._init.is_stopping

    def _run_until_replaced(self, variables: Mapping[str, str], peers: set[str]) -> int:
        """Run the node, restarting it after crashes. Return EXIT_REPLACED or an exit status.

        Raises _PartitionError, after stopping the node, if it does not reach ``peers``.
        """
        while True:
            # The state may have been deleted, and the node must not create an unmarked identity.
            if not (marker := get_marker_path(self._plan.state_dir)).exists():
                marker.touch()
            node = self._init.spawn(self._plan.node, variables)
            try:
                self._monitor(node, peers)
                self._linger(node)
            finally:
                self._init.stop(node, _STOP_TIMEOUT_S)
            assert node.status is not None, "`stop` has reaped the node"
            if self._init.is_stopping:
                return 0
            # A node that has stopped for a successor exits with a failure if the successor dies
            # during the takeover. That is no crash, and must not make this pod unready.
            has_yielded = node.status == EXIT_REPLACED or (node.is_stopping and node.status != 0)
            if has_yielded or self._succession.is_superseded:
                return EXIT_REPLACED
            self._set_ready(False)
            text = _describe_status(node.status)
            if reason := self._find_reason_to_exit(node):
                _log.error("node not restarted", extra={"text": text, "reason": reason})
                return _convert_status(node.status)
            _log.warning("node restarting", extra={"text": text})

    def _find_reason_to_exit(self, node: Child) -> str:
        """Record the node's exit, and return why the launcher must not restart it, or else ""."""
        now = time.monotonic()
        self._crash_times.append(now)
        if node.status in (0, EXIT_USAGE):
            # After `meshnet reset`, for example, the bootstrap has to run again.
            return "it was stopped" if node.status == 0 else "its settings are invalid"
        if self._succession.has_predecessor:
            return "the previous pod can resume"
        if len(self._crash_times) == MAX_CRASHES and now - self._crash_times[0] < _CRASH_WINDOW_S:
            return f"it has exited {MAX_CRASHES} times in {_CRASH_WINDOW_S / 60:g} minutes"
        return ""

    def _monitor(self, node: Child, peers: set[str]) -> None:
        """Track the node's readiness and health, until it exits or the container is to stop."""
        is_ready, ready_check_at, missed_checks = False, 0.0, 0
        check_at = time.monotonic() + self._plan.check_interval_s
        while node.status is None and not self._init.is_stopping:
            # Before the notification, the node behind the shared socket may be the old pod's.
            is_pending = node.notified_at is not None and not is_ready
            if is_pending and time.monotonic() >= ready_check_at:
                if not self._has_passed_probation(node, peers):
                    ready_check_at = time.monotonic() + _SLOW_POLL_INTERVAL_S
                elif not self._plan.needs_address or self._probe.has_host_address():
                    is_ready = self._enable_pod_network()
                    ready_check_at = time.monotonic() + self._plan.check_interval_s
            elif is_ready and not self._succession.is_superseded:
                self._repair_plugin()
            if time.monotonic() >= check_at:
                is_responsive = self._probe.is_responsive(is_starting=node.notified_at is None)
                missed_checks = 0 if is_responsive else missed_checks + 1
                check_at = time.monotonic() + self._plan.check_interval_s
                if missed_checks == _MAX_MISSED_CHECKS:
                    _log.error("node unresponsive", extra={"text": "killing it"})
                    node.send_signal(signal.SIGKILL)
            delay_s = min(max(check_at - time.monotonic(), 0), _REPAIR_INTERVAL_S)
            self._init.wait(_POLL_INTERVAL_S if is_pending else delay_s)

    def _has_passed_probation(self, node: Child, peers: set[str]) -> bool:
        """Return True if the node can replace the older pod for good. Raises _PartitionError.

        It must reach half of ``peers``. One is not enough, because that peer may have received the
        same bad update. All are too many, because some may be restarting.
        """
        assert node.notified_at is not None, "the node behind the socket is this pod's"
        if not self._succession.has_predecessor:
            return True
        uptime_s = time.monotonic() - node.notified_at
        if uptime_s < self._plan.probation_s:
            return False
        if 2 * len(peers & self._probe.list_reachable_peers()) >= len(peers):
            return True
        if uptime_s > self._plan.rejoin_timeout_s:
            raise _PartitionError
        return False

    def _enable_pod_network(self) -> bool:
        """Install the CNI plugin, which makes the Node ready, and return True on success."""
        try:
            self._install_plugin()
        except MeshError as error:  # The node keeps forwarding for the pods that already run.
            _log.error("plugin not installed", extra={"reason": str(error)})
            return False
        if is_ready := self._set_ready(True):
            _log.info("pod ready")
        return is_ready

    def _linger(self, node: Child) -> None:
        """Keep the node of a deleted pod running until a successor takes over, or none comes."""
        while (
            node.status is None and node.notified_at is not None and not self._init.is_interrupted
        ):
            assert self._init.terminated_at is not None, "only SIGTERM leaves the node running"
            if self._succession.has_successor:
                timeout_s = GRACE_PERIOD_S - _STOP_TIMEOUT_S
            else:
                # After a rollback, the older pod resumes as soon as this one has exited.
                timeout_s = (
                    0 if self._succession.has_predecessor else self._plan.successor_timeout_s
                )
            if time.monotonic() - self._init.terminated_at >= timeout_s:
                return
            self._init.wait(_POLL_INTERVAL_S)

    def _set_ready(self, is_ready: bool) -> bool:
        """Create or delete the ready file. Return False if the disk refuses that."""
        try:
            if is_ready:
                self._plan.ready_file.touch()
            else:
                self._plan.ready_file.unlink(missing_ok=True)
        except OSError as error:  # Exiting would stop the node.
            _log.error("pod readiness not stored", extra={"reason": str(error)})
            return False
        return True


class NodeProbe:
    """A client for the health of the node behind the host's API socket, which all pods share.

    No method raises ApiError.
    """

    def __init__(self, api: Path) -> None:
        self._client = Client(api)

    def has_host_address(self) -> bool:
        """Return True if the node has joined the mesh's IPAM, so that pods can get addresses."""
        with contextlib.suppress(ApiError):
            return bool(self._look_up_host_addresses())
        return False

    def is_responsive(self, *, is_starting: bool) -> bool:
        """Return True if the node responds, or if it ``is_starting`` and does not listen yet."""
        try:
            self._look_up_host_addresses()
        except ApiError as error:
            if error.code == "no_node":
                return is_starting  # On an overloaded host, the imports alone take long.
            return error.code != "no_answer"
        return True

    def list_reachable_peers(self) -> set[str]:
        """Return the names of the peers to which the node can send frames over UDP.

        TCP counts only if it is forced, so that an update which breaks UDP stalls.
        """
        with contextlib.suppress(ApiError):
            routes = self._client.report()["routes"]
            return {route["peer"] for route in routes if route["udp"] or route.get("force_tcp")}
        return set()

    def _look_up_host_addresses(self) -> object:
        path = "/v1/ipam/lookup"
        return self._client.call("GET", path, {"id": HOST}, timeout_s=_PROBE_TIMEOUT_S)["addresses"]


def _describe_status(status: int) -> str:
    return f"killed by signal {-status}" if status < 0 else f"exit status {status}"


def _convert_status(status: int) -> int:
    """Return the container's exit status for a child's."""
    return EXIT_FAILURE if status < 0 else status


def call_in_child[T](function: Callable[[], T]) -> T:
    """Fork, call ``function``, and return its result. The caller must have only one thread.

    Raises the function's MeshError, OSError or SystemExit, or ChildProcessError after a crash.
    """
    read_end, write_end = os.pipe()
    with os.fdopen(read_end, "rb") as reader:
        with os.fdopen(write_end, "wb") as writer:
            pid = os.fork()
            if pid == 0:
                _run_child(function, writer)
        pickled = reader.read()
    if status := os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]):
        raise ChildProcessError(f"a child process of the launcher failed with status {status}")
    outcome = pickle.loads(pickled)
    if isinstance(outcome, BaseException):
        raise outcome
    return cast("T", outcome)


def _run_child(function: Callable[[], object], file: BinaryIO) -> NoReturn:
    status = 1
    try:
        signal.set_wakeup_fd(-1)  # The parent would take the child's signals for its own.
        try:
            outcome = function()
        except (MeshError, OSError, SystemExit) as error:
            outcome = error
        pickle.dump(outcome, file)
        file.flush()
        sys.stdout.flush()
        status = 0
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(status)  # The child must not unwind the launcher's stack, which stops the node.
