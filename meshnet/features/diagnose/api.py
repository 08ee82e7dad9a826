"""The handler of ``GET /v1/diagnose``, which gathers the evidence and runs the checks."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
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
    parse_destination,
)
from meshnet.features.diagnose.resolver import Resolver
from meshnet.features.diagnose.routes import check_isolation, check_routes
from meshnet.features.policy import Directory, FlowJudge, Member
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
        findings["endpoint"] += checks.check_endpoints(evidence)
        findings["path"] += checks.check_paths(evidence)
        findings["mtu"] += checks.check_mtu(evidence)
        findings["policy"] += await _test_policy(
            node, evidence, resolver.directory, resolution.outside_name, parsed.port, timeout_s
        )
        findings["policy"] += checks.check_guards(evidence)
        findings["firewall"] += checks.check_firewalls(evidence)
        findings["firewall"] += await check_isolation(node, evidence, resolver, timeout_s)
        for check, finding in await check_routes(node, evidence, timeout_s):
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
    remotes = tuple(str(a) for each in workloads for a in each.entry.addresses)[: rpc.MAX_ITEMS]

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
