"""An emulated mesh for the live view: the records that real nodes would have, without packets.

`sample_meshes` builds such meshes, and `emulated_node` serves one to the real ``meshnet view``.
"""

import hashlib
import itertools
import math
import random
import struct
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Address

from meshnet.features.view.collector import RATE_INTERVAL_S
from meshnet.features.view.facts import (
    HOST,
    NETWORK,
    Backend,
    ContainerFact,
    EndpointFact,
    Fact,
    HostFact,
    LinkFact,
    NetworkFact,
    PeerFact,
    RouteFact,
    ServiceFact,
    ServicePort,
    TranslationFact,
    TroubleFact,
)
from meshnet.features.view.failure_log import Failure
from meshnet.features.view.record import _UNIT_BITS, FactStore, Rates, RateSeries, Record
from meshnet.features.view.series import STEP_S, compute_step
from meshnet.features.view.usage_log import Usage
from meshnet.version import __version__

UPTIME_S = 5 * 86400.0
"""Uptime of the emulated nodes. A change this old is part of the initial state."""
_PASSWORD_FILE = "/etc/meshnet/password"
_FIRST_HOST, _FIRST_CONTAINER = IPv4Address("10.32.0.1"), IPv4Address("10.33.0.1")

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
        page = f"http://{overlay[0]}:4040/"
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

    def set_role(self, name: str, role: str) -> None:
        self._change(self.inventory, f"peer/{get_peer_name(name)}", 0.0, role=role)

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

    def set_route(self, host: str, prefix: str, gateway: str) -> None:
        fact = RouteFact(prefix, get_peer_name(gateway))
        self._put(self.records[host].facts, f"route/{prefix}", fact, 0.0)

    def add_routed_flow(self, client: str, address: str, gateway: str, port: int) -> None:
        """Connect a container to a server behind a gateway."""
        server = _Container(address, "", gateway, address)
        self._add_flow(_Flow(self.containers[client], server, port, 1e5, 1e6, _WAVES[0]))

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
