"""Starts the processes of one system on loopback, and measures their wall and CPU time."""

import contextlib
import importlib.util
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from support import processes
from support.engines import find_unpacked

_IDLE_WINDOW_S = 0.05
_MAX_IDLE_CPU_S = 0.002
_TIMEOUT_S = 60


class System(NamedTuple):
    label: str
    package: str
    module: str
    client_class: str
    server: str | None = None

    def find_server(self):
        unpacked = find_unpacked(f"vm/{self.server}-forky/bin/{self.server}-server")
        return unpacked or shutil.which(f"{self.server}-server")

    def find_missing(self):
        """Return what this machine lacks to run the system, or None."""
        if not importlib.util.find_spec(self.package):
            return f"the package {self.package} (tools/bootstrap.sh bench)"
        if self.server and not self.find_server():
            return f"{self.server}-server (tools/engines.sh bench)"
        return None


MESHNET = System("meshnet", "meshnet", "meshnet_client", "Meshnet")
BLOCKING_MESHNET = System("meshnet.sync", "meshnet", "meshnet_client", "BlockingMeshnet")
NATS = System("NATS", "nats", "nats_client", "Nats", "nats")
VALKEY = System("Valkey", "redis", "valkey_client", "Valkey", "valkey")
GRPC = System("gRPC", "grpc", "grpc_client", "Grpc")
BLOCKING_GRPC = System("blocking gRPC", "grpc", "grpc_client", "BlockingGrpc")
PYCRDT = System("pycrdt", "pycrdt", "pycrdt_client", "Pycrdt")


class Participant(subprocess.Popen):
    """A client's process. A call runs the client's method of that name."""

    def __init__(self, system):
        command = [sys.executable, "-P", "-m", "library.participant"]
        search_path = [
            *filter(None, [os.environ.get("PYTHONPATH")]),
            str(Path(__file__).parents[1]),
        ]
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(search_path)}
        # Otherwise each start would compile meshnet, but not the installed baselines.
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        super().__init__(
            [*command, system.module, system.client_class],
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def __call__(self, method, *arguments):
        print(json.dumps([method, arguments]), file=self.stdin, flush=True)
        line = self.stdout.readline()
        assert line, f"the client has exited in {method}"
        return json.loads(line)


class Testbed(contextlib.AbstractContextManager):
    """The processes and the directory of one system."""

    __test__ = False

    def __init__(self, system):
        self.system = system
        self.directory = Path(tempfile.mkdtemp(prefix="meshnet-bench-"))
        self.state = self.directory / "state"
        self.state.mkdir(mode=0o700)
        self.running = []

    def __exit__(self, *_exception):
        self.stop_all()
        shutil.rmtree(self.directory)

    def stop_all(self):
        while self.running:
            with self.running.pop() as process:
                # A server saves its index when it is terminated.
                process.kill() if isinstance(process, Participant) else process.terminate()

    def start_client(self):
        self.running.append(Participant(self.system))
        return self.running[-1]

    def start_server(self, *, is_durable=False):
        """Start the system's server and return its address, or return None if it has none."""
        if not self.system.server:
            return None
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        if self.system is NATS:
            config = self.directory / "nats.conf"
            config.write_text("max_payload: 2MB")
            options = ["-c", config, "-a", "127.0.0.1", "-p", str(port), "-js", "-sd", self.state]
        else:
            options = [
                "--bind",
                "127.0.0.1",
                "--port",
                str(port),
                "--dir",
                self.state,
                "--save",
                "",
            ]
            options += ["--appendonly", "yes" if is_durable else "no", "--appendfsync", "always"]
        command = [self.system.find_server(), *options]
        server = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self.running.append(server)
        while not processes.is_listening(server.pid, port):
            assert server.poll() is None, f"{command[0]} has exited"
            time.sleep(0.005)
        return f"127.0.0.1:{port}"

    def read_cpu_s(self):
        return sum(processes.cpu_s(each.pid) for each in self.running)

    def read_rss_bytes(self):
        return sum(processes.rss_mib(each.pid) for each in self.running) * 2**20

    def wait_idle(self):
        deadline = time.monotonic() + _TIMEOUT_S
        while True:
            before_s = self.read_cpu_s()
            time.sleep(_IDLE_WINDOW_S)
            is_runnable = any(processes.is_runnable(each.pid) for each in self.running)
            if not is_runnable and self.read_cpu_s() < before_s + _MAX_IDLE_CPU_S:
                return
            assert time.monotonic() < deadline, f"{self.system.label} does not become idle"

    @contextlib.contextmanager
    def measure(self, results, step, units=1):
        """Record the block's wall time and CPU time per unit, in microseconds.

        The CPU time lasts until all processes are idle, so that it includes deferred work.
        """
        self.wait_idle()
        before_s = self.read_cpu_s()
        started_at = time.perf_counter()
        yield
        results[step, "wall"] = (time.perf_counter() - started_at) * 1e6 / units
        self.wait_idle()
        results[step, "cpu"] = (self.read_cpu_s() - before_s) * 1e6 / units
