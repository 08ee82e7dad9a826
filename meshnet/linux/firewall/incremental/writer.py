"""Keeps nftables tables in the kernel equal to their models.

A transaction is not atomic for a packet that is in flight: the packet runs the previous generation
of the chains, but looks up the current generation of the sets. It would find a new chain empty, and
a replaced table's maps too, and so pass. New chains therefore get an earlier transaction, and a
copy of a table filters while that table is replaced.

A copy is deleted only after its table has been replaced, because the table may be damaged. A copy
thus outlives a failed replacement or a killed process, until the next successful replacement.

A static table (see `TableModel.assign`) gets no copy. Its rules also count, log and mark packets,
which a copy would repeat, and a copy would triple the runs of `nft`.

The writer learns of other processes' transactions from one of two detectors.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import time
from collections import Counter, deque
from collections.abc import Collection, Iterable, Sequence

from meshnet.errors import MeshError, TapError, reason_of
from meshnet.linux import kernel
from meshnet.linux.firewall import nftables
from meshnet.linux.firewall.incremental.model import TableModel
from meshnet.linux.firewall.nftables import ElementChange, TableId
from meshnet.linux.firewall.tables import Table, build_copy_id, build_removal_script, count_rules
from meshnet.linux.netlink import NETLINK_NETFILTER, RequestMessage, open_batch_socket
lazy from meshnet.linux.firewall.incremental.commands import UnsupportedCommandError, pack_commands

# A probe takes an RCU grace period, so a write begins with one only for the families that some
# writer of this process has found missing.
_missing_families: set[str] = set()

# Forgetting an ignored generation costs only one unnecessary check of the tables.
_MAX_IGNORED_GENERATIONS = 4096
_GRACE_POLL_S = 0.005


def exceeds_send_buffer(reason: str) -> bool:
    """Return True if a transaction has failed because of its size.

    In a user namespace, SO_SNDBUFFORCE fails, so `nft` sends at most net.core.wmem_default bytes.
    """
    return os.strerror(errno.EMSGSIZE) in reason


class ModelWriter:
    """Writes the changes of its tables, and detects changes by other processes.

    By default, it watches ``tables`` through notifications: it is readable, for `select`, after any
    nftables transaction on the host, and must be closed. With ``generations``, it keeps no socket
    open, and may gain further tables. Raises OSError.
    """

    def __init__(
        self, tables: Sequence[TableModel] = (), generations: GenerationDetector | None = None
    ) -> None:
        self.errors: dict[TableId, str] = {}
        """Why each table that the last `write` left outdated could not be written."""
        self.os_error: OSError | None = None
        """The cause of one of `errors`, if it was a failed system call, which may be transient."""
        self.replacements: Counter[TableId] = Counter()
        """How often each table was written whole, which resets its counters and dynamic sets."""
        self.may_split = False
        """If True, a table that exceeds the send buffer is written in several transactions.

        Packets pass the table while it is incomplete.
        """
        self._tables = {table.id: table for table in tables}
        self._layouts: dict[TableId, object] = {}
        """The layout of each table that is known to match its model."""
        self._rules: dict[TableId, list[bytes]] = {}
        """The rules of each static table, as the kernel returned them when written or kept."""
        self._detector = generations or NotificationDetector(self._tables)
        self._requests: socket.socket | None = None
        if generations is None:
            with contextlib.suppress(OSError):  # Each transaction then opens its own socket.
                self._requests = open_batch_socket(NETLINK_NETFILTER)

    def fileno(self) -> int:
        assert isinstance(self._detector, NotificationDetector), "the writer has no socket"
        return self._detector.fileno()

    def close(self) -> None:
        if isinstance(self._detector, NotificationDetector):
            self._detector.close()
        if self._requests is not None:
            self._requests.close()

    def adopt(self, ids: Iterable[TableId]) -> None:
        """Take over tables of unknown content, which the next write replaces or removes."""
        for id_ in ids:
            self._tables.setdefault(id_, TableModel(id_, {}))
            self._layouts.pop(id_, None)

    def keep_existing(self, tables: Iterable[TableModel]) -> None:
        """Spare an earlier process's tables from replacement, if they match their models.

        Rules are compared only by their number, so a release that changes one must also add one.
        """
        self._layouts |= {t.id: t.layout for t in tables if t.skeleton and self._is_intact(t)}

    def record_written(self, table: Table) -> None:
        """Treat a table that the caller has just loaded as written. Raises OSError."""
        model = self._tables[table.id] = TableModel(table.id, {})
        model.assign(table)
        model.take_changes()
        self._detector.record_own_transaction()
        self._record_replacement(model)

    def write_tables(self, tables: Iterable[Table]) -> set[TableId]:
        """Write ``tables`` and remove the writer's others; return the ids of the replaced ones."""
        desired, before = {table.id: table for table in tables}, self.replacements.copy()
        self.adopt([id_ for id_ in desired if id_ not in self._tables])
        for id_, model in self._tables.items():
            model.assign(desired.get(id_, Table(id_, "")))
        kept = (id_ for id_, table in desired.items() if table.is_kept and id_ not in self._rules)
        self.keep_existing(self._tables[id_] for id_ in kept)
        self.write()
        return desired.keys() & (self.replacements - before)

    def write(self) -> None:
        """Apply the models' changes, through netlink unless a command needs `nft`.

        New chains, new sets and copies are committed first, and then all other changes together.
        If a step fails, the tables are replaced one by one, so that a missing kernel module
        disables only the table that needs it. A table that has failed is retried on its own.
        """
        failed, self.errors, self.os_error = self.errors, {}, None
        changes = {table: table.take_changes() for table in self._tables.values()}
        outdated = [table for table in changes if self._layouts.get(table.id) != table.layout]
        changes = {t: c for t, c in changes.items() if t.skeleton and any(c) and t not in outdated}
        self._reject_unsupported(t for t in outdated if t.id.family in _missing_families)
        outdated = [table for table in outdated if table.id not in self.errors]
        separate = [table for table in outdated if table.id in failed]
        outdated = [table for table in outdated if table.id not in failed]
        try:
            created = [command for each in changes.values() for command in each.created]
            if not self._send(created):
                self._load("".join(f"{command}\n" for command in created), ())
            before = [command for each in changes.values() for command in each.before]
            elements = [change for each in changes.values() for change in each.elements]
            after = [command for each in changes.values() for command in each.after]
            if outdated or not self._send(before, elements, after):
                script = [table.format_changes(each) for table, each in changes.items()]
                self._load("".join(script), outdated)
        except MeshError, OSError:
            self._reject_unsupported(outdated)
            separate = [t for t in (*changes, *outdated, *separate) if t.id not in self.errors]
        for table in separate:
            try:
                self._replace(table)
            except (MeshError, OSError) as error:
                self._layouts.pop(table.id, None)
                self.errors[table.id] = reason_of(error)
                if isinstance(error, OSError):
                    self.os_error = error

    def flush_set(self, table: TableId, name: str) -> None:
        """Empty a dynamic set that has elements. Raises MeshError or OSError."""
        self._load(f"flush set {' '.join(table)} {name}\n", ())

    def check(self) -> bool:
        """Return True if another process has changed a table, which the next `write` restores.

        The models must not have changed since the last `write`.
        """
        is_damaged = self._detector.detect_damage()
        if is_damaged:
            self._layouts.clear()
        return self.verify() if is_damaged is None else is_damaged

    def verify(self) -> bool:
        """Like `check`, but compare the tables with the kernel's instead of asking the detector."""
        damaged = [id_ for id_ in self._layouts if not self._is_intact(self._tables[id_])]
        for id_ in damaged:
            del self._layouts[id_]
        return bool(damaged)

    def _reject_unsupported(self, tables: Iterable[TableModel]) -> None:
        """Record an error for each table that `nft` cannot load, as the kernel lacks its family."""
        ids = [table.id for table in tables if table.skeleton]
        families = {id_.family for id_ in ids}
        missing = set(filter(nftables.lacks_family, families))
        _missing_families.update(missing)
        _missing_families.difference_update(families - missing)  # nf_tables was loaded meanwhile.
        lacks_all = bool(missing) and nftables.lacks_nftables()
        for id_ in (each for each in ids if each.family in missing):
            feature = kernel.NFTABLES if lacks_all else kernel.FAMILIES[id_.family]
            self.errors[id_] = feature.absence
            self._layouts.pop(id_, None)

    def _replace(self, table: TableModel) -> None:
        try:
            self._load("", [table])
        except MeshError as error:
            if not (self.may_split and exceeds_send_buffer(str(error))):
                raise
            self._load(f"{table.format_declarations(table.id)}\n", ())
            self._load_split([f"{each}\n" for each in table.format_rules(table.id, table.chains)])
            elements = (ElementChange(table.id, n, table.list_elements(n), ()) for n in table.sets)
            for request in nftables.pack_element_changes(elements):
                self._commit([request])
            nftables.load(build_removal_script([build_copy_id(table.id)]))
            self._record_replacement(table)

    def _load_split(self, commands: Sequence[str]) -> None:
        """Run `nft` commands in order, and halve each transaction that exceeds the send buffer."""
        try:
            self._load("".join(commands), ())
        except MeshError as error:
            if not (half := len(commands) // 2) or not exceeds_send_buffer(str(error)):
                raise
            self._load_split(commands[:half])
            self._load_split(commands[half:])

    def _send(
        self,
        before: Sequence[str],
        elements: Sequence[ElementChange] = (),
        after: Sequence[str] = (),
    ) -> bool:
        """Commit changes through netlink. Return False, and change nothing, if they need `nft`."""
        first, last = _pack_commands(before), _pack_commands(after)
        if first is None or last is None:
            return False
        if requests := [*first, *nftables.pack_element_changes(elements), *last]:
            self._commit(requests)
        return True

    def _commit(self, requests: Sequence[RequestMessage]) -> None:
        nftables.run_transaction(requests, self._requests)
        self._detector.record_own_transaction()

    def _load(self, script: str, replaced: Collection[TableModel]) -> None:
        """Run ``script`` and replace tables in the same transaction, while their copies filter."""
        if replaced and (not self._detector.is_available or nftables.lacks_nftables()):
            if any(table.skeleton for table in replaced):
                raise TapError(kernel.NFTABLES.absence)
            return
        copies = {build_copy_id(table.id): table for table in replaced if not table.is_static}
        needs_listing = copies or not all(table.skeleton for table in replaced)
        existing = set(nftables.list_tables() if needs_listing else ())
        # An existing copy is at least as recent as its table, and may have the only intact rules.
        missing = [
            copy
            for copy, table in copies.items()
            if table.skeleton and table.id in existing and copy not in existing
        ]
        if missing:
            nftables.load("".join(copies[copy].format_table(copy) for copy in missing))
        # Removing a table that does not exist would need its family's kernel module.
        script += "".join(t.format_table() for t in replaced if t.skeleton or t.id in existing)
        if script:
            nftables.load(script)
            self._detector.record_own_transaction()
        for table in replaced:
            self._record_replacement(table)
        if obsolete := [*missing, *existing.intersection(copies)]:
            nftables.load(build_removal_script(obsolete))

    def _record_replacement(self, table: TableModel) -> None:
        self.replacements[table.id] += 1
        if table.is_static:
            self._rules[table.id] = nftables.read_rules(table.id) if table.skeleton else []
        self._layouts[table.id] = table.layout

    def _is_intact(self, table: TableModel) -> bool:
        if not table.skeleton:
            return True
        expected = count_rules(table.skeleton) + sum(map(len, table.chains.values()))
        with contextlib.suppress(OSError):  # A table that cannot be read counts as damaged.
            rules = nftables.read_rules(table.id)
            if table.is_static:
                # A flush between the write and its read-back is missing from the record too.
                recorded = self._rules.setdefault(table.id, rules)
                has_rules = rules == recorded and len(rules) >= expected
            else:
                has_rules = len(rules) == expected
            return (
                has_rules
                and nftables.is_dormant(table.id) == table.is_dormant
                and all(_has_elements(table, name) for name in table.sets)
            )
        return False


def _pack_commands(commands: Sequence[str]) -> list[RequestMessage] | None:
    """Encode `nft` commands as netlink requests, or return None if they need `nft`."""
    if not commands:
        return []
    try:
        return pack_commands(commands)
    except UnsupportedCommandError:
        return None


def _has_elements(table: TableModel, name: str) -> bool:
    """Return True if the kernel's set has the model's keys and data. Verdicts are not compared."""
    actual, expected = nftables.read_elements(table.id, name), table.list_elements(name)
    return actual == expected if table.sets[name].data else actual.keys() == expected.keys()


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


def explain_table_error(error: str) -> str:
    """Return the cause of a `ModelWriter` error, followed by a sentence with the remedy."""
    if exceeds_send_buffer(error):
        return (
            "its nftables transaction exceeds the netlink send buffer of a user namespace. "
            "Raise the sysctls net.core.wmem_default and net.core.wmem_max, or leave the namespace."
        )
    return f"{error}. {kernel.find_remedy(error)[0]}"
