"""Correlates troubles by their root cause, so that one cause has one headline.

A root is a key that the troubles of one cause share. A faulty host or link is identified
by its id.
"""

from __future__ import annotations

from collections import Counter, defaultdict

from meshnet._util.trouble_kinds import Scope, get_kind
from meshnet.features.view.failure_log import DENIED, LOOKUP, REFUSED, UNANSWERED
from meshnet.features.view.model.entities import Item, Items, MeshState, build_link_id, is_container
from meshnet.features.view.model.services import has_ready_backend

# A balancer selects a dead host's backends until it detects the loss, and clients then retransmit.
_FAILOVER_S = 20.0
# Below this loss, a SYN and its retransmission are rarely both lost.
_MIN_HEAVY_LOSS = 0.25


def find_emptied_hosts(endpoints: Items) -> set[str]:
    """Return the hosts on which several services have stopped, and no container is running."""
    containers = list(filter(is_container, endpoints.values()))
    stopped = {(each["host"], each["service"]) for each in containers if each["state"] == "stopped"}
    running = {each["host"] for each in containers if each["state"] != "stopped"}
    counts = Counter(host for host, _ in stopped)
    return {host for host, count in counts.items() if count > 1} - running


class Correlator:
    """Finds the roots of failures and troubles. ``reported`` has the troubles of the nodes."""

    def __init__(
        self, state: MeshState, endpoints: Items, services: Items, links: Items, reported: Items
    ) -> None:
        self._state = state
        self._endpoints = endpoints
        self._services = services
        self._lost = {id_ for id_, host in state.hosts.items() if host["state"] == "gone"}
        self._emptied = find_emptied_hosts(endpoints)
        self._headlines: dict[str, str] = {}
        """The id of the trouble that reports each lost host and each faulty link."""
        for id_, trouble in reported.items():
            kind, about = trouble["kind"], trouble["about"]
            if kind == "cut-off" and about[0] == state.network.peer:
                self._headlines |= dict.fromkeys(self._lost, id_)
            elif kind == "peer-lost":
                self._headlines |= dict.fromkeys(self._lost.intersection(about), id_)
            elif kind in ("no-frames", "packets-lost") and self._lost.isdisjoint(about):
                for link in links.keys() & about:
                    if kind == "no-frames" or (links[link]["loss"] or 0) >= _MIN_HEAVY_LOSS:
                        self._headlines[link] = id_

    def find_failure_root(self, failure: Item) -> str:
        """Return the root of a failed connection or look-up."""
        root = self._trace_failure(failure)
        return self._headlines.get(root, root)

    def _trace_failure(self, failure: Item) -> str:
        outcome, target = failure["outcome"], failure["to"] or failure["target"]
        if outcome == DENIED:
            return f"denied {failure['detail'] or target}"
        if server := self._endpoints.get(failure["to"]):
            target = server["service"]
            link = build_link_id(self._endpoints[failure["from"]]["host"], server["host"])
            if server["state"] == "stopped" and server["host"] not in self._emptied:
                return f"stopped {target}"
            if server["state"] == "stopped" or server["host"] in self._lost:
                return str(server["host"])
            if outcome == UNANSWERED and failure["target"] not in server["addresses"]:
                return f"stale {server['host']}"
            if server["health"] == "unhealthy" and outcome != REFUSED:
                return f"unhealthy {target}"
            if outcome == UNANSWERED and link in self._headlines:
                return link
        elif service := self._services.get(failure["to"]):
            target = service["group"]
            if not has_ready_backend(service):
                return self._trace_outage(service)
            for host in sorted(self._lost & {each["host"] for each in self._list_members(service)}):
                delay_s = failure["last"] - self._state.hosts[host]["since"]
                if outcome == UNANSWERED and abs(delay_s) < _FAILOVER_S:
                    return host
        elif outcome == LOOKUP and failure["detail"] not in ("NXDOMAIN", "NODATA"):
            is_mesh_name = target.endswith(f".{self._state.network.dns_domain}")
            return f"{'mesh' if is_mesh_name else 'upstream'} DNS {failure['detail']}"
        port = failure.get("backend_port", failure["port"]) if outcome == REFUSED else ""
        return f"{outcome} {target} {port}"

    def _list_members(self, service: Item) -> list[Item]:
        """Return a service's backends, or else the pods that Kubernetes has withdrawn from it."""
        endpoints = self._state.endpoints
        backends = [endpoints[b["thing"]] for b in service["backends"] if b["thing"] in endpoints]
        return backends or [e for e in endpoints.values() if e["service"] == service["group"]]

    def _trace_outage(self, service: Item) -> str:
        members = self._list_members(service)
        reachable = [each for each in members if each["host"] not in self._lost]
        if members and not reachable:
            return str(members[0]["host"])
        unhealthy = [each["service"] for each in reachable if each["health"] == "unhealthy"]
        return f"unhealthy {unhealthy[0]}" if unhealthy else f"stopped {service['group']}"

    def _trace_trouble(self, trouble: Item, failures: Items) -> str:
        subject = trouble["about"][0]
        if subject in failures:
            return self._trace_failure(failures[subject])
        if subject in self._services:
            return self._trace_outage(self._services[subject])
        if trouble.get("condition") in ("unhealthy", "restarted"):
            state = "unhealthy" if trouble["condition"] == "unhealthy" else "stopped"
            return f"{state} {self._endpoints[subject]['service']}"
        is_link = get_kind(trouble.get("kind", "")).scope is Scope.PAIR
        lost = self._lost.intersection(trouble["about"]) if is_link else ()
        return min(lost, default=str(trouble["id"]))

    def mark_symptoms(self, troubles: Items, failures: Items) -> None:
        """Set ``cause`` in each symptom to the id of its headline, which gets the worst level."""
        groups: dict[str, list[Item]] = defaultdict(list)
        for trouble in sorted(troubles.values(), key=self._rank_trouble):
            root = self._trace_trouble(trouble, failures)
            root = self._headlines.get(root, root)
            # All failures that have ended share a headline, unless their cause persists.
            groups["ended" if "ended" in trouble and root not in groups else root].append(trouble)
        for root, group in groups.items():
            headline = troubles.get(root, group[0])
            headline |= {"level": group[0]["level"], "rank": group[0]["rank"]}
            for trouble in group:
                if trouble is not headline:
                    trouble["cause"] = headline["id"]

    def _rank_trouble(self, trouble: Item) -> tuple[bool, int, bool, str]:
        """Order the candidates for a headline. A service's outage says more than one backend's."""
        is_about_service = any(each in self._services for each in trouble["about"])
        return "ended" in trouble, trouble["rank"], not is_about_service, trouble["id"]
