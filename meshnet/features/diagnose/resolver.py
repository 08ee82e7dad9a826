"""Resolves both ends of a connection, which yields the findings on its name and its backends."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from difflib import get_close_matches
from ipaddress import ip_address
from itertools import batched

import attrs

from meshnet._util.hostnames import is_loopback_name, strip_domain
from meshnet.aio.tasks import iter_cooperatively
from meshnet.containers.labels import POD_NAME, POD_NAMESPACE, POD_UID, find_project
from meshnet.errors import PolicyError
from meshnet.feature import Node
from meshnet.features.diagnose.checks import report_health, report_unreachable
from meshnet.features.diagnose.client import TIMEOUT_S, query_hosts
from meshnet.features.diagnose.model import (
    Destination,
    Finding,
    Outside,
    Target,
    Workload,
    parse_address,
)
from meshnet.features.diagnose.rpc import ServiceRequest, ServiceResponse
from meshnet.features.dns import DOMAIN, SERVICE, Scope, build_scope, look_up_name
from meshnet.features.endpoints import (
    READY,
    Entry,
    endpoints_of,
    format_service_name,
    get_catalog,
    iter_workloads,
    match_services,
)
from meshnet.features.ipam import PORT_ID_PREFIX, to_attachment_id
from meshnet.features.policy import Directory, FlowJudge
from meshnet.features.services import provide_services
from meshnet.ids import Address, PeerName
from meshnet.troubles import join_names

_CLUSTER_NAME = re.compile(r"([a-z0-9-]+)(?:\.([a-z0-9-]+)(?:\.svc(?:\.[a-z0-9.-]+)?)?)?")
_NOT_A_NAME = Finding("skipped", "the destination is not a DNS name")
_NO_SERVICE = Finding("skipped", "the destination is not a service")
# Comparing a name with this many others takes about 1 ms.
_BATCH_NAMES = 20
_LOOPBACK = ip_address("127.0.0.1"), ip_address("::1")


@attrs.define
class Resolution:
    """The workloads that receive a client's connections, and the findings so far by check."""

    targets: list[Target] = attrs.field(factory=list)
    findings: defaultdict[str, list[Finding]] = attrs.field(factory=lambda: defaultdict(list))
    is_balanced: bool = False
    """True if the connections pass meshnet's balancer."""
    prefers_local: bool = False
    """True if the balancer uses only the backends on the client's host, provided it has any."""
    is_mesh_name: bool = False
    """True if the client needs meshnet's DNS server."""
    unready: list[Target] = attrs.field(factory=list)
    """The replicas that DNS or the service omits, which only ``NAME@HOST`` selects."""
    loopback: tuple[Address, ...] = ()
    """The destination's addresses if it is the client itself."""
    outside: list[Outside] = attrs.field(factory=list)
    """The destinations of which only the client's side can be checked."""
    outside_name: str = ""
    """The DNS name of those destinations, which each host may resolve differently."""

    def add(self, check: str, *findings: Finding) -> Resolution:
        self.findings[check] += findings
        return self


class Resolver:
    """Resolves what users type, against a snapshot of the mesh's endpoint records."""

    def __init__(self, node: Node, timeout_s: float = TIMEOUT_S) -> None:
        self._node, self._timeout_s = node, timeout_s
        self.directory = Directory()
        self._workloads: list[Workload] = []
        self._by_address: dict[Address, Workload] = {}
        self._by_name: defaultdict[str, list[Workload]] = defaultdict(list)
        self._by_service: defaultdict[str, list[Workload]] = defaultdict(list)
        self._pod_by_host: dict[PeerName, Workload] = {}
        self._services = dict(get_catalog(node.mesh).services)

    async def load(self) -> None:
        """Take the snapshot, in batches so as not to delay frames."""
        mesh = self._node.mesh
        connected = {mesh.name, *mesh.connected_peers()}
        async for peer, nickname, entry, is_published in iter_workloads(mesh):
            is_up = peer in connected or (is_published and mesh.is_alive(peer))
            self._add(Workload(_get_name(entry), peer, nickname, entry, is_up))

    def _add(self, workload: Workload) -> None:
        self._workloads.append(workload)
        self.directory.add(workload.peer, workload.host, workload.entry)
        self._by_name[workload.name].append(workload)
        for key in {each.service for each in workload.entry.memberships}:
            self._by_service[key].append(workload)
        if workload.is_reachable and workload.is_pod:
            self._pod_by_host[workload.peer] = workload
        for address in workload.entry.addresses:
            if workload.is_reachable or address not in self._by_address:
                self._by_address[address] = workload

    def find_owners(self, addresses: Iterable[Address]) -> list[Workload]:
        """Return the workloads that have any of the overlay ``addresses``."""
        return list(dict.fromkeys(filter(None, map(self._by_address.get, addresses))))

    def is_unused(self, address: Address) -> bool:
        """Return True for an address of the IPAM range that no workload or service has."""
        if address in self._by_address or match_services(self._services, str(address)):
            return False
        endpoints = self._node.shared(endpoints_of).running
        return endpoints is not None and endpoints.holder_of(address) is not None

    async def find_sources(self, text: str) -> list[Workload]:
        """Return the clients that FROM denotes. Raises ValueError or PolicyError."""
        name, host = self.directory.split_host(text)
        if _parse_loopback(name):
            raise ValueError(f"cannot diagnose from {name}: name a container or a host")
        found = await self._match_workloads(name)
        if not found:
            resolution = await self.resolve([], Destination(name))
            found = [each.workload for each in resolution.targets]
            if not found:
                findings = (each for group in resolution.findings.values() for each in group)
                cause = next((f"{e.detail}. {e.remedy}" for e in findings if e.remedy), "")
                if not cause and parse_address(name):
                    cause = "it is outside the mesh; `meshnet policy test` judges such a client"
                raise ValueError(f"cannot diagnose from {name}: {cause or 'see `meshnet ps`'}")
        if not (found := _select_host(found, host)):
            raise ValueError(f"{name} is not on host {host}: see `meshnet ps`")
        if len(scopes := sorted({_get_project(e) or _get_namespace(e) for e in found})) > 1:
            names = join_names([each or "(none)" for each in scopes])
            remedy = f"write {name}.{scopes[-1]} or {name}@HOST"
            raise ValueError(f"{name} exists in the projects or namespaces {names}: {remedy}")
        return found

    async def _match_workloads(self, name: str) -> list[Workload]:
        """Return the workloads that an address, a selector, or a name without a domain denotes."""
        if (address := parse_address(name)) is not None:
            return self.find_owners([address])
        # An address would not identify a workload, as that of a dead host may have been reused.
        members = {(each.peer, each.addresses) for each in self.directory.match(name)}
        matches, pods = [], []
        async for each in iter_cooperatively(self._workloads):
            if each.entry.addresses and (each.peer, each.entry.addresses) in members:
                matches.append(each)
            elif each.name.partition("/")[2] == name:
                pods.append(each)
        return matches or pods

    async def resolve(self, sources: Sequence[Workload], destination: Destination) -> Resolution:
        """Resolve TO as ``sources`` do. Raises ValueError for an invalid name."""
        name, host = self.directory.split_host(destination.name)
        if loopback := _parse_loopback(name):
            if host:
                raise ValueError(f"{name} is the client itself: write FROM@{host} instead")
            detail = f"{name} is the client itself, and never another container or its host"
            return Resolution(loopback=loopback).add("name", Finding("ok", detail))
        # A replica is addressed directly, so the ports of its service do not apply.
        query = Destination(name.lower(), destination.protocol, 0 if host else destination.port)
        if (address := parse_address(name)) is not None:
            result = await self._resolve_address(sources, query, address)
            result.findings["name"] = [_NOT_A_NAME]
        elif "=" in name:
            if not (selected := await self._match_workloads(name)):
                raise ValueError(f"{name} matches nothing: see `meshnet ps`")
            result = _address_directly(selected, query.port)
        else:
            result = await self._resolve_name(sources, query)
        if not host:
            self._follow_published_port(result, query)
            peers = {each.peer for each in sources}
            if (
                result.prefers_local
                and peers
                and peers <= {t.workload.peer for t in result.targets}
            ):
                result.targets = [each for each in result.targets if each.workload.peer in peers]
        elif result.targets or result.unready or "backends" in result.findings:
            replicas = self._select_replicas(sources, query.name, host, result)
            result = Resolution([each._replace(port=destination.port) for each in replicas])
            result.add("name", _NOT_A_NAME)
        if result.targets or result.outside:
            result.findings.setdefault("backends", [_NO_SERVICE])
        return result

    def _select_replicas(
        self, sources: Sequence[Workload], name: str, host: str, result: Resolution
    ) -> list[Target]:
        """Return the containers that NAME@HOST denotes, ready or not. Raises ValueError."""
        replicas = [*result.targets, *result.unready]
        if "backends" in result.findings:  # A service hides the containers of its name from DNS.
            project = _build_scope(sources).project
            named = (e for e in self._workloads if name in e.entry.names and not e.is_pod)
            hidden = _select_host([e for e in named if _get_project(e) == project], host)
            replicas = [Target(each, each.entry.addresses, 0) for each in hidden] or replicas
        if not (selected := _select_host([each.workload for each in replicas], host)):
            raise ValueError(f"no replica of {name} is on host {host}: see `meshnet ps`")
        return [each for each in dict.fromkeys(replicas) if each.workload in selected]

    def _follow_published_port(self, result: Resolution, destination: Destination) -> None:
        """Replace a host by the backends of the service that publishes the port there."""
        services = self._node.shared(provide_services).running
        if services is None or [each.workload.entry.kind for each in result.targets] != ["host"]:
            return
        [(host, addresses, _)] = result.targets
        if (destination.protocol == "udp", destination.port) in host.entry.taken_ports:
            return
        own = [each for each in addresses if each.version == 4]
        for id_, service in services.directory.services.items():
            for protocol, host_port, port, address in service.definition.published:
                is_here = own and address in (None, *own) and id_.key in self._services
                if is_here and (protocol, host_port) == destination[1:]:
                    result.targets = []
                    self._add_service(result, id_.key, destination._replace(port=port), {4})
                    return

    async def _resolve_address(
        self, sources: Sequence[Workload], destination: Destination, address: Address
    ) -> Resolution:
        if keys := match_services(self._services, str(address)):
            return self._add_service(Resolution(), keys[0], destination, {address.version})
        if (owner := self._by_address.get(address)) is not None:
            return Resolution([Target(owner, (address,), destination.port)])
        if self.is_unused(address):
            detail = f"no container, host or service has the address {address}"
            remedy = "Use a name, or an address that `meshnet ps` lists."
            return Resolution().add("endpoint", Finding("failed", detail, "no-endpoint", remedy))
        query = ServiceRequest("", "", str(address), destination.protocol, destination.port)
        response = await self._query_cluster(sources, query)
        if isinstance(response, Finding):
            return Resolution().add("endpoint", response)
        if response.name:
            return self._resolve_cluster_service(response, destination)
        detail = f"{address} is outside the overlay"
        result = Resolution(outside=[Outside(address, destination.port)])
        return result.add("endpoint", Finding("unknown", detail, "external"))

    async def _resolve_name(
        self, sources: Sequence[Workload], destination: Destination
    ) -> Resolution:
        text = destination.name.removesuffix(".")
        own = _get_namespace(sources[0]) if sources else ""
        pods = self._by_name[text if "/" in text else f"{own}/{text}"]
        namespace, slash, name = text.partition("/")
        if not slash:
            found = _CLUSTER_NAME.fullmatch(text)
            name, namespace = (found[1], found[2] or own) if found else ("", "")
        query = ServiceRequest(namespace, name, "", destination.protocol, destination.port)
        response: ServiceResponse | Finding = ServiceResponse({})
        mesh_result = None if slash else await self._resolve_mesh_name(sources, destination)
        # A pod queries the cluster's DNS first, and any other client the mesh's.
        if namespace and not (slash and pods) and (own or mesh_result is None):
            response = await self._query_cluster(sources, query)
        if isinstance(response, ServiceResponse) and response.name:
            return self._resolve_cluster_service(response, destination)
        if pods:
            return _address_directly(pods, destination.port)
        if mesh_result is not None:
            return mesh_result
        if attached := [e for e in self._workloads if e.entry.id.lower() == PORT_ID_PREFIX + text]:
            usable = next(iter(attached[0].entry.names), "its address")
            note = Finding("skipped", f"{text} is not a DNS name, so clients must use {usable}")
            return _address_directly(attached, destination.port, note)
        # The DNS omits a lost host that has published no record, as with a static address.
        nickname = strip_domain(text, self._node.settings[DOMAIN])
        for host in (each for each in self._workloads if each.entry.kind == "host"):
            if host.host.lower() == nickname and not host.is_reachable:
                return Resolution().add("name", report_unreachable(host, "failed"))
        if isinstance(response, Finding):
            return Resolution().add("name", response)
        if replica := await self._resolve_pod_hostname(sources, text, destination):
            return replica
        unknown = await self._report_unknown(sources, text, response.similar)
        # A pod queries the cluster's DNS server.
        clients = [each for each in sources if each.is_reachable and not each.is_pod]
        if unknown.cause == "external" and clients:
            with suppress(PolicyError):
                return await self._resolve_outside_name(clients[0], text, destination.port)
        return Resolution().add("name", unknown)

    async def _resolve_outside_name(self, client: Workload, name: str, port: int) -> Resolution:
        """Look up a name at the DNS server of the client's host. Raises PolicyError."""
        addresses = await FlowJudge(self._node, (), self._timeout_s).resolve(client.peer, name)
        result = Resolution(outside=[Outside(a, port) for a in addresses], outside_name=name)
        result.add(
            "name", Finding("ok", f"{name} resolves to {join_names([*map(str, addresses)])}")
        )
        return result.add("endpoint", Finding("unknown", f"{name} is outside the mesh", "external"))

    async def _resolve_pod_hostname(
        self, sources: Sequence[Workload], text: str, destination: Destination
    ) -> Resolution | None:
        """Resolve ``HOSTNAME.SERVICE[.NAMESPACE[.svc...]]``, as for the pods of a StatefulSet."""
        hostname, _, rest = text.partition(".")
        if not (found := _CLUSTER_NAME.fullmatch(rest)):
            return None
        if not (namespace := found[2] or (_get_namespace(sources[0]) if sources else "")):
            return None
        service = await self._query_cluster(sources, ServiceRequest(namespace, found[1]))
        if isinstance(service, Finding) or not service.name or service.external_name:
            return None
        for pod in self._by_name[f"{namespace}/{hostname}"]:
            addresses = set(map(str, pod.entry.addresses))
            if not addresses.isdisjoint(service.backends):
                result = Resolution([Target(pod, pod.entry.addresses, destination.port)])
                return result.add("name", Finding("ok", f"{text} resolves to {pod.name}"))
            if not addresses.isdisjoint(service.unready):
                detail = f"{text} does not resolve, because {pod} is not ready"
                remedy = f"See `kubectl -n {namespace} describe pod {hostname}`."
                return Resolution().add("name", Finding("failed", detail, "unhealthy", remedy))
        detail = f"{service.name} has no pod named {hostname}, but a pod may have that hostname"
        remedy = "Check that the pod runs, or write NAMESPACE/POD."
        return Resolution().add("name", Finding("unknown", detail, "unknown-name", remedy))

    async def _resolve_mesh_name(
        self, sources: Sequence[Workload], destination: Destination
    ) -> Resolution | None:
        name = strip_domain(destination.name, self._node.settings[DOMAIN])
        if not (rows := await look_up_name(self._node, name, _build_scope(sources))):
            return None
        result = Resolution(is_mesh_name=True)
        served = [ip_address(r["address"]) for r in rows if r["state"] == "ok" and r["address"]]
        vips = [row["address"] for row in rows if row["kind"] == SERVICE]
        keys = dict.fromkeys(key for vip in vips for key in match_services(self._services, vip))
        for key in keys:
            self._add_service(result, key, destination, {a.version for a in served} or {4, 6})
        if served or keys:
            answers = join_names(list(map(str, dict.fromkeys(served)))) or "a service"
            result.add("name", Finding("ok", f"{name} resolves to {answers}"))
        if keys:
            return result
        for workload in self.find_owners(served):
            addresses = tuple(each for each in workload.entry.addresses if each in served)
            result.targets.append(Target(workload, addresses, destination.port))
        result.outside = [Outside(a, destination.port) for a in served if a not in self._by_address]
        if result.outside:
            detail = (
                f"{result.outside[0].address} is not the address of a container or host of the mesh"
            )
            result.add("endpoint", Finding("unknown", detail, "external"))
        for row in (each for each in rows if each["state"] != "ok"):
            owner = self._by_address.get(ip_address(row["address"])) if row["address"] else None
            if owner is not None:
                result.unready.append(Target(owner, owner.entry.addresses, destination.port))
            if row["state"] == "stopped" and not served:
                detail = f"{name} belongs to a stopped container on {row['host']}"
                result.add("name", Finding("failed", detail, "stopped", "Start the container."))
            elif owner is not None and row["state"] == "out of reach":
                result.add("name", report_unreachable(owner, "degraded" if served else "failed"))
            elif owner is not None and owner.entry.health in ("starting", "unhealthy"):
                result.add("endpoint", report_health(owner, "degraded"))
            elif not served:
                detail = f"the record of {name} on {row['host']} is {row['state']}"
                result.add(
                    "name",
                    Finding("failed", detail, "not-served", "See `meshnet status --verbose`."),
                )
        return result

    async def _report_unknown(
        self, sources: Sequence[Workload], text: str, similar: str
    ) -> Finding:
        suffix, scope = f".{self._node.settings[DOMAIN]}", _build_scope(sources)
        name, known, qualifiers = text.removesuffix(suffix), set[str](), set[str]()
        async for workload in iter_cooperatively(self._workloads):
            names, project = {workload.name, *workload.entry.names}, _get_project(workload)
            known |= names | {f"{each}.{project}" for each in names if project and "." in name}
            qualifiers |= {project, workload.entry.network.lower(), _get_namespace(workload)}
        known |= {each.name for each in self._services.values()}
        known |= {format_service_name(each) for each in self._services.values()}
        candidates = [] if similar else sorted(known - {name})
        async for batch in iter_cooperatively(batched(candidates, _BATCH_NAMES, strict=False)):
            similar = next(iter(get_close_matches(name, [similar, *batch], 1)), "")
        suggestion = f"Did you mean {similar}?" if similar else ""
        is_internal = "." not in name or text.endswith(suffix) or "svc" in name.split(".")
        if not is_internal and name.rpartition(".")[2] not in qualifiers:
            detail = f"{name} is not a name of the mesh, so another DNS server resolves it"
            remedy = suggestion or "To check the path to that host, pass its IP address."
            return Finding("unknown", detail, "external", remedy)
        where = f" for the project {scope.project}" if scope.project else ""
        remedy = suggestion or "Check the name in `meshnet dns ls`, and that its container runs."
        return Finding("failed", f"the name {name} does not exist{where}", "unknown-name", remedy)

    def _add_service(
        self, result: Resolution, key: str, destination: Destination, versions: set[int]
    ) -> Resolution:
        service, wanted = self._services[key], (destination.protocol == "udp", destination.port)
        name, states = format_service_name(service), []
        ports = [f"{port}/{'udp' if is_udp else 'tcp'}" for is_udp, port, _ in service.ports]
        remedy = f"Start or repair a backend; see `meshnet service show {name}`."
        if finding := _check_port(name, ports, destination):
            return result.add("backends", finding)
        known, result.is_balanced = len(result.targets), True
        if (services := self._node.shared(provide_services).running) is not None:
            defined = services.directory.services.items()
            result.prefers_local = any(
                i.key == key and s.definition.prefers_local for i, s in defined
            )
        for workload in self._by_service[key]:
            for member in (each for each in workload.entry.memberships if each.service == key):
                port = next((p[2] for p in member.ports or service.ports if p[:2] == wanted), 0)
                addresses = tuple(a for a in workload.entry.addresses if a.version in versions)
                if not workload.is_reachable or member.state != READY:
                    result.unready.append(Target(workload, addresses, port))
                if not workload.is_reachable:
                    states.append(report_unreachable(workload, "degraded"))
                elif member.state != READY:
                    detail = f"{workload} is {member.state} ({member.reason})".removesuffix(" ()")
                    states.append(Finding("degraded", detail, member.state, remedy))
                elif port or not destination.port:
                    result.targets.append(Target(workload, addresses, port))
        ready = len(result.targets) - known
        return result.add("backends", _count_backends(name, ready, remedy), *states)

    def _resolve_cluster_service(
        self, service: ServiceResponse, destination: Destination
    ) -> Resolution:
        answers = ", ".join(service.addresses) or service.external_name or "its pods"
        result = Resolution().add("name", Finding("ok", f"{service.name} resolves to {answers}"))
        if service.external_name:
            detail = f"{service.external_name} is outside the cluster"
            return result.add("endpoint", Finding("unknown", detail, "external"))
        if service.addresses and (finding := _check_port(service.name, service.ports, destination)):
            return result.add("backends", finding)
        namespace, _, name = service.name.partition("/")
        remedy = f"Check its selector and pods: `kubectl -n {namespace} describe service {name}`."
        # A dual-stack pod is listed once, but kube-proxy keeps the IP version of the ClusterIP.
        dialled = parse_address(destination.name)
        cluster_ips = [dialled] if dialled else filter(None, map(parse_address, service.addresses))
        versions, states = {each.version for each in cluster_ips}, []
        for text in (*service.backends, *service.unready):
            address = parse_address(text)
            owner = self._by_address.get(address) if address else None
            if text in service.unready:
                detail = f"{owner or text} is not ready"
                states.append(Finding("degraded", detail, "unhealthy", remedy))
                if address and owner:
                    result.unready.append(Target(owner, (address,), 0))
            elif address and owner:
                paired = (each for each in owner.entry.addresses if each.version != address.version)
                wanted = versions or {address.version}
                usable = tuple(each for each in (address, *paired) if each.version in wanted)
                result.targets += [Target(owner, usable, service.backends[text])] if usable else []
            else:
                result.outside += [Outside(address, service.backends[text])] if address else []
                detail = f"the backend {text} is outside the overlay"
                result.add("endpoint", Finding("unknown", detail, "external"))
        ready = len(result.targets) + len(result.outside)
        return result.add("backends", _count_backends(service.name, ready, remedy), *states)

    async def _query_cluster(
        self, sources: Sequence[Workload], query: ServiceRequest
    ) -> ServiceResponse | Finding:
        """Query the host of a pod. A mesh can span clusters, so a source's host is preferred."""
        ours = self._node.mesh.name
        pods = [each for each in sources if _get_namespace(each) and each.is_reachable]
        pods = pods or list(self._pod_by_host.values())
        if not pods:
            return ServiceResponse({})
        pod = min(pods, key=lambda each: each.peer != ours)
        responses = await query_hosts(self._node, {pod: query}, ServiceResponse, self._timeout_s)
        return responses[pod.peer]


def _address_directly(ends: list[Workload], port: int, note: Finding = _NOT_A_NAME) -> Resolution:
    return Resolution([Target(each, each.entry.addresses, port) for each in ends]).add("name", note)


def _parse_loopback(name: str) -> tuple[Address, ...]:
    """Return the loopback addresses that a name or an address denotes, if any."""
    if (address := parse_address(name)) is not None:
        return (address,) if address.is_loopback else ()
    return _LOOPBACK if is_loopback_name(name.removesuffix(".")) else ()


def _check_port(name: str, ports: Sequence[str], destination: Destination) -> Finding | None:
    port = f"{destination.port}/{destination.protocol}"
    if not destination.port or port in ports:
        return None
    detail = f"the service {name} has no port {port}; its ports: {join_names(ports)}"
    return Finding(
        "failed", detail, "no-port", "Correct the client's port, or add it to the service."
    )


def _count_backends(name: str, ready: int, remedy: str) -> Finding:
    if not ready:
        return Finding("failed", f"the service {name} has no ready backend", "no-backend", remedy)
    return Finding("ok", f"the service {name} has {ready} ready backend{'s' * (ready > 1)}")


def _select_host(workloads: list[Workload], host: str) -> list[Workload]:
    return [each for each in workloads if host.lower() in ("", each.host.lower())]


def _build_scope(sources: Sequence[Workload]) -> Scope:
    if not sources:
        return Scope()
    return build_scope(_get_project(sources[0]), *(each.entry.network for each in sources))


def _get_project(workload: Workload) -> str:
    return (workload.entry.project or find_project(dict(workload.entry.labels))).lower()


def _get_namespace(workload: Workload) -> str:
    return workload.name.rpartition("/")[0] if workload.is_pod else ""


def _get_name(entry: Entry) -> str:
    if POD_UID in (labels := dict(entry.labels)):
        return f"{labels.get(POD_NAMESPACE)}/{labels.get(POD_NAME)}"
    return next(iter(entry.names), to_attachment_id(entry.id))
