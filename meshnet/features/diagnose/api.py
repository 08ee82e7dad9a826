"""The handler of ``GET /v1/diagnose``, which gathers the evidence and runs the checks.

The checks of policies, subnet routes and isolation are here, because they query further hosts.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from meshnet.errors import PolicyError
from meshnet.feature import Node
from meshnet.features.diagnose import MAX_TIMEOUT_S, checks, rpc
from meshnet.features.diagnose.checks import Evidence
from meshnet.features.diagnose.client import TIMEOUT_S, query_hosts
from meshnet.features.diagnose.model import (
    CHECKS,
    DiagnosisReport,
    Finding,
    Target,
    Workload,
    build_report,
    parse_address,
    parse_destination,
)
from meshnet.features.diagnose.resolver import Resolver
from meshnet.features.endpoints import HOST_ID, Entry
from meshnet.features.policy import Directory, FlowJudge, Member
from meshnet.features.routes import RouteStatus, open_router
from meshnet.http.messages import BAD_REQUEST, Refused, Request
from meshnet.ids import POLICIES, PeerName
from meshnet.values import Value

# Longer than any DNS name with a port.
_MAX_END_CHARACTERS = 400


class _DiagnoseRequest(Value):
    source: str
    destination: str
    timeout_s: float = TIMEOUT_S


async def handle_request(node: Node, request: Request) -> dict[str, object]:
    """Diagnose a connection. Raises Refused if an end is invalid, or the source is unknown."""
    query = request.read(_DiagnoseRequest)
    try:
        if not all(
            0 < len(e.strip()) <= _MAX_END_CHARACTERS for e in (query.source, query.destination)
        ):
            raise ValueError(f"FROM and TO must have 1 to {_MAX_END_CHARACTERS} characters")
        if not 0 < (timeout_s := query.timeout_s) <= MAX_TIMEOUT_S:
            raise ValueError(f"timeout_s must be above 0 and at most {MAX_TIMEOUT_S:g}")
        report = await _diagnose(node, query.source.strip(), query.destination.strip(), timeout_s)
    except (ValueError, PolicyError) as error:
        raise Refused(BAD_REQUEST, str(error)) from None
    return {**report, "timeout_s": timeout_s}


async def _diagnose(node: Node, source: str, destination: str, timeout_s: float) -> DiagnosisReport:
    parsed, resolver = parse_destination(destination), Resolver(node, timeout_s)
    await resolver.load()
    clients = await resolver.find_sources(source)
    resolution = await resolver.resolve(clients, parsed)
    findings, live = resolution.findings, [each for each in clients if each.is_reachable]
    for client in (each for each in clients if not each.is_reachable):
        resolution.add(
            "endpoint", checks.report_unreachable(client, "degraded" if live else "failed")
        )
    sources = _sample(live, lambda each: each.peer, rpc.MAX_CLIENTS)
    if resolution.loopback and sources:
        evidence = await _gather_evidence(node, Evidence(sources, [], {}), timeout_s)
        targets = [Target(each, resolution.loopback, parsed.port) for each in sources]
        findings["listener"] += checks.check_loopback(
            evidence._replace(targets=targets), parsed.protocol
        )
        for check in CHECKS:
            findings.setdefault(check, [Finding("skipped", "the connection stays in the client")])
    targets = _sample(resolution.targets, lambda each: each.workload.peer, rpc.MAX_TARGETS)
    if omitted := len(live) + len(resolution.targets) - len(sources) - len(targets):
        detail = f"{omitted} more replicas were not checked"
        resolution.add("endpoint", Finding("unknown", detail, "too-many", "Write NAME@HOST."))
    outside = resolution.outside[: rpc.MAX_TARGETS]
    if sources and not resolution.loopback:
        ends = Evidence(sources, targets, {}, outside, parsed.protocol)
        evidence = await _gather_evidence(node, ends, timeout_s, parsed.name)
        if private := list(checks.check_private_names(evidence, parsed.name)):
            return build_report(source, destination, {"name": private})
    if sources and (targets or outside):
        if resolution.is_mesh_name:
            findings["name"] += checks.check_dns_servers(evidence)
        findings["endpoint"] += checks.check_endpoints(evidence, resolution.is_balanced)
        findings["path"] += checks.check_paths(evidence)
        findings["mtu"] += checks.check_mtu(evidence)
        findings["policy"] += await _test_policy(
            node, evidence, resolver.directory, resolution.outside_name, parsed.port, timeout_s
        )
        findings["policy"] += checks.check_guards(evidence)
        findings["firewall"] += checks.check_firewalls(evidence)
        findings["firewall"] += await _check_isolation(node, evidence, resolver, timeout_s)
        for check, finding in await _check_routes(node, evidence, timeout_s):
            findings[check].append(finding)
        if resolution.is_balanced:
            findings["backends"] += checks.check_balancers(evidence)
        findings["listener"] += checks.check_listeners(evidence, parsed.protocol)
        if resolution.is_mesh_name and not resolution.is_balanced:
            findings["listener"] += checks.check_stale_addresses(evidence, resolver.is_unused)
    return build_report(source, destination, findings)


def _sample[T](items: Sequence[T], get_host: Callable[[T], PeerName], limit: int) -> list[T]:
    """Return up to ``limit`` items, taken from the hosts in round-robin order."""
    seen, ranks = Counter[PeerName](), []
    for item in items:
        ranks.append(seen[get_host(item)])
        seen[get_host(item)] += 1
    return [items[at] for at in sorted(range(len(items)), key=ranks.__getitem__)[:limit]]


async def _gather_evidence(
    node: Node, ends: Evidence, timeout_s: float, name: str = ""
) -> Evidence:
    workloads, pairs = ends.list_workloads(), ends.list_host_pairs()
    ports = tuple({each.port for each in ends.targets if each.port})
    outside = tuple(str(each.address) for each in ends.outside)
    remotes = ends.list_remotes()

    def build_request(end: Workload) -> rpc.InspectRequest:
        ids = tuple(each.entry.id for each in workloads if each.peer == end.peer)
        others = (b if a.peer == end.peer else a for a, b in pairs if end.peer in (a.peer, b.peer))
        peers, flows = tuple(str(each.peer) for each in others), ends.list_flows(end.peer)
        return rpc.InspectRequest(
            ids,
            peers,
            ports,
            flows=tuple(flows[: rpc.MAX_FLOWS]),
            name=name,
            outside=outside,
            remotes=remotes,
        )

    hosts = {each.peer: each for each in workloads}
    requests = {end: build_request(end) for end in hosts.values()}
    return ends._replace(hosts=await query_hosts(node, requests, rpc.HostState, timeout_s))


async def _test_policy(
    node: Node, evidence: Evidence, directory: Directory, name: str, port: int, timeout_s: float
) -> list[Finding]:
    def may_have_policies(workload: Workload) -> bool:
        host = evidence.hosts[workload.peer]
        return workload.is_pod if isinstance(host, Finding) else host.has_policies

    # A policy test would start the enforcer on hosts that need none. Only NetworkPolicies exist
    # without the channel.
    workloads = evidence.list_workloads()
    if not node.mesh.has_channel(*POLICIES) and not any(map(may_have_policies, workloads)):
        return [Finding("ok", "there is no network policy")]
    if not port:
        return [checks.NO_PORT]
    failures = ((peer, each) for peer, each in evidence.hosts.items() if isinstance(each, Finding))
    silent = {peer for peer, each in failures if each.cause == "no-response"}
    hosts, members = FlowJudge(node, silent, timeout_s), defaultdict[int, list[Member]](list)
    for workload, addresses, target_port in evidence.targets:
        members[target_port].append(Member(workload.name, workload.peer, addresses))
    for address, target_port in evidence.outside:
        members[target_port].append(Member(str(address), None, (address,)))

    async def judge(source: Workload) -> list[Finding]:
        member = Member(source.name, source.peer, source.entry.addresses)
        try:
            if name:
                report = await hosts.judge_name(member, name, evidence.protocol, port)
            else:
                report = await hosts.judge(member, members, evidence.protocol, port)
            narrow = partial(hosts.find_narrowest, directory=directory)
            return list(checks.check_policy(report, narrow))
        except PolicyError as error:
            return [Finding("unknown", str(error), "not-reached")]

    async def check_bindings() -> list[Finding]:
        ends = [Member(each.name, each.peer, each.entry.addresses) for each in workloads]
        drops = await hosts.list_binding_drops(ends, rpc.UNANSWERED_WINDOW_S)
        return list(checks.check_bindings(drops))

    tests = [*map(judge, evidence.sources), *([check_bindings()] if node.mesh.is_locked else [])]
    return [each for group in await asyncio.gather(*tests) for each in group]


async def _check_routes(
    node: Node, evidence: Evidence, timeout_s: float
) -> list[tuple[str, Finding]]:
    """Return the findings on the clients' subnet routes, each with the name of its check."""
    if not evidence.outside or (router := await open_router(node)) is None:
        return []
    findings: list[tuple[str, Finding]] = []
    peers = {str(peer): peer for peer in node.mesh.nicknames()}
    uses: dict[Workload, dict[Workload, list[rpc.Flow]]] = {}
    for source in evidence.sources:
        if isinstance(host := evidence.hosts[source.peer], Finding):
            continue
        for address, _ in evidence.outside:
            if (status := (host.routes or {}).get(str(address))) is None:
                if router.look_up(address):
                    detail = f"host {source.host} does not know the subnet route yet"
                    findings.append(("path", Finding("unknown", detail, "no-response", "Retry.")))
                elif router.routes.list_routes():
                    detail = f"no subnet route covers {address}"
                    findings.append(("path", Finding("unknown", detail, "external")))
                continue
            findings.append(("path", _judge_route(source, status, host, address.version)))
            if status.peer in peers:
                name, entry = status.gateway, Entry(HOST_ID, "host")
                clients = uses.setdefault(Workload(name, peers[status.peer], name, entry), {})
                flows = evidence._replace(sources=[source]).list_flows(source.peer)
                routed = (
                    f.replaced(via=rpc.TO_HOST) for f in flows if f.destination == str(address)
                )
                clients.setdefault(source, []).extend(routed)
    requests = {
        gateway: rpc.InspectRequest(
            peers=tuple({str(each.peer) for each in clients}),
            flows=tuple(flow for flows in clients.values() for flow in flows)[: rpc.MAX_FLOWS],
        )
        for gateway, clients in uses.items()
    }
    responses = await query_hosts(node, requests, rpc.HostState, timeout_s)
    for gateway, request in requests.items():
        findings += _judge_gateway(gateway, list(uses[gateway]), request, responses[gateway.peer])
    return findings


async def _check_isolation(
    node: Node, evidence: Evidence, resolver: Resolver, timeout_s: float
) -> list[Finding]:
    """Report the outside addresses that a client's gateway, or the next one, has isolated."""
    if not evidence.outside:
        return []
    findings: list[Finding] = []
    routed: defaultdict[Workload, set[str]] = defaultdict(set)
    for source in evidence.sources:
        if isinstance(host := evidence.hosts[source.peer], Finding):
            continue
        if (sender := evidence.get_sender(source)) is not None and sender.has_gateway:
            findings += _report_isolated(source.host, host)
        for address, next_hop in (host.next_hops or {}).items():
            for router in resolver.find_owners(filter(None, [parse_address(next_hop)])):
                if router.entry.kind == "host":
                    routed[router].add(address)
    requests = {each: rpc.InspectRequest(outside=tuple(routed[each])) for each in routed}
    responses = await query_hosts(node, requests, rpc.HostState, timeout_s)
    for router in routed:
        state = responses[router.peer]
        findings += [state] if isinstance(state, Finding) else _report_isolated(router.host, state)
    return findings


def _report_isolated(name: str, host: rpc.HostState) -> Iterator[Finding]:
    for address in host.isolated:
        detail = f"{address} is on a container bridge of {name}, which is closed to the overlay"
        remedy = f"Publish the port, or add --expose-to {address} to the node options of {name}."
        yield Finding("failed", detail, "bridge-isolated", remedy)


def _judge_route(
    source: Workload, status: RouteStatus, host: rpc.HostState, version: int
) -> Finding:
    detail = f"on {source.host}, {status.prefix} is {status.detail}"
    if status.state == "not-accepted":
        remedy = f"Add --accept-routes {status.prefix} to the node options of {source.host}."
        return Finding("failed", detail, "route-not-accepted", remedy)
    if status.state == "unavailable":
        remedy = f"Repair a gateway; see `meshnet route ls --host {source.host}`."
        return Finding("failed", detail, "route-unavailable", remedy)
    if status.state != "active":
        return Finding("ok", detail)
    if version == 6 and source.entry.kind != "host" and not host.forwards_ipv6:
        remedy = f"Set the sysctl net.ipv6.conf.all.forwarding=1 on {source.host}."
        return Finding("failed", f"{source.host} does not forward IPv6", "no-way-out", remedy)
    detail = f"{source.host} reaches {status.prefix} through the gateway {status.gateway}"
    return Finding("ok", detail + ("" if status.masquerade else ", if it has a return route"))


def _judge_gateway(
    gateway: Workload,
    clients: list[Workload],
    request: rpc.InspectRequest,
    state: rpc.HostState | Finding,
) -> Iterator[tuple[str, Finding]]:
    if isinstance(state, Finding):
        yield "path", state
        return
    yield "mtu", Finding("skipped", "the gateway clamps the TCP MSS to the overlay's MTU")
    detail = f"the server runs no node: connect from {gateway.host}, or see `meshnet flows`"
    yield "listener", Finding("unknown", detail, "external")
    if not state.has_firewall:
        yield "firewall", Finding("ok", f"{gateway.host} has no other firewall rules")
    for client in clients:
        if (path := state.paths.get(str(client.peer))) is not None:
            yield "path", checks.judge_path(gateway, client, path, path.causes)
    for flow, trace in zip(request.flows, state.traces, strict=False):
        yield "firewall", checks.judge_trace(gateway.host, flow, trace)
