"""Serves an emulated mesh to the live view.

`EmulatedNode` sends the mesh's records on a Unix socket with the production `RecordEncoder`, and
`run_view` starts the real ``meshnet view`` on that socket.
"""

import contextlib
import itertools
import json
import math
import socketserver
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from pathlib import Path

from meshnet.features.view.codec import RecordEncoder
from meshnet.features.view.collector import RATE_INTERVAL_S
from meshnet.features.view.record import Record
from meshnet.features.view.recorder import POLL_INTERVAL_S
from meshnet.features.view.series import STEPS
from meshnet.http.streams import EVENT_STREAM, pack_event
from support.emulated_mesh import EmulatedMesh, get_peer_name

# As in collector.py, the rate interval grows with the number of hosts.
_MAX_HOSTS_AT_FULL_RATE = 150
_TIMEOUT_S = 60.0
_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class _Collector:
    """Emulates the event stream that `Collector` sends to one view server."""

    def __init__(self, mesh: EmulatedMesh) -> None:
        self._mesh = mesh
        self._inventory_encoder: RecordEncoder | None = None
        self._encoders: dict[str, RecordEncoder] = {}
        self._rates_at: dict[str, float] = {}

    def poll_events(self) -> Iterator[bytes]:
        """Yield the pending events: first the inventory's, then each host's."""
        mesh = self._mesh
        with mesh.lock:
            mesh.record_steps()
            inventory_events, hosts = (
                b"".join(self._encode_inventory(mesh.now())),
                dict(mesh.records),
            )
        yield inventory_events
        for host in self._encoders.keys() - hosts.keys():
            del self._encoders[host]
            yield pack_event("silent", [get_peer_name(host), ""])
        slower = math.ceil(len(hosts) / _MAX_HOSTS_AT_FULL_RATE)
        for host, record in hosts.items():
            interval_s = RATE_INTERVAL_S * (1 if host == mesh.own else slower)
            with mesh.lock:
                lines = list(self._encode_record(host, record, interval_s))
            if lines:
                yield b"".join(_wrap_lines(get_peer_name(host), lines))

    def _encode_inventory(self, now: float) -> Iterator[bytes]:
        if self._inventory_encoder is None:
            self._inventory_encoder = RecordEncoder(self._mesh.inventory)
            yield from _wrap_lines("", self._inventory_encoder.encode_initial(now))
        yield from _wrap_lines("", self._inventory_encoder.encode_updates(now))

    def _encode_record(self, host: str, record: Record, interval_s: float) -> Iterator[bytes]:
        now = self._mesh.now()
        if host not in self._encoders:
            self._encoders[host], self._rates_at[host] = RecordEncoder(record.facts, record), now
            yield from self._encoders[host].encode_initial(now)
        yield from self._encoders[host].encode_updates(now)
        if now >= self._rates_at[host] + interval_s:
            self._rates_at[host] = now
            yield self._encoders[host].rates(now, self._mesh.get_rates(host, now))


def _wrap_lines(peer: str, lines: Iterable[bytes]) -> Iterator[bytes]:
    return (pack_event("said", [peer, line.decode().rstrip("\n")]) for line in lines)


class _Api(socketserver.ThreadingUnixStreamServer):
    def __init__(self, path: Path, mesh: EmulatedMesh) -> None:
        super().__init__(str(path), _Request)
        self.mesh = mesh
        self.stopped = threading.Event()


class _Request(BaseHTTPRequestHandler):
    server: _Api

    def do_GET(self) -> None:
        if self.path == "/v1/view":
            self._send_headers("application/json")
            view = {"address": "", "nickname": self.server.mesh.own, "dns_domain": "mesh.internal"}
            self.wfile.write(json.dumps(view).encode())
        elif self.path == "/v1/view/records":
            with contextlib.suppress(ConnectionError):  # The view has exited.
                self._send_headers(EVENT_STREAM)
                self._stream_events()
        else:
            self.send_error(404)

    def _send_headers(self, content_type: str) -> None:
        self.send_response_only(200)
        self.send_header("Content-Type", content_type)
        self.end_headers()

    def _stream_events(self) -> None:
        collector = _Collector(self.server.mesh)
        self.wfile.writelines(collector.poll_events())
        while not self.server.stopped.wait(POLL_INTERVAL_S):
            self.wfile.writelines(collector.poll_events())

    def log_message(self, *_: object) -> None:
        """Suppress logging, as a Unix socket client has no address."""


class EmulatedNode:
    """Serves the subset of a node's local API that the view uses, on the socket ``path``."""

    def __init__(self, mesh: EmulatedMesh, path: Path) -> None:
        self.mesh = mesh
        self.path = path
        self._api: _Api | None = None

    def start(self) -> None:
        self._api = _Api(self.path, self.mesh)
        threading.Thread(target=self._api.serve_forever, args=(0.1,), daemon=True).start()

    def stop(self) -> None:
        """End all streams and remove the socket until `start` is called again."""
        if self._api is not None:
            self.path.unlink()
            self._api.stopped.set()
            self._api.shutdown()
            self._api.server_close()
            self._api = None


@dataclass(frozen=True)
class View:
    """A running view of an emulated mesh. ``address`` is the URL that `meshnet view` printed."""

    address: str
    mesh: EmulatedMesh
    node: EmulatedNode

    def snapshot(self) -> bytes:
        """Return the JSON snapshot that a page would receive now. Raises HTTPError on failure."""
        with _DIRECT.open(self.address.replace("/?", "/v1/live?"), timeout=_TIMEOUT_S) as stream:
            lines = itertools.dropwhile(lambda line: line != b"event: snapshot\n", stream)
            return next(line for line in lines if line.startswith(b"data:")).removeprefix(b"data:")

    def wait_for_all_hosts(self) -> None:
        """Wait until the snapshot has every host's record, so that a page needs no deltas."""
        deadline = time.monotonic() + _TIMEOUT_S
        while time.monotonic() < deadline:
            try:
                hosts = json.loads(self.snapshot())["hosts"]
                if all(host["version"] for host in hosts if host["state"] == "up"):
                    return
            except urllib.error.HTTPError as refusal:
                with refusal:
                    # On a busy machine, the emulated node may miss the server's timeout.
                    if refusal.code != HTTPStatus.BAD_GATEWAY:
                        raise
            time.sleep(0.1)
        raise TimeoutError("the view has not received the records of all hosts")


@contextlib.contextmanager
def run_view(mesh: EmulatedMesh, *, steps: int = STEPS) -> Iterator[View]:
    """Run `meshnet view` on ``mesh``, with ``steps`` steps of traffic history."""
    with tempfile.TemporaryDirectory(prefix="view-") as directory, contextlib.ExitStack() as stack:
        node = EmulatedNode(mesh, Path(directory, "api"))
        node.start()
        stack.callback(node.stop)
        command = ["view", "--port", "0", "--no-browser", "--api", str(node.path)]
        stderr_path = Path(directory, "stderr")
        server = stack.enter_context(
            subprocess.Popen(
                [sys.executable, "-m", "meshnet", *command],
                stdout=subprocess.PIPE,
                stderr=stack.enter_context(stderr_path.open("w")),
                text=True,
            )
        )
        stack.callback(server.kill)
        mesh.write_history(steps)
        assert server.stdout is not None
        address = server.stdout.readline().strip()
        assert address, stderr_path.read_text()
        yield View(address, mesh, node)
        assert "Traceback" not in stderr_path.read_text(), stderr_path.read_text()
