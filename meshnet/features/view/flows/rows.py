"""Lists and filters the flows and failures of a live view graph."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from functools import cache, cached_property
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from itertools import chain
from typing import NamedTuple

from meshnet.containers.labels import POD_NAME
from meshnet.containers.selectors import (
    ALL_CONTAINERS,
    LABEL_PREFIX,
    parse_selector,
    parse_workload,
)
from meshnet.features.ipam import to_attachment_id
from meshnet.features.view.facts import EndpointFact
from meshnet.features.view.model.entities import Item, compute_id, filter_facts
from meshnet.features.view.model.history import FlowHistory
from meshnet.features.view.model.snapshot import Graph
from meshnet.features.view.model.traffic import round_rate

OK = "ok"
"""The outcome of a flow that carries traffic."""
_SCOPES = ("name", "host", "service", "image", "project", "namespace", "workload")


class End(NamedTuple):
    """A client or server. ``terms`` are the lower-case texts by which a filter selects it."""

    name: str
    host: str = ""
    service: str = ""
    addresses: tuple[str, ...] = ()
    terms: frozenset[str] = frozenset()

    def matches(self, text: str) -> bool:
        """Return True if ``WORKLOAD[@HOST]`` selects this end."""
        name, host = parse_workload(text)
        return self._has_term(text) or (host in ("", self.host.lower()) and self._has_term(name))

    def _has_term(self, text: str) -> bool:
        """Return True for one of its names, all of a list of ``KEY=VALUE``, or a CIDR block."""
        if isinstance(parsed := _parse_terms(text), set):
            return text.lower() in self.terms or parsed <= self.terms
        return any(ip_address(each) in parsed for each in self.addresses)

    def report(self) -> Item:
        return {name: getattr(self, name) for name in self._fields if name != "terms"}


class Row(NamedTuple):
    """A flow, with its mean ``rate`` in bit/s, or a failure, with its number of ``attempts``."""

    outcome: str
    source: End
    destination: End
    via: End | None
    """The service to whose VIP the client connects."""
    protocol: str
    port: int
    last_seen: int
    detail: str = ""
    rate: int = 0
    attempts: int = 0

    @property
    def key(self) -> object:
        return self.outcome, self.source, self.destination, self.protocol, self.port, self.detail

    def report(self) -> Item:
        ends = {"source": self.source.report(), "destination": self.destination.report()}
        return self._asdict() | ends | {"via": self.via and self.via.report()}


class Filter(NamedTuple):
    """Selects rows. An empty field admits all, and ``ends`` must each match one of the two."""

    source: str = ""
    destination: str = ""
    ends: tuple[str, ...] = ()
    protocol: str = ""
    ports: range | None = None
    is_failed_only: bool = False

    def admits(self, row: Row) -> bool:
        servers = [row.destination, *filter(None, [row.via])]
        return (
            not (self.is_failed_only and row.outcome == OK)
            and self.protocol in ("", row.protocol)
            and (self.ports is None or row.port in self.ports)
            and (not self.source or row.source.matches(self.source))
            and (not self.destination or any(end.matches(self.destination) for end in servers))
            and all(any(end.matches(text) for end in (row.source, *servers)) for text in self.ends)
        )


class FlowTable:
    """The rows of one graph, failures first."""

    def __init__(self, graph: Graph, history: FlowHistory) -> None:
        self._graph = graph
        self._endpoints = graph.state.unlisted | graph.endpoints
        # Most endpoints of a large mesh are in no row.
        self._describe = cache(self._build_end)
        failures = sorted(self._list_failures(graph), key=lambda row: -row.attempts)
        self.rows = failures + sorted(self._list_flows(graph, history), key=lambda row: -row.rate)

    def is_known(self, text: str) -> bool:
        """Return True if a filter's text selects anything in the mesh, or any row's target."""
        targets = (row.destination for row in self.rows)
        ends = map(self._describe, chain(self._graph.services, self._endpoints))
        return any(end.matches(text) for end in chain(targets, ends))

    def _find_end(self, id_: str) -> End | None:
        is_listed = id_ in self._endpoints or id_ in self._graph.services
        return self._describe(id_) if is_listed else None

    def _build_end(self, id_: str) -> End:
        domain = self._graph.state.network.dns_domain
        if id_ in self._graph.services:
            return _describe_service(self._graph.services[id_], domain)
        endpoint = self._endpoints[id_]
        host = self._graph.hosts[endpoint["host"]]["name"]
        return _describe_endpoint(endpoint, host, domain, *self._aliases.get(id_, ()))

    @cached_property
    def _aliases(self) -> dict[str, tuple[str, ...]]:
        """All names of each container, and its target of `meshnet attach`."""
        return {
            compute_id(each.peer, each.id): (*each.names, to_attachment_id(each.id))
            for each in filter_facts(EndpointFact, self._graph.state.inventory.values())
        }

    def _list_flows(self, graph: Graph, history: FlowHistory) -> Iterator[Row]:
        for flow in graph.flows:
            mean, last = history.activities[flow]
            client, server = self._describe(flow.client), self._describe(flow.server)
            ends = client, server, self._find_end(flow.service)
            port = flow.service_port or flow.port
            yield Row(OK, *ends, flow.protocol, port, round(last), rate=max(1, round_rate(mean)))

    def _list_failures(self, graph: Graph) -> Iterator[Row]:
        for each in graph.failures.values():
            target = each["target"]
            server = self._find_end(each["to"]) or End("", addresses=_keep_addresses([target]))
            if not server.name or each["proto"] == "dns":
                server = server._replace(
                    name=target, host="", terms=server.terms | {target.lower()}
                )
            via = None
            if "backend" in each:
                server, via = self._describe(each["backend"]), server
            fields = each["proto"], each["port"], each["last"], each["detail"]
            client = self._describe(each["from"])
            yield Row(each["outcome"], client, server, via, *fields, attempts=each["count"])


@cache
def _parse_terms(text: str) -> set[str] | IPv4Network | IPv6Network:
    """Return the CIDR block of a filter's text, or else the terms that an end must all have."""
    with contextlib.suppress(ValueError):
        return ip_network(text, strict=False)
    terms = {term.strip() for term in text.lower().split(",")}
    with contextlib.suppress(ValueError):
        parsed = {f"{k.removeprefix(LABEL_PREFIX)}={v}" for k, v in parse_selector(text.lower())}
        return parsed | (terms & {ALL_CONTAINERS})
    return terms


def _describe_endpoint(endpoint: Item, host: str, domain: str, *aliases: str) -> End:
    name, service = endpoint["name"], endpoint["service"]
    attributes = {key: endpoint[key] for key in _SCOPES} | {"host": host}
    terms = [f"{key}={value}" for key, value in (endpoint["labels"] | attributes).items() if value]
    terms += (
        name,
        f"kind={endpoint['kind']}",
        host,
        service,
        *_qualify(service, endpoint["project"], domain),
        *(
            form
            for each in (name, *aliases)
            for form in _qualify(each, endpoint["project"], domain)
        ),
    )
    if pod := endpoint["labels"].get(POD_NAME):
        terms.append(f"{endpoint['namespace']}/{pod}")
    addresses = _keep_addresses(endpoint["addresses"])
    return End(name, host, service, addresses, frozenset(term.lower() for term in terms))


def _describe_service(service: Item, domain: str) -> End:
    name, group, scope = service["name"], service["group"], service["scope"]
    scope_kind = "namespace" if service["kubernetes"] else "project"
    terms = group, f"service={group}", f"{scope_kind}={scope}", *_qualify(name, scope, domain)
    addresses = _keep_addresses(service["addresses"])
    return End(group, "", group, addresses, frozenset(term.lower() for term in terms))


def _qualify(name: str, scope: str, domain: str) -> tuple[str, ...]:
    """Return a service's name without and with its scope and the DNS domain."""
    name = name.removesuffix(f".{scope}")
    return name, f"{name}.{scope}", f"{name}.{domain}", f"{name}.{scope}.{domain}"


def _keep_addresses(texts: list[str]) -> tuple[str, ...]:
    addresses = []
    for text in texts:
        with contextlib.suppress(ValueError):
            addresses.append(str(ip_address(text)))
    return tuple(addresses)
