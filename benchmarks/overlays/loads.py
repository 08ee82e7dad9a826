"""Clients that stay connected for a whole row, and are stopped by SIGSTOP between their turns.

A turn can thus be far shorter than a client's start-up. The server's /proc/PID/io counts the
payload or the responses.
"""

import contextlib
import os
import signal
import subprocess
import sys
import time
from typing import NamedTuple

from overlays import flood
from overlays.testbed import CLIENT, HTTP_PORT, LOCAL, STREAM_PORT, Container, Testbed
from support.processes import is_listening, read_io_counters
from tunnels.traffic import Metrics
from tunnels.workloads import write_nginx_configuration

_PAGE_BYTES = 1000
# The client refills the network's queues, and the cache relearns its flows, before a turn counts.
_LEAD_S = 0.03
_CLIENT_LIFETIME_S = 3600


class Workload(NamedTuple):
    """HTTP over a number of ``connections``, or one TCP stream if that number is 0."""

    description: str
    connections: int = 0
    keep_alive: bool = True

    @property
    def metric(self) -> str:
        return "requests_per_s" if self.connections else "gbit_per_s"


class Load:
    """A server and its client, which runs only during `take_turn`."""

    def __init__(self, testbed: Testbed, workload: Workload) -> None:
        self._testbed, self._workload = testbed, workload
        self._stack = contextlib.ExitStack()
        self._clients: list[subprocess.Popen[bytes]] = []
        self._server_pid = 0
        self._cores = sorted(os.sched_getaffinity(0))

    def start(self, server: Container) -> None:
        """Start both ends, and wait for traffic. Raises LabError if none arrives."""
        connections, lifetime_s = self._workload.connections, str(_CLIENT_LIFETIME_S)
        # The server listens only on its own address, so traffic proves that a VIP is translated.
        if connections:
            port, endpoint = HTTP_PORT, f"{server.address}:{HTTP_PORT}"
            path = write_nginx_configuration(server.host.directory, endpoint, _PAGE_BYTES)
            serve = ["nginx", "-e", "stderr", "-c", str(path)]
            dial = ["wrk", "--threads=1", f"--connections={connections}", "--duration", lifetime_s]
            dial += [] if self._workload.keep_alive else ["--header", "Connection: close"]
            dial.append(f"http://{server.target}:{port}/page")
        else:
            port, options = STREAM_PORT, ("-i0", "-p", str(STREAM_PORT))
            serve = ["iperf3", "-s", "-B", server.address, *options]
            dial = ["iperf3", "-c", server.target, "-t", lifetime_s, *options]
        # With one connection, both ends share a core, or wake-up latency would hide the path.
        self._server_pid = self._spawn(server, 0 if connections == 1 else -1, *serve).pid
        server.host.wait(lambda: is_listening(server.namespace.pid, port), "no server listens")
        ready_at = self._read_work() + (100 if connections else 0.1)
        self._clients.append(self._spawn(self._testbed.containers[CLIENT], 0, *dial))
        server.host.wait(lambda: self._read_work() > ready_at, f"no traffic to {server.target}")
        self.pause()

    def start_flood(self, core: int) -> None:
        """Make the local server's container flood the client's with new flows, until `pause`."""
        containers = self._testbed.containers
        command = (sys.executable, "-IS", flood.__file__, containers[CLIENT].address)
        self._clients.append(self._spawn(containers[LOCAL], core, *command))

    def move_flood(self) -> None:
        """Move the flood off the core of the measured connection."""
        os.sched_setaffinity(self._clients[-1].pid, self._cores[-1:])

    def take_turn(self, seconds: float) -> Metrics:
        """Let the clients run, and return the rate at which the server has worked."""
        for client in self._clients:
            client.send_signal(signal.SIGCONT)
        time.sleep(_LEAD_S)
        started_at, before = time.monotonic(), self._read_work()
        time.sleep(seconds)
        elapsed_s, work = time.monotonic() - started_at, self._read_work() - before
        self.pause()
        return {self._workload.metric: work / elapsed_s}

    def pause(self) -> None:
        for client in self._clients:
            client.send_signal(signal.SIGSTOP)

    def has_exited(self) -> bool:
        """Return True if a client has exited, as iperf3 does when its connection is reset."""
        return any(client.poll() is not None for client in self._clients)

    def close(self) -> None:
        self._stack.close()

    def _spawn(self, container: Container, core: int, *command: str) -> subprocess.Popen[bytes]:
        process = container.namespace.start("taskset", "-c", str(self._cores[core]), *command)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        return process

    def _read_work(self) -> float:
        """Return the gigabits that iperf3 has read, or the responses that nginx has written."""
        counters = read_io_counters(self._server_pid)
        return counters["syscw"] if self._workload.connections else counters["rchar"] * 8e-9
