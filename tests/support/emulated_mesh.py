"""Emulated meshes for the live view: 15 minutes of records, without nodes or packets.

`EmulatedMesh` holds the records that real nodes would have. `EmulatedNode` serves them on a Unix
socket with the production `RecordEncoder`, and `run_view` starts the real ``meshnet view`` on it.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import json
import math
import random
import socketserver
import struct
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from ipaddress import IPv4Address
from pathlib import Path

from meshnet.features.view.codec import RecordEncoder
from meshnet.features.view.collector import RATE_INTERVAL_S
from meshnet.features.view.facts import (
    HOST,
    MACHINE,
    NETWORK,
    Backend,
    ContainerFact,
    EndpointFact,
    Fact,
    HostFact,
    LinkFact,
    Listener,
    MachineFact,
    NetworkFact,
    PeerFact,
    Process,
    ServiceFact,
    ServicePort,
    TranslationFact,
    TroubleFact,
)
from meshnet.features.view.failure_log import Failure
from meshnet.features.view.record import _UNIT_BITS, FactStore, Rates, RateSeries, Record
from meshnet.features.view.recorder import POLL_INTERVAL_S
from meshnet.features.view.series import STEP_S, STEPS, compute_step
from meshnet.features.view.usage_log import HOST_KEY, Usage
from meshnet.http.streams import EVENT_STREAM, pack_event
from meshnet.version import __version__

UPTIME_S = 5 * 86400.0
"""Uptime of the emulated nodes. A change this old is part of the initial state."""
_PASSWORD_FILE = "/etc/meshnet/password"
_FIRST_HOST, _FIRST_CONTAINER = IPv4Address("10.32.0.1"), IPv4Address("10.33.0.1")
# As in collector.py, the rate interval grows with the number of hosts.
_MAX_HOSTS_AT_FULL_RATE = 150
_TIMEOUT_S = 60.0
_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))

_PERIOD_S = 1200


def _generate_wave(seed: int) -> list[float]:
    """Return per-second rate multipliers around 1, with a slow and a fast random component."""
    draw, wave = random.Random(seed).uniform, [1.0] * _PERIOD_S
    for interval_s, amplitude in (60, 0.35), (8, 0.2):
        knots = [draw(-amplitude, amplitude) for _ in range(_PERIOD_S // interval_s)]
        for second in range(_PERIOD_S):
            knot, share = divmod(second / interval_s, 1)
            wave[second] += knots[int(knot) - 1] * (1 - share) + knots[int(knot)] * share
    return wave


# Flows share these waveforms.
_WAVES = [_generate_wave(seed) for seed in range(32)]


@dataclass(frozen=True)
class Service:
    """An emulated service.

    ``where`` is the host of each replica, or the number of replicas. ``calls`` maps each upstream
    service to its port and the total Mbit/s of all replicas.
    """

    image: str
    where: int | Sequence[str]
    calls: Mapping[str, tuple[int, float]] = field(default_factory=dict)
    labels: Mapping[str, str] = field(default_factory=dict)


@dataclass
class _Container:
    name: str
    service: str
    host: str
    address: str


@dataclass
class _Flow:
    client: _Container
    server: _Container
    port: int
    out_bits: float
    back_bits: float
    wave: Sequence[float]
    since: float = -math.inf
    until: float = math.inf

    @property
    def key(self) -> str:
        return f"tcp {self.client.address} {self.server.address} {self.port}"

    def share_at(self, at_s: float) -> float:
        return self.wave[int(at_s) % _PERIOD_S] if self.since <= at_s < self.until else 0.0

    def series_until(self, last: int, steps: int) -> RateSeries:
        """Build the series that `Record.add_step` would, about 100 times faster."""
        shares = [self.share_at(step * STEP_S) for step in range(last - steps + 1, last + 1)]
        rates = [0.0] * (2 * steps)
        rates[::2] = [share * self.out_bits / _UNIT_BITS for share in shares]
        rates[1::2] = [share * self.back_bits / _UNIT_BITS for share in shares]
        return RateSeries(last, struct.pack(f">{2 * steps}e", *rates))


def get_peer_name(host: str) -> str:
    """Return the peer name of the host with this nickname."""
    return hashlib.blake2b(host.encode(), digest_size=16).hexdigest()


class EmulatedMesh:
    """The records of an emulated mesh, viewed from the host ``own``.

    ``hosts`` are (nickname, underlay address, site). Mutators may be called while a view runs. With
    ``ago_s`` they write history instead, which must happen before that, oldest first.
    """

    def __init__(
        self,
        network: str,
        own: str,
        hosts: Sequence[tuple[str, str, str]],
        services: Mapping[str, Service],
    ) -> None:
        self.own = own
        self.lock = threading.RLock()
        self.inventory = FactStore()
        self.records: dict[str, Record] = {}
        """The records of the hosts that are up, by nickname."""
        self.containers: dict[str, _Container] = {}
        self._started_at = time.monotonic()
        self._random = random.Random(network)
        self._services = services
        self._sites: dict[str, str] = {}
        self._replicas: Counter[str] = Counter()
        self._flows: dict[str, list[_Flow]] = defaultdict(list)
        self._step: int | None = None
        self.failures: dict[tuple[str, Failure], float] = {}
        """The ongoing failures by host, in attempts per second."""
        self.usage: dict[tuple[str, str], Usage] = {}
        """The typical usage by host and `UsageLog` key."""
        self._sampled_at = 0.0

        underlay = next(address for name, address, _ in hosts if name == own)
        join = f"meshnet install --password-file {_PASSWORD_FILE} {underlay}"
        self.inventory.now[NETWORK] = NetworkFact(
            network, get_peer_name(own), 0.0, join, _PASSWORD_FILE
        )
        for name, address, site in hosts:
            self.add_host(name, address, site, ago_s=UPTIME_S)
        turns = (hosts[turn * 7 % len(hosts)][0] for turn in itertools.count())
        replicas: dict[str, list[_Container]] = {}
        for name, service in services.items():
            where = service.where
            homes = list(itertools.islice(turns, where) if isinstance(where, int) else where)
            replicas[name] = [
                self._start(name, home, is_numbered=len(homes) > 1, ago_s=UPTIME_S)
                for home in homes
            ]
        for name, service in services.items():
            for other, (port, mbits) in service.calls.items():
                self._create_flows(replicas[name], replicas[other], port, mbits)
        if len(hosts) < 12:
            for one, other in itertools.combinations(self.records, 2):
                self._connect(one, other)

    def now(self) -> float:
        """Return the current time on the clock that all emulated nodes share."""
        return UPTIME_S + time.monotonic() - self._started_at

    def add_host(self, name: str, underlay: str, site: str, *, ago_s: float = 0.0) -> None:
        overlay = (str(_FIRST_HOST + len(self._sites)),)
        since = self.now() - ago_s
        page = f"http://{overlay[0]}:4040/?token={get_peer_name(underlay)}"
        addresses = (f"{underlay}:6783",), overlay
        host = HostFact(since, __version__, {"site": site}, *addresses, page, since, "", True)
        with self.lock:
            self._sites[name] = site
            self.records[name] = Record()
            self.records[name].facts.now[HOST] = host
            peer = PeerFact(get_peer_name(name), name, True, since, overlay)
            self._put(self.inventory, f"peer/{peer.peer}", peer, ago_s)

    def lose_host(self, name: str, *, has_left: bool = False, ago_s: float = 0.0) -> None:
        """Mark a host as down and end its flows. The caller adds any peer-lost trouble."""
        with self.lock:
            at_s, key = self.now() - ago_s, f"peer/{get_peer_name(name)}"
            self._change(self.inventory, key, ago_s, is_up=False, since=at_s, has_left=has_left)
            del self.records[name]
            for flow in self._flows[name]:
                flow.until = min(flow.until, at_s)
            for record in self.records.values():
                down = LinkFact(
                    get_peer_name(name), at_s, "retrying", cause="dial_failed", reason="no answer"
                )
                if record.facts.get(f"link/{down.peer}"):
                    self._put(record.facts, f"link/{down.peer}", down, ago_s)

    def change_host(self, name: str, **changes: object) -> None:
        self._change(self.records[name].facts, HOST, 0.0, **changes)

    def change_network(self, *, ago_s: float = 0.0, **changes: object) -> None:
        self._change(self.inventory, NETWORK, ago_s, **changes)

    def change_link(self, one: str, other: str, *, ago_s: float = 0.0, **changes: object) -> None:
        with self.lock:
            for here, there in (one, other), (other, one):
                facts, key = self.records[here].facts, f"link/{get_peer_name(there)}"
                self._change(facts, key, ago_s, since=self.now() - ago_s, **changes)

    def change_container(self, name: str, *, ago_s: float = 0.0, **changes: object) -> None:
        self._change(self.inventory, _get_fact_key(self.containers[name]), ago_s, **changes)

    def add_container(self, service: str, host: str) -> str:
        """Add a container without traffic, and return its name."""
        return self._start(service, host, is_numbered=True, ago_s=0.0).name

    def replace_container(self, name: str, *, ago_s: float = 0.0) -> str:
        """Replace a container with a new replica that has its host and flows; return the name."""
        with self.lock:
            old, at_s = self.containers[name], self.now() - ago_s
            self._put(self.inventory, _get_fact_key(old), None, ago_s)
            new = self._start(old.service, old.host, is_numbered=True, ago_s=ago_s)
            for flow in list(self._flows[old.host]):
                if flow.until > at_s and old in (flow.client, flow.server):
                    flow.until = at_s
                    ends = [new if end is old else end for end in (flow.client, flow.server)]
                    rates = flow.out_bits, flow.back_bits
                    self._add_flow(_Flow(*ends, flow.port, *rates, flow.wave, since=at_s))
            return new.name

    def describe_container(self, name: str, usage: Usage, **fields: object) -> None:
        """Set a container's usage, and the fields of its `ContainerFact`."""
        host = self.containers[name].host
        with self.lock:
            self.usage[host, name] = usage
            self._put(
                self.records[host].facts, f"container/{name}", ContainerFact(name, **fields), 0
            )

    def add_service(self, name: str, vip: str, port: int, states: Mapping[str, str]) -> None:
        """Add a service, whose backends have ``states``, and send their flows through its VIP."""
        addresses = {self.containers[each].address: state for each, state in states.items()}
        backends = tuple(Backend(address, state) for address, state in addresses.items())
        ports = (ServicePort("tcp", port, port),)
        fact = ServiceFact(name, name, "shop", False, (vip,), ports, backends)
        self._put(self.inventory, f"service/{name}", fact, 0.0)
        for host, flows in self._flows.items():
            for flow in (
                f for f in flows if f.server.address in addresses and f.client.host == host
            ):
                translation = TranslationFact(flow.key, vip, port)
                self._put(self.records[host].facts, f"translation/{flow.key}", translation, 0.0)

    def fail(self, outcome: str, client: str, server: str, port: int = 0, detail: str = "") -> None:
        """Let a container's attempts fail. ``server`` is a container, an address or a DNS name."""
        own, other = self.containers[client], self.containers.get(server)
        protocol, target = (
            "dns" if outcome == "lookup" else "tcp",
            other.address if other else server,
        )
        with self.lock:
            self.failures[
                own.host, Failure(outcome, protocol, own.address, target, port, detail)
            ] = 2

    def _sample(self, at_s: float, interval_s: float) -> None:
        self._sampled_at = at_s
        for (host, failure), rate in self.failures.items():
            if host in self.records:
                self.records[host].failures.add(failure, rate * interval_s, at_s)
        for number, ((host, key), usage) in enumerate(self.usage.items()):
            share = 1.0 if key and usage.pressure else _WAVES[number % 7][int(at_s) % _PERIOD_S]
            if host in self.records:
                self.records[host].usage.add(key, usage._replace(cpu=usage.cpu * share), at_s)

    def add_trouble(
        self, host: str, kind: str, text: str, about: str = "", *, ago_s: float = 0.0, **more: str
    ) -> None:
        """Add a trouble to a host's record. ``more`` may contain advice and command."""
        fact = TroubleFact(kind, self.now() - ago_s, text, about, **more)
        self._put(self.records[host].facts, f"trouble/{kind}/{about}", fact, ago_s)

    def end_trouble(self, host: str, kind: str, about: str = "") -> None:
        self._put(self.records[host].facts, f"trouble/{kind}/{about}", None, 0.0)

    def get_rates(self, host: str, at_s: float) -> Rates:
        """Return the rates of all flows with an end on ``host``, as both ends measure a flow."""
        shares = ((flow, flow.share_at(at_s)) for flow in self._flows[host])
        return {c.key: (c.out_bits * share, c.back_bits * share) for c, share in shares if share}

    def write_history(self, steps: int) -> None:
        """Fill the records with the rates of the last ``steps`` steps."""
        self._step = compute_step(self.now())
        cache: dict[str, RateSeries] = {}
        for host, record in self.records.items():
            record.step = self._step
            for flow in self._flows[host]:
                if flow.key not in cache:
                    cache[flow.key] = flow.series_until(self._step, steps)
                record.flows[flow.key] = cache[flow.key]
        for step in range(self._step - steps + 1, self._step + 1):
            self._sample(step * STEP_S, STEP_S)

    def record_steps(self) -> None:
        """Record the steps that have completed since the last call."""
        assert self._step is not None, "call write_history first"
        if (elapsed_s := self.now() - self._sampled_at) >= RATE_INTERVAL_S:
            self._sample(self.now(), elapsed_s)
        while self._step < compute_step(self.now()):
            self._step += 1
            for host, record in self.records.items():
                record.add_step(self._step, self.get_rates(host, self._step * STEP_S))

    def _put(self, facts: FactStore, key: str, fact: Fact | None, ago_s: float) -> None:
        with self.lock:
            if fact is not None and ago_s == UPTIME_S:
                facts.now[key] = fact
            else:
                facts.put(key, fact, self.now() - ago_s)

    def _change(self, facts: FactStore, key: str, ago_s: float, **changes: object) -> None:
        self._put(facts, key, facts.now[key].replaced(**changes), ago_s)

    def _start(self, service: str, host: str, *, is_numbered: bool, ago_s: float) -> _Container:
        self._replicas[service] += 1
        name = f"{service}-{self._replicas[service]}" if is_numbered else service
        address = str(_FIRST_CONTAINER + len(self.containers))
        container = self.containers[name] = _Container(name, service, host, address)
        image, labels = self._services[service].image, dict(self._services[service].labels)
        since = int(time.time() - ago_s)
        endpoint = EndpointFact(
            get_peer_name(host), name, "container", since, labels, (name,), (address,), image
        )
        self._put(self.inventory, _get_fact_key(container), endpoint, ago_s)
        return container

    def _create_flows(
        self, clients: list[_Container], pool: list[_Container], port: int, mbits: float
    ) -> None:
        """Connect each client to two servers of the pool, with log-normally distributed rates."""
        count = min(2, len(pool))
        for index, client in enumerate(clients):
            for turn in range(index, index + count):
                bits = 5e5 * mbits / len(clients) / count * self._random.lognormvariate(0, 1)
                out_bits = bits / self._random.uniform(2.5, 7.5)
                wave, server = self._random.choice(_WAVES), pool[turn % len(pool)]
                self._add_flow(_Flow(client, server, port, out_bits, bits - out_bits, wave))

    def _add_flow(self, flow: _Flow) -> None:
        for host in {flow.client.host, flow.server.host}:
            self._flows[host].append(flow)
        self._connect(flow.client.host, flow.server.host)

    def _connect(self, one: str, other: str) -> None:
        if one == other or self.records[one].facts.get(f"link/{get_peer_name(other)}"):
            return
        is_near = self._sites[one] == self._sites[other]
        rtt_ms = round(self._random.uniform(*((0.3, 0.8) if is_near else (7, 16))), 2)
        healthy = {"cause": "direct", "cipher": "AEGIS-128L", "loss": 0.0, "mtu": 1376}
        for here, there in (one, other), (other, one):
            link = LinkFact(
                get_peer_name(there), 0.0, "established", "direct", rtt_ms=rtt_ms, **healthy
            )
            self.records[here].facts.now[f"link/{link.peer}"] = link


def _get_fact_key(container: _Container) -> str:
    return f"thing/{get_peer_name(container.host)}/{container.name.encode().hex()}"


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
            self.wfile.write(json.dumps({"address": "", "nickname": self.server.mesh.own}).encode())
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


def alone() -> EmulatedMesh:
    services = {
        "web": Service("site/web:2.1", ["ash"]),
        "postgres": Service("postgres:16", ["ash"]),
    }
    return EmulatedMesh("home", "ash", [("ash", "192.0.2.10", "home")], services)


def small(*, has_traffic: bool = True) -> EmulatedMesh:
    """Build a mesh of 3 hosts and 6 containers."""
    hosts = [
        (name, f"192.0.2.{10 + n}", "home") for n, name in enumerate(("ash", "birch", "cedar"))
    ]
    services = {
        "web": Service("site/web:2.1", ["ash"], {"api": (8080, 38)}),
        "api": Service("site/api:2.1", ["birch"], {"postgres": (5432, 16), "valkey": (6379, 5)}),
        "worker": Service("site/api:2.1", ["ash"], {"valkey": (6379, 1), "postgres": (5432, 4)}),
        "valkey": Service("valkey:8", ["birch"]),
        "postgres": Service("postgres:16", ["cedar"]),
        "backup": Service("site/backup:1.4", ["cedar"], {"postgres": (5432, 2)}),
    }
    if not has_traffic:
        services = {name: Service(each.image, each.where) for name, each in services.items()}
    return EmulatedMesh("home", "ash", hosts, services)


def application(*, has_faults: bool = True) -> EmulatedMesh:
    """Build a Compose project with usage and services, and one fault of each kind."""
    names = ["ash", "birch", "cedar"]
    hosts = [(name, f"192.0.2.{10 + n}", "home") for n, name in enumerate(names)]
    specs = {
        "proxy": ("nginx:1", names[:2], 80, {"web": (8000, 4)}),
        "web": ("shop/web:2", names, 8000, {"db": (6379, 1), "cache": (11211, 0.5)}),
        "worker": ("shop/web:2", ["birch"], 9000, {"db": (6379, 0.2)}),
        "db": ("redis:7", ["cedar"], 6379, {}),
        "cache": ("memcached:1", ["cedar"], 11211, {}),
        "agent": ("agent:3", ["ash"], 9100, {"db": (6379, 0.01)}),
    }
    labels = {"com.docker.compose.project": "shop", "com.docker.compose.config-hash": "4e" * 32}
    services = {
        name: Service(image, where, calls, labels | {"com.docker.compose.service": name})
        for name, (image, where, _, calls) in specs.items()
    }
    mesh = EmulatedMesh("shop", "ash", hosts, services)
    for number, host in enumerate(names):
        mesh.records[host].facts.now[MACHINE] = MachineFact(4, 8 << 30, "6.1.0")
        mesh.usage[host, HOST_KEY] = Usage(0.6 * (1 + number), 2e9, 0.9 * (1 + number))
    for name, container in mesh.containers.items():
        image, _, port, _ = specs[container.service]
        fields = {
            "processes": (Process(image.partition(":")[0], 2),),
            "listeners": (Listener("tcp", "127.0.0.1" if name == "worker" else "0.0.0.0", port),),
        }
        usage = Usage(0.03 * len(name), 2e7 * len(name), 0)
        if has_faults and name == "cache":
            usage, fields = Usage(0.1, 6e7, 0.8), fields | {"cpu_limit": 0.1, "restarts": 2}
        mesh.describe_container(name, usage, memory_limit=256 << 20, **fields)
        health = "healthy" if container.service == "web" else ""
        mesh.change_container(name, ago_s=UPTIME_S, project="shop", health=health)
    mesh.change_container("agent", ago_s=UPTIME_S, labels={"meshnet.system": "true"})
    states = dict.fromkeys(("web-1", "web-2", "web-3"), "ready")
    mesh.add_service(
        "web", "10.34.0.1", 8000, states | ({"web-3": "unhealthy"} if has_faults else {})
    )
    if has_faults:
        mesh.change_container("web-3", health="unhealthy")
        mesh.add_service("search", "10.34.0.2", 9200, {})
        mesh.fail("refused", "web-1", "db", 6380)
        mesh.fail("refused", "proxy-1", "worker", 9000)
        mesh.fail("denied", "proxy-2", "db", 6379, "db-only")
        mesh.fail("no-backend", "web-2", "10.34.0.2", 9200)
        mesh.fail("lookup", "worker", "cahce.shop.mesh.internal", detail="NXDOMAIN")
    return mesh


# By service: image, replicas, port, and the Mbit/s to each upstream service.
_SHOP: dict[str, tuple[str, int, int, dict[str, float]]] = {
    "gateway": ("shop/gateway:1.9", 16, 443, {"web": 420, "api": 300}),
    "web": ("shop/web:7.3", 52, 8080, {"api": 260, "assets": 240}),
    "assets": ("shop/assets:7.3", 20, 8080, {"objects": 160}),
    "api": (
        "shop/api:4.12",
        74,
        8081,
        {"auth": 60, "catalog": 210, "cart": 70, "orders": 60, "search": 120, "accounts": 40},
    ),
    "auth": ("shop/auth:3.0", 28, 8082, {"accounts": 24, "sessions": 40}),
    "catalog": ("shop/catalog:5.2", 44, 8083, {"catalog-db": 180, "cache": 150}),
    "cart": ("shop/cart:2.8", 32, 8084, {"sessions": 36, "pricing": 22}),
    "pricing": ("shop/pricing:1.3", 24, 8088, {"catalog-db": 30, "cache": 26}),
    "orders": ("shop/orders:4.1", 40, 8085, {"orders-db": 70, "queue": 24, "payments": 9}),
    "payments": ("shop/payments:2.2", 16, 8089, {"ledger": 8, "queue": 3}),
    "search": ("shop/search:3.4", 30, 8086, {"index": 140}),
    "recommend": ("shop/recommend:0.9", 24, 8090, {"cache": 60, "index": 44}),
    "accounts": ("shop/accounts:3.1", 24, 8087, {"accounts-db": 30}),
    "mailer": ("shop/mailer:1.1", 12, 25, {"queue": 4}),
    "invoices": ("shop/invoices:1.6", 12, 8091, {"queue": 3, "orders-db": 14, "objects": 11}),
    "thumbs": ("shop/thumbs:2.0", 24, 8092, {"queue": 6, "objects": 130}),
    "metrics": ("metrics:3", 2, 9090, {}),
    "agent": ("metrics-agent:3", 40, 9101, {"metrics": 12}),
    "index": ("shop/index:3.4", 18, 9100, {}),
    "cache": ("memcached:1.6", 20, 11211, {}),
    "sessions": ("valkey:8", 10, 6379, {}),
    "queue": ("queue:2.10", 7, 4222, {}),
    "catalog-db": ("postgres:16", 6, 5432, {}),
    "orders-db": ("postgres:16", 6, 5432, {}),
    "accounts-db": ("postgres:15", 4, 5432, {}),
    "ledger": ("postgres:16", 3, 5432, {}),
    "objects": ("objects:1", 12, 9000, {}),
}


def _shop(times: int) -> dict[str, Service]:
    """Build 27 services with ``times`` * 600 containers."""
    return {
        name: Service(
            image,
            replicas * times,
            {other: (_SHOP[other][2], mbits * times) for other, mbits in calls.items()},
            {"tier": "logic" if calls else "data"},
        )
        for name, (image, replicas, _, calls) in _SHOP.items()
    }


def busy() -> EmulatedMesh:
    """Build a mesh of 40 hosts at three sites and 600 containers, 12 replaced 9 minutes ago."""
    sites = {"ams": ("192.0.2", 16), "osl": ("198.51.100", 14), "waw": ("203.0.113", 10)}
    hosts = [
        (f"{site}-{n:02}", f"{subnet}.{10 + n}", site)
        for site, (subnet, count) in sites.items()
        for n in range(1, count + 1)
    ]
    mesh = EmulatedMesh("shop", "ams-03", hosts, _shop(1))
    for n in range(1, 13):
        mesh.replace_container(f"api-{n}", ago_s=540 - 6 * n)
    return mesh


def _rack_hosts(count: int) -> list[tuple[str, str, str]]:
    first = IPv4Address("198.18.0.1")
    return [(f"node-{n + 1}", str(first + n), f"rack-{n // 100 + 1}") for n in range(count)]


def large() -> EmulatedMesh:
    """Build a mesh of 170 hosts with 6 containers each, idle from node-151 onwards."""
    hosts = _rack_hosts(170)
    names = [name for name, _, _ in hosts]
    services = {
        "front": Service("shop/front:1", names[:150], {"back": (8080, 900)}),
        "back": Service("shop/back:1", names[:150]),
        "spare": Service("shop/spare:1", names[150:] * 2),
        "idle": Service("shop/idle:1", names * 4),
    }
    return EmulatedMesh("fleet", "node-1", hosts, services)


def thousand() -> EmulatedMesh:
    """Build a mesh of 1,000 hosts and 10,200 containers."""
    return EmulatedMesh("fleet", "node-1", _rack_hosts(1000), _shop(17))


def trouble() -> EmulatedMesh:
    """Build a mesh of 9 hosts with five troubles. The newest is db-2, down for 3 minutes."""
    north = ["edge-1", "edge-2", "web-1", "web-2", "web-3", "db-1", "db-2"]
    hosts = [(name, f"192.0.2.{11 + n}", "north") for n, name in enumerate(north)]
    hosts += [("store-1", "198.51.100.20", "south"), ("build-1", "198.51.100.21", "south")]
    edges, webs, dbs = north[:2], north[2:5], north[5:]
    of_api = {"catalog": (8083, 20), "cache": (11211, 14), "orders": (8085, 8)}
    services = {
        "gateway": Service("shop/gateway:1.9", edges, {"web": (8080, 60), "assets": (8080, 44)}),
        "assets": Service("shop/assets:7.3", edges, {"objects": (9000, 52)}),
        "web": Service("shop/web:7.3", webs, {"api": (8081, 34)}),
        "api": Service("shop/api:4.12", [*webs, "web-3"], of_api),
        "catalog": Service("shop/catalog:5.2", webs[:2], {"postgres": (5432, 190)}),
        "orders": Service("shop/orders:4.1", webs[1:], {"postgres": (5432, 12)}),
        "cache": Service("memcached:1.6", webs[:2]),
        "postgres": Service("postgres:16", dbs),
        "queue": Service("queue:2.10", dbs),
        "ledger": Service("postgres:16", ["db-2"]),
        "replica": Service("postgres:16", ["db-2"], {"postgres": (5432, 150)}),
        "objects": Service("objects:1", ["store-1"] * 2),
        "backup": Service("shop/backup:1.4", ["store-1"], {"postgres": (5432, 9)}),
        "registry": Service("registry:2", ["build-1"], {"objects": (9000, 6)}),
        "runner": Service("runner:4", ["build-1"] * 2, {"registry": (5000, 12), "web": (8080, 2)}),
        "cron": Service("shop/cron:1.0", ["build-1"], {"api": (8081, 1)}),
    }
    mesh = EmulatedMesh("shop-test", "web-1", hosts, services)

    reason = "UDP is blocked between the two hosts"
    relay = {
        "path": "relay",
        "via": get_peer_name("web-1"),
        "cause": "no_udp_answer",
        "reason": reason,
    }
    mesh.change_link("web-3", "build-1", ago_s=665, **relay)
    text = f"frames to build-1 are relayed via web-1, because {reason}"
    advice = "Open UDP port 6783 between the two hosts."
    mesh.add_trouble("web-3", "relayed", text, get_peer_name("build-1"), ago_s=665, advice=advice)

    refused = "198.51.100.24:6783"
    text, advice = f"no link to {refused}: wrong password", "Use the same password on all hosts."
    mesh.add_trouble("web-1", "link-refused", text, refused, ago_s=490, advice=advice)

    lossy = {"loss": 0.09, "cause": "probe_loss", "reason": "9 % of the probes were lost"}
    mesh.change_link("edge-1", "store-1", ago_s=380, **lossy)
    text = "high packet loss to store-1: 9%"
    advice = "Check the network between the two hosts."
    mesh.add_trouble(
        "edge-1", "packets-lost", text, get_peer_name("store-1"), ago_s=380, advice=advice
    )

    address = mesh.containers["cache-2"].address
    own_address = mesh.containers["cron"].address
    mesh.change_container("cron", ago_s=270, addresses=(address, own_address))
    text, advice = f"duplicate overlay address {address}", "Assign another address to one of them."
    mesh.add_trouble("web-1", "address-conflict", text, address, ago_s=270, advice=advice)

    mesh.lose_host("db-2", ago_s=185)
    remedy = {
        "advice": "Start it, or remove it from the mesh if it is permanently gone.",
        "command": "meshnet rmpeer db-2",
    }
    mesh.add_trouble(
        "web-1", "peer-lost", "db-2 is lost", get_peer_name("db-2"), ago_s=185, **remedy
    )
    return mesh
