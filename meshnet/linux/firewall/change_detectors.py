"""The two ways in which a `ModelWriter` learns of other processes' nftables transactions."""

from __future__ import annotations

import contextlib
import errno
import socket
import time
from collections import deque
from collections.abc import Iterable

from meshnet.linux.firewall import nftables
from meshnet.linux.firewall.nftables import TableId

# Forgetting an ignored generation costs only one unnecessary check of the tables.
_MAX_IGNORED_GENERATIONS = 4096
_GRACE_POLL_S = 0.005


class GenerationDetector:
    """Detects changes anywhere in the ruleset by its generation id, and keeps no socket open.

    If another thread calls `ignore_generation`, a check waits up to ``grace_s`` for that call.
    """

    is_available = True

    def __init__(self, grace_s: float = 0.0) -> None:
        self._grace_s = grace_s
        self._generation = 0
        """The ruleset's generation id at the last check."""
        self._own_transactions = 0
        """The number of the writer's transactions since that check."""
        self._ignored: deque[int] = deque(maxlen=_MAX_IGNORED_GENERATIONS)
        self.ignored_transactions = 0
        """The number of calls of `ignore_generation`."""

    def record_own_transaction(self) -> None:
        self._own_transactions += 1

    def ignore_generation(self, generation: int) -> None:
        """Do not count the transaction that created ``generation`` as a change. Thread-safe."""
        self._ignored.append(generation)
        self.ignored_transactions += 1

    def is_current(self) -> bool:
        """Return True if only the writer has changed the ruleset since the last check."""
        with contextlib.suppress(OSError):
            return self._is_explained(nftables.read_generation())
        return False

    def has_foreign_changes(self) -> bool:
        """Return True if another process has changed the ruleset since the last call.

        Raises OSError.
        """
        generation = nftables.read_generation()
        deadline = time.monotonic() + (self._grace_s if self.ignored_transactions else 0.0)
        while (has_changes := not self._is_explained(generation)) and time.monotonic() < deadline:
            time.sleep(_GRACE_POLL_S)
        self._generation, self._own_transactions = generation, 0
        while self._ignored and self._ignored[0] <= generation:
            self._ignored.popleft()
        return has_changes

    def detect_damage(self) -> bool | None:
        """Return None after a foreign change, which may have hit any table, and otherwise False."""
        return None if self.has_foreign_changes() else False

    def _is_explained(self, generation: int) -> bool:
        """Return True if all transactions since the last check are the writer's, or ignored."""
        ignored = sum(self._generation < each <= generation for each in self._ignored.copy())
        return generation == self._generation + self._own_transactions + ignored


class NotificationDetector:
    """Detects changes of some tables from the kernel's notifications. Raises OSError.

    It suits tables that are too large to compare after every change in the ruleset.
    """

    def __init__(self, tables: Iterable[TableId]) -> None:
        self.is_available = True
        """False if the kernel lacked nfnetlink, so that no notification will ever arrive."""
        try:
            self._socket = nftables.open_notification_socket()
        except OSError as error:
            if error.errno != errno.EPROTONOSUPPORT:
                raise
            # The caller must keep running to fail closed, so it gets a socket that stays idle.
            self.is_available = False
            self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._marks = [nftables.build_table_mark(table) for table in tables]
        self._own_transactions = 0
        self._is_transaction_relevant = False

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()

    def record_own_transaction(self) -> None:
        self._own_transactions += 1

    def detect_damage(self) -> bool | None:
        """Return whether another process has changed a table; None if notifications are lost."""
        count = self._count_transactions()
        own, self._own_transactions = self._own_transactions, 0
        return None if count is None else count > own

    def _count_transactions(self) -> int | None:
        """Count the notified transactions that touch the tables; None if notifications are lost."""
        count, has_overflowed = 0, False
        while True:
            try:
                data = self._socket.recv(nftables.MAX_NOTIFICATION_BYTES)
            except BlockingIOError:
                return None if has_overflowed else count
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                has_overflowed = True
            else:
                # Searching is far cheaper than parsing the thousands of messages of a large change.
                if any(mark in data for mark in self._marks):
                    self._is_transaction_relevant = True
                elif nftables.ends_transaction(data):
                    count += self._is_transaction_relevant
                    self._is_transaction_relevant = False
            self._is_transaction_relevant &= not has_overflowed
