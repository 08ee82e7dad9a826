"""Checks that each frame is delivered exactly once, and only to its recipients."""

from __future__ import annotations

from collections import Counter
from itertools import pairwise
from typing import NamedTuple

from meshnet.core.datapath.broadcast import MAX_KEY_REQUEST_BACKOFF_S, MAX_KEY_REQUESTS
from meshnet.core.datapath.pending_frames import PENDING_TIMEOUT_S
from meshnet.testing.rng import SeededRng
from meshnet.testing.sim.cluster import Cluster, Host

_FRAMES = 6
# A frame can be lost during a path change, as on any network, so it is retransmitted.
_MAX_ATTEMPTS = 4
_FRAME_WITHIN_S = 0.5
# A frame may be queued for a session or a key. After both timeouts, no copy is in flight.
MAX_DELIVERY_DELAY_S = max(PENDING_TIMEOUT_S, MAX_KEY_REQUESTS * MAX_KEY_REQUEST_BACKOFF_S)
_SEND_INTERVAL_S = 0.01
_BROADCAST = b"\xff" * 6
_EXPERIMENTAL = b"\x88\xb5"


def check_frames(cluster: Cluster, rng: SeededRng, count: int = _FRAMES) -> None:
    """Assert that each host's broadcast, and unicast between random pairs, is delivered."""
    hosts = [host for host in cluster.hosts if host.up]
    for number, host in enumerate(hosts):
        frame = _build_frame(_BROADCAST, _build_mac(number), rng)
        _deliver(cluster, host, [other for other in hosts if other is not host], frame)
    for _ in range(count):
        source, to = rng.draw.sample(range(len(hosts)), 2)
        frame = _build_frame(_build_mac(to), _build_mac(source), rng)
        _deliver(cluster, hosts[source], [hosts[to]], frame)
        seen_by = [host.nickname for host in hosts if frame in host.frames]
        assert seen_by == [hosts[to].nickname], f"a unicast frame reached {seen_by}"


class DeliveryErrors(NamedTuple):
    """The frame delivery errors found in a simulated mesh, with one line per error."""

    duplicated: list[str]
    """Frames that a host received more than once, which is always a bug."""
    misdelivered: list[str]
    """Frames that were lost or misdelivered, which is tolerated while links change."""


def send_each_once(cluster: Cluster, rng: SeededRng) -> DeliveryErrors:
    """Send a broadcast and a unicast frame from each host, and return the delivery errors."""
    hosts = [host for host in cluster.hosts if host.up]
    sent: dict[bytes, set[Host]] = {}
    for number, host in enumerate(hosts):
        frame = _build_frame(_BROADCAST, _build_mac(number), rng)
        sent[frame] = set(hosts) - {host}
        host.send(frame)
        cluster.run_for(_SEND_INTERVAL_S)
    cluster.run_for(MAX_DELIVERY_DELAY_S)  # Every host has now learned every MAC address.
    order = rng.draw.sample(range(len(hosts)), len(hosts))
    for source, target in pairwise(order):
        frame = _build_frame(_build_mac(target), _build_mac(source), rng)
        sent[frame] = {hosts[target]}
        hosts[source].send(frame)
    cluster.run_for(MAX_DELIVERY_DELAY_S)
    errors = DeliveryErrors([], [])
    for host in hosts:
        received = Counter(host.frames)
        for frame, to in sent.items():
            description = "a frame addressed to it" if host in to else "a frame for another host"
            if received[frame] > 1:
                errors.duplicated.append(
                    f"{host.nickname} received {description} {received[frame]} times"
                )
            elif received[frame] != (host in to):
                verb = "received" if received[frame] else "did not receive"
                errors.misdelivered.append(f"{host.nickname} {verb} {description}")
    return errors


def _deliver(cluster: Cluster, source: Host, hosts: list[Host], frame: bytes) -> None:
    def arrived() -> bool:
        return all(frame in host.frames for host in hosts)

    for tries_left in reversed(range(_MAX_ATTEMPTS)):
        source.send(frame)
        try:
            cluster.run_until(arrived, within_s=_FRAME_WITHIN_S, every_s=0.01)
            return
        except AssertionError as error:
            if not tries_left:
                missing = [host.nickname for host in hosts if frame not in host.frames]
                error.add_note(f"a frame from {source.nickname} did not reach {missing}")
                raise


def _build_mac(number: int) -> bytes:
    """Return the unicast, locally administered MAC address with the given number."""
    return b"\x02" + number.to_bytes(5, "big")


def _build_frame(to: bytes, source: bytes, rng: SeededRng) -> bytes:
    return to + source + _EXPERIMENTAL + rng(46)
