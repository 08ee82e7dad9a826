"""A test host: a set of namespaces and cgroups (v1) with its own root file system.

A host's state is in its directory, so that any process can control the host.
"""

import contextlib
import hashlib
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

CONTROLLERS = {"blkio", "cpu", "cpuacct", "cpuset", "devices", "freezer", "memory", "pids"}
TIMEOUT_S = 180.0
"""The default for every wait. It only bounds a failing test, so it allows for a busy machine."""
_MIN_POLL_S, _MAX_POLL_S = 0.2, 2.0
_NAMESPACES = ("--mount", "--uts", "--ipc", "--net", "--pid", "--cgroup")
_INIT = Path(__file__).with_name("host_init.sh")


class CommandError(Exception):
    """A command exited with a non-zero status."""


def run(*command: object, stdin: str = "", check: bool = True) -> str:
    """Run a command and return its standard output. Raises CommandError if ``check`` is set."""
    words = [str(word) for word in command]
    done = subprocess.run(
        words, input=stdin, capture_output=True, text=True, errors="replace", check=False
    )
    if check and done.returncode:
        raise CommandError(f"{words} exited with {done.returncode}: {done.stdout}{done.stderr}")
    return done.stdout


def wait_until[T](condition: Callable[[], T], what: str, timeout_s: float = TIMEOUT_S) -> T:
    """Poll ``condition`` until it returns a true value, and return that value.

    A failed command, assertion or socket operation counts as false. Raises TimeoutError.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        error, started = None, time.monotonic()
        try:
            if result := condition():
                return result
        except (AssertionError, CommandError, OSError) as raised:
            error = raised
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {timeout_s:.0f} s for {what}") from error
        # An expensive condition, such as one that runs kubectl, must not starve the cluster.
        time.sleep(min(max(_MIN_POLL_S, 3 * (time.monotonic() - started)), _MAX_POLL_S))


def map_concurrently[T, R](function: Callable[[T], R], items: Iterable[T]) -> list[R]:
    with ThreadPoolExecutor(8) as pool:
        return list(pool.map(function, items))


def find_own_cgroups() -> dict[str, Path]:
    """Return this process's cgroup directory for each v1 hierarchy that a kubelet needs."""
    rows = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    return {
        hierarchy: Path(f"/sys/fs/cgroup/{hierarchy}{path}")
        for _, hierarchy, path in rows
        if CONTROLLERS & set(hierarchy.split(","))
    }


@contextlib.contextmanager
def enter_network(pid: int) -> Iterator[None]:
    """Move the calling thread into the network namespace of a process, within the context."""
    with (
        Path("/proc/thread-self/ns/net").open("rb") as original,
        Path(f"/proc/{pid}/ns/net").open("rb") as target,
    ):
        os.setns(target, os.CLONE_NEWNET)
        try:
            yield
        finally:
            os.setns(original, os.CLONE_NEWNET)


def open_socket(pid: int, *arguments: int) -> socket.socket:
    """Create a socket in the network namespace of a process."""
    with enter_network(pid):
        return socket.socket(*arguments)


class Host:
    """A host whose files survive a power cycle, except for those in /run."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.name = directory.name

    def __repr__(self) -> str:
        return self.name

    @property
    def pid(self) -> int:
        """The machine's PID of the host's init process."""
        return int((self.directory / "pid").read_text())

    @property
    def is_running(self) -> bool:
        return (self.directory / "pid").exists()

    def boot(self, layers: Sequence[Path]) -> None:
        """Start the host on an overlay of ``layers``, or else on the machine's file system."""
        self.directory.mkdir(exist_ok=True)
        if not layers:
            (self.directory / "shares-root").touch()
        # The cgroups are below ours, so that our limits apply to the host.
        parents = find_own_cgroups()
        name = f"meshnet-{hashlib.sha256(bytes(self.directory)).hexdigest()[:12]}"
        paths = "".join(f"{parent / name}\n" for parent in parents.values())
        (self.directory / "cgroups").write_text(paths)
        for parent in parents.values():
            (parent / name).mkdir()
            for file in ("cpuset.cpus", "cpuset.mems"):
                if (parent / file).exists():
                    (parent / name / file).write_text((parent / file).read_text())
        unshare = ["unshare", *_NAMESPACES, "--fork"]
        init = ["sh", _INIT, self.directory, ":".join(map(str, layers)), *parents]
        log = self.directory / "init.log"
        command = ["setsid", "--fork", *self._join_cgroups(), *unshare, *init]
        with (
            log.open("wb") as errors,
            subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors
            ) as process,
        ):
            pid = process.stdout.readline()
        if not pid:
            raise CommandError(f"{self.name} did not boot: {log.read_text()}")
        (self.directory / "pid").write_bytes(pid)
        self.run("ip", "link", "set", "lo", "up")

    def power_off(self) -> None:
        """Kill all processes of the host, and remove its cgroups."""
        (self.directory / "pid").unlink(missing_ok=True)
        wait_until(self._remove_cgroups, f"the processes of {self.name} to exit")
        (self.directory / "cgroups").unlink(missing_ok=True)

    def wrap(self, *command: object) -> list[str]:
        """Return the command line that runs ``command`` on the host."""
        environment = ["-i", "PATH=/usr/sbin:/usr/bin"]
        if (self.directory / "shares-root").exists():
            environment = ["-u", "DOCKER_HOST", "-u", "DOCKER_CONTEXT", "-u", "CONTAINER_HOST"]
        return ["env", *environment, "nsenter", f"-t{self.pid}", *_NAMESPACES, *map(str, command)]

    def run(self, *command: object, stdin: str = "", check: bool = True) -> str:
        return run(*self.wrap(*command), stdin=stdin, check=check)

    def shell(self, script: str) -> str:
        return self.run("sh", "-ec", script)

    def path(self, path: str) -> Path:
        """Return the machine's path of a file on the host, which must not be a symbolic link."""
        return Path(f"/proc/{self.pid}/root{path}")

    def write(self, path: str, text: str, mode: int = 0o644) -> None:
        self.path(path).parent.mkdir(parents=True, exist_ok=True)
        self.path(path).write_text(text)
        self.path(path).chmod(mode)

    def start(self, *command: object) -> None:
        """Start a daemon, which `stop` and `read_log` identify by the name of its program."""
        name = Path(str(command[0])).name
        script = f'setsid "$@" </dev/null & echo $! >/run/{name}.started'
        with (self.directory / f"{name}.log").open("ab") as log:
            line = [*self._join_cgroups(), *self.wrap("sh", "-c", script, "sh", *command)]
            subprocess.run(line, stdin=subprocess.DEVNULL, stdout=log, stderr=log, check=True)

    def stop(self, name: str) -> None:
        """Kill a daemon, and wait until it has exited."""
        pid = int(self.path(f"/run/{name}.started").read_text())
        self.shell(f"kill -KILL {pid}; rm /run/{name}.started")
        wait_until(lambda: not self.path(f"/proc/{pid}").exists(), f"{name} to exit")

    def is_started(self, name: str) -> bool:
        return self.path(f"/run/{name}.started").exists()

    def read_log(self, name: str) -> str:
        return (self.directory / f"{name}.log").read_text(errors="replace")

    def find_pids(self, cgroup_pattern: str = "**") -> list[int]:
        """Return the machine's PIDs of the host's processes in the cgroups that match a glob."""
        pids = []
        for cgroup in self._read_cgroups():
            if (cgroup / "pids.max").exists():
                for file in cgroup.glob(f"{cgroup_pattern}/cgroup.procs"):
                    with contextlib.suppress(OSError):  # The container has just exited.
                        pids += map(int, file.read_text().split())
        return pids

    def find_processes(self, *arguments: str) -> list[int]:
        """Return the machine's PIDs of the host's processes that have all these arguments."""
        pids = []
        for pid in self.find_pids():
            with contextlib.suppress(OSError):
                if set(arguments) <= set(Path(f"/proc/{pid}/cmdline").read_text().split("\0")):
                    pids.append(pid)
        return pids

    def _read_cgroups(self) -> list[Path]:
        file = self.directory / "cgroups"
        return [*map(Path, file.read_text().splitlines())] if file.exists() else []

    def _join_cgroups(self) -> list[str]:
        script = 'while read -r cgroup; do echo 0 >"$cgroup/cgroup.procs"; done <"$0"; exec "$@"'
        return ["sh", "-ec", script, str(self.directory / "cgroups")]

    def _remove_cgroups(self) -> bool:
        """Make one attempt. Raises OSError while a process is still exiting."""
        for pid in self.find_pids():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for cgroup in self._read_cgroups():
            # runc freezes a container briefly, and a frozen process does not act on SIGKILL.
            for state in cgroup.glob("**/freezer.state"):
                state.write_text("THAWED")
        # The pids hierarchy is removed last, because it is where the processes are found.
        for cgroup in sorted(self._read_cgroups(), key=lambda path: (path / "pids.max").exists()):
            for directory, _, _ in os.walk(cgroup, topdown=False):
                Path(directory).rmdir()
        return True
