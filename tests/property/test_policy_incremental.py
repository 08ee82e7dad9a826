"""Incremental compilation is equivalent to a fresh one, and its changes reproduce the model."""

import re
from collections import Counter
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.features.policy.engine.engine import PolicyEngine
from support.networkpolicy import kinds
from support.networkpolicy.changes import KEYS, PEER, generate_change, generate_fact
from support.networkpolicy.overlay import SETTINGS

NUMBERED_NAME = re.compile(
    r"\b(?:(?:reverse_)?(?:group|policy|proxy)\d+|(?:peers|port)\d+_v[46])\b"
)


class Replica:
    """A table that only `take_changes` updates. It rejects the commands that the kernel would."""

    def __init__(self, table):
        self.chains = {}
        self.elements = {name: {} for name in table.sets}

    def apply(self, changes):
        for command in (*changes.created, *changes.before):
            self._execute(command)
        for change in changes.elements:
            elements = self.elements[change.set_name]
            for key in change.remove:
                del elements[key]
            assert elements.keys().isdisjoint(change.add)
            assert set(change.add.values()) <= {"", *self.chains, *self._list_fixed(change.add)}
            elements |= change.add
        for command in changes.after:
            self._execute(command)

    @staticmethod
    def _list_fixed(added):
        return (chain for chain in added.values() if not NUMBERED_NAME.fullmatch(str(chain)))

    def _execute(self, command):
        match command.split():
            case ["table", _, _, "{", "set", name, *_]:
                assert name not in self.elements
                self.elements[name] = {}
            case ["add", "chain", _, _, name]:
                assert name not in self.chains
                self.chains[name] = ()
            case ["flush", "chain", _, _, name]:
                assert name in self.chains
                self.chains[name] = ()
            case ["add", "rule", _, _, name, *words]:
                assert set(NUMBERED_NAME.findall(command)) <= {*self.chains, *self.elements}
                self.chains[name] += (" ".join(words),)
            case ["delete", kind, _, _, name]:
                del (self.chains if kind == "chain" else self.elements)[name]
                rules = (rule for chain in self.chains.values() for rule in chain)
                assert not any(name in NUMBERED_NAME.findall(rule) for rule in rules)
                assert not any(name in each.values() for each in self.elements.values())
            case _:
                raise AssertionError(f"unknown command: {command}")


def normalise(table):
    """Return a table's chains and sets, with each numbered name replaced by what it names."""

    def expand(text):
        return NUMBERED_NAME.sub(lambda found: describe(found[0]), text)

    def describe(name):
        if name in table.chains:
            return f"[{'; '.join(map(expand, table.chains[name]))}]"
        rows = (f"{key.hex()} {expand(str(to))}" for key, to in table.list_elements(name).items())
        return f"{table.sets[name].key} {{{', '.join(sorted(rows))}}}"

    names = (*table.chains, *table.sets)
    return table.skeleton, Counter((NUMBERED_NAME.sub("", n), describe(n)) for n in names)


def count_entries(value):
    """Return the number of items in all mutable containers that an object holds."""
    if isinstance(value, dict):
        return sum(count_entries(v) if isinstance(v, dict) else 1 for v in value.values())
    if isinstance(value, set | list):
        return len(value)
    return sum(map(count_entries, getattr(value, "__dict__", {}).values()))


def list_tables(engine):
    return engine.compiler.filter, engine.compiler.guards


def compile_fresh(facts):
    engine = PolicyEngine(PEER, SETTINGS)
    for (kind, key), value in facts.items():
        if value is not None:
            engine.handle_fact(kind, key, value)
    engine.compile()
    return engine


@pytest.mark.slow
@given(st.integers(0, 2**32), st.lists(st.integers(1, 8), min_size=5, max_size=12))
def test_any_sequence_of_changes_is_equivalent_to_a_fresh_compilation(seed, batch_sizes):
    rng, engine, facts = Random(seed), PolicyEngine(PEER, SETTINGS), {}
    replicas = {table: Replica(table) for table in list_tables(engine)}

    def apply(batch):
        for kind, key, value in batch:
            engine.handle_fact(kind, key, value)
            facts[kind, key] = value
        engine.compile()
        fresh = compile_fresh(dict(rng.sample(list(facts.items()), len(facts))))
        for table, expected in zip(list_tables(engine), list_tables(fresh), strict=True):
            assert normalise(table) == normalise(expected)
            replicas[table].apply(table.take_changes())
            expected.take_changes()
            assert replicas[table].chains == table.chains
            assert replicas[table].elements == {n: table.list_elements(n) for n in table.sets}
        assert engine.build_status() == fresh.build_status()
        assert engine.list_subjects() == fresh.list_subjects()
        return fresh

    apply([generate_fact(*key, rng) for key in rng.sample(KEYS, len(KEYS) - 5)])
    for size in batch_sizes:
        apply([generate_change(rng) for _ in range(size)])
    deletions = [(*key, None) for key in rng.sample(KEYS, len(KEYS)) if key[0] != kinds.SETTINGS]
    apply(deletions[::2])
    empty = apply(deletions[1::2])
    engine.inventory.released.clear()
    engine.former_holders.clear()
    assert count_entries(engine) == count_entries(empty)
