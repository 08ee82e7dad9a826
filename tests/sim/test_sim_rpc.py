"""RPC over real sessions, under loss, duplication, reordering, relaying, cuts and restarts."""

from collections import Counter
from collections.abc import Callable
from functools import partial
from statistics import median

import pytest

from meshnet.core.datapath.messaging import MAX_PAYLOAD_BYTES
from meshnet.core.links.manager import BULK_PAUSE_S
from meshnet.core.rpc import TOPIC
from meshnet.core.rpc.client import ClientCall
from meshnet.core.rpc.messages import RESPONSE_WINDOW_CHUNKS
from meshnet.core.rpc.scheduler import MAX_WINDOW, Outgoing
from meshnet.core.rpc.server import CLIENT_TIMEOUT_S
from meshnet.events import LinkLost, MessageAnswered, MessageReceived, ProbeAnswered
from meshnet.testing import Cluster, Host, draw_faults, schedule
from meshnet.testing.emulator import Transport
from meshnet.testing.rng import SeededRng
from support.clusters import form_mesh
from support.matrix import deep_only, seeds
from support.rpc_pair import RpcPeer

PARTS = [SeededRng(5)(50_000) for _ in range(10)]
RESPONSE = b"".join(PARTS)


class RpcDriver:
    """Connects an `RpcPeer` to one incarnation of a host. Call `poll` after each event."""

    def __init__(self, host: Host, parts: list[bytes] = PARTS) -> None:
        self.host, self.engine = host, host.engine
        self.engine.messaging.subscribed_topics.add(TOPIC)
        self._numbers: dict[int, int] = {}
        self._seen = 0
        first_number = int.from_bytes(SeededRng(host.lives)(8), "big")
        accepts_runs = self.engine.links.accepts_bulk
        self.rpc = RpcPeer(host.name, first_number, lambda _: parts, self._send, accepts_runs)
        self.sent_bytes: Counter[str] = Counter()
        """The payload bytes that were sent as "runs" and as "datagrams"."""

    def _send(self, message: Outgoing) -> None:
        number = self.engine.messaging.send(
            message.peer,
            TOPIC,
            message.payload,
            timeout_s=CLIENT_TIMEOUT_S,
            now=self.host.cluster.now,
        )
        self._numbers[number] = message.number
        size = len(message.payload)
        self.sent_bytes["runs" if size > MAX_PAYLOAD_BYTES else "datagrams"] += size

    def request(self, to: Host) -> ClientCall:
        call = self.rpc.request(to.name, b"all of it", self.host.cluster.now)
        self.host.drain()
        return call

    def poll(self) -> None:
        """Process the host's new events and any expired RPC timer."""
        if not self.host.runs(self.engine):
            return
        now, core = self.host.cluster.now, self.rpc.core
        events, self._seen = self.host.events[self._seen :], len(self.host.events)
        for event in events:
            if isinstance(event, MessageReceived):
                core.receive(event.peer, event.payload, now)
            elif isinstance(event, MessageAnswered):
                core.handle_delivery(self._numbers.pop(event.number), event.reason, now)
        deadline = core.next_deadline()
        if events or (deadline is not None and deadline <= now):
            core.handle_timer(now)
            self.rpc.step(now)
            self.host.drain()


def run(drivers: list[RpcDriver], done: Callable[[], bool], *, within_s: float) -> float:
    """Run the simulation until ``done`` returns True, and return the elapsed seconds."""

    def poll() -> bool:
        for each in drivers:
            each.poll()
        return done()

    return drivers[0].host.cluster.run_until(poll, within_s=within_s)


def build_mesh(count: int, seed: int = 3) -> list[Host]:
    cluster = Cluster(seed=seed, delay_s=0.01)
    return form_mesh(cluster.add_many(count), within_s=20)


# Limits on the time and overhead for 500 kB. An adaptive window keeps both low on a bad path.
@pytest.mark.slow
@deep_only(cases=["good", "latency"])
@pytest.mark.parametrize(
    ("conditions", "within_s", "max_overhead"),
    [
        pytest.param({}, 0.3, 1.3, id="good"),
        pytest.param({"loss": 0.05}, 3, 1.5, id="loss"),
        pytest.param({"duplicate": 0.3, "reorder": 0.3, "jitter_s": 0.02}, 1, 1.3, id="reorder"),
        pytest.param({"rate_bytes_per_s": 500_000.0}, 2, 1.8, id="slow"),
        pytest.param({"delay_s": 0.4}, 10, 4, id="latency"),
    ],
)
def test_response_arrives_over_impaired_path(
    conditions: dict[str, float], within_s: float, max_overhead: float
) -> None:
    one, other = build_mesh(2)
    one.cluster.impair(**conditions)
    other.sent_on_wire.clear()
    client, server = RpcDriver(one), RpcDriver(other)
    call = client.request(other)
    run([client, server], partial(client.rpc.is_complete, call), within_s=within_s)
    assert client.rpc.responses[call] == RESPONSE
    assert other.sent_on_wire.bytes < max_overhead * len(RESPONSE)


def fetch_from_afar(size_bytes: int, **conditions: float) -> tuple[float, list[float]]:
    """Fetch a response at an RTT of 80 ms; return its duration, and the RTTs of pings beside it."""
    one, other = build_mesh(2)
    cluster = one.cluster
    cluster.impair(delay_s=0.04, **conditions)
    client, server = RpcDriver(one), RpcDriver(other, [bytes(size_bytes)])

    def ping() -> None:
        one.engine.ping(other.name, cluster.now)
        one.drain()
        cluster.clock.call_at(cluster.now + 0.05, ping)

    ping()
    call = client.request(other)
    duration_s = run([client, server], partial(client.rpc.is_complete, call), within_s=60)
    return duration_s, [event.rtt_s for event in one.events_of(ProbeAnswered)]


@pytest.mark.slow
def test_bulk_response_takes_few_round_trips() -> None:
    duration_s, _ = fetch_from_afar(8 * 2**20)
    assert duration_s < 25 * 0.08


@pytest.mark.slow
@pytest.mark.parametrize("megabits", [10, 20])
def test_bulk_response_fills_a_slow_line_and_keeps_its_queue_short(megabits: int) -> None:
    size_bytes, rate = 4 * 2**20, megabits * 1e6 / 8
    duration_s, pings = fetch_from_afar(size_bytes, rate_bytes_per_s=rate, queue_bytes=10**6)
    assert duration_s < 1.2 * size_bytes / rate + 12 * 0.08  # Headers, and the slow start.
    assert median(pings) < 1.2 * 0.08


@pytest.mark.slow
def test_response_continues_via_relay_after_direct_path_fails() -> None:
    one, middle, other = build_mesh(3)
    cluster = one.cluster
    client, server = RpcDriver(one), RpcDriver(other)
    call = client.request(other)
    run([client, server], lambda: call.response.next_number > 100, within_s=10)
    cluster.cut(one, other)
    run([client, server], partial(client.rpc.is_complete, call), within_s=CLIENT_TIMEOUT_S)
    assert client.rpc.responses[call] == RESPONSE
    assert middle.events_of(MessageReceived) == []


def test_client_detects_server_restart() -> None:
    one, other = build_mesh(2)
    client, server = RpcDriver(one), RpcDriver(other)
    call = client.request(other)
    run([client, server], lambda: call.response.next_number > 100, within_s=10)
    other.restart()
    run([client, RpcDriver(other)], lambda: bool(call.error), within_s=10)
    assert "restarted" in call.error
    assert RESPONSE.startswith(client.rpc.responses[call])


def test_server_times_out_unreachable_client() -> None:
    one, other = build_mesh(2)
    client, server = RpcDriver(one), RpcDriver(other)
    call = client.request(other)
    run([client, server], lambda: call.response.next_number > 100, within_s=10)
    one.crash(silent=True)
    run([server], lambda: server.rpc.is_idle, within_s=CLIENT_TIMEOUT_S + 5)


def test_client_times_out_unreachable_server() -> None:
    one, other = build_mesh(2)
    other.crash(silent=True)
    client = RpcDriver(one)
    call = client.request(other)
    run([client], lambda: bool(call.error), within_s=CLIENT_TIMEOUT_S + 5)
    assert "not delivered" in call.error


@deep_only
@pytest.mark.parametrize("seed", range(5))
def test_calls_terminate_under_random_faults(seed: int) -> None:
    """Every call ends with its complete response or an error, and no peer retains state."""
    hosts = build_mesh(3, seed)
    cluster = hosts[0].cluster
    faults = draw_faults(SeededRng(seed), hosts=3, count=6, duration_s=20.0)
    schedule(cluster, faults)
    drivers: list[RpcDriver] = []
    calls: list[tuple[RpcDriver, ClientCall]] = []

    def attach_drivers() -> None:
        """Attach a driver to each host that has started since the last call."""
        for host in hosts:
            if host.up and not any(driver.engine is host.engine for driver in drivers):
                drivers.append(RpcDriver(host))

    def is_later(than: float) -> bool:
        attach_drivers()
        return cluster.now > than

    for number in range(10):
        attach_drivers()
        one, other = hosts[number % 3], hosts[(number + 1) % 3]
        [client] = [driver for driver in drivers if driver.engine is one.engine]
        if one.up:
            calls.append((client, client.request(other)))
        run(drivers, partial(is_later, cluster.now + 2), within_s=10)

    def is_idle() -> bool:
        attach_drivers()
        return all(driver.rpc.is_idle for driver in drivers if driver.host.runs(driver.engine))

    run(drivers, is_idle, within_s=3 * CLIENT_TIMEOUT_S)
    for client, call in calls:
        response = client.rpc.responses[call]
        if client.host.runs(client.engine):
            assert call.error or response == RESPONSE
        assert RESPONSE.startswith(response)


# Runs on the link. They need a short RTT, and a server that finds several ACKs waiting.

LARGE = SeededRng(6)(2**20)
BUSY_S = 0.001


class Transfer:
    """A request for `LARGE` between nearby hosts, which process their input every `BUSY_S`."""

    def __init__(self, seed: int = 3, *, is_relayed: bool = False, **config: bool) -> None:
        self.cluster = cluster = Cluster(seed=seed, delay_s=0.0002)
        hosts = [cluster.add(f"host{number}", **config) for number in range(2 + is_relayed)]
        self.one, self.other = hosts[-2:]
        if is_relayed:
            cluster.cut(self.one, self.other)
        form_mesh(hosts, within_s=60)
        self.client, self.server = RpcDriver(self.one), RpcDriver(self.other, [LARGE])
        self.restart()

    def restart(self) -> None:
        self.server.sent_bytes.clear()
        self.call = self.client.request(self.other)

    def run_until(self, done: Callable[[], bool], within_s: float = 20) -> None:
        deadline = self.cluster.now + within_s
        while not done():
            assert self.cluster.now < deadline, self.cluster.replay_line
            self.cluster.run_for(BUSY_S)
            self.client.poll()
            self.server.poll()

    def finish(self, within_s: float = 20) -> float:
        """Complete the call; return the size of the runs, as a share of the response."""
        self.run_until(lambda: self.call.is_finished and self.server.rpc.is_idle, within_s)
        assert self.call.error == ""
        assert self.client.rpc.responses[self.call] == LARGE
        return self.server.sent_bytes["runs"] / len(LARGE)


@pytest.mark.parametrize("force_tcp", [False, True])
def test_large_response_travels_in_runs_on_the_link(force_tcp: bool) -> None:
    transfer = Transfer(force_tcp=force_tcp)
    assert 0.9 < transfer.finish() < 1.01
    assert len(transfer.one.events_of(MessageReceived)) < 100


@pytest.mark.slow
def test_slow_line_gets_no_runs_even_if_its_acks_arrive_together() -> None:
    transfer = Transfer()
    transfer.cluster.impair(rate_bytes_per_s=10e6 / 8)
    transfer.run_until(lambda: transfer.call.response.next_number > 50)
    transfer.cluster.run_for(20 * BUSY_S)
    assert transfer.finish() == 0


def test_large_response_needs_no_link() -> None:
    assert Transfer(is_relayed=True).finish() == 0


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["reset", "stall", "loss", "lost acks", "paused client"])
@pytest.mark.parametrize("seed", seeds(2))
def test_large_response_survives_a_fault_of_the_link(fault: str, seed: int) -> None:
    transfer = Transfer(seed)
    cluster, one, other = transfer.cluster, transfer.one, transfer.other
    draw = SeededRng(seed).draw
    sent_bytes = draw.randint(1, len(LARGE) * 9 // 10)
    transfer.run_until(lambda: transfer.server.sent_bytes["runs"] > sent_bytes)
    duration_s = draw.uniform(0.3, 1.0)
    match fault:
        case "reset":
            cluster.reset(one, other)
        case "stall":
            cluster.cut(one, other, only=Transport.TCP)
        case "loss":
            cluster.impair(loss=0.2, reorder=0.2)
        case "lost acks":
            cluster.cut(one, other, one_way=True, only=Transport.UDP)
        case "paused client":
            one.pause_for(duration_s)
    cluster.clock.call_at(cluster.now + duration_s, cluster.end_of_faults)
    transfer.finish(within_s=5)
    cluster.run_for(2 * BULK_PAUSE_S)
    transfer.restart()
    assert transfer.finish() > 0.9


def test_stalled_link_delays_one_response_and_takes_at_most_a_window() -> None:
    transfer = Transfer()
    transfer.cluster.cut(transfer.one, transfer.other, only=Transport.TCP)
    assert 0 < transfer.finish(within_s=1) * len(LARGE) <= MAX_WINDOW * MAX_PAYLOAD_BYTES
    transfer.restart()
    assert transfer.finish(within_s=0.2) == 0


def test_runs_stop_at_the_window_of_a_client_that_does_not_read() -> None:
    transfer = Transfer()
    transfer.client.rpc.reads_responses = False
    until = transfer.cluster.now + 3
    transfer.run_until(lambda: transfer.cluster.now > until)
    assert transfer.server.sent_bytes["runs"] > 0
    assert transfer.server.sent_bytes.total() <= RESPONSE_WINDOW_CHUNKS * MAX_PAYLOAD_BYTES
    transfer.client.rpc.reads_responses = True
    transfer.finish()


@pytest.mark.slow
@pytest.mark.parametrize("kilobits", [1000, 10_000])
def test_line_that_slows_down_under_runs_keeps_its_link(kilobits: int) -> None:
    transfer = Transfer()
    transfer.run_until(lambda: transfer.server.sent_bytes["runs"] > len(LARGE) / 4)
    rate = kilobits * 1000 / 8
    transfer.cluster.impair(rate_bytes_per_s=rate)
    transfer.finish(within_s=1.5 * len(LARGE) / rate + 1)
    assert transfer.one.events_of(LinkLost) == transfer.other.events_of(LinkLost) == []
