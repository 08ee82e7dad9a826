"""Tests flows by asking the host of each end for its verdict."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from itertools import islice, product
from typing import NamedTuple

from meshnet.errors import DeliveryError, PolicyError
from meshnet.features.policy.model import DIRECTIONS, Direction
from meshnet.features.policy.native.directory import Member
from meshnet.features.policy.native.hosts import Failure, Hosts
from meshnet.features.policy.native.reports import EndReport, FlowReport, Outcome, VerdictReport
from meshnet.features.policy.native.rpc import MAX_FLOWS, Judgement, JudgeRequest, JudgeResponse
from meshnet.features.policy.native.syntax import parse_ports
from meshnet.ids import PeerName

_EXPLANATIONS = {
    "open": "no policy restricts its {direction}",
    "rule": "{policies} allows {rule}",
    "itself": "a container always reaches itself",
    "own-host": "a host always reaches its own containers",
    "dns": "a container always reaches the DNS server of its host",
    "audited": "no rule of {policies} allows it, but that is only audited",
    "isolated": "no rule of {policies} allows it",
    "pending": "its labels are not known yet, and {policies} may select it",
    "blocked": "{policies} selects it, and its host cannot filter: see `meshnet status` there",
    "external": "no host or container of the mesh has this address",
}
_EXTERNAL = Judgement(True, "external")


class _Flow(NamedTuple):
    source: Member
    destination: Member
    addresses: tuple[str, str]

    def get_end(self, direction: Direction) -> tuple[Member, str]:
        """Return the end that filters in ``direction``, and its address."""
        if direction == "ingress":
            return self.destination, self.addresses[1]
        return self.source, self.addresses[0]


def parse_port(port: int | str) -> tuple[str, int]:
    """Parse ``PORT[/PROTOCOL]``. Raises PolicyError."""
    try:
        protocol, first, last = parse_ports(str(port))
    except ValueError as error:
        raise PolicyError(f"invalid port {port!r}: {error}") from None
    if first != last:
        raise PolicyError(f"invalid port {port!r}: expected one port, such as 5432 or 53/udp")
    return protocol, first


async def judge_flows(
    hosts: Hosts,
    sources: Sequence[Member],
    destinations: Sequence[Member],
    protocol: str,
    port: int,
) -> VerdictReport:
    """Test each pair of ends, in each IP version that both have. Raises PolicyError."""
    is_excessive = len(sources) * len(destinations) > MAX_FLOWS
    flows = [] if is_excessive else list(islice(_pair_up(sources, destinations), MAX_FLOWS + 1))
    if is_excessive or len(flows) > MAX_FLOWS:
        ends = f"{len(sources)} sources and {len(destinations)} destinations"
        raise PolicyError(f"{ends} give more than {MAX_FLOWS} flows: narrow them, as with host=")
    if not flows:
        raise PolicyError("the two ends have no addresses of the same IP version: see `meshnet ps`")
    asked: defaultdict[PeerName, dict[Direction, list[_Flow]]]
    asked = defaultdict(lambda: {direction: [] for direction in DIRECTIONS})
    for flow, direction in product(flows, DIRECTIONS):
        if (peer := flow.get_end(direction)[0].peer) is not None:
            asked[peer][direction].append(flow)

    async def query(peer: PeerName) -> dict[tuple[_Flow, Direction], Judgement]:
        ingress, egress = (tuple(flow.addresses for flow in asked[peer][d]) for d in DIRECTIONS)
        request = JudgeRequest(protocol, port, ingress, egress)
        response = await hosts.call(peer, "judge", request, JudgeResponse)
        if (len(response.ingress), len(response.egress)) != (len(ingress), len(egress)):
            raise DeliveryError("malformed message: it has another number of verdicts")
        return {
            (flow, direction): verdict
            for direction, own in asked[peer].items()
            for flow, verdict in zip(own, response.get_verdicts(direction), strict=True)
        }

    results = await hosts.gather(asked, query)

    def build_end(flow: _Flow, direction: Direction) -> EndReport:
        member, address = flow.get_end(direction)
        if member.peer is None:
            return _build_end(member.name, address, "", direction, _EXTERNAL)
        result = results[member.peer]
        verdict = result if isinstance(result, Failure) else result[flow, direction]
        return _build_end(member.name, address, hosts.nicknames[member.peer], direction, verdict)

    reports = [_build_flow(build_end(f, "egress"), build_end(f, "ingress")) for f in flows]
    verdict = _combine([report["verdict"] for report in reports])
    return {"verdict": verdict, "protocol": protocol, "port": port, "flows": reports}


def _pair_up(sources: Sequence[Member], destinations: Sequence[Member]) -> Iterator[_Flow]:
    for source, destination, version in product(sources, destinations, (4, 6)):
        ours, theirs = (
            next((str(each) for each in end.addresses if each.version == version), "")
            for end in (source, destination)
        )
        if ours and theirs:
            yield _Flow(source, destination, (ours, theirs))


def _build_end(
    name: str, address: str, host: str, direction: Direction, result: Judgement | Failure
) -> EndReport:
    outcome: Outcome
    if isinstance(result, Failure):
        # An older host filters nothing, so its verdict is known.
        outcome = "allowed" if result.state == "too-old" else "unknown"
        detail, result = f"host {host}: {result.detail}", Judgement(False, result.state)
    else:
        outcome = "allowed" if result.is_allowed else "refused"
        detail = _EXPLANATIONS.get(result.reason, "{reason}: {policies}").format(
            direction=direction,
            reason=result.reason,
            policies=", ".join(result.policies),
            rule=result.rule,
        )
    return {
        "name": name,
        "address": address,
        "host": host,
        "verdict": outcome,
        "reason": result.reason,
        "policies": list(result.policies),
        "rule": result.rule,
        "detail": detail,
    }


def _build_flow(source: EndReport, destination: EndReport) -> FlowReport:
    verdict = _combine((source["verdict"], destination["verdict"]))
    return {"verdict": verdict, "source": source, "destination": destination}


def _combine(outcomes: Collection[Outcome]) -> Outcome:
    if "refused" in outcomes:
        return "refused"
    return "unknown" if "unknown" in outcomes else "allowed"
