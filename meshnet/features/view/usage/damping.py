"""Keeps short-lived processes and sockets from filling the live view's change log."""

from __future__ import annotations

from collections import Counter

from meshnet.features.view import Listener
from meshnet.features.view.facts import Process

MAX_PROCESS_NAMES = 24
OTHER_PROCESSES = "(other processes)"
"""The name under which the rest is counted. It is longer than any comm."""
# The start of Linux's default ip_local_port_range.
_MIN_EPHEMERAL_PORT = 32768
# Enough changes for a container's start, and for a server that an operator restarts twice.
_BURST = 5


class TokenBucket:
    """A bucket that starts full. A caller may overdraw it."""

    def __init__(self, capacity: float, now: float) -> None:
        self.tokens = self._capacity = capacity
        self._filled_at = now

    def fill(self, rate: float, now: float) -> None:
        """Add ``rate`` tokens for each second since the previous call."""
        self.tokens = min(self._capacity, self.tokens + (now - self._filled_at) * rate)
        self._filled_at = now

    def take(self, rate: float, now: float) -> bool:
        """Fill the bucket, and take one token if it has one."""
        self.fill(rate, now)
        has_token = self.tokens >= 1
        self.tokens -= has_token
        return has_token


class ContentsDamper:
    """A container's published ``processes`` and ``listeners``. Each changes ``rate`` times per
    second at most, after a burst."""

    def __init__(self, now: float) -> None:
        self.processes: tuple[Process, ...] | None = None
        self.listeners: tuple[Listener, ...] | None = None
        self._published: Counter[str] = Counter()
        self._previous_names: Counter[str] = Counter()
        self._previous_listeners: frozenset[Listener] = frozenset()
        self._process_changes = TokenBucket(_BURST, now)
        self._listener_changes = TokenBucket(_BURST, now)

    def add_processes(self, names: Counter[str], rate: float, now: float) -> None:
        """Publish for each name the median of its published, previous and current counts."""
        published, previous, self._previous_names = self._published, self._previous_names, names
        if self.processes is not None:
            if names == published:
                return
            names = (published & previous) | (published & names) | (previous & names) or names
            if names == published or not self._process_changes.take(rate, now):
                return
        ranked = sorted(names.items(), key=lambda item: (-item[1], item[0]))
        if rest := ranked[MAX_PROCESS_NAMES:]:
            ranked[MAX_PROCESS_NAMES:] = [(OTHER_PROCESSES, sum(count for _, count in rest))]
        self._published, self.processes = names, tuple(Process(*each) for each in ranked)

    def add_listeners(self, listeners: tuple[Listener, ...], rate: float, now: float) -> None:
        """Publish the listeners. A UDP socket that may be a client's must be seen twice."""
        previous, self._previous_listeners = self._previous_listeners, frozenset(listeners)
        stable = tuple(
            each
            for each in listeners
            if each.protocol == "tcp" or each.port < _MIN_EPHEMERAL_PORT or each in previous
        )
        if self.listeners is None or (
            stable != self.listeners and self._listener_changes.take(rate, now)
        ):
            self.listeners = stable
