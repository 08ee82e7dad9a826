"""Real packets observe the lab underlay's configured loss, delay, rate limit, partitions and
NAT."""

import contextlib
import json
import os
import re
import socket
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from meshnet.cli.lab.hosts import LabError, Namespace, Underlay
from meshnet.cli.lab.impairments import Impairments
from meshnet.cli.lab.mesh import LabMesh
from meshnet.cli.lab.nat import inside_ipv4
from netns.fixtures.tools import (
    Capture,
    pings,
    tcp_connection,
    tcp_listener,
    udp_socket,
    wait_until,
)
from support.matrix import deep_only

PINGS = 1000
# Eight standard deviations of the binomial distribution: a false failure has probability 10^-15.
DEVIATIONS = 8
SILENCE_S = 0.5
RATE_MBIT = 10.0
MAX_MEASURED_MBIT = 1.05 * RATE_MBIT
# The number of 1200-byte datagrams in a burst that fits the emulator's queue.
QUEUED_BURST = 30


@pytest.fixture(scope="module")
def underlay() -> Iterator[Underlay]:
    """Create three hosts on an unimpaired underlay."""
    with Underlay(3) as network:
        yield network


@pytest.fixture
def healed(underlay: Underlay) -> Iterator[Underlay]:
    yield underlay
    underlay.heal()


@contextlib.contextmanager
def impaired(**settings: float) -> Iterator[Underlay]:
    with Underlay(2, impairments=Impairments(**settings)) as network:
        yield network


def measure_rtts_ms(host: Namespace, address: str, count: int, interval: str) -> list[float]:
    result = host.run(
        *("ping", "-n", "-c", str(count), "-i", interval, "-W", "3", address), timeout_s=60
    )
    return [float(text) for text in re.findall(r"time=([\d.]+) ms", result.stdout)]


def measure_tcp_mbit(underlay: Underlay) -> float:
    """Send 2 MB over TCP between two hosts, verify the data, and return the rate in Mbit/s."""
    data, address = os.urandom(2_000_000), underlay.ipv4(2)
    with (
        ThreadPoolExecutor(1) as pool,
        tcp_listener(underlay.hosts[1], address, 4000) as listener,
        tcp_connection(underlay.hosts[0], address, 4000) as sender,
        listener.accept()[0] as receiver,
        receiver.makefile("rb") as stream,
    ):
        sender.settimeout(60)
        receiver.settimeout(60)
        started = time.monotonic()
        pool.submit(sender.sendall, data)
        assert stream.read(len(data)) == data
        return 8 * len(data) / (time.monotonic() - started) / 1e6


def measure_udp_mbit(underlay: Underlay, count: int) -> float:
    """Send a burst of datagrams between two hosts, and return the received rate in Mbit/s."""
    with (
        udp_socket(underlay.hosts[0]) as sender,
        udp_socket(underlay.hosts[1], underlay.ipv4(2)) as receiver,
    ):
        started = time.monotonic()
        for _ in range(count):
            sender.sendto(bytes(1200), receiver.getsockname())
        receiver.settimeout(20)
        size, last_at = len(receiver.recv(2000)), time.monotonic()
        receiver.settimeout(SILENCE_S)
        with contextlib.suppress(TimeoutError):
            while True:
                size, last_at = size + len(receiver.recv(2000)), time.monotonic()
    return 8 * size / (last_at - started) / 1e6


# Loss, delay, rate.


@deep_only(cases=["bridge"])
@pytest.mark.parametrize(
    ("percent", "delay_s"), [(20.0, 0.0), (5.0, 0.001)], ids=["bridge", "emulator"]
)
def test_packet_loss_matches_the_configured_percentage(percent: float, delay_s: float) -> None:
    with impaired(loss_percent=percent, delay_s=delay_s) as network:
        # ARP is subject to the loss too.
        wait_until(lambda: pings(network.hosts[0], network.ipv4(2)), 20, "a ping reply")
        replies = len(measure_rtts_ms(network.hosts[0], network.ipv4(2), PINGS, "0.004"))
    share = (1 - percent / 100) ** 2
    deviation = (PINGS * share * (1 - share)) ** 0.5
    assert abs(replies - PINGS * share) < DEVIATIONS * deviation, replies


def test_full_loss_drops_everything_and_zero_loss_drops_nothing(underlay: Underlay) -> None:
    with impaired(loss_percent=100.0) as network:
        assert not pings(network.hosts[0], network.ipv4(2))
    assert len(measure_rtts_ms(underlay.hosts[0], underlay.ipv4(2), 200, "0.002")) == 200


def test_rtt_increases_by_the_configured_delay() -> None:
    with impaired(delay_s=0.03) as network:
        for address in (network.ipv4(2), network.ipv6(2)):
            times = measure_rtts_ms(network.hosts[0], address, 20, "0.02")
            assert len(times) == 20
            assert min(times) >= 60
            # The first ping may wait for ARP, and a busy machine delays some others.
            assert sorted(times)[5] < 90


def test_jitter_adds_a_variable_delay() -> None:
    with impaired(delay_s=0.01, jitter_s=0.03) as network:
        times = measure_rtts_ms(network.hosts[0], network.ipv4(2), 40, "0.05")
    assert len(times) == 40
    assert min(times) >= 20
    assert max(times) - min(times) > 15


def test_throughput_is_limited_to_the_configured_rate() -> None:
    with impaired(rate_bits_per_s=RATE_MBIT * 1e6) as network:
        # A busy machine can only lower a measurement, so every one must respect the limit.
        assert measure_tcp_mbit(network) <= MAX_MEASURED_MBIT
        assert measure_udp_mbit(network, 10 * QUEUED_BURST) <= MAX_MEASURED_MBIT

        def reaches_half_the_rate() -> bool:
            rate_mbit = measure_udp_mbit(network, QUEUED_BURST)
            assert rate_mbit <= MAX_MEASURED_MBIT
            return rate_mbit > RATE_MBIT / 2

        # One undisturbed burst is enough to show that the limit is not too low.
        wait_until(reaches_half_the_rate, 60, "a burst at more than half of the rate limit")


def test_mesh_forms_and_forwards_frames_on_an_impaired_underlay() -> None:
    impairments = Impairments(loss_percent=3.0, delay_s=0.02, jitter_s=0.005, rate_bits_per_s=20e6)
    with LabMesh(3, impairments=impairments) as mesh:
        mesh.wait_full_mesh(60)
        one, other = mesh.hosts[:2]
        times = measure_rtts_ms(one.namespace, other.overlay_ipv4, 30, "0.05")
        assert len(times) >= 15
        assert min(times) >= 40


def test_devices_disappear_when_the_link_emulator_dies() -> None:
    with impaired(delay_s=0.001) as network:
        assert network.emulator is not None
        network.emulator.kill()
        network.emulator.wait()
        wait_until(
            lambda: "eth0" not in network.hosts[0].run("ip", "link").stdout,
            5,
            "a host without eth0",
        )


# Partitions.


def is_delivered(client: socket.socket, server: socket.socket) -> bool:
    """Send a datagram and return True if the server receives it in time."""
    client.send(b"hello")
    server.settimeout(SILENCE_S)
    with contextlib.suppress(TimeoutError):
        return server.recv(100) == b"hello"
    return False


def test_partition_drops_tcp_silently_and_heals(healed: Underlay) -> None:
    one, other = healed.hosts[:2]
    with (
        tcp_listener(other, healed.ipv4(2), 4000) as listener,
        tcp_connection(one, healed.ipv4(2), 4000) as client,
    ):
        server = listener.accept()[0]
        with server, Capture(one, "eth0") as capture:
            healed.cut(2)
            client.sendall(b"lost at first")
            server.settimeout(SILENCE_S)
            with pytest.raises(TimeoutError):
                server.recv(100)
            # The other host sent nothing back: no RST, FIN or ICMP error.
            from_other = [frame for frame in capture.frames() if frame[6:12] == get_mac(other)]
            assert from_other == []
            healed.heal(2)
            server.settimeout(20)
            assert server.recv(100) == b"lost at first"


def test_partition_drops_udp_silently_and_heals(healed: Underlay) -> None:
    one, other = healed.hosts[:2]
    with (
        udp_socket(other, healed.ipv4(2), 4001) as server,
        udp_socket(one, healed.ipv4(1)) as client,
    ):
        client.connect((healed.ipv4(2), 4001))
        wait_until(lambda: is_delivered(client, server), 5, "a datagram")
        # With the port closed, only the partition prevents an ICMP port unreachable error.
        healed.cut(1)
        server.close()
        client.send(b"to a closed port")
        client.settimeout(SILENCE_S)
        with pytest.raises(TimeoutError):
            client.recv(100)
        healed.heal()
        with pytest.raises(ConnectionRefusedError):
            wait_until(lambda: probe_closed_port(client), 10, "ICMP port unreachable")


def probe_closed_port(client: socket.socket) -> None:
    """Send a datagram, and raise ConnectionRefusedError if ICMP port unreachable comes back."""
    client.send(b"to a closed port")
    with contextlib.suppress(TimeoutError):
        client.recv(100)


def get_mac(host: Namespace) -> bytes:
    [row] = json.loads(host.run("ip", "-json", "link", "show", "dev", "eth0").stdout)
    return bytes.fromhex(row["address"].replace(":", ""))


@pytest.mark.parametrize("address", [Underlay.ipv4, Underlay.ipv6], ids=["ipv4", "ipv6"])
def test_partition_between_two_hosts_does_not_affect_other_pairs(
    healed: Underlay, address: Callable[[int], str]
) -> None:
    one, two, three = healed.hosts
    healed.cut(1, 2)
    assert not pings(one, address(2))
    assert not pings(two, address(1))
    assert pings(one, address(3))
    assert pings(two, address(3))
    healed.heal(3)
    assert not pings(one, address(2))
    healed.heal(2, 1)
    wait_until(lambda: pings(one, address(2)), 10, "a reply after healing")
    healed.cut(3)
    assert pings(one, address(2))
    assert not pings(three, address(1))


# NAT.


@pytest.fixture(scope="module")
def behind_nat() -> Iterator[Underlay]:
    """Create three hosts, of which host 3 is behind NAT."""
    with Underlay(3, behind_nat=[3]) as network:
        yield network


def test_nat_allows_outbound_and_drops_unsolicited_inbound_traffic(behind_nat: Underlay) -> None:
    outside, _, inside = behind_nat.hosts
    for target in (behind_nat.ipv4(3), inside_ipv4(3)):
        assert not pings(outside, target)
    with Capture(outside, "eth0") as capture, udp_socket(outside, port=4002) as udp:
        udp.sendto(b"unsolicited", (behind_nat.ipv4(3), 4002))
        udp.settimeout(SILENCE_S)
        with pytest.raises(TimeoutError):
            udp.recv(100)
        # The gateway sends no ICMP error either.
        icmp_frames = [frame for frame in capture.frames() if frame[23:24] == b"\x01"]
        assert not [frame for frame in icmp_frames if frame[12:14] == b"\x08\x00"]
    with tcp_listener(inside, "0.0.0.0", 4003), pytest.raises(TimeoutError):
        tcp_connect(outside, behind_nat.ipv4(3), 4003)
    assert pings(inside, behind_nat.ipv4(1))
    with (
        tcp_listener(outside, behind_nat.ipv4(1), 4004) as listener,
        tcp_connection(inside, behind_nat.ipv4(1), 4004),
    ):
        accepted, (address, _) = listener.accept()
        accepted.close()
    assert address == behind_nat.ipv4(3)


def tcp_connect(host: Namespace, address: str, port: int) -> None:
    tcp_connection(host, address, port, SILENCE_S).close()


def test_replies_pass_the_nat_until_the_mapping_is_flushed(behind_nat: Underlay) -> None:
    outside, _, inside = behind_nat.hosts
    with udp_socket(outside, port=4005) as server, udp_socket(inside, port=4006) as client:
        client.connect((behind_nat.ipv4(1), 4005))
        server.settimeout(5)
        client.settimeout(SILENCE_S)
        ports = []
        for _ in range(3):
            client.send(b"out")
            source = server.recvfrom(100)[1]
            assert source[0] == behind_nat.ipv4(3)
            server.sendto(b"back", source)
            assert client.recv(100) == b"back"
            ports.append(source[1])
            behind_nat.rebind(3)
            server.sendto(b"to a flushed mapping", source)
            with pytest.raises(TimeoutError):
                client.recv(100)
    assert ports[0] == 4006
    assert len(set(ports)) == 3


@deep_only(cases=["one"])
@pytest.mark.parametrize("nat", [[3], [2, 3]], ids=["one", "two"])
def test_hosts_behind_nat_join_the_mesh(nat: list[int]) -> None:
    with LabMesh(3, behind_nat=nat) as mesh:
        mesh.wait_full_mesh(30)
        for one in mesh.hosts:
            for other in mesh.hosts:
                if one is not other:
                    assert pings(one.namespace, other.overlay_ipv4)
                    assert pings(one.namespace, other.overlay_ipv6)


def test_mesh_recovers_after_nat_rebinding() -> None:
    with LabMesh(2, behind_nat=[2]) as mesh:
        mesh.wait_full_mesh(30)
        one, other = mesh.hosts
        assert pings(one.namespace, other.overlay_ipv4)
        mesh.underlay.rebind(2)
        wait_until(lambda: pings(one.namespace, other.overlay_ipv4), 30, "a ping reply")


def test_lab_in_which_nat_partitions_the_hosts_is_rejected() -> None:
    with pytest.raises(LabError, match=r"h1\b.*\bh2\b.*NAT"):
        LabMesh(2, behind_nat=[1, 2])
