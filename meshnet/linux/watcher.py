"""Polls the host's network state on each kernel notification, and periodically."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable
from typing import Self

from meshnet._util.ticks import compute_poll_delay
from meshnet.linux.monitor import Changes, ChangeSocket

# A new address and its routes produce a dozen messages; this delay batches them into one poll.
DEBOUNCE_S = 0.05
# The kernel does not report some changes, such as forwarding being enabled, so poll as well; more
# often without notifications. One or two requests take well under a millisecond.
POLL_INTERVAL_S = 5.0
FALLBACK_POLL_INTERVAL_S = 2.0
# On a node that gets 1 % of a core, those polls would take a sixth of its CPU time.
STARVED_POLL_INTERVAL_S = 30.0
MAX_LATENESS_S = 0.5

_log = logging.getLogger("meshnet")


class ChangeWatcher:
    """Wakes a task when the kernel reports a network change that ``is_relevant`` accepts."""

    def __init__(self, is_relevant: Callable[[Changes], bool]) -> None:
        self._is_relevant = is_relevant
        self._loop = asyncio.get_running_loop()
        self._changed = asyncio.Event()
        self._is_late = False
        self._socket: ChangeSocket | None = None

    def __enter__(self) -> Self:
        try:
            self._socket = ChangeSocket()
        except OSError as error:
            self._warn_unsubscribed(error)
        else:
            self._loop.add_reader(self._socket.fileno(), self._on_readable)
        return self

    def __exit__(self, *_: object) -> None:
        if self._socket is not None:
            self._loop.remove_reader(self._socket.fileno())
            self._socket.close()
            self._socket = None

    @property
    def is_subscribed(self) -> bool:
        """True while the watcher is subscribed to the kernel's network change notifications."""
        return self._socket is not None

    async def wait(self, timeout_s: float | None = None) -> None:
        """Wait for a relevant host network change plus the debounce delay, or for the timeout."""
        if timeout_s is None:
            interval_s = FALLBACK_POLL_INTERVAL_S if self._socket is None else POLL_INTERVAL_S
            is_starved = self._is_late and self._socket is not None
            timeout_s = compute_poll_delay(STARVED_POLL_INTERVAL_S if is_starved else interval_s)
        due_at = self._loop.time() + timeout_s
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._changed.wait()
            await asyncio.sleep(DEBOUNCE_S)
        self._is_late = self._loop.time() > due_at + MAX_LATENESS_S
        self._changed.clear()

    def wake(self) -> None:
        """Wake the task that awaits a host network change, as if the kernel had reported one."""
        self._changed.set()

    def _on_readable(self) -> None:
        assert self._socket is not None, "a closed socket has no reader"
        try:
            changes = self._socket.read()
        except OSError as error:
            self.__exit__()
            self._warn_unsubscribed(error)
            return
        if self._is_relevant(changes):
            self._changed.set()

    def _warn_unsubscribed(self, error: OSError) -> None:
        reason = error.strerror or str(error)
        _log.warning("changes of addresses are noticed late", extra={"reason": reason})


async def poll[T](read: Callable[[], T], watcher: ChangeWatcher) -> AsyncIterator[T]:
    """Yield host network state from ``read`` now, then after each change or poll interval.

    If ``read`` raises OSError, skip that result and log once until it succeeds again.
    Unauthenticated connections can exhaust descriptors for a while, which must not stop the node.
    """
    failing = False
    while True:
        try:
            value = read()
        except OSError as error:
            if not failing:
                reason = error.strerror or str(error)
                _log.warning("the host's addresses cannot be listed", extra={"reason": reason})
            failing = True
        else:
            failing = False
            yield value
        await watcher.wait()
