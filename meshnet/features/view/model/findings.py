"""Derives troubles of the application from its failures and from its containers' state.

No node can report these, because each needs the records of several hosts. A finding covers all
replicas of a service. Its text is a template, as in `troubles`.

The headline and the graph share one rule for levels. ``bad``: connections fail, or would fail.
``warn``: the application is degraded, but serves. ``note``: the problem is over, or harmless.
"""

from __future__ import annotations

import shlex
from collections import defaultdict
from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from functools import cached_property
from ipaddress import ip_address

from meshnet.features.view.facts import ContainerFact, Listener
from meshnet.features.view.failure_log import DENIED, LOOKUP, NO_BACKEND, REFUSED
from meshnet.features.view.flow_meter import OUTSIDE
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

# A container that stays well below its limit is still throttled in a few periods.
_MIN_THROTTLED_FRACTION = 0.25
_MIN_MEMORY_FRACTION = 0.95
_CRASH_LOOP_RESTARTS = 3
_MAX_FINDINGS_PER_KIND = 8
_MAX_NAMED_CLIENTS = 3
_MAX_SUGGESTION_CANDIDATES = 500


class Findings:
    """Builds the troubles for a graph's ``endpoints`` and ``services``."""

    def __init__(self, state: MeshState, endpoints: Items, services: Items) -> None:
        self._state = state
        self._endpoints = endpoints
        self._services = services

    def rate_failure(self, failure: Item) -> str:
        """Return a failure's level."""
        # Cloud SDKs and block lists query external names that are not meant to exist.
        is_absent = failure["outcome"] == LOOKUP and failure["detail"] in ("NXDOMAIN", "NODATA")
        if not failure["active"] or (is_absent and not self._is_mesh_name(failure["target"])):
            return "note"
        # Anyone on the Internet may cause a failure from outside.
        return "warn" if self._endpoints[failure["from"]]["name"] == OUTSIDE else "bad"

    def describe_failures(self, failures: Items) -> Iterator[Item]:
        """Yield one trouble for each combination of client service, target, port and outcome."""
        groups: dict[tuple[str, ...], list[Item]] = defaultdict(list)
        for failure in sorted(failures.values(), key=lambda each: (not each["active"], each["id"])):
            client, server = self._endpoints[failure["from"]], self._endpoints.get(failure["to"])
            target = server["service"] if server else failure["to"] or failure["target"]
            kind = failure["outcome"], failure["proto"], str(failure["port"]), failure["detail"]
            groups[client["service"], target, *kind].append(failure)
        # A port scan has many groups with one attempt each.
        keys = sorted(groups, key=lambda key: _rank_group(groups[key]))
        outages = set()
        for key in keys[:_MAX_FINDINGS_PER_KIND]:
            id_, first = compute_id(*key), groups[key][0]
            if first["outcome"] == NO_BACKEND and first["active"] and first["to"] not in outages:
                id_ = compute_outage_id(first["to"])
                outages.add(first["to"])
            yield self._describe_failure(id_, groups[key])
        if rest := [groups[key] for key in keys[_MAX_FINDINGS_PER_KIND:]]:
            yield self._summarise_failures(rest)

    def _summarise_failures(self, groups: list[list[Item]]) -> Item:
        """Return the trouble of the first group, extended to stand for all the groups."""
        item = self._describe_failure("more-failures", groups[0])
        if others := [each[0] for each in groups[1:]]:
            clients = dict.fromkeys(self._endpoints[each["from"]]["service"] for each in others)
            names = escape_braces(join_names(list(clients), _MAX_NAMED_CLIENTS))
            noun = "failure affects" if len(others) == 1 else "failures affect"
            item["text"] += f" {len(others)} more {noun} {names}."
            item["todo"] = f"{item['todo']} List all failures:".lstrip()
            item |= {"command": "meshnet flows --failed", "on": "any host"}
        return item

    def _describe_failure(self, id_: str, group: list[Item]) -> Item:
        failure, client = group[0], self._endpoints[group[0]["from"]]
        current = [each for each in group if each["active"] == failure["active"]]
        clients = {each["from"] for each in current}
        backends = list(dict.fromkeys(each["backend"] for each in current if "backend" in each))
        subject = "{1}" + _mention_others(len(clients) - 1)
        if failure["outcome"] == LOOKUP:
            action = f"resolve {escape_braces(failure['target'])}"
            cause, remedy = self._explain_lookup(failure)
        else:
            target = "{2}" if failure["to"] else escape_braces(failure["target"])
            port = f" on {escape_braces(_format_port(failure))}" if failure["port"] else ""
            action = f"connect to {target}{port}"
            cause, remedy = self._explain_connection(failure, len(backends))
        text = f"{subject} {'cannot' if failure['active'] else 'could not'} {action}: {cause}."
        about = [failure["id"], failure["from"], failure["to"], *backends[:1]]
        about += (each["id"] for each in group[1:])
        item = self._build_item(id_, failure["level"], about, text, remedy)
        if not failure["active"]:
            item["ended"] = max(each["last"] for each in group)
        item["mark"] = f"{client['service']}: {failure['outcome']}"
        if OUTSIDE not in (client["name"], failure["target"]):
            item |= {"command": _format_diagnose_command(client, failure), "on": "any host"}
        return item

    def _explain_lookup(self, failure: Item) -> tuple[str, str]:
        if explanation := self._explain_absence(failure["to"]):
            return explanation
        if self._endpoints.get(failure["to"], {}).get("health") in ("starting", "unhealthy"):
            return "{2} is not healthy", "Find out why its health check fails."
        if failure["to"]:
            return "{2} was unavailable", ""
        if failure["detail"] != "NXDOMAIN":
            cause = f"the look-up failed with {escape_braces(failure['detail'])}"
            return cause, "Check the upstream DNS servers of its host."
        label, dot, rest = failure["target"].partition(".")
        names = sorted({each["service"].partition(".")[0] for each in self._endpoints.values()})
        similar = get_close_matches(label, names[:_MAX_SUGGESTION_CANDIDATES], 1, cutoff=0.5)
        remedy = "Correct the name, or start the container that has it."
        if self._is_mesh_name(failure["target"]) and similar and similar != [label]:
            remedy = f"Check the spelling: the nearest name is {similar[0]}{dot}{rest}."
        return "the name does not exist", remedy

    def _is_mesh_name(self, name: str) -> bool:
        """Return True for a short name, or one that begins or ends as the mesh's names do."""
        label, dot, rest = name.partition(".")
        is_service = label in self._service_names
        return not dot or rest.endswith(self._state.network.dns_domain) or is_service

    @cached_property
    def _service_names(self) -> set[str]:
        return {each["service"] for each in self._endpoints.values()}

    def _explain_connection(self, failure: Item, backend_count: int) -> tuple[str, str]:
        if failure["outcome"] == DENIED:
            policies = escape_braces(failure["detail"])
            cause = f"denied by the policy {policies}" if policies else "denied by network policy"
            return cause, "If it needs this connection, allow it in that policy."
        if explanation := self._explain_absence(failure["to"]):
            return explanation
        if failure["outcome"] == NO_BACKEND:
            return "the service had no ready backend", ""
        if "backend" in failure:
            attempt = failure | {"port": failure["backend_port"]}
            cause, remedy = _explain_refusal(
                attempt, self._state.containers.get(failure["backend"])
            )
            subject = "the backend {3}" + _mention_others(backend_count - 1)
            return f"{subject} refused {escape_braces(_format_port(attempt))}{cause}", remedy
        service = self._services.get(failure["to"])
        ports = [_format_port(each) for each in service["ports"]] if service else []
        if failure["port"] and ports and _format_port(failure) not in ports:
            cause = f"the service has only {escape_braces(join_names(ports))}"
            return cause, "Correct the port in the client or in the service."
        if failure["outcome"] == REFUSED:
            cause, remedy = _explain_refusal(failure, self._state.containers.get(failure["to"]))
            return f"refused{cause}", remedy
        return "no answer", "Check the address, and the firewalls and the path between the two."

    def _explain_absence(self, id_: str) -> tuple[str, str] | None:
        if id_ in self._services:
            service = self._services[id_]
            if has_ready_backend(service):
                return None
            reason, remedy = self._explain_outage(service)
            return f"the service has no ready backend{reason}", remedy
        if (server := self._endpoints.get(id_)) is None:
            return None
        host = self._state.hosts[server["host"]]["name"]
        if server["state"] == "stopped":
            return "{2} has stopped", f"Start it again on {host}, and see its log for the cause."
        if not self._state.is_up(server["host"]):
            return "the host of {2} is unreachable", f"Restore {host}, or move the container."
        return None

    def _explain_outage(self, service: Item) -> tuple[str, str]:
        """Return a clause that may follow "has no ready backend", and the remedy."""
        if service["backends"] or not service["kubernetes"]:
            return "", "Start a backend, or repair its health check."
        # A starting pod has its address before the EndpointSlice lists it.
        pods = (each for each in self._state.endpoints.values() if each["health"] != "starting")
        hosts = {each["host"] for each in pods if each["service"] == service["group"]}
        if hosts and not any(map(self._state.is_up, hosts)):
            return ", because its pods' hosts are unreachable", "Restore them, or move the pods."
        if hosts:
            return ", because its selector matches no pod", "Compare it with the pods' labels."
        for _, fact in reversed(self._state.past_endpoints):
            if get_service_name(fact) == service["group"]:
                reason = f", because {escape_braces(get_endpoint_name(fact))} has stopped"
                return reason, "Check the replicas and the events of its workload."
        return "", "Start a pod that its selector matches."

    def describe_services(self) -> Iterator[Item]:
        """Yield a trouble for each service without a ready backend, up to a limit."""
        unavailable = list(filter(rate_service, self._services.values()))
        unavailable.sort(key=lambda each: not each["backends"])
        for count, service in enumerate(unavailable[:_MAX_FINDINGS_PER_KIND], 1):
            others = len(unavailable) - count if count == _MAX_FINDINGS_PER_KIND else 0
            subject = "The service {0}" + _mention_others(others)
            reason, remedy = self._explain_outage(service)
            text = f"{subject} {'have' if others else 'has'} no ready backend"
            text += "." if others else f"{reason}."
            id_, level = compute_outage_id(service["id"]), rate_service(service)
            yield self._build_item(id_, level, [service["id"]], text, remedy)

    def describe_containers(self, usage: Mapping[str, Usage], window_s: float) -> Iterator[Item]:
        """Yield the troubles of unhealthy, restarting, throttled and nearly full containers."""
        groups: dict[str, dict[str, list[Item]]] = defaultdict(lambda: defaultdict(list))
        restarted = self._find_restarted(self._state.time - window_s)
        for id_, endpoint in sorted(self._state.endpoints.items()):
            if not self._state.is_up(endpoint["host"]):
                continue
            _, memory, throttled = usage.get(id_, (0, 0, 0))
            limit = endpoint.get("memory_limit", 0)
            conditions = {
                "unhealthy": endpoint["health"] == "unhealthy",
                "restarted": id_ in restarted,
                "cpu-limit": throttled >= _MIN_THROTTLED_FRACTION,
                "memory-limit": 0 < limit < (memory or 0) / _MIN_MEMORY_FRACTION,
            }
            for kind in filter(conditions.get, conditions):
                groups[kind][endpoint["service"]].append(endpoint)
        for kind, services in groups.items():
            affected = sorted(services.items(), key=lambda each: (-len(each[1]), each[0]))
            for service, endpoints in affected[:_MAX_FINDINGS_PER_KIND]:
                item = self._describe_condition(kind, endpoints)
                yield item | {"id": compute_id(kind, service), "mark": f"{service}: {kind}"}
            if rest := affected[_MAX_FINDINGS_PER_KIND:]:
                item = self._describe_condition(kind, [e for _, each in rest for e in each])
                yield item | {"id": compute_id(kind), "mark": kind}

    def _describe_condition(self, kind: str, endpoints: list[Item]) -> Item:
        first, level = endpoints[0], "warn"
        subject = "{0}" + _mention_others(len(endpoints) - 1)
        verb, owner = ("is", "its") if len(endpoints) == 1 else ("are", "their")
        if kind == "unhealthy":
            text, remedy = f"{subject} {verb} unhealthy.", "find out why the health check fails."
        elif kind == "restarted":
            count = max(each["restarts"] for each in endpoints)
            text = f"{subject} restarted ({count} {'time' if count == 1 else 'times'} so far)."
            remedy = "see the container's log for the cause."
            level = "warn" if count >= _CRASH_LOOP_RESTARTS else "note"
        elif kind == "cpu-limit":
            limit = f" of {first['cpu_limit']:g} cores" if first.get("cpu_limit") else ""
            text = f"{subject} {verb} throttled at {owner} CPU limit{limit}."
            remedy = "raise the limit or add replicas."
        else:
            limit = f"{first['memory_limit'] / 2**20:.0f} MiB"
            text = f"{subject} {verb} close to {owner} memory limit of {limit}."
            remedy = "raise the limit before the kernel kills a process."
        hosts = sorted({self._state.hosts[each["host"]]["name"] for each in endpoints})
        remedy = f"On {join_names(hosts)}, {remedy}"
        about = [each["id"] for each in endpoints]
        return self._build_item(kind, level, about, text, remedy) | {"condition": kind}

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

    def _build_item(self, id_: str, level: str, about: list[str], text: str, todo: str) -> Item:
        # A finding ranks below the nodes' troubles of its level, which are often its cause.
        fields = {"id": id_, "level": level, "rank": RANKS[level] + 1, "about": about}
        return fields | {"since": round(self._state.time), "text": text, "todo": todo, "mark": ""}


def rate_service(service: Item) -> str:
    """Return the level of a service with a VIP but without a ready backend, or else ""."""
    if has_ready_backend(service) or not service["addresses"]:
        return ""
    # A service that has no backends at all may have been scaled to zero on purpose.
    return "bad" if service["backends"] else "note"


def _rank_group(group: list[Item]) -> tuple[int, bool, int]:
    """Order failures by level, and then by the attempts' order of magnitude, which is stable."""
    magnitude = len(str(sum(each["count"] for each in group)))
    return RANKS[group[0]["level"]], not group[0]["active"], -magnitude


def _mention_others(count: int) -> str:
    return f" and {count} more" if count else ""


def _format_port(item: Item) -> str:
    return f"{item['proto']}/{item['port']}"


def _explain_refusal(failure: Item, server: ContainerFact | None) -> tuple[str, str]:
    """Return a clause that may follow "refused", and the remedy."""
    if server is None or server.listeners is None:
        return "", "Check the port, and that the server listens on it."
    listeners = [each for each in server.listeners if each.protocol == failure["proto"]]
    matching = [each for each in listeners if each.port == failure["port"]]
    if matching and all(map(_is_loopback, matching)):
        cause = f", because it listens on {escape_braces(matching[0].address)} only"
        return cause, "Make the server listen on 0.0.0.0."
    if matching:
        return "", "Check the server's address family, and its own firewall."
    if ports := sorted({each.port for each in listeners if not _is_loopback(each)}):
        cause = f", because it listens on {join_names([*map(str, ports)])} instead"
        return cause, "Correct the port in the client or in the server."
    return ", because nothing listens there", "Start the server, and see its log."


def _is_loopback(listener: Listener) -> bool:
    try:
        address = ip_address(listener.address)
    except ValueError:
        return False
    return (getattr(address, "ipv4_mapped", None) or address).is_loopback


def _format_diagnose_command(client: Item, failure: Item) -> str:
    """Name the client by its address, as replicas on different hosts may have the same name."""
    target = failure["target"]
    if failure["port"]:
        suffix = "" if failure["proto"] == "tcp" else f"/{failure['proto']}"
        target = f"{f'[{target}]' if ':' in target else target}:{failure['port']}{suffix}"
    ends = [next(iter(client["addresses"]), client["name"]), target]
    separator = ["--"] if any(each.startswith("-") for each in ends) else []
    return shlex.join(["meshnet", "diagnose", *separator, *ends])
