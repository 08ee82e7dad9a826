"""The desired state of an nftables table, which tracks what has changed in it. Sans-IO."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from meshnet.linux.firewall.nftables import ElementChange, TableId
from meshnet.linux.firewall.tables import (
    Table,
    build_removal_script,
    format_fields,
    format_list,
    format_typeof,
)

ElementValue = str | bytes
"""A verdict map's chain, another map's packed data, or an empty value in a set."""

# One tuple serves all set elements that have a single reference, which most have.
_ONE_REFERENCE = ("",)


class SetType(NamedTuple):
    """The data types of a set's keys. In a verdict map, each key leads to a chain by ``goto``.

    A set with ``data`` types is a map to packed values.
    """

    key: tuple[str, ...]
    is_verdict_map: bool = False
    data: tuple[str, ...] = ()

    def declare(self, name: str) -> str:
        """Return the set's declaration in `nft` syntax."""
        declared = format_typeof(self.key, self.data)
        kind = "map" if self.is_verdict_map or self.data else "set"
        return f"{kind} {name} {{ {declared}{' : verdict' * self.is_verdict_map}; }}"

    def format_element(self, key: bytes, value: ElementValue) -> str:
        """Return an element in `nft` syntax."""
        text = format_fields(self.key, key)
        if not value:
            return text
        data = format_fields(self.data, value) if isinstance(value, bytes) else f"goto {value}"
        return f"{text} : {data}"


class Changes(NamedTuple):
    """The changes of a table: `nft` commands that precede and follow those of its elements.

    ``created`` adds the new sets and chains, which nothing else uses yet.
    """

    created: list[str]
    before: list[str]
    elements: list[ElementChange]
    after: list[str]


class TableModel:
    """A table with a fixed skeleton, and with chains, sets and elements that come and go.

    Elements are reference-counted. If the references to a map key differ, the latest one wins.
    """

    def __init__(self, id_: TableId, sets: Mapping[str, SetType]) -> None:
        self.id = id_
        self.skeleton = ""
        """The fixed chains and objects in `nft` syntax. The table exists unless this is empty."""
        self.is_dormant = False
        self.is_static = False
        """True if the model follows a `Table` (see `assign`), so its skeleton has all rules."""
        self.chains: dict[str, tuple[str, ...]] = {}
        self._hooks: dict[str, str] = {}
        self.sets = dict(sets)
        self._elements: dict[str, dict[bytes, tuple[ElementValue, ...]]] = {n: {} for n in sets}
        # The previous state of all that has changed since `take_changes`; None if it was absent.
        self._old_chains: dict[str, tuple[str, ...] | None] = {}
        self._old_sets: dict[str, SetType | None] = {}
        self._old_elements: dict[str, dict[bytes, ElementValue | None]] = {}

    @property
    def layout(self) -> object:
        """A value that differs after each change that requires replacing the table."""
        return self.skeleton, self.is_dormant, self.sets if self.is_static else None

    def assign(self, table: Table) -> None:
        """Make the model equal to ``table``, which is absent if it has neither chains nor sets."""
        self.skeleton = table.chains or "\n" * bool(table.sets)
        self.is_dormant, self.is_static = table.is_dormant, True
        sets = {each.name: SetType(each.key, each.is_verdict_map, each.data) for each in table.sets}
        if sets != self.sets:
            self.sets, self._elements, self._old_elements = sets, {n: {} for n in sets}, {}
        for each in table.sets:
            self._replace_elements(each.name, each.elements)

    def put_chain(self, name: str, rules: Iterable[str]) -> None:
        """Create a regular chain, or replace its rules."""
        self._old_chains.setdefault(name, self.chains.get(name))
        self.chains[name] = tuple(rules)

    def put_base_chain(self, name: str, hook: str, rules: Iterable[str]) -> None:
        """Like `put_chain`, for a base chain. ``hook`` is its `type` clause, and never changes."""
        self._hooks[name] = f" {{ {hook}; }}"
        self.put_chain(name, rules)

    def remove_chain(self, name: str) -> None:
        self._old_chains.setdefault(name, self.chains.pop(name))

    def add_set(self, name: str, type_: SetType) -> None:
        """Create an empty set, under a name that has never been used."""
        self._old_sets[name], self.sets[name], self._elements[name] = None, type_, {}

    def remove_set(self, name: str) -> None:
        """Remove a set together with its elements."""
        self._old_sets.setdefault(name, self.sets.pop(name))
        self._old_elements.pop(name, None)
        del self._elements[name]

    def add_element(self, name: str, key: bytes, value: ElementValue = "") -> None:
        """Add a reference to an element of a set or, with its ``value``, of a map."""
        references = self._track(name, key)
        self._elements[name][key] = (*references, value) if references or value else _ONE_REFERENCE

    def remove_element(self, name: str, key: bytes, value: ElementValue = "") -> None:
        """Remove a reference that `add_element` has added."""
        references = list(self._track(name, key))
        references.remove(value)
        if references:
            self._elements[name][key] = tuple(references)
        else:
            del self._elements[name][key]

    def has_element(self, name: str, key: bytes) -> bool:
        return key in self._elements[name]

    def list_elements(self, name: str) -> dict[bytes, ElementValue]:
        """Return the keys of a set or a map, each with its value."""
        return {key: references[-1] for key, references in self._elements[name].items()}

    def take_changes(self) -> Changes:
        """Return the net changes since the last call, except those of the skeleton."""
        table = " ".join(self.id)
        chains = {n: old for n, old in self._old_chains.items() if old != self.chains.get(n)}
        new_chains = [name for name, old in chains.items() if old is None]
        new_sets = (n for n in self._old_sets if n in self.sets)
        created = [f"table {table} {{ {self.sets[n].declare(n)}; }}" for n in new_sets]
        created += (f"add chain {table} {n}{self._hooks.get(n, '')}" for n in new_chains)
        created += self.format_rules(self.id, new_chains)
        before = [f"flush chain {table} {n}" for n, old in chains.items() if old]
        before += self.format_rules(
            self.id, (n for n, old in chains.items() if old is not None and n in self.chains)
        )
        after = [f"delete chain {table} {n}" for n in chains if n not in self.chains]
        after += (f"delete set {table} {n}" for n, old in self._old_sets.items() if old)
        changes = Changes(created, before, list(self._diff_elements()), after)
        self._old_chains, self._old_sets, self._old_elements = {}, {}, {}
        return changes

    def format_changes(self, changes: Changes) -> str:
        """Return the `nft` script for the result of `take_changes`, except its ``created``."""
        elements = (line for each in changes.elements for line in self._format_elements(each))
        return "".join(f"{line}\n" for line in (*changes.before, *elements, *changes.after))

    def format_table(self, target: TableId | None = None) -> str:
        """Return the `nft` script that replaces or removes the table, whether or not it exists.

        With a ``target``, the script writes the model to that table instead.
        """
        target = target or self.id
        lines = [self.format_declarations(target)]
        if self.skeleton:
            lines += self.format_rules(target, self.chains)
            for name in self.sets:
                lines += self._format_elements(
                    ElementChange(target, name, self.list_elements(name), ())
                )
        return "\n".join(lines) + "\n"

    def format_declarations(self, target: TableId) -> str:
        """Return the start of `format_table`'s script: the skeleton, and empty sets and chains."""
        lines = [build_removal_script([target])]
        if self.skeleton:
            lines += [f"table {' '.join(target)} {{" + " flags dormant;" * self.is_dormant]
            lines += (type_.declare(name) for name, type_ in self.sets.items())
            lines += (f"chain {name}{self._hooks.get(name, ' { }')}" for name in self.chains)
            lines += [self.skeleton, "}"]
        return "\n".join(lines)

    def _replace_elements(self, name: str, elements: Mapping[bytes, ElementValue]) -> None:
        current = self.list_elements(name)
        if current == elements:
            return
        for key in current.keys() - elements.keys():
            self._track(name, key)
            del self._elements[name][key]
        for key, value in elements.items():
            if current.get(key) != value:
                self._track(name, key)
                self._elements[name][key] = (value,)

    def _track(self, name: str, key: bytes) -> tuple[ElementValue, ...]:
        """Remember the previous state of an element, and return its references."""
        references = self._elements[name].get(key, ())
        previous = references[-1] if references else None
        self._old_elements.setdefault(name, {}).setdefault(key, previous)
        return references

    def _diff_elements(self) -> Iterator[ElementChange]:
        for name, previous in self._old_elements.items():
            add, remove, current = {}, [], self._elements[name]
            for key, old in previous.items():
                new = current[key][-1] if key in current else None
                if old is not None and old != new:
                    remove.append(key)
                if new is not None and old != new:
                    add[key] = new
            if add or remove:
                yield ElementChange(self.id, name, add, remove)

    def format_rules(self, target: TableId, chains: Iterable[str]) -> Iterator[str]:
        """Yield the `nft` commands that add the rules of these chains."""
        table = " ".join(target)
        return (f"add rule {table} {name} {rule}" for name in chains for rule in self.chains[name])

    def _format_elements(self, change: ElementChange) -> Iterator[str]:
        name, type_ = f"{' '.join(change.table)} {change.set_name}", self.sets[change.set_name]
        if removed := [format_fields(type_.key, key) for key in change.remove]:
            yield f"delete element {name} {format_list(removed)}"
        if added := [type_.format_element(*each) for each in change.add.items()]:
            yield f"add element {name} {format_list(added)}"
