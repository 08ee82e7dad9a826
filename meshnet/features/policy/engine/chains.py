"""The chains of the policies that select local workloads, and of the groups of those workloads."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import count
from typing import Literal, NamedTuple

from meshnet.features.policy.engine import rules
from meshnet.features.policy.engine.address_sets import AddressSets, Source
from meshnet.features.policy.engine.proxies import ProxyClients
from meshnet.features.policy.model import Direction, Policy
from meshnet.linux.firewall.incremental.model import TableModel

PolicyKey = tuple[str, Direction]


class Group(NamedTuple):
    """The policies that select a workload in one direction, and the fate of what none allows.

    ``mode`` is the `Reason` for that traffic. It is ``pending`` if some enforced policies are
    ``undecided``: they may select the workload too, and allow nothing yet.
    """

    direction: Direction
    policies: tuple[str, ...]
    mode: Literal["isolated", "audited", "pending"]
    undecided: tuple[str, ...] = ()

    @property
    def is_enforced(self) -> bool:
        return self.mode != "audited"

    @property
    def keys(self) -> list[PolicyKey]:
        return [(name, self.direction) for name in self.policies]


_ChainKey = Group | PolicyKey | ProxyClients


class Chains:
    """Maintains a chain for each group that is in use, and for each policy of those groups."""

    def __init__(
        self, table: TableModel, sets: AddressSets, policies: Mapping[PolicyKey, Policy]
    ) -> None:
        self._table = table
        self._sets = sets
        self._policies = policies
        self._names: dict[_ChainKey, str] = {}
        self._references: Counter[_ChainKey] = Counter()
        self._sources: dict[PolicyKey, list[Source]] = {}
        self._numbers = count(1)

    def get_name(self, group: Group) -> str:
        """Return the name of an acquired group's chain."""
        return self._names[group]

    def acquire(self, group: Group) -> None:
        """Add a reference to a group's chain, creating it and its policies' chains if necessary."""
        if not self._retain(group, "group"):
            return
        for key in group.keys:
            if self._retain(key, "policy"):
                self._write_policy(key)
        outcome = rules.AUDITED if group.mode == "audited" else rules.REFUSED
        # A workload's first packets may precede its labels. A retransmission then succeeds.
        ending = (
            "drop" if group.undecided else f"goto {rules.get_log_name(outcome, group.direction)}"
        )
        jumps = (f"jump {self._names[key]}" for key in group.keys)
        self._table.put_chain(self._names[group], (*jumps, ending))

    def release(self, group: Group) -> None:
        """Remove a reference to a group's chain, and with the last one all that only it uses."""
        if self._discard(group):
            for key in group.keys:
                if self._discard(key):
                    for source in self._sources.pop(key):
                        self._sets.release(source)

    def acquire_proxy(self, clients: ProxyClients) -> str:
        """Add a reference to the chain that accepts only ``clients``, and return its name."""
        if self._retain(clients, "proxy"):
            for source in rules.list_sources(policy := clients.policy):
                self._sets.acquire(source)
            outcome = rules.AUDITED if clients.is_audit else rules.REFUSED
            ending = f"goto {rules.get_log_name(outcome, 'ingress')}"
            lines = (*rules.build_policy_rules(policy, self._sets), ending)
            self._table.put_chain(self._names[clients], lines)
        return self._names[clients]

    def release_proxy(self, clients: ProxyClients) -> None:
        """Remove a reference that `acquire_proxy` has added."""
        if self._discard(clients):
            for source in rules.list_sources(clients.policy):
                self._sets.release(source)

    def refresh(self, changed: Iterable[PolicyKey]) -> None:
        """Rewrite the chains of those ``changed`` policies that are in use."""
        for key in changed:
            if key in self._names:
                self._write_policy(key)

    def _write_policy(self, key: PolicyKey) -> None:
        policy, previous = self._policies[key], self._sources.get(key, ())
        self._sources[key] = rules.list_sources(policy)
        for source in self._sources[key]:
            self._sets.acquire(source)
        for source in previous:
            self._sets.release(source)
        self._table.put_chain(self._names[key], rules.build_policy_rules(policy, self._sets))

    def _retain(self, key: _ChainKey, prefix: str) -> bool:
        """Add a reference to a chain; return True if it is the first."""
        self._references[key] += 1
        if is_new := key not in self._names:
            self._names[key] = f"{prefix}{next(self._numbers)}"
        return is_new

    def _discard(self, key: _ChainKey) -> bool:
        """Remove a reference to a chain; return True if it was the last."""
        self._references[key] -= 1
        if is_unused := not self._references[key]:
            self._table.remove_chain(self._names.pop(key))
            del self._references[key]
        return is_unused
