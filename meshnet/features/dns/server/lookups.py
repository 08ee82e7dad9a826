"""Groups a client's queries into look-ups, and finds the look-ups that fail. Sans-IO.

One call of ``getaddrinfo`` queries A and AAAA for several forms of a name: the name itself, and the
name followed by each search domain (resolv.conf(5)). It has failed only if no form has an answer.
The server knows neither a client's search list nor which query is the last, so it relates queries
by their leading labels, and considers a look-up complete after one interval without a query.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import takewhile
from typing import NamedTuple

from meshnet._util.hostnames import MAX_NAME_CHARACTERS, Labels
from meshnet.features.dns.server.messages import (
    AAAA,
    HEADER_BYTES,
    ID_BYTES,
    NOERROR,
    NXDOMAIN,
    REFUSED,
    SERVFAIL,
    SRV,
    A,
    get_rcode,
    is_truncated,
    parse_question,
)

INTERVAL_S = 0.5
"""How often `LookupTracker.collect` must be called."""
# The limits on look-ups in progress, and on their forms, bound the memory.
MAX_LOOKUPS = 256
MAX_LOOKUPS_PER_CLIENT = 16
MAX_FORMS = 8
# The limits on the negative responses that are parsed per interval bound the CPU time.
MAX_PARSED = 1024
MAX_PARSED_PER_CLIENT = 128
# A look-up that is still in progress after this many intervals has outlasted an upstream timeout.
MAX_HELD_INTERVALS = 10

_CODE_NAMES = {NOERROR: "NODATA", SERVFAIL: "SERVFAIL", NXDOMAIN: "NXDOMAIN", REFUSED: "REFUSED"}
# gRPC clients probe for this SRV record before each connection, and expect it to be absent.
_GRPC_PROBE = b"_grpclb"
_ESCAPED = re.compile(rb"[^!-~]|[.\\]")

_Key = tuple[str, bytes]
"""A source address and a name's first label, which all forms of the name share."""


class LookupFailure(NamedTuple):
    """A number of look-ups of ``name`` by ``client`` have failed with the response ``code``."""

    client: str
    name: str
    code: str
    attempts: int


class _Lookup:
    """The negative responses to one look-up, and to the repetitions that follow it immediately."""

    def __init__(self, client: str, interval: int) -> None:
        self.client = client
        self.started_in = self.updated_in = interval
        self.codes: dict[Labels, int] = {}
        """The response code of each form, in the order of the queries."""
        self.is_failure = False
        self.attempts = self.reported = 0
        self._counted: tuple[Labels, int] | None = None
        """The question whose repetitions are counted, so that the other questions are not."""
        self._last_id, self._counted_in = b"", -1

    def add(self, name: Labels, type_: int, response: bytes, interval: int) -> None:
        """Record a negative response."""
        code, self.updated_in = get_rcode(response), interval
        if type_ == AAAA:
            # Alone, it proves nothing: the client may have received the A records already.
            self.is_failure |= self.codes.get(name) == NOERROR
            return
        if len(self.codes) < MAX_FORMS:
            self.codes.setdefault(name, code)
        self.is_failure |= code != NOERROR
        self._counted = self._counted or (name, type_)
        # After a server error, glibc and musl retransmit a query with its id, and Go with a new id.
        is_retry = response[:ID_BYTES] == self._last_id or (
            code not in (NOERROR, NXDOMAIN) and interval == self._counted_in
        )
        if (name, type_) == self._counted and not is_retry:
            self.attempts += 1
            self._last_id, self._counted_in = response[:ID_BYTES], interval


class LookupTracker:
    """Finds failed look-ups in the server's responses.

    ``find_client`` returns the overlay address of the container that has a source address on
    another bridge, or "".
    """

    def __init__(self, find_client: Callable[[str], str] = lambda _: "") -> None:
        self.domains: Sequence[Labels] = ()
        """The search domains that clients are likely to have. The first is the mesh's domain."""
        self._find_client = find_client
        self._lookups: dict[_Key, list[_Lookup]] = {}
        self._lookup_counts: Counter[str] = Counter()
        self._in_flight: Counter[_Key] = Counter()
        self._parsed_counts: Counter[str] = Counter()
        self._size = self._parsed = self._interval = 0

    def hold(self, source: str, query: bytes) -> None:
        """Keep the look-up of a forwarded or deferred query in progress until `release`."""
        self._in_flight[_build_key(source, query)] += 1

    def release(self, source: str, query: bytes) -> None:
        key = _build_key(source, query)
        self._in_flight[key] -= 1
        if not self._in_flight[key]:
            del self._in_flight[key]

    def observe(self, source: str, response: bytes) -> None:
        """Process a response to the client at ``source``. This runs for every query."""
        if len(response) <= HEADER_BYTES:
            return
        # The RCODE is NOERROR, and the low byte of ANCOUNT is not zero.
        if response[7] and not response[3] & 0x0F:
            if self._lookups and (key := _build_key(source, response)) in self._lookups:
                self._discard_related(key, response)
        elif self._parsed < MAX_PARSED and self._parsed_counts[source] < MAX_PARSED_PER_CLIENT:
            self._parsed += 1
            self._parsed_counts[source] += 1
            self._add_negative(_build_key(source, response), response)

    def collect(self) -> list[LookupFailure]:
        """End the current interval, and return the failures that have not been returned yet."""
        failures = []
        for key, lookup in [(key, each) for key, own in self._lookups.items() for each in own]:
            age, is_held = self._interval - lookup.started_in, key in self._in_flight
            if is_held:
                lookup.updated_in = self._interval
            is_complete = lookup.updated_in < self._interval
            if is_complete or age >= MAX_HELD_INTERVALS or self._is_conclusive(lookup):
                failed = lookup.attempts
            else:  # The client repeats the look-up, and the latest attempt may still succeed.
                failed = lookup.attempts - 1 if age > 1 and not is_held else 0
            if lookup.is_failure and failed > lookup.reported:
                client = lookup.client or self._find_client(key[0]) or key[0]
                name, code = self._summarise(lookup.codes)
                failures.append(LookupFailure(client, name, code, failed - lookup.reported))
                lookup.reported = failed
            if is_complete:
                self._remove(key, lookup)
        self._interval += 1
        self._parsed = 0
        self._parsed_counts.clear()
        return failures

    def _is_conclusive(self, lookup: _Lookup) -> bool:
        """Return True if the client asked for a qualified name in the mesh that does not exist.

        A query for that name followed by a search domain shows that the client's name was already
        qualified, so no other form can be the one that it meant.
        """
        return any(
            code == NXDOMAIN
            and self._is_in_mesh(name)
            and any(form != name and form[: len(name)] == name for form in lookup.codes)
            for name, code in lookup.codes.items()
        )

    def _is_in_mesh(self, name: Labels) -> bool:
        return any(name[-len(domain) :] == domain for domain in self.domains[:1])

    def _discard_related(self, key: _Key, response: bytes) -> None:
        name, type_ = parse_question(response)
        while type_ in (A, AAAA, SRV) and (lookup := self._find_related(key, name)):
            self._remove(key, lookup)

    def _add_negative(self, key: _Key, response: bytes) -> None:
        name, type_ = parse_question(response)
        code = get_rcode(response)
        if not name or type_ not in (A, AAAA, SRV) or code not in _CODE_NAMES:
            return
        if is_truncated(response):  # The client repeats the query over TCP.
            return
        if (lookup := self._find_related(key, name)) is None:
            source = key[0]
            is_full = self._lookup_counts[source] >= MAX_LOOKUPS_PER_CLIENT
            if is_full or self._size >= MAX_LOOKUPS or type_ == AAAA:
                return
            # The container may have exited by the time that its look-up is complete.
            lookup = _Lookup(self._find_client(source), self._interval)
            self._lookups.setdefault(key, []).append(lookup)
            self._lookup_counts[source] += 1
            self._size += 1
        lookup.add(name, type_, response, self._interval)
        if type_ == SRV and not self._is_required_service(next(iter(lookup.codes))):
            lookup.is_failure = False

    def _is_required_service(self, name: Labels) -> bool:
        """Return False for an SRV query that is probably a probe with a fallback, as apt sends."""
        return name[0] != _GRPC_PROBE and self._is_in_mesh(name)

    def _remove(self, key: _Key, lookup: _Lookup) -> None:
        self._lookups[key].remove(lookup)
        if not self._lookups[key]:
            del self._lookups[key]
        self._size -= 1
        self._lookup_counts[key[0]] -= 1
        if not self._lookup_counts[key[0]]:
            del self._lookup_counts[key[0]]

    def _find_related(self, key: _Key, name: Labels) -> _Lookup | None:
        """Return the look-up that has tried another form of ``name``, or ``name`` itself."""
        stem = self._strip_domain(name)
        for lookup in self._lookups.get(key, ()):
            for form in lookup.codes:
                other = self._strip_domain(form)
                if form[: len(stem)] == stem or name[: len(other)] == other:
                    return lookup
        return None

    def _strip_domain(self, name: Labels) -> Labels:
        for domain in self.domains:
            if name[-len(domain) :] == domain:
                return name[: -len(domain)] or name
        return name

    def _summarise(self, codes: dict[Labels, int]) -> tuple[str, str]:
        """Return the name that all forms start with, and the code of the form that was meant."""
        columns = takewhile(lambda labels: len(set(labels)) == 1, zip(*codes, strict=False))
        name = tuple(labels[0] for labels in columns)
        meant = name + self.domains[0] if len(name) == 1 and self.domains else name
        return _format_name(name), _CODE_NAMES[codes.get(meant, next(iter(codes.values())))]


def _build_key(source: str, message: bytes) -> _Key:
    return source, message[HEADER_BYTES : HEADER_BYTES + 1 + message[HEADER_BYTES]].lower()


def _format_name(name: Labels) -> str:
    """Return a name as printable ASCII, with the escapes of RFC 4343 section 2.1."""
    labels = (_ESCAPED.sub(lambda match: b"\\%03d" % match[0][0], label) for label in name)
    return b".".join(labels).decode()[:MAX_NAME_CHARACTERS]
