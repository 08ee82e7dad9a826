"""Derives troubles of the application from its failures and from its containers' state.

No node can report these, because each needs the records of several hosts. A finding covers all
replicas of a service. Its text is a template, as in `troubles`.

The headline and the graph share one rule for levels. ``bad``: connections fail, or would fail.
``warn``: the application is degraded, but serves. ``note``: the problem is over, or harmless.
"""

from __future__ import annotations

import enum
import shlex
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from difflib import get_close_matches
from functools import cached_property
from ipaddress import ip_address
from typing import NamedTuple

from msgspec import convert, field

from meshnet.features.view import Listener
from meshnet.features.view.facts import ContainerFact
from meshnet.features.view.failure_log import DENIED, LOOKUP, NO_BACKEND, REFUSED
from meshnet.features.view.flow_meter import OUTSIDE
from meshnet.features.view.model.causes import find_emptied_hosts
from meshnet.features.view.model.entities import (
    Item,
    Items,
    MeshState,
    compute_id,
    get_endpoint_name,
    get_service_name,
)
from meshnet.features.view.model.services import has_ready_backend
from meshnet.features.view.model.troubles import RANKS, compute_outage_id, escape_braces
from meshnet.features.view.usage_log import Usage
from meshnet.troubles import join_names
from meshnet.values import Value

# A container that stays well below its limit is still throttled in a few periods.
_MIN_THROTTLED_FRACTION = 0.25
_MIN_MEMORY_FRACTION = 0.95
_CRASH_LOOP_RESTARTS = 3
_MAX_FINDINGS_PER_KIND = 8
_MAX_FINDINGS_PER_ROOT = 16
_MAX_NAMED_CLIENTS = 3
_MAX_SUGGESTION_CANDIDATES = 500
# The page replaces a placeholder with the name of the item at that index of `Finding.about`.
# The subject of a failure's finding is the failure itself.
_SUBJECT, _CLIENT, _SERVER, _BACKEND = "{0}", "{1}", "{2}", "{3}"


class Condition(enum.StrEnum):
    """A state of a container that is reported as a finding."""

    UNHEALTHY = "unhealthy"
    RESTARTED = "restarted"
    CPU_LIMIT = "cpu-limit"
    MEMORY_LIMIT = "memory-limit"


class Finding(Value):
    """A trouble of the application. ``about`` has the ids of the items that ``text`` names."""

    id: str
    level: str
    about: tuple[str, ...]
    text: str
    remedy: str
    marker: str = ""
    """The label on the timeline."""
    ended_at: int | None = None
    command: str = ""
    """A command that shows details, and runs on any host."""
    condition: Condition | None = None

    def build_item(self, now: float) -> Item:
        """Return the finding as a trouble in the page's data."""
        item: Item = {
            "id": self.id,
            "level": self.level,
            # A finding ranks below the nodes' troubles of its level, which are often its cause.
            "rank": RANKS[self.level] + 1,
            "about": list(self.about),
            "since": round(now),
            "text": self.text,
            "todo": self.remedy,
            "mark": self.marker,
        }
        if self.ended_at is not None:
            item["ended"] = self.ended_at
        if self.command:
            item |= {"command": self.command, "on": "any host"}
        if self.condition is not None:
            item["condition"] = self.condition.value
        return item


class _Explanation(NamedTuple):
    """A cause, which is a clause of a finding's text, and its remedy."""

    cause: str
    remedy: str = ""


class _Failure(Value, kw_only=True):
    """A rated failure of the graph. ``client``, ``server`` and ``backend`` are ids, or empty."""

    id: str
    level: str
    outcome: str
    detail: str
    client: str = field(name="from")
    server: str = field(name="to")
    target: str
    """The address or name that the client used."""
    protocol: str = field(name="proto")
    port: int
    attempts: int = field(name="count")
    last_at: int = field(name="last")
    is_active: bool = field(name="active")
    backend: str = ""
    backend_port: int = 0


class Findings:
    """Builds the findings for a graph's ``endpoints`` and ``services``."""

    def __init__(self, state: MeshState, endpoints: Items, services: Items) -> None:
        self._state = state
        self._endpoints = endpoints
        self._services = services
        self._emptied = find_emptied_hosts(endpoints)

    def rate_failure(self, failure: Item) -> str:
        """Return a failure's level."""
        # Cloud SDKs and block lists query external names that are not meant to exist.
        is_absent = failure["outcome"] == LOOKUP and failure["detail"] in ("NXDOMAIN", "NODATA")
        if not failure["active"] or (is_absent and not self._is_mesh_name(failure["target"])):
            return "note"
        # Anyone on the Internet may cause a failure from outside.
        return "warn" if self._endpoints[failure["from"]]["name"] == OUTSIDE else "bad"

    def describe_failures(
        self, failures: Items, find_root: Callable[[Item], str]
    ) -> Iterator[Finding]:
        """Yield one finding for each root cause, client service, target, port and outcome.

        Each root has its own limit, so that the symptoms of one cause displace no other cause.
        """
        groups: dict[tuple[str, str], list[_Failure]] = defaultdict(list)
        parsed = (convert(each, _Failure) for each in failures.values())
        for failure in sorted(parsed, key=lambda each: (not each.is_active, each.id)):
            client, server = self._endpoints[failure.client], self._endpoints.get(failure.server)
            target = server["service"] if server else failure.server or failure.target
            kind = failure.outcome, failure.protocol, str(failure.port), failure.detail
            id_ = compute_id(client["service"], target, *kind)
            groups[find_root(failures[failure.id]), id_].append(failure)
        counts: Counter[str] = Counter()
        excess = defaultdict(list)
        taken = set()
        # A port scan has many groups with one attempt each.
        for (root, id_), group in sorted(groups.items(), key=lambda each: _rank_group(each[1])):
            if root not in counts and len(counts) == _MAX_FINDINGS_PER_KIND:
                excess["more-failures"].append(group)
            elif counts[root] == _MAX_FINDINGS_PER_ROOT:
                excess[compute_id("more-failures", root)].append(group)
            else:
                # The preferred ids omit the root, which may become known only later.
                ids = [id_, compute_id(root, id_)]
                if group[0].outcome == NO_BACKEND and group[0].is_active:
                    ids.insert(0, compute_outage_id(group[0].server))
                finding = self._describe_failure(next(i for i in ids if i not in taken), group)
                taken.add(finding.id)
                counts[root] += 1
                yield finding
        yield from (self._summarise_failures(*each) for each in excess.items())

    def _summarise_failures(self, id_: str, groups: list[list[_Failure]]) -> Finding:
        """Return the finding of the first group, extended to stand for all the groups."""
        finding = self._describe_failure(id_, groups[0])
        if not (others := [each[0] for each in groups[1:]]):
            return finding
        clients = dict.fromkeys(self._endpoints[each.client]["service"] for each in others)
        names = escape_braces(join_names(list(clients), _MAX_NAMED_CLIENTS))
        noun = "failure affects" if len(others) == 1 else "failures affect"
        return finding.replaced(
            text=f"{finding.text} {len(others)} more {noun} {names}.",
            remedy=f"{finding.remedy} List all failures:".lstrip(),
            command="meshnet flows --failed",
        )

    def _describe_failure(self, id_: str, group: list[_Failure]) -> Finding:
        failure, client = group[0], self._endpoints[group[0].client]
        current = [each for each in group if each.is_active == failure.is_active]
        clients = {each.client for each in current}
        backends = list(dict.fromkeys(each.backend for each in current if each.backend))
        subject = _CLIENT + _mention_others(len(clients) - 1)
        if failure.outcome == LOOKUP:
            action = f"resolve {escape_braces(failure.target)}"
            cause, remedy = self._explain_lookup(failure)
        else:
            target = _SERVER if failure.server else escape_braces(failure.target)
            port = escape_braces(_format_port(failure.protocol, failure.port))
            action = f"connect to {target} on {port}" if failure.port else f"connect to {target}"
            cause, remedy = self._explain_connection(failure, len(backends))
        about = failure.id, failure.client, failure.server, *backends[:1]
        is_internal = OUTSIDE not in (client["name"], failure.target)
        return Finding(
            id_,
            failure.level,
            (*about, *(each.id for each in group[1:])),
            f"{subject} {'cannot' if failure.is_active else 'could not'} {action}: {cause}.",
            remedy,
            marker=f"{client['service']}: {failure.outcome}",
            ended_at=None if failure.is_active else max(each.last_at for each in group),
            command=_format_diagnose_command(client, failure) if is_internal else "",
        )

    def _explain_lookup(self, failure: _Failure) -> _Explanation:
        if explanation := self._explain_absence(failure.server):
            return explanation
        if self._endpoints.get(failure.server, {}).get("health") in ("starting", "unhealthy"):
            return _Explanation(f"{_SERVER} is not healthy", "Find out why its health check fails.")
        if failure.server:
            return _Explanation(f"{_SERVER} was unavailable")
        if failure.detail != "NXDOMAIN":
            cause = f"the look-up failed with {escape_braces(failure.detail)}"
            return _Explanation(cause, "Check the upstream DNS servers of its host.")
        label, dot, rest = failure.target.partition(".")
        names = sorted({each["service"].partition(".")[0] for each in self._endpoints.values()})
        similar = get_close_matches(label, names[:_MAX_SUGGESTION_CANDIDATES], 1, cutoff=0.5)
        remedy = "Correct the name, or start the container that has it."
        if self._is_mesh_name(failure.target) and similar and similar != [label]:
            remedy = f"Check the spelling: the nearest name is {similar[0]}{dot}{rest}."
        return _Explanation("the name does not exist", remedy)

    def _is_mesh_name(self, name: str) -> bool:
        """Return True for a short name, or one that begins or ends as the mesh's names do."""
        label, dot, rest = name.partition(".")
        is_service = label in self._service_names
        return not dot or rest.endswith(self._state.network.dns_domain) or is_service

    @cached_property
    def _service_names(self) -> set[str]:
        return {each["service"] for each in self._endpoints.values()}

    def _explain_connection(self, failure: _Failure, backend_count: int) -> _Explanation:
        if failure.outcome == DENIED:
            policies = escape_braces(failure.detail)
            cause = f"denied by the policy {policies}" if policies else "denied by network policy"
            return _Explanation(cause, "If it needs this connection, allow it in that policy.")
        if explanation := self._explain_absence(failure.server):
            return explanation
        if failure.outcome == NO_BACKEND:
            return _Explanation("the service had no ready backend")
        containers, protocol = self._state.containers, failure.protocol
        if failure.backend:
            backend = containers.get(failure.backend)
            cause, remedy = _explain_refusal(backend, protocol, failure.backend_port)
            subject = f"the backend {_BACKEND}{_mention_others(backend_count - 1)}"
            port = escape_braces(_format_port(protocol, failure.backend_port))
            return _Explanation(f"{subject} refused {port}{cause}", remedy)
        service = self._services.get(failure.server)
        ports = [_format_port(p["proto"], p["port"]) for p in service["ports"]] if service else []
        if failure.port and ports and _format_port(protocol, failure.port) not in ports:
            cause = f"the service has only {escape_braces(join_names(ports))}"
            return _Explanation(cause, "Correct the port in the client or in the service.")
        if failure.outcome == REFUSED:
            cause, remedy = _explain_refusal(containers.get(failure.server), protocol, failure.port)
            return _Explanation(f"refused{cause}", remedy)
        return self._explain_timeout(failure)

    def _explain_timeout(self, failure: _Failure) -> _Explanation:
        server = self._state.endpoints.get(failure.server)
        if server and failure.is_active and failure.target not in server["addresses"]:
            cause = f"{escape_braces(failure.target)} is a stale address of that container"
            return _Explanation(cause, "Reload the client, so that it resolves the name again.")
        if server and server["health"] == "unhealthy":
            return _Explanation(f"{_SERVER} is unhealthy", "Find out why its health check fails.")
        remedy = "Check the address, and the firewalls and the path between the two."
        return _Explanation("no answer", remedy)

    def _explain_absence(self, id_: str) -> _Explanation | None:
        if id_ in self._services:
            service = self._services[id_]
            if has_ready_backend(service):
                return None
            cause, remedy = self._explain_outage(service)
            return _Explanation(f"the service has no ready backend{cause}", remedy)
        if (server := self._endpoints.get(id_)) is None:
            return None
        host = self._state.hosts[server["host"]]["name"]
        if server["state"] == "stopped" and server["host"] in self._emptied:
            cause = f"all containers on {escape_braces(host)} have stopped"
            return _Explanation(cause, f"Check the container runtime on {host}, and start them.")
        if server["state"] == "stopped":
            remedy = f"Start it again on {host}, and see its log for the cause."
            return _Explanation(f"{_SERVER} has stopped", remedy)
        if not self._state.is_up(server["host"]):
            remedy = f"Restore {host}, or move the container."
            return _Explanation(f"{escape_braces(host)} is unreachable", remedy)
        return None

    def _explain_outage(self, service: Item) -> _Explanation:
        """Return a clause that may follow "has no ready backend", and the remedy."""
        if service["backends"] or not service["kubernetes"]:
            return _Explanation("", "Start a backend, or repair its health check.")
        # A starting pod has its address before the EndpointSlice lists it.
        pods = (each for each in self._state.endpoints.values() if each["health"] != "starting")
        hosts = {each["host"] for each in pods if each["service"] == service["group"]}
        if hosts and not any(map(self._state.is_up, hosts)):
            cause = ", because its pods' hosts are unreachable"
            return _Explanation(cause, "Restore them, or move the pods.")
        if hosts:
            cause = ", because its selector matches no pod"
            return _Explanation(cause, "Compare it with the pods' labels.")
        for _, fact in reversed(self._state.past_endpoints):
            if get_service_name(fact) == service["group"]:
                cause = f", because {escape_braces(get_endpoint_name(fact))} has stopped"
                return _Explanation(cause, "Check the replicas and the events of its workload.")
        return _Explanation("", "Start a pod that its selector matches.")

    def describe_services(self) -> Iterator[Finding]:
        """Yield a finding for each service without a ready backend, up to a limit."""
        unavailable = list(filter(rate_service, self._services.values()))
        unavailable.sort(key=lambda each: not each["backends"])
        for count, service in enumerate(unavailable[:_MAX_FINDINGS_PER_KIND], 1):
            others = len(unavailable) - count if count == _MAX_FINDINGS_PER_KIND else 0
            subject = f"The service {_SUBJECT}{_mention_others(others)}"
            cause, remedy = self._explain_outage(service)
            text = f"{subject} {'have' if others else 'has'} no ready backend"
            text += "." if others else f"{cause}."
            id_, level = compute_outage_id(service["id"]), rate_service(service)
            yield Finding(id_, level, (service["id"],), text, remedy)

    def describe_containers(self, usage: Mapping[str, Usage], window_s: float) -> Iterator[Finding]:
        """Yield the findings of unhealthy, restarting, throttled and nearly full containers."""
        groups: dict[Condition, dict[str, list[Item]]] = defaultdict(lambda: defaultdict(list))
        restarted = self._find_restarted(self._state.time - window_s)
        for id_, endpoint in sorted(self._state.endpoints.items()):
            if not self._state.is_up(endpoint["host"]):
                continue
            _, memory, throttled = usage.get(id_, (0, 0, 0))
            limit = endpoint.get("memory_limit", 0)
            conditions = {
                Condition.UNHEALTHY: endpoint["health"] == "unhealthy",
                Condition.RESTARTED: id_ in restarted,
                Condition.CPU_LIMIT: throttled >= _MIN_THROTTLED_FRACTION,
                Condition.MEMORY_LIMIT: 0 < limit < (memory or 0) / _MIN_MEMORY_FRACTION,
            }
            for kind in filter(conditions.get, conditions):
                groups[kind][endpoint["service"]].append(endpoint)
        for kind, services in groups.items():
            affected = sorted(services.items(), key=lambda each: (-len(each[1]), each[0]))
            for service, endpoints in affected[:_MAX_FINDINGS_PER_KIND]:
                finding = self._describe_condition(kind, endpoints)
                yield finding.replaced(id=compute_id(kind, service), marker=f"{service}: {kind}")
            if rest := affected[_MAX_FINDINGS_PER_KIND:]:
                yield self._describe_condition(kind, [e for _, each in rest for e in each])

    def _describe_condition(self, kind: Condition, endpoints: list[Item]) -> Finding:
        first, level = endpoints[0], "warn"
        subject = _SUBJECT + _mention_others(len(endpoints) - 1)
        verb, owner = ("is", "its") if len(endpoints) == 1 else ("are", "their")
        if kind is Condition.UNHEALTHY:
            text, remedy = f"{subject} {verb} unhealthy.", "find out why the health check fails."
        elif kind is Condition.RESTARTED:
            count = max(each["restarts"] for each in endpoints)
            text = f"{subject} restarted ({count} {'time' if count == 1 else 'times'} so far)."
            remedy = "see the container's log for the cause."
            level = "warn" if count >= _CRASH_LOOP_RESTARTS else "note"
        elif kind is Condition.CPU_LIMIT:
            limit = f" of {first['cpu_limit']:g} cores" if first.get("cpu_limit") else ""
            text = f"{subject} {verb} throttled at {owner} CPU limit{limit}."
            remedy = "raise the limit or add replicas."
        else:
            limit = f"{first['memory_limit'] / 2**20:.0f} MiB"
            text = f"{subject} {verb} close to {owner} memory limit of {limit}."
            remedy = "raise the limit before the kernel kills a process."
        hosts = sorted({self._state.hosts[each["host"]]["name"] for each in endpoints})
        remedy = f"On {join_names(hosts)}, {remedy}"
        about = tuple(each["id"] for each in endpoints)
        return Finding(compute_id(kind), level, about, text, remedy, kind.value, condition=kind)

    def _find_restarted(self, since: float) -> set[str]:
        """Return the containers that have restarted, in place or with a new endpoint."""
        state = self._state
        ever = {id_: each for id_, each in state.endpoints.items() if each.get("restarts")}
        found = {id_ for id_, each in ever.items() if each["since"] > since}
        for peer in {each["host"] for each in ever.values()}:
            replica = state.cluster.replicas[peer]
            for at, _, previous in reversed(replica.facts.change_log.changes):
                if at + replica.clock_offset_s <= since:
                    break
                if at + replica.clock_offset_s <= state.time and isinstance(
                    previous, ContainerFact
                ):
                    id_ = compute_id(peer, previous.id)
                    if id_ in ever and previous.restarts < ever[id_]["restarts"]:
                        found.add(id_)
        return found


def rate_service(service: Item) -> str:
    """Return the level of a service with a VIP but without a ready backend, or else ""."""
    if has_ready_backend(service) or not service["addresses"]:
        return ""
    # A service that has no backends at all may have been scaled to zero on purpose.
    return "bad" if service["backends"] else "note"


def _rank_group(group: list[_Failure]) -> tuple[int, bool, int]:
    """Order failures by level, and then by the attempts' order of magnitude, which is stable."""
    magnitude = len(str(sum(each.attempts for each in group)))
    return RANKS[group[0].level], not group[0].is_active, -magnitude


def _mention_others(count: int) -> str:
    return f" and {count} more" if count else ""


def _format_port(protocol: str, port: int) -> str:
    return f"{protocol}/{port}"


def _explain_refusal(server: ContainerFact | None, protocol: str, port: int) -> _Explanation:
    """Return a clause that may follow "refused", and the remedy."""
    if server is None or server.listeners is None:
        return _Explanation("", "Check the port, and that the server listens on it.")
    listeners = [each for each in server.listeners if each.protocol == protocol]
    matching = [each for each in listeners if each.port == port]
    if matching and all(map(_is_loopback, matching)):
        cause = f", because it listens on {escape_braces(matching[0].address)} only"
        return _Explanation(cause, "Make the server listen on 0.0.0.0.")
    if matching:
        return _Explanation("", "Check the server's address family, and its own firewall.")
    if ports := sorted({each.port for each in listeners if not _is_loopback(each)}):
        cause = f", because it listens on {join_names([*map(str, ports)])} instead"
        return _Explanation(cause, "Correct the port in the client or in the server.")
    return _Explanation(", because nothing listens there", "Start the server, and see its log.")


def _is_loopback(listener: Listener) -> bool:
    try:
        address = ip_address(listener.address)
    except ValueError:
        return False
    return (getattr(address, "ipv4_mapped", None) or address).is_loopback


def _format_diagnose_command(client: Item, failure: _Failure) -> str:
    """Name the client by its address, as replicas on different hosts may have the same name."""
    target = failure.target
    if failure.port:
        suffix = "" if failure.protocol == "tcp" else f"/{failure.protocol}"
        target = f"{f'[{target}]' if ':' in target else target}:{failure.port}{suffix}"
    ends = [next(iter(client["addresses"]), client["name"]), target]
    separator = ["--"] if any(each.startswith("-") for each in ends) else []
    return shlex.join(["meshnet", "diagnose", *separator, *ends])
