"""Decides whether a local container is ready, and how to check it. Sans-IO."""

from __future__ import annotations

from typing import NamedTuple

from meshnet._util.backoff import compute_backoff_s
from meshnet.features.endpoints import ContainerStatus, Entry
from meshnet.features.services.model import (
    DRAINING,
    READY,
    STARTING,
    STOPPING,
    UNHEALTHY,
    Definition,
)
from meshnet.features.services.syntax import split_check
from meshnet.ids import Address

CHECK_INTERVAL_S = 2.0
FAILURE_THRESHOLD = 2
# Allows for one retransmitted SYN, which follows after 1 s.
DEFAULT_TIMEOUT_S = 2.0
# A starting container is checked more often, for about a minute.
_MIN_STARTUP_INTERVAL_S, _MAX_STARTUP_INTERVAL_S = 0.05, 0.5
_MAX_STARTUP_ATTEMPTS = 120


class Verdict(NamedTuple):
    """A backend's state, and the reason if that is not `READY`."""

    state: str = READY
    reason: str = ""


class Check(NamedTuple):
    """A connection to each of ``ports`` or, with a ``path``, an HTTP request to the only one."""

    ports: tuple[int, ...]
    path: str = ""
    host: str = ""
    """The Host header and the TLS server name. The default header is the backend's address."""
    uses_tls: bool = False
    timeout_s: float = DEFAULT_TIMEOUT_S


def build_check(definition: Definition) -> Check | None:
    """Return the health check that a service's options ask for, or None."""
    if not definition.check:
        return None
    scheme, host, port, path = split_check(definition.check)
    targets = (each.target for each in definition.ports if each.protocol == "tcp")
    if not (ports := (port,) if port else tuple(dict.fromkeys(targets))):
        return None
    timeout_s = definition.check_timeout_ms / 1000 or DEFAULT_TIMEOUT_S
    return Check(ports[:1] if path else ports, path, host, scheme == "https", timeout_s)


class CheckTracker:
    """Turns the results of one health check into a verdict, with hysteresis."""

    def __init__(self, previous: Verdict | None) -> None:
        """Continue from the backend's ``previous`` verdict.

        A ready backend therefore stays ready when the node restarts or the check is replaced.
        """
        is_settled = previous is not None and previous.state in (READY, UNHEALTHY)
        self.verdict = previous if previous and is_settled else Verdict(STARTING, "not checked yet")
        self._failures = 0
        self._last_error = ""

    @property
    def interval_s(self) -> float:
        """The time from the start of the last attempt to the start of the next."""
        if self.verdict.state != STARTING or self._failures > _MAX_STARTUP_ATTEMPTS:
            return CHECK_INTERVAL_S
        return compute_backoff_s(
            self._failures, min_s=_MIN_STARTUP_INTERVAL_S, max_s=_MAX_STARTUP_INTERVAL_S
        )

    def record(self, error: str) -> bool:
        """Record an attempt's error, or "" for a success. Return True if `verdict` has changed."""
        previous, is_repeated = self.verdict, error == self._last_error
        self._failures, self._last_error = self._failures + 1 if error else 0, error
        if not error:
            self.verdict = Verdict()
        elif previous.state == READY:
            if self._failures >= FAILURE_THRESHOLD:
                self.verdict = Verdict(UNHEALTHY, error)
        elif is_repeated:  # Alternating errors would otherwise be gossiped at every attempt.
            self.verdict = Verdict(previous.state, error)
        return self.verdict != previous


def judge_container(
    status: ContainerStatus, health: str, previous: Verdict | None
) -> Verdict | None:
    """Return the verdict for a container that cannot serve, whatever its check says; else None."""
    has_started = previous is not None and previous.state != STARTING
    if status.stopping:
        return Verdict(STOPPING, status.stopping)
    if status.stopping is None and previous is not None and previous.state == STOPPING:
        return previous
    # A node that has restarted learns only later that it cannot describe a container.
    if not status.is_described and not has_started:
        return Verdict(STARTING, "the runtime has not described it yet")
    if not status.is_up:
        return Verdict(STOPPING if has_started else STARTING, "its interface is down")
    if health == "starting":
        return Verdict(STARTING, "the runtime's health check has not passed yet")
    if health == "unhealthy":
        return Verdict(UNHEALTHY, "the runtime's health check fails")
    return None


def apply_drain(verdict: Verdict) -> Verdict:
    """Return the verdict for a container that is drained."""
    return verdict if verdict.state == STOPPING else Verdict(DRAINING, "an operator has drained it")


class Route(NamedTuple):
    """An address at which to check a container, and the host's own address to use, if any."""

    address: Address
    source: Address | None = None
    is_overlay: bool = True


def list_routes(entry: Entry, status: ContainerStatus) -> tuple[list[Route], str]:
    """Return the alternative routes for a check, and a suffix for the reason of a timeout.

    A container's reply to an address outside its subnet may be filtered or lack a route. If the
    host has no address there, the container's address on a bridge of its runtime is a fallback.
    """
    if not status.interfaces:
        return [Route(each) for each in entry.addresses[:1]], ""
    # A dual-stack container's server often listens on IPv4 only.
    version = min(each.version for each in status.interfaces)
    interfaces = [each for each in status.interfaces if each.version == version]
    sources = [each for each in status.host_addresses if each.version == version]
    if on_link := [Route(a.ip, b) for a in interfaces for b in sources if b in a.network]:
        return on_link[:1], ""
    routes = [Route(interfaces[0].ip)] if sources else []
    if routes and status.has_gateway:
        return routes, ""
    routes += [Route(each, is_overlay=False) for each in entry.local_addresses[:1]]
    return routes, f"; its host has no address in {interfaces[0].network}"
