"""RPC over real sessions, under loss, duplication, reordering, relaying, cuts and restarts."""

from collections.abc import Callable
from functools import partial
from statistics import median

import pytest

from meshnet.core.rpc import TOPIC
from meshnet.core.rpc.client import ClientCall
from meshnet.core.rpc.scheduler import Outgoing
from meshnet.core.rpc.server import CLIENT_TIMEOUT_S
from meshnet.events import MessageAnswered, MessageReceived, ProbeAnswered
from meshnet.testing import Cluster, Host, draw_faults, schedule
from meshnet.testing.rng import SeededRng
from support.clusters import form_mesh
from support.matrix import deep_only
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
        self.rpc = RpcPeer(host.name, first_number, lambda _request: parts, self._send)

    def _send(self, message: Outgoing) -> None:
        number = self.engine.messaging.send(
            message.peer,
            TOPIC,
            message.payload,
            timeout_s=CLIENT_TIMEOUT_S,
            now=self.host.cluster.now,
        )
        self._numbers[number] = message.number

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
