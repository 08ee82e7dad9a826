"""Builds the live view's services, and assigns their backends to them."""

from __future__ import annotations

from collections import Counter, defaultdict

from meshnet.features.view.facts import ServiceFact
from meshnet.features.view.model.entities import (
    Item,
    Items,
    MeshState,
    compute_id,
    filter_facts,
    is_system_namespace,
    qualify_by_namespace,
)


class Services:
    """The services of one mesh state. Creating it sets the service of the state's endpoints."""

    def __init__(self, state: MeshState) -> None:
        self._state = state
        facts = sorted(filter_facts(ServiceFact, state.inventory.values()), key=lambda f: f.key)
        self._ambiguous = _find_ambiguous_names(state, facts)
        for endpoint in state.endpoints.values():
            endpoint["service"] = self.qualify(endpoint["service"], endpoint["project"])
        self.items: Items = {item["id"]: item for item in map(self._build_item, facts)}
        self.by_vip = {vip: item for item in self.items.values() for vip in item["addresses"]}
        self._assign_backends()

    def qualify(self, name: str, project: str) -> str:
        """Append the Compose project to a service's name, if another project has that name too."""
        return f"{name}.{project}" if project and name in self._ambiguous else name

    def _build_item(self, fact: ServiceFact) -> Item:
        qualify = qualify_by_namespace if fact.is_kubernetes else self.qualify
        is_api_server = (fact.name, fact.scope) == ("kubernetes", "default")
        return {
            "id": compute_id("service", fact.key),
            "name": fact.name,
            "group": qualify(fact.name, fact.scope),
            "scope": fact.scope,
            "kubernetes": fact.is_kubernetes,
            "system": fact.is_kubernetes and (is_api_server or is_system_namespace(fact.scope)),
            "addresses": list(fact.addresses),
            "ports": [
                {"proto": p.protocol, "port": p.port, "target": p.target} for p in fact.ports
            ],
            "backends": [self._build_backend(b.address, b.state, b.reason) for b in fact.backends],
        }

    def _build_backend(self, address: str, state: str, reason: str) -> Item:
        endpoint = self._state.find_container(address)
        if endpoint is not None and self._state.hosts[endpoint["host"]]["state"] != "up":
            state, reason = "unreachable", "its host is unreachable"
        id_ = endpoint["id"] if endpoint else ""
        return {"thing": id_, "address": address, "state": state, "reason": reason}

    def _assign_backends(self) -> None:
        """Give each backend one service: that of its own name, or else the most specific one."""
        candidates = defaultdict(list)
        for service in self.items.values():
            for backend in service["backends"]:
                candidates[backend["thing"]].append(service)
        for id_ in candidates.keys() & self._state.endpoints.keys():
            endpoint = self._state.endpoints[id_]
            *_, service_id = min(
                (s["group"] != endpoint["service"], not s["addresses"], len(s["backends"]), s["id"])
                for s in candidates[id_]
            )
            endpoint |= {"service": self.items[service_id]["group"], "service_id": service_id}


def has_ready_backend(service: Item) -> bool:
    return any(backend["state"] == "ready" for backend in service["backends"])


def _find_ambiguous_names(state: MeshState, facts: list[ServiceFact]) -> set[str]:
    scoped = {(each["service"], each["project"]) for each in state.endpoints.values()}
    scoped |= {(fact.name, fact.scope) for fact in facts if not fact.is_kubernetes}
    counts = Counter(name for name, project in scoped if project)
    return {name for name, count in counts.items() if count > 1}
