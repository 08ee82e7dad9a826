"""`Mesh.troubles`: collects health warnings, which sources either push or provide as a check.

Slow checks run in threads, so that they block neither the data path nor each other.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Iterable
from functools import partial
from typing import TYPE_CHECKING

from meshnet._util.option_names import adapt_options
from meshnet._util.ticks import compute_poll_delay
from meshnet.aio import clock
from meshnet.aio.net.udp import UdpSocket
from meshnet.core.engine.engine import Engine
from meshnet.core.engine.symptoms import Symptoms
from meshnet.errors import DropReason
from meshnet.events import Event, LoopSuspected
from meshnet.ids import format_mac
from meshnet.ports import FramePort
from meshnet.troubles import Trouble, TroubleTable

if TYPE_CHECKING:
    from meshnet.report import TroubleReport

# The largest fraction of time that periodic runs of one slow check may take.
_MAX_DUTY_CYCLE = 0.01
# `meshnet status` blocks for up to this long.
CHECK_TIMEOUT_S = 2.0
# A poll takes 0.1 ms with 20 peers, and a few milliseconds with 1,000.
POLL_INTERVAL_S = 5.0
# Each poll scans the lost peers, so a node that has many polls less often. Reports stay current.
_MANY_LOST, _MANY_LOST_INTERVAL_S = 256, 20.0
# A program's own troubles may name its own options.
_LIBRARY_SOURCES = "mesh.", "fastpath"

HealthCheck = Callable[[], Iterable[Trouble]]

# The drop ratio that indicates overload. TCP's congestion control causes less loss than this.
MAX_DROP_RATIO = 0.02
# In a shorter window, a single burst could exceed the ratio.
WINDOW_S = 4.0
_MIN_DURATION_S = 30.0

_log = logging.getLogger("meshnet")


class OverloadDetector:
    """Tracks the fraction of incoming packets that the kernel drops before the node reads them."""

    def __init__(self, engine: Engine, udp: UdpSocket, port: FramePort | None) -> None:
        self._engine = engine
        self._udp = udp
        self._port = port
        self._sampled_at = clock.now()
        self._previous = (0, 0)
        self._drop_ratio = 0.0

    def troubles(self) -> list[Trouble]:
        """Return a ``too-slow`` health warning if the kernel drops too many incoming packets."""
        now = clock.now()
        if now - self._sampled_at >= WINDOW_S:
            self._sampled_at = now
            self._sample()
        if self._drop_ratio <= MAX_DROP_RATIO:
            return []
        text = f"the node is overloaded: it drops {self._drop_ratio:.0%} of incoming packets"
        advice = "Set --workers 2, or more if the host has more cores."
        return [Trouble("too-slow", text, advice=advice, lasts_s=_MIN_DURATION_S)]

    def _sample(self) -> None:
        counters = self._engine.counters
        self._udp.count_overflow(self._engine.data_path)
        dropped = counters.drops[DropReason.RECEIVE_BUFFER_FULL]
        dropped += self._port.overflowed if self._port is not None else 0
        handled = counters.datagrams_received + counters.frames_sent
        dropped_before, handled_before = self._previous
        self._previous = dropped, handled
        new_drops = dropped - dropped_before
        self._drop_ratio = new_drops / max(1, new_drops + handled - handled_before)


class SlowCheck:
    """Schedules one slow health check, with at most one run in progress and one queued."""

    def __init__(self, source: str, run: Callable[[], Awaitable[None]]) -> None:
        self._source = source
        self._run = run
        self._running: asyncio.Task[None] | None = None
        self._queued: asyncio.Task[None] | None = None
        self._next_run_at = -math.inf
        self._timed_out = False

    def schedule(self) -> asyncio.Task[None]:
        """Queue a fresh run of the health check. Callers share a run that has not started yet."""
        if self._queued is None:
            self._queued = asyncio.get_running_loop().create_task(self._run_after(self._running))
        return self._queued

    def schedule_if_due(self) -> None:
        """Start the slow health check if it is idle and its duty cycle allows another run."""
        if self._running is None and clock.now() >= self._next_run_at:
            self.schedule()

    async def _run_after(self, previous: asyncio.Task[None] | None) -> None:
        if previous is not None:
            await asyncio.wait([previous])
        self._running, self._queued = self._queued, None
        started_at = clock.now()
        try:
            await self._run()
        finally:
            now = clock.now()
            self._next_run_at = now + (now - started_at) / _MAX_DUTY_CYCLE
            self._running, self._timed_out = None, False

    def log_timeout(self) -> None:
        """Log, once per run, that a caller timed out waiting for the slow health check."""
        if not self._timed_out:
            reason = f"timed out after {CHECK_TIMEOUT_S:g} s"
            _log.warning("troubles not found", extra={"text": self._source, "reason": reason})
        self._timed_out = True

    def cancel(self) -> None:
        for task in (self._running, self._queued):
            if task is not None:
                task.cancel()


class Troubles:
    """The registry of health warnings for a mesh and its features.

    ``on_news`` is called with each trouble, and True when it begins or False when it clears.
    """

    def __init__(self, on_news: Callable[[Trouble, bool], None]) -> None:
        self._on_change = on_news
        self._table = TroubleTable()
        self._checks: dict[str, HealthCheck] = {}
        self._slow_checks: dict[str, SlowCheck] = {}
        self._failing: set[str] = set()
        """Sources whose check raised an exception on its last run."""
        self._symptoms = Symptoms()
        self._duplicate_macs: frozenset[str] = frozenset()
        self._engine: Engine | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._checked_since_poll = False

    def tell(self, source: str, troubles: Iterable[Trouble]) -> None:
        """Replace the health warnings reported by ``source``; an empty iterable clears them.

        Raises TypeError unless every item is a `Trouble` with string fields.
        """
        found = _validate_troubles(troubles)
        if source.startswith(_LIBRARY_SOURCES):
            found = [
                each.replaced(text=adapt_options(each.text), advice=adapt_options(each.advice))
                for each in found
            ]
        self._table.tell(source, found, clock.now())
        self._notify_changes()

    def follow(self, source: str, find: HealthCheck, *, in_thread: bool = False) -> None:
        """Register ``find`` as the health check of ``source``, run periodically and per report.

        Set ``in_thread`` if the check can take more than a millisecond, which would delay frames.
        Reports then show its last result, unless `look_anew` is awaited first.
        """
        self.leave(source)
        if in_thread:
            run = partial(self._run_in_thread, source, find)
            self._slow_checks[source] = SlowCheck(source, run)
        else:
            self._checks[source] = find

    def leave(self, source: str) -> None:
        """Unregister the health check of ``source``, and clear its warnings."""
        self._checks.pop(source, None)
        if (slow := self._slow_checks.pop(source, None)) is not None:
            slow.cancel()
        self.tell(source, ())

    def set_duplicate_macs(self, macs: Iterable[bytes]) -> None:
        """Set the MAC addresses that two hosts are known to share, whose flapping is not a loop."""
        macs = list(macs)
        if self._engine is not None:
            self._engine.ignore_duplicate_macs(macs)
        self._duplicate_macs = frozenset(map(format_mac, macs))
        self._symptoms.discard_loops(self._duplicate_macs)

    def current(self) -> list[Trouble]:
        """Run the fast health checks, and return the active health warnings."""
        self.look()
        return [entry.trouble for entry in self._table.current()]

    def report(self, about: Collection[str] = ()) -> list[TroubleReport]:
        """Return the active health warnings as JSON, filtered by peer or address (``about``)."""
        self.look()
        now = clock.now()
        return [
            {
                "id": entry.trouble.id,
                "text": entry.trouble.text,
                "about": entry.trouble.about,
                "since_s": round(now - entry.since, 3),
                "advice": entry.trouble.advice,
                "command": entry.trouble.command,
            }
            for entry in self._table.current()
            if not about or any(map(entry.trouble.concerns, about))
        ]

    async def look_anew(self) -> None:
        """Rerun the threaded health checks, so that resolved warnings clear, barring a timeout."""
        tasks = {check.schedule(): check for check in self._slow_checks.values()}
        if tasks:
            _, late = await asyncio.wait(tasks, timeout=CHECK_TIMEOUT_S)
            for task in late:
                tasks[task].log_timeout()

    async def _run_in_thread(self, source: str, find: HealthCheck) -> None:
        found = await asyncio.to_thread(self._run_check, source, find)
        if found is not None:
            self.tell(source, found)

    # Called by `Mesh`.

    def start(
        self, engine: Engine, udp: UdpSocket | None = None, port: FramePort | None = None
    ) -> None:
        """Start periodic health checks of the engine, its UDP socket and its frame port."""

        def find() -> list[Trouble]:
            return engine.views.find_troubles(self._symptoms, clock.now())

        self._engine = engine
        self.follow("mesh.state", find)
        if udp is not None:
            self.follow("mesh.speed", OverloadDetector(engine, udp, port).troubles)
        self._schedule_poll()

    def stop(self) -> None:
        """Stop and unregister all health checks."""
        if self._timer is not None:
            self._timer.cancel()
        self._checks.clear()
        for check in self._slow_checks.values():
            check.cancel()
        self._slow_checks.clear()

    def receive(self, event: Event) -> None:
        """Record a protocol engine event as a possible symptom for the health checks."""
        if not (isinstance(event, LoopSuspected) and event.mac in self._duplicate_macs):
            self._symptoms.record(event, clock.now())

    def look(self) -> None:
        """Run every health check that does not need a thread."""
        self._checked_since_poll = True
        for source, find in list(self._checks.items()):
            if (found := self._run_check(source, find)) is not None:
                self.tell(source, found)

    def _run_check(self, source: str, find: HealthCheck) -> list[Trouble] | None:
        """Run one health check. Return None if it raises, so a bug cannot hide other warnings."""
        try:
            found = _validate_troubles(find())
        except Exception, SystemExit:  # A check must not exit the program.
            if source not in self._failing:
                _log.exception("troubles not found", extra={"text": source})
            self._failing.add(source)
            return None
        self._failing.discard(source)
        return found

    def _schedule_poll(self) -> None:
        lost = len(self._engine.membership.leases) if self._engine is not None else 0
        delay_s = compute_poll_delay(
            _MANY_LOST_INTERVAL_S if lost > _MANY_LOST else POLL_INTERVAL_S
        )
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._poll)

    def _poll(self) -> None:
        self._schedule_poll()
        if not self._checked_since_poll:  # The live view requests a report just as often.
            self.look()
        self._checked_since_poll = False
        for check in self._slow_checks.values():
            check.schedule_if_due()

    def _notify_changes(self) -> None:
        while (change := self._table.next_news()) is not None:
            self._on_change(*change)


def _validate_troubles(troubles: Iterable[Trouble]) -> list[Trouble]:
    """Validate health warnings, as one that is not JSON-serialisable would break every report."""
    found = list(troubles)
    for trouble in found:
        if not isinstance(trouble, Trouble):
            raise TypeError(f"{trouble!r} is not a Trouble: use Trouble(ID, TEXT)")
        for text in (trouble.id, trouble.text, trouble.about, trouble.advice, trouble.command):
            if not isinstance(text, str):
                raise TypeError(f"trouble {trouble.id}: {text!r} is not a string: use str()")
    return found
