"""Keeps a group of nftables tables in the kernel equal to their desired state."""

from __future__ import annotations

import contextlib
import time
from collections import deque
from collections.abc import Collection, Iterable, Mapping

from meshnet.errors import MeshError, reason_of
from meshnet.linux import kernel
from meshnet.linux.firewall import nftables
from meshnet.linux.firewall.nftables import TableId
from meshnet.linux.firewall.tables import (
    Table,
    build_script,
    count_rules,
    diff_elements,
    format_fields,
    format_list,
    has_same_rules,
)

# Forgetting an ignored generation costs only one unnecessary check of the tables.
_MAX_IGNORED_GENERATIONS = 4096
_GRACE_POLL_S = 0.005
# A probe takes an RCU grace period, so a write begins with one only for the families that some
# writer of this process has found missing.
_missing_families: set[str] = set()


class TableWriter:
    """Writes only what has changed in its tables, and detects changes by other processes.

    If another thread calls `ignore_generation`, a check waits up to ``grace_s`` for that call.
    """

    def __init__(self, grace_s: float = 0.0) -> None:
        self._grace_s = grace_s
        self.errors: dict[TableId, str] = {}
        """Why each table that the last `write` left outdated could not be written."""
        self._written: dict[TableId, Table | None] = {}
        """The tables that may exist in the kernel; None if their content is unknown."""
        self._rules: dict[TableId, list[bytes]] = {}
        """The rules as the kernel returned them after the write."""
        self._generation = 0
        """The ruleset's generation id when the tables were last checked."""
        self._own_transactions = 0
        """The number of this writer's transactions since that check."""
        self._ignored: deque[int] = deque(maxlen=_MAX_IGNORED_GENERATIONS)
        self.ignored_transactions = 0
        """The number of calls of `ignore_generation`."""

    def ignore_generation(self, generation: int) -> None:
        """Do not count the transaction that created ``generation`` as a change. Thread-safe."""
        self._ignored.append(generation)
        self.ignored_transactions += 1

    def adopt(self, tables: Iterable[TableId]) -> None:
        """Take over an earlier run's tables, which the next `write` replaces or removes."""
        self._written = dict.fromkeys(tables) | self._written

    def is_current(self) -> bool:
        """Return True if only this writer has changed the ruleset since it last checked."""
        with contextlib.suppress(OSError):
            return self._is_explained(nftables.read_generation())
        return False

    def has_foreign_changes(self) -> bool:
        """Return True if another process has changed any nftables rule since the last call.

        The next `write` then restores the tables that the change has damaged. Raises OSError.
        """
        generation = nftables.read_generation()
        deadline = time.monotonic() + (self._grace_s if self.ignored_transactions else 0.0)
        while (has_changes := not self._is_explained(generation)) and time.monotonic() < deadline:
            time.sleep(_GRACE_POLL_S)
        for id_, table in self._written.items() if has_changes else ():
            if table is not None and not self._is_intact(table):
                self._written[id_] = None
        self._generation, self._own_transactions = generation, 0
        while self._ignored and self._ignored[0] <= generation:
            self._ignored.popleft()
        return has_changes

    @property
    def is_damaged(self) -> bool:
        """True if `has_foreign_changes` has found a table that the next `write` must restore."""
        return None in self._written.values()

    def write(self, desired: Mapping[TableId, Table]) -> set[TableId]:
        """Apply the difference to ``desired`` atomically; return the tables that were replaced.

        If the kernel rejects the transaction, the tables are written one by one, so that a missing
        kernel module disables only the table that needs it. Raises OSError.
        """
        self.errors = _find_unsupported([id_ for id_ in desired if id_.family in _missing_families])
        changed = {
            id_: table
            for id_, table in desired.items()
            if table != self._written.get(id_) and id_ not in self.errors
        }
        removed = self._written.keys() - desired.keys()
        if not (changed or removed) or (not removed and self._change_elements(changed)):
            return set()
        try:
            self._replace(changed.values(), removed)
        except MeshError:
            self.errors |= _find_unsupported(changed)
            for id_ in [each for each in (*changed, *removed) if each not in self.errors]:
                try:
                    self._replace([changed[id_]] if id_ in changed else [], removed & {id_})
                except MeshError as error:
                    self.errors[id_] = reason_of(error)
        return changed.keys() - self.errors.keys()

    def rewrite_rules(self, table: Table, redeclared: Mapping[str, str]) -> None:
        """Atomically replace the rules of an existing table, whose sets keep their elements.

        The kernel ignores a second declaration of a set, so the ``redeclared`` ones, each with the
        type of its keys, are replaced. Raises MeshError or OSError if the table or a set is missing
        or differs.
        """
        name = " ".join(table.id)
        lines = [f"flush table {name}", *(f"delete set {name} {each}" for each in redeclared)]
        lines.append(f"table {name} {{\n{table.chains}\n}}")
        for set_name, type_ in redeclared.items():
            keys = nftables.read_elements(table.id, set_name)
            if elements := [format_fields([type_], key) for key in keys]:
                lines.append(f"add element {name} {set_name} {format_list(elements)}")
        nftables.load("\n".join(lines) + "\n")
        self._own_transactions += 1
        self._written[table.id] = table
        self._rules[table.id] = nftables.read_rules(table.id)

    def _is_explained(self, generation: int) -> bool:
        """Return True if all transactions since the last check are this writer's, or ignored."""
        ignored = sum(self._generation < each <= generation for each in self._ignored.copy())
        return generation == self._generation + self._own_transactions + ignored

    def _change_elements(self, changed: Mapping[TableId, Table]) -> bool:
        """Update the tables through netlink if only their elements differ; return True if so."""
        changes: list[nftables.ElementChange] = []
        for id_, table in changed.items():
            before = self._written.get(id_)
            if before is None or not has_same_rules(before, table):
                return False
            changes += diff_elements(before, table)
        try:
            nftables.change_elements(changes)
        except OSError:
            return False  # Another process has just removed a table or an element.
        self._own_transactions += 1
        self._written |= changed
        return True

    def _replace(self, tables: Iterable[Table], removed: set[TableId]) -> None:
        tables = list(tables)
        nftables.load(build_script(tables, removed))
        self._own_transactions += 1
        for id_ in removed:
            del self._written[id_]
            self._rules.pop(id_, None)
        self._written |= {table.id: table for table in tables}
        self._rules |= {table.id: nftables.read_rules(table.id) for table in tables}

    def _is_intact(self, table: Table) -> bool:
        rules = nftables.read_rules(table.id)
        # A flush between the write and its read-back is missing from the recorded rules too.
        if rules == self._rules.get(table.id) and len(rules) >= count_rules(table.chains):
            with contextlib.suppress(FileNotFoundError):
                return nftables.is_dormant(table.id) == table.is_dormant and all(
                    nftables.read_elements(table.id, each.name) == each.elements
                    for each in table.sets
                )
        return False


def _find_unsupported(tables: Collection[TableId]) -> dict[TableId, str]:
    """Return an error for each table that `nft` cannot load, because the kernel lacks its family.

    Futile retries would stall the event loop even from another thread, because early releases of
    Python 3.11 hold the GIL until a child process has called exec (CPython issue 104372).
    """
    families = {id_.family for id_ in tables}
    missing = set(filter(nftables.lacks_family, families))
    _missing_families.update(missing)
    _missing_families.difference_update(families - missing)  # nf_tables was loaded meanwhile.
    lacks_all = bool(missing) and nftables.lacks_nftables()
    return {
        id_: (kernel.NFTABLES if lacks_all else kernel.FAMILIES[id_.family]).absence
        for id_ in tables
        if id_.family in missing
    }
