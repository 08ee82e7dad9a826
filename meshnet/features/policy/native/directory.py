"""A snapshot of the mesh's workloads, which resolves selectors and the names that users type."""

from __future__ import annotations

import heapq
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from contextlib import suppress
from difflib import get_close_matches
from ipaddress import ip_address
from typing import NamedTuple

from meshnet.containers import selectors
from meshnet.containers.labels import POD_NAME, POD_NAMESPACE, POD_UID
from meshnet.containers.selectors import Terms, format_selector, parse_selector, parse_workload
from meshnet.errors import PolicyError
from meshnet.features.dns import DEFAULT_DOMAIN
from meshnet.features.endpoints import Entry, ServiceSummary, match_services
from meshnet.features.ipam import PLUGIN_PREFIXES, PORT_ID_PREFIX, to_attachment_id
from meshnet.features.policy.attributes import build_attributes
from meshnet.features.policy.native.reports import MatchReport
from meshnet.features.policy.native.specs import compile_selector
from meshnet.ids import Address, PeerName

# Enough to recognise a group, on one line.
_MAX_EXAMPLES = 5
# No address matches: IPv4 starts with a digit, and IPv6 has a colon.
_PLAIN_NAME = re.compile(r"(?P<label>[a-z][\w-]*)(\.[\w.-]*)?", re.ASCII | re.IGNORECASE)
# Index keys that no selector can name.
_ID, _BACKEND_OF, _SCOPE = "id", "backend-of", "scope"


class Member(NamedTuple):
    """A container, pod or host. An address that no workload has is a member without a ``peer``."""

    name: str
    peer: PeerName | None
    addresses: tuple[Address, ...]


class End(NamedTuple):
    """One end of a connection. ``workload`` is an id as from `Directory.find_subjects`.

    An end outside the mesh has only an ``address``. A host's address outside the overlay belongs to
    that host, but no rule's selector matches it, so it is not ``is_selectable``. ``dns_names`` are
    the names and wildcards that admit an outside address.
    """

    address: Address
    name: str = ""
    peer: PeerName | None = None
    workload: int | None = None
    is_host: bool = False
    is_selectable: bool = True
    dns_names: tuple[str, ...] = ()


def summarise_names(names: Collection[str]) -> MatchReport:
    """Return the number of ``names``, and the first few in alphabetical order."""
    return {"count": len(names), "examples": heapq.nsmallest(_MAX_EXAMPLES, names)}


def list_search_texts(*ends: str) -> list[str]:
    """Return texts of which the record of each workload that ``ends`` resolve to contains one.

    Only a plain name narrows the search, to its first label. A host's record may lack the nickname.
    """
    names = (_PLAIN_NAME.fullmatch(end.strip()) for end in ends)
    return ["host", *(name["label"] if name else "" for name in names)]


class Directory:
    """An inverted index from attributes to workloads, so that a selector costs one intersection."""

    def __init__(self, services: Mapping[str, ServiceSummary] | None = None) -> None:
        self._services = services or {}
        self._members: list[Member] = []
        self._nicknames: dict[PeerName | None, str] = {}
        self._index: defaultdict[tuple[str, str], set[int]] = defaultdict(set)
        self._unlisted: defaultdict[str, set[int]] = defaultdict(set)
        self._owners: dict[tuple[PeerName | None, bytes], int] = {}
        """The member of each address by its host, and of each overlay address under None too."""
        self._hosts: dict[PeerName | None, int] = {}

    def add(self, peer: PeerName, nickname: str, entry: Entry) -> None:
        """Index an endpoint record of the host ``peer``."""
        labels, self._nicknames[peer] = dict(entry.labels), nickname
        is_pod = POD_UID in labels and entry.id.startswith(PLUGIN_PREFIXES)
        name = next(iter(entry.names), to_attachment_id(entry.id))
        if is_pod:
            name = f"{labels.get(POD_NAMESPACE)}/{labels.get(POD_NAME)}"
        attributes = build_attributes(entry, nickname, is_pod=is_pod)
        attributes[_ID] = (entry.id.lower(),)
        attributes[_BACKEND_OF] = tuple(each.service for each in entry.memberships)
        projects = attributes.get(selectors.PROJECT, ())
        scopes = (*projects, entry.network, *(f"{each}.{entry.network}" for each in projects))
        attributes[_SCOPE] = tuple(each.lower() for each in scopes if each)
        for key, values in attributes.items():
            for value in values:
                self._index[key, value].add(len(self._members))
        self._owners |= {(peer, each.packed): len(self._members) for each in entry.local_addresses}
        self._add_member(Member(name, peer, entry.addresses), is_host=entry.kind == "host")

    def add_unlisted_host(
        self, peer: PeerName, nickname: str, addresses: tuple[Address, ...]
    ) -> None:
        """Add a host that publishes no record. It has a name, but no selector matches it."""
        self._unlisted[nickname.lower()].add(len(self._members))
        self._add_member(Member(nickname, peer, addresses), is_host=True)

    def _add_member(self, member: Member, *, is_host: bool) -> None:
        number = len(self._members)
        self._members.append(member)
        for address in member.addresses:
            self._owners[member.peer, address.packed] = self._owners[None, address.packed] = number
        if is_host:
            self._hosts[member.peer] = number

    def find_end(self, address: Address, seen_by: PeerName | None, *, is_own: bool = False) -> End:
        """Resolve an address as the host ``seen_by`` does. It ``is_own`` if that host has it."""
        packed = address.packed
        number = self._owners.get((seen_by, packed), self._owners.get((None, packed)))
        if number is not None:
            name, peer, _ = self._members[number]
            return End(address, name, peer, number, is_host=self._hosts.get(peer) == number)
        if is_own and (number := self._hosts.get(seen_by)) is not None:
            name = self._members[number].name
            return End(address, name, seen_by, number, is_host=True, is_selectable=False)
        return End(address, peer=seen_by, is_host=True) if is_own else End(address)

    def _match(self, terms: Terms, *, is_subject: bool = False) -> set[int]:
        required = compile_selector(terms, is_subject=is_subject).requirements
        found = [self._index.get((k, v), set()) for k, values, _ in required for v in values or ()]
        return set.intersection(*sorted(found, key=len))

    def find_subjects(self, terms: Terms) -> set[int]:
        """Return an id for each workload that a policy with this ``select`` applies to."""
        return self._match(terms, is_subject=True)

    def find_peers(self, terms: Terms) -> set[int]:
        """Return an id for each workload that a rule's ``from`` or ``to`` matches."""
        return self._match(terms)

    def find_hosts(self, terms: Terms) -> set[PeerName]:
        """Return the peers of the workloads that a policy with this ``select`` applies to."""
        return {peer for each in self.find_subjects(terms) if (peer := self._members[each].peer)}

    def count_subjects(self, terms: Terms) -> int:
        """Return the number of workloads that a policy with this ``select`` applies to."""
        return len(self.find_subjects(terms))

    def find_similar(self, terms: Terms) -> str:
        """Return a service or project that resembles an unknown one in ``terms``, or ""."""
        for key, value in terms:
            if key in (selectors.SERVICE, selectors.PROJECT) and (key, value) not in self._index:
                known = [each for its_key, each in self._index if its_key == key]
                if close := get_close_matches(value.lower(), known, 1):
                    return format_selector(((key, close[0]),))
        return ""

    def summarise(self, terms: Terms, *, is_subject: bool) -> MatchReport:
        """Return what a selector matches. Replicas that share a name are named with their hosts."""
        members = [self._members[number] for number in self._match(terms, is_subject=is_subject)]
        counts = Counter(member.name for member in members)
        return summarise_names(
            [f"{n}@{self._nicknames[peer]}" if counts[n] > 1 else n for n, peer, _ in members]
        )

    def resolve(self, text: str) -> list[Member]:
        """Return the workloads that ``WORKLOAD[@HOST]`` stands for. Raises PolicyError."""
        name, host = self.split_host(text)
        members = self.match(name) or [self._members[n] for n in sorted(self._match_alias(name))]
        return [
            each for each in members if host in ("", self._nicknames.get(each.peer, "").lower())
        ]

    def is_workload_name(self, name: str) -> bool:
        """Return True if a DNS name, such as ``db.shop``, stands for workloads of the mesh."""
        with suppress(PolicyError):  # The name is ambiguous.
            return bool(self._match_alias(name))
        return True

    def split_host(self, text: str) -> tuple[str, str]:
        """Parse ``WORKLOAD[@HOST]``, unless the whole text matches, as ``owner=a@b`` may."""
        with suppress(PolicyError):
            if "@" in text and self.match(text):
                return text, ""
        return parse_workload(text)

    def _match_alias(self, name: str) -> set[int]:
        """Match a qualified name, else a service of the mesh, else a target of `meshnet attach`."""

        def find(key: str, *values: str) -> set[int]:
            return {number for each in values for number in self._index.get((key, each), ())}

        name = name.lower().removesuffix(".").removesuffix(f".{DEFAULT_DOMAIN}")
        base, _, scope = name.partition(".")
        return (
            self._match_name(name)
            or find(selectors.NAME, base) & find(_SCOPE, scope)
            or find(selectors.SERVICE, base) & find(_SCOPE, scope)
            or find(_BACKEND_OF, *match_services(self._services, name))
            or find(_ID, PORT_ID_PREFIX + name)
        )

    def match(self, text: str) -> list[Member]:
        """Return the workloads that an address, a selector or a name stands for.

        A name is that of a container, else of a service, or that of a host, or ``NAMESPACE/POD``.
        Raises PolicyError for an invalid selector and for an ambiguous name.
        """
        text = text.strip()
        with suppress(ValueError):
            return self.resolve_address(ip_address(text))
        if "=" in text:
            try:
                numbers = self._match(parse_selector(text))
            except ValueError as error:
                raise PolicyError(f"invalid selector {text!r}: {error}") from None
        else:
            numbers = self._match_name(text)
        return sorted((self._members[number] for number in numbers), key=lambda each: each.name)

    def resolve_address(self, address: Address) -> list[Member]:
        """Return the workloads that have ``address``, or else one member outside the mesh."""
        owners = [m._replace(addresses=(address,)) for m in self._members if address in m.addresses]
        return owners or [Member(str(address), None, (address,))]

    def _match_name(self, name: str) -> set[int]:
        if "/" in name:
            keys = (selectors.LABEL_PREFIX + POD_NAMESPACE, selectors.LABEL_PREFIX + POD_NAME)
            return self._match(tuple(zip(keys, name.lower().split("/", 1), strict=True)))
        hosts = self._match(((selectors.KIND, "host"), (selectors.HOST, name.lower())))
        named = self._match(((selectors.NAME, name.lower()),))
        containers = named or self._match(((selectors.SERVICE, name),))
        if hosts and containers:
            remedy = f"write kind=host,host={name} or {'name' if named else 'service'}={name}"
            raise PolicyError(f"{name!r} names both a host and a container: {remedy}")
        return hosts or containers or self._unlisted.get(name.lower(), set())
