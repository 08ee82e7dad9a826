"""Runs load generators and servers on the testbed's hosts, and accounts the tunnel's CPU time."""

import contextlib
import subprocess
from collections.abc import Iterator

from meshnet.cli.lab.hosts import LabError
from support.processes import cpu_s, is_listening, list_process_tree
from tunnels.site import Host, Site

# A command that overruns by more than this indicates a broken tunnel, not a slow one.
GRACE_PERIOD_S = 15.0


def run_client(host: Host, seconds: float, *command: str) -> str:
    """Run a command and return its stdout. Raises LabError on timeout or if stdout is empty."""
    try:
        done = host.workload.run(*command, timeout_s=seconds + GRACE_PERIOD_S)
    except subprocess.TimeoutExpired:
        raise LabError(f"{command[0]} timed out: the tunnel is not forwarding") from None
    if not done.stdout:
        raise LabError(f"{command[0]}: {(done.stderr.splitlines() or ['no output'])[-1]}")
    return done.stdout


@contextlib.contextmanager
def run_in_background(
    host: Host, *command: str, stdout: int = subprocess.DEVNULL
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command in the background on a host, and kill it when the context exits."""
    process = host.workload.start(*command, stdout=stdout)
    try:
        yield process
    finally:
        process.kill()
        process.communicate()


@contextlib.contextmanager
def run_server(host: Host, name: str, port: int, *command: str) -> Iterator[None]:
    """Run a server until the context exits. Raises LabError unless it listens on TCP ``port``."""
    log = host.directory / f"{name}.log"

    def is_ready() -> bool:
        if server.poll() is not None:
            lines = log.read_text(errors="replace").splitlines() or ["no output"]
            raise LabError(f"{name} exited: {lines[-1]}")
        return is_listening(host.workload.pid, port)

    with log.open("wb") as file, run_in_background(host, *command, stdout=file.fileno()) as server:
        host.wait(is_ready, f"{name} is not listening")
        yield


def list_tunnel_processes(host: Host) -> list[int]:
    """Return the PIDs of the host's tunnel. Raises LabError if the tunnel has exited."""
    host.raise_if_exited()
    return list_process_tree(host.process.pid) if host.process is not None else []


class CpuMeter:
    """Measures the CPU time that the tunnel's processes use after the meter's creation."""

    def __init__(self, site: Site) -> None:
        self._hosts = (*site.hosts, *site.relays)
        self._start_s = self._read_clocks()

    def read_by_host(self) -> list[float]:
        """Return each host's CPU seconds, with the relay last."""
        return [now - at for now, at in zip(self._read_clocks(), self._start_s, strict=True)]

    def read_per_request(self, count: int) -> dict[str, float]:
        """Return the sum over all hosts as a metric, which a kernel tunnel does not have."""
        used_s = sum(self.read_by_host())
        return {"cpu_us_per_request": used_s * 1e6 / count} if used_s else {}

    def _read_clocks(self) -> list[float]:
        return [sum(map(cpu_s, list_tunnel_processes(host))) for host in self._hosts]
