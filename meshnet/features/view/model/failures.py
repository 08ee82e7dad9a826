"""Merges the failed connections and look-ups that hosts report, and attributes them.

Both hosts of a connection may report it. A denial also looks like a refusal or a timeout on the
wire, so only the most specific outcome is kept.
"""

from __future__ import annotations

import heapq
import re
from collections import defaultdict
from collections.abc import Iterator
from functools import cached_property
from ipaddress import ip_address
from operator import itemgetter
from typing import NamedTuple

from meshnet.features.view.facts import (
    HOST,
    EndpointFact,
    HostFact,
    PeerFact,
    ServiceFact,
    TranslationFact,
)
from meshnet.features.view.failure_log import (
    DENIED,
    LOOKUP,
    NO_BACKEND,
    REFUSED,
    UNANSWERED,
    Failure,
)
from meshnet.features.view.flow_meter import OUTSIDE
from meshnet.features.view.model.cluster_state import INVENTORY
from meshnet.features.view.model.entities import (
    Item,
    Items,
    MeshState,
    build_endpoint_item,
    compute_id,
    filter_facts,
)
from meshnet.features.view.model.history import FlowHistory
from meshnet.features.view.model.services import Services, has_ready_backend
from meshnet.features.view.model.traffic import find_translations
from meshnet.features.view.series import STEP_S, Series, compute_step

MAX_FAILURES = 500
# Bounds the time to build the graph. The margin is for the symptoms of other failures.
_MAX_COUNTED = 2 * MAX_FAILURES
ACTIVE_S = 15.0
"""A failure counts as ongoing for this long after its last occurrence."""
# A host reports an attempt only once it knows that it has failed.
_REPORT_DELAY_S = 2.0
_AILING = ("starting", "unhealthy")
# The labels that precede a service's name in its SRV names and in the names of its replicas.
_DERIVED_PREFIX = re.compile(r"^(_[^.]+\._(tcp|udp)\.)?((all\.)?tasks\.)?")


class _Report(NamedTuple):
    """A host's count of one failure within the window, and the last time on the local clock."""

    attempts: float
    last: float
    peer: str


class Failures:
    """The failures of the ``history``'s window, at most `MAX_FAILURES` of the latest."""

    def __init__(self, state: MeshState, services: Services, history: FlowHistory) -> None:
        self._state = state
        self._services = services
        self.items: Items = {}
        self.stopped: Items = {}
        """The removed containers that the failures refer to."""
        self.omitted = 0
        reports = self._drop_symptoms(self._merge_reports(max(history.window_s, ACTIVE_S)))
        latest = heapq.nlargest(MAX_FAILURES, reports.items(), key=lambda each: each[1].last)
        self.omitted += len(reports) - len(latest)
        working = {
            (flow.client, server, flow.protocol, port)
            for flow in (history.activities if latest else ())
            for server, port in ((flow.server, flow.port), (flow.service, flow.service_port))
        }
        for failure, report in reversed(latest):
            item = self._build_item(failure, report)
            ends = item["from"], item["to"], failure.protocol, item["port"]
            # A client that is refused by IPv6 falls back to IPv4 (RFC 8305).
            if failure.outcome == REFUSED and ":" in failure.server and ends in working:
                continue
            # The IPv4 and IPv6 addresses of a container give the same item.
            item["count"] += self.items.get(item["id"], {}).get("count", 0)
            self.items[item["id"]] = item

    def _merge_reports(self, window_s: float) -> dict[Failure, _Report]:
        time, replicas = self._state.time, self._state.cluster.replicas
        rows = [
            (updated_at, peer, failure)
            for peer in replicas.keys() & self._state.hosts.keys()
            for failure, series in replicas[peer].failures.rows.items()
            if (updated_at := series.updated_at + replicas[peer].clock_offset_s) > time - window_s
        ]
        merged: dict[Failure, _Report] = {}
        rows.sort(key=itemgetter(0), reverse=True)
        for number, (_, peer, failure) in enumerate(rows):
            if len(merged) >= _MAX_COUNTED:
                self.omitted = len(rows) - number
                break
            offset_s, series = replicas[peer].clock_offset_s, replicas[peer].failures.rows[failure]
            if self._misses_fallback(failure, peer):
                continue
            if counted := _count(series, time - offset_s - window_s, time - offset_s):
                report = _Report(counted[0], counted[1] + offset_s, peer)
                known = merged.get(failure, report)
                merged[failure] = max(known, report)._replace(last=max(known.last, report.last))
        return merged

    def _misses_fallback(self, failure: Failure, peer: str) -> bool:
        """Return True for an IPv6 refusal that the client's host judges instead of ``peer``.

        Only that host sees the client's IPv4 connection if a VIP sends it to another backend.
        """
        if ":" not in failure.server or self._find_translation(failure) is None:
            return False
        client = self._state.find_container(failure.client)
        if client is None or client["host"] == peer:
            return False
        host = self._state.facts.get(client["host"], {}).get(HOST)
        return isinstance(host, HostFact) and host.measures_since is not None

    def _find_translation(self, failure: Failure) -> TranslationFact | None:
        """Return the VIP and port through which a client has reached a backend that refused it."""
        if failure.outcome != REFUSED:
            return None
        return self._translations.get(failure.flow)

    @cached_property
    def _translations(self) -> dict[str, TranslationFact]:
        return find_translations(self._state, self._services.by_vip)

    def _drop_symptoms(self, reports: dict[Failure, _Report]) -> dict[Failure, _Report]:
        """Drop each failure for which a more specific one between the same ends is as recent.

        Once the neighbour entry has expired, unanswered SYNs continue as unanswered ARP requests.
        These requests first extend the unanswered connections, and later replace them.
        """
        causes: dict[tuple[str, str, int], list[Failure]] = defaultdict(list)
        for failure in reports:
            ends = list(self._list_ends(failure)) if failure.outcome == DENIED else []
            # Without br_netfilter, the client's host samples the SYN before its translation.
            if translation := self._find_translation(failure):
                ends.append((failure.client, translation.vip, translation.port))
            if failure.port:  # An unanswered ARP request has no port.
                ends.append((failure.client, failure.server, 0))
            for end in ends:
                causes[end].append(failure)
        kept = dict(reports)
        for failure, report in reports.items():
            related = causes.get((failure.client, failure.server, failure.port))
            if failure.outcome not in (REFUSED, UNANSWERED) or not related:
                continue
            unanswered = [each for each in related if each.outcome == UNANSWERED and each in kept]
            cause_at = max(reports[each].last for each in related)
            # A cause that has ended explains only a symptom that was reported late.
            has_ended = not unanswered and cause_at <= self._state.time - ACTIVE_S
            if report.last <= cause_at + (STEP_S if has_ended else ACTIVE_S):
                kept.pop(failure, None)
                for each in unanswered:
                    kept[each] = kept[each]._replace(last=max(kept[each].last, report.last))
            else:
                for each in unanswered:
                    del kept[each]
        return kept

    def _list_ends(self, failure: Failure) -> Iterator[tuple[str, str, int]]:
        """Yield a failure's client, server and port, also as they may have been before NAT."""
        clients = [failure.client, *([] if self._state.is_known(failure.client) else [OUTSIDE])]
        servers = [failure.server, *([] if self._state.is_known(failure.server) else [OUTSIDE])]
        yield from ((client, server, failure.port) for client in clients for server in servers)
        for service in self._services_by_backend.get(failure.server, ()):
            for port in service["ports"]:
                if port["target"] in (0, failure.port):
                    yield from ((failure.client, a, port["port"]) for a in service["addresses"])

    @cached_property
    def _services_by_backend(self) -> dict[str, list[Item]]:
        found = defaultdict(list)
        for service in self._services.items.values():
            for backend in service["backends"]:
                # A dual-stack pod is listed by only one of its addresses.
                endpoint = self._state.endpoints.get(backend["thing"])
                for address in {backend["address"], *(endpoint["addresses"] if endpoint else ())}:
                    found[address].append(service)
        return found

    def _build_item(self, failure: Failure, report: _Report) -> Item:
        state, outcome = self._state, failure.outcome
        client = self._find_holder(failure.client, report)
        client = client or state.ensure_address(failure.client, report.peer)
        backend: Item = {}
        if translation := self._find_translation(failure):
            server = self._services.by_vip.get(translation.vip)
            if server is not None and not has_ready_backend(server):
                outcome = NO_BACKEND  # The last backend refuses until the balancer has removed it.
            else:
                holder = self._find_holder(failure.server, report)
                holder = holder or state.ensure_address(failure.server, report.peer)
                backend = {"backend": holder["id"], "backend_port": failure.port}
            failure = failure._replace(server=translation.vip, port=translation.port)
        elif outcome == LOOKUP:
            server = self._find_srv_target(failure.server, report)
            server = server or self._find_named(failure.server, client, report.last)
        elif server := self._services.by_vip.get(failure.server):
            outcome = _classify_vip_failure(failure, server)
        else:
            server = self._find_holder(failure.server, report)
        name = state.find_outside_name(failure.server, report.peer, failure.client)
        if server is None and name:
            failure = failure._replace(server=name)
        to = server["id"] if server else ""
        is_unavailability = outcome != DENIED and (outcome != REFUSED or to in self._services.items)
        is_repaired = is_unavailability and not backend and self._has_returned(to, report.last)
        target = failure.server if outcome == LOOKUP else to or failure.server
        fields = outcome, client["id"], target, failure.protocol, str(failure.port), failure.detail
        return backend | {
            "id": compute_id("failure", *fields, *map(str, backend.values())),
            "outcome": outcome,
            "from": client["id"],
            "to": to,
            "target": failure.server,
            "proto": failure.protocol,
            "port": failure.port,
            "detail": failure.detail,
            "count": max(1, round(report.attempts)),
            "last": round(report.last),
            "active": report.last > state.time - ACTIVE_S and not is_repaired,
        }

    def _has_returned(self, id_: str, last: float) -> bool:
        """Return True if a service or container is available, and has changed since ``last``."""
        if (endpoint := self._state.endpoints.get(id_)) is not None:
            ids = [id_, endpoint["host"]]
            is_available = self._state.is_up(endpoint["host"]) and endpoint["health"] not in _AILING
        else:
            ids, service = [id_], self._services.items.get(id_)
            is_available = service is not None and has_ready_backend(service)
        changed_at = max(self._changed_at.get(each, 0.0) for each in ids)
        return is_available and changed_at > last - _REPORT_DELAY_S

    @cached_property
    def _changed_at(self) -> dict[str, float]:
        """The time of the last change of each host, container and service, by its id."""
        state, found = self._state, {}
        inventory = state.cluster.replicas[INVENTORY]
        for at, key, _ in inventory.facts.change_log.changes:
            fact, time = state.inventory.get(key), at + inventory.clock_offset_s
            if time > state.time:
                break
            if isinstance(fact, EndpointFact):
                found[compute_id(fact.peer, fact.id)] = time
            elif isinstance(fact, ServiceFact):
                found[compute_id("service", fact.key)] = time
            elif isinstance(fact, PeerFact):
                found[fact.peer] = time
        return found

    def _find_holder(self, address: str, report: _Report) -> Item | None:
        """Return the container or host that had an address when the failure last occurred."""
        if not self._state.is_known(address):
            return None
        holders = self._state.get_holders(address, report.peer)
        holder = next(each for each in holders if report.last < each.until).endpoint
        is_current = holder["id"] in self._state.endpoints or holder["id"] in self._state.unlisted
        return holder if is_current else self._add_stopped(holder)

    def _add_stopped(self, endpoint: Item) -> Item | None:
        """Return the item for a removed container, or its successor if it has started again."""
        if endpoint["host"] not in self._state.hosts:
            return None
        if successor := self._containers_by_place.get((endpoint["host"], endpoint["name"])):
            return successor
        service = self._services.qualify(endpoint["service"], endpoint["project"])
        stopped = endpoint | {"state": "stopped", "health": "", "service": service}
        return self.stopped.setdefault(endpoint["id"], stopped)

    @cached_property
    def _containers_by_place(self) -> dict[tuple[str, str], Item]:
        return {(each["host"], each["name"]): each for each in self._state.endpoints.values()}

    def _find_srv_target(self, name: str, report: _Report) -> Item | None:
        """Return the backend that a name such as ``10-32-0-7.tasks.web`` denotes."""
        label, separator, _ = name.partition(".tasks.")
        try:
            address = ip_address(label.replace("-", "." if label.count("-") == 3 else ":"))
        except ValueError:
            return None
        return self._find_holder(str(address), report) if separator else None

    def _find_named(self, name: str, client: Item, last: float) -> Item | None:
        """Return the service or container that a name which did not resolve used to denote."""
        domain = f".{self._state.network.dns_domain}"
        label, *scope = _DERIVED_PREFIX.sub("", name.removesuffix(domain)).split(".")
        if scope and not name.endswith(domain):
            return None
        projects = scope[:1] or [client["project"], ""]
        for service in self._services.items.values():
            if service["name"] == label and service["scope"] in projects:
                is_cause = not has_ready_backend(service) or self._has_returned(service["id"], last)
                return service if is_cause else None
        named = self._containers_by_name.get(label, ())
        items = [build_endpoint_item(fact) for fact in named if fact.project in projects]
        if not items and not scope:  # A name that the client's project lacks resolves mesh-wide.
            items = [build_endpoint_item(fact) for fact in named]
        present = [item for item in items if item["id"] in self._state.endpoints]
        for item in present:
            is_omitted = item["health"] in _AILING or not self._state.is_up(item["host"])
            if is_omitted or self._has_returned(item["id"], last):
                return self._state.endpoints[item["id"]]
        return self._add_stopped(items[0]) if items and not present else None

    @cached_property
    def _containers_by_name(self) -> dict[str, list[EndpointFact]]:
        """The current containers, and then the removed ones, latest first."""
        found = defaultdict(list)
        current = filter_facts(EndpointFact, self._state.inventory.values())
        for fact in (*current, *(fact for _, fact in reversed(self._state.past_endpoints))):
            for name in filter(None, {*fact.names, fact.hostname}):
                found[name.lower()].append(fact)
        return found


def _classify_vip_failure(failure: Failure, service: Item) -> str:
    """Return the outcome for a VIP, which rejects unknown ports as it does without a backend."""
    if failure.outcome == DENIED:
        return DENIED
    ports = {(port["proto"], port["port"]) for port in service["ports"]}
    if failure.port and ports and (failure.protocol, failure.port) not in ports:
        return REFUSED if failure.outcome == NO_BACKEND else failure.outcome
    return failure.outcome if has_ready_backend(service) else NO_BACKEND


def _count(series: Series, since: float, until: float) -> tuple[float, float] | None:
    """Return the attempts within an interval and the time of the last, or None without any."""
    if series.updated_at <= since:
        return None
    counts = series.get_range(compute_step(since) + 1, compute_step(until) + 1)
    last = max((step for step, (count,) in counts.items() if count), default=None)
    if last is None:
        return None
    return sum(count for (count,) in counts.values()), min(last * STEP_S, series.updated_at, until)
