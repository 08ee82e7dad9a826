"""Matches services with local containers through inverted indexes. Sans-IO."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable

from meshnet.containers.labels import POD_UID, find_project, is_one_off
from meshnet.containers.selectors import LABEL_PREFIX, NAME
from meshnet.features.endpoints import Entry
from meshnet.features.ipam import PLUGIN_PREFIXES
from meshnet.features.policy import build_attributes
from meshnet.features.services.model import Definition, ServiceId

Term = tuple[str, str]

# Unlike the selector's attributes `project` and `network`, a scope ignores case, as DNS does.
_PROJECT, _NETWORK = "scope:project", "scope:network"


def list_terms(id_: ServiceId, definition: Definition) -> list[Term]:
    """Return the terms that all backends of a command's service have."""
    terms = list(definition.selector) or [(NAME, id_.name)]
    if id_.project or not definition.selector:
        terms.append((_PROJECT, id_.project))
    if id_.network:
        terms.append((_NETWORK, id_.network))
    return terms


def collect_facts(entry: Entry, nickname: str) -> frozenset[Term]:
    """Return the terms that a container on the host ``nickname`` satisfies."""
    labels = dict(entry.labels)
    is_pod = entry.id.startswith(PLUGIN_PREFIXES) and POD_UID in labels
    attributes = build_attributes(entry, nickname, is_pod=is_pod)
    if is_one_off(labels, entry.names):  # It has the replicas' labels, but runs another command.
        attributes = {key: values for key, values in attributes.items() if key == NAME}
    project = entry.project or find_project(labels)
    scope = (_PROJECT, project.lower()), (_NETWORK, entry.network.lower())
    return frozenset((*scope, *((key, each) for key in attributes for each in attributes[key])))


class Matcher:
    """Finds the services of a container, and the containers of a service, without a full scan.

    A container is indexed by all its facts, and a service by the least shared of its terms.
    """

    def __init__(self) -> None:
        self.label_keys: Counter[str] = Counter()
        """The label keys that selectors name, each with its number of uses."""
        self._terms: dict[ServiceId, list[Term]] = {}
        self._facts: dict[str, frozenset[Term]] = {}
        self._services_by_term: dict[Term, set[ServiceId]] = {}
        self._containers_by_fact: dict[Term, set[str]] = {}

    def put_service(self, id_: ServiceId, terms: list[Term]) -> set[str]:
        """Replace a service's terms; none removes it. Return its former and current containers."""
        previous = self._terms.pop(id_, [])
        _unindex(self._services_by_term, previous[:1], id_)
        for key in _list_label_keys(previous):
            self.label_keys[key] -= 1
            if not self.label_keys[key]:
                del self.label_keys[key]
        if terms:
            terms = sorted(terms, key=lambda term: len(self._services_by_term.get(term, ())))
            self._terms[id_] = terms
            self._services_by_term.setdefault(terms[0], set()).add(id_)
            self.label_keys.update(_list_label_keys(terms))
        return self._find_containers(previous) | self._find_containers(terms)

    def put_container(self, id_: str, facts: frozenset[Term]) -> list[ServiceId]:
        """Replace a container's facts; none removes it. Return the services that select it."""
        previous = self._facts.pop(id_, frozenset())
        _unindex(self._containers_by_fact, previous - facts, id_)
        for fact in facts - previous:
            self._containers_by_fact.setdefault(fact, set()).add(id_)
        if facts:
            self._facts[id_] = facts
        indexed = (each for fact in facts for each in self._services_by_term.get(fact, ()))
        return [each for each in indexed if facts.issuperset(self._terms[each])]

    def _find_containers(self, terms: list[Term]) -> set[str]:
        by_term = (self._containers_by_fact.get(term, ()) for term in terms)
        rarest = min(by_term, key=len, default=())
        return {id_ for id_ in rarest if self._facts[id_].issuperset(terms)}


def _list_label_keys(terms: Iterable[Term]) -> list[str]:
    return [key.removeprefix(LABEL_PREFIX) for key, _ in terms if key.startswith(LABEL_PREFIX)]


def _unindex[T: Hashable](index: dict[Term, set[T]], terms: Iterable[Term], member: T) -> None:
    for term in terms:
        index[term].discard(member)
        if not index[term]:
            del index[term]
