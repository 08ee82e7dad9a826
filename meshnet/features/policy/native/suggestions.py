"""Turns refused and audited flows into the rules that would allow them.

docs/guides/policy.md, under "Suggestions", defines which policy gets each rule.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from ipaddress import ip_address
from itertools import count, groupby
from typing import TypeGuard

from meshnet.containers import selectors
from meshnet.containers.selectors import INTERNET, PROTOCOLS, PortRange, RulePeer, Terms
from meshnet.errors import PolicyError
from meshnet.features.policy import MASQUERADED_CLIENT
from meshnet.features.policy.model import DIRECTIONS, Block, Direction
from meshnet.features.policy.native.directory import Directory, End
from meshnet.features.policy.native.evaluator import Evaluator
from meshnet.features.policy.native.listing import join_blocks
from meshnet.features.policy.native.plan import Stored
from meshnet.features.policy.native.policy_file import MAX_POLICIES, is_valid_name
from meshnet.features.policy.native.records import MAX_RECORD_BYTES, pack_policy
from meshnet.features.policy.native.reports import RefusalReport, SuggestionReport
from meshnet.features.policy.native.specs import (
    RULES_KEYS,
    UNGUARDED,
    PolicySpec,
    RuleSpec,
    build_table,
)
from meshnet.features.policy.outside import is_public, list_admitting
from meshnet.ids import Network
from meshnet.settings.toml_writer import format_comment, format_entry

# More ranges than this from one peer are a port scan or ephemeral ports, which need a decision.
MAX_RANGES_PER_RULE = 32
# A port with more external clients than this is public, and its next client has another address.
MAX_CLIENTS_PER_PORT = 8
# Leaves room for a numeric suffix in a policy's name.
_MAX_STEM_CHARACTERS = 56

_Peer = RulePeer | None
_RuleKey = tuple[str, Direction, _Peer]


class Suggester:
    """Extends a copy of the stored policies. ``count_subjects`` evaluates a ``select``."""

    def __init__(
        self,
        stored: Stored,
        count_subjects: Callable[[Terms], int],
        ipam_ranges: Iterable[str] = (),
    ) -> None:
        self._ipam_ranges = list(map(selectors.parse_network, ipam_ranges))
        self._stored = stored
        self._count_subjects = count_subjects
        self._specs = {n: s for n, s in stored.specs.items() if n not in stored.not_understood}
        self._concerned: set[str] = set()
        self._ports: defaultdict[_RuleKey, set[tuple[str, int]]]
        self._ports = defaultdict(set)
        self._refused: set[_RuleKey] = set()
        """The rules that would allow a flow that is refused now, rather than audited."""
        self._warnings: dict[str, None] = {}

    def add_flow(self, flow: RefusalReport) -> None:
        """Note a flow for the next `build_report`, or a warning if no native rule can allow it."""
        if flow["action"] == "guard":
            name = flow["source_name"] or flow["source"]
            remedy = f"if it is a router or has a virtual IP, list it in {UNGUARDED}"
            self._warnings[f"a guard drops frames of {name}: {remedy}"] = None
        if (direction := flow["direction"]) not in DIRECTIONS:
            return
        source = flow["source_selector"], flow["source"]
        destination = flow["destination_selector"], flow["destination"]
        subject, peer = (destination, source) if direction == "ingress" else (source, destination)
        # A DHCP client has the same source address, but no name.
        is_outsider = flow["source"] == str(MASQUERADED_CLIENT) and bool(flow["source_name"])
        try:
            parse = selectors.parse_destination if direction == "egress" else selectors.parse_peer
            client = None if is_outsider else parse(peer[0] or peer[1])
            self._add(flow, direction, subject[0], client)
        except ValueError as error:
            ends = " -> ".join(selector or address for selector, address in (source, destination))
            self._warnings[f"no rule for {ends}: {error}"] = None

    def _add(self, flow: RefusalReport, direction: Direction, subject: str, peer: _Peer) -> None:
        if foreign := [name for name in flow["policies"] if "/" in name]:
            raise ValueError(f"edit the NetworkPolicy {foreign[0]}")
        if unknown := self._stored.not_understood.intersection(flow["policies"]):
            raise ValueError(f"this release does not fully understand the policy {min(unknown)}")
        names = [
            n for n in flow["policies"] if n in self._specs and direction in self._specs[n].rules
        ]
        self._concerned.update(names)
        # An audited policy is ignored for a subject that another policy enforces.
        names = [name for name in names if not self._specs[name].is_audit] or names
        port = flow["protocol"], flow["port"]
        forms = [peer]
        if isinstance(peer, str):
            address = selectors.parse_network(flow["destination"])
            forms += (address, *list_admitting(peer, address.network_address))
        rules = (rule for name in names for rule in self._specs[name].rules[direction])
        if not names or any(_allows(rule, each, *port) for rule in rules for each in forms):
            return  # The policies have changed since the flow was recorded.
        if port[0] not in PROTOCOLS or not 0 < port[1] <= selectors.MAX_PORT:
            raise ValueError(f"only a rule without ports allows the protocol {port[0]}")
        if _is_address(peer) and any(peer.network_address in each for each in self._ipam_ranges):
            raise ValueError("IPAM can give that address to another container; write a selector")
        target = self._choose_policy(names, selectors.parse_selector(subject) if subject else ())
        self._concerned.add(target)
        self._ports[target, direction, peer].add(port)
        if flow["action"] == "refused":
            self._refused.add((target, direction, peer))

    def _choose_policy(self, names: list[str], subject: Terms) -> str:
        """Return the policy to extend for ``subject``, creating one if ``names`` are too broad."""
        for name in names:
            if self._is_specific(self._specs[name].select, subject):
                return name
        if not subject:
            raise ValueError("the selected container has neither a service nor a name")
        base = self._specs[names[0]]
        # The broad policy's terms remain, so that the new one isolates no further workload.
        select = _narrow(base.select, subject)
        for name, spec in self._specs.items():
            if (spec.select, spec.is_audit) == (select, base.is_audit):
                return name
        taken = {*self._stored.names, *self._specs}
        if len(taken) >= MAX_POLICIES:
            raise ValueError(f"it needs another policy, but the limit is {MAX_POLICIES}")
        name = next(each for each in _generate_names(subject) if each not in taken)
        self._specs[name] = PolicySpec(select, {}, base.is_audit)
        return name

    def _is_specific(self, select: Terms, subject: Terms) -> bool:
        keys = dict(select).keys()
        if (
            selectors.SERVICE in keys
            or selectors.NAME in keys
            or keys >= {selectors.KIND, selectors.HOST}
        ):
            return True
        has_label = bool(keys - set(selectors.BUILT_IN_KEYS))
        count_subjects = self._count_subjects
        return has_label and count_subjects(select) == count_subjects(_narrow(select, subject))

    def build_report(self, enforced: Collection[str]) -> SuggestionReport:
        """Return the concerned policies with their new rules.

        The audited policies in ``enforced``, and with them all concerned ones, lose ``audit``.
        """
        self._open_public_ports()
        keys = sorted(self._ports, key=lambda key: (*key[:2], _describe_peer(key[2])))
        added = sum(self._add_rule(*key) for key in keys)
        audited = {n for n in enforced if n in self._specs and self._specs[n].is_audit}
        specs = {name: self._specs[name] for name in sorted(self._concerned | audited)}
        tables = {
            name: build_table(spec._replace(is_audit=False) if enforced else spec)
            for name, spec in specs.items()
            if spec.rules
        }
        if enforced and (
            left := [n for n, s in self._specs.items() if s.is_audit and n not in specs]
        ):
            warning = f"the rules of {', '.join(left)} stay audited, and allow nothing for a "
            self._warnings[warning + "subject of an enforced policy"] = None
        header = [f"New rules: {added}. Review them: they allow whatever was attempted."]
        if not added:
            header = ["No recorded flow needs a new rule."]
        if any("audit" in table for table in tables.values()):
            header.append("To enforce the policies, remove `audit`, or use `suggest --enforce`.")
        blocks = [list(map(format_comment, header)), *(format_entry(*t) for t in tables.items())]
        return {
            "toml": join_blocks(blocks),
            "policies": tables,
            "added_rules": added,
            "warnings": list(self._warnings),
        }

    def _open_public_ports(self) -> None:
        """Allow any source on a port that many addresses have used, and that is only audited."""
        clients = Counter(
            (name, port)
            for (name, direction, peer), ports in self._ports.items()
            if direction == "ingress" and _is_address(peer)
            if (name, direction, peer) not in self._refused
            for port in ports
        )
        for (name, port), number in clients.items():
            if number > MAX_CLIENTS_PER_PORT:
                self._ports[name, "ingress", None].add(port)

    def _add_rule(self, name: str, direction: Direction, peer: _Peer) -> bool:
        spec = self._specs[name]
        rules = spec.rules.get(direction, ())
        missing = (
            p
            for p in self._ports[name, direction, peer]
            if not any(_allows(r, peer, *p) for r in rules)
        )
        if not (ports := tuple(_merge_ports(missing))):
            return False
        extended = spec._replace(rules=spec.rules | {direction: (*rules, RuleSpec(peer, ports))})
        peer_text = _describe_peer(peer)
        if len(ports) > MAX_RANGES_PER_RULE:
            warning = f"no rule for {peer_text}, which used {len(ports)} port ranges; write one"
        elif len(pack_policy(extended)) > MAX_RECORD_BYTES:
            warning = "some rules were omitted, because the policy has reached its maximum size"
        else:
            self._specs[name] = extended
            for note in self._list_notes(name, direction, peer):
                self._warnings[f"{name}: {note}"] = None
            return True
        self._warnings[f"{name}: {warning}"] = None
        return False

    def _list_notes(self, name: str, direction: Direction, peer: _Peer) -> Iterator[str]:
        """Yield what the reviewer of a new rule should know."""
        if (name, direction, peer) in self._refused:
            rule = f"the {RULES_KEYS[direction]} rule for {_describe_peer(peer)}"
            yield f"{rule} allows a flow that is refused now; --action audited omits such rules"
        if peer is None:
            yield "a port has many or masqueraded external clients, so its rule allows any source"
        elif direction == "ingress" and _is_address(peer):
            yield "a rule for an address admits no new client; for a public port, remove `from`"
        elif _is_address(peer) and is_public(peer.network_address):
            yield f"the client looked up no name for {_describe_peer(peer)}, which may change"


def predict_ingress(
    flow: RefusalReport, evaluator: Evaluator, directory: Directory
) -> RefusalReport | None:
    """Return the refusal that awaits a flow at its destination once its egress is allowed."""
    is_to_workload = "=" in flow["destination_selector"]
    if not is_to_workload or (flow["action"], flow["direction"]) != ("refused", "egress"):
        return None
    with suppress(ValueError, PolicyError):  # `Suggester.add_flow` warns of an invalid flow.
        client = _find_end(directory, flow["source_selector"], flow["source"])
        server = _find_end(directory, flow["destination_selector"], flow["destination"])
        if policies := evaluator.judge(client, server, flow["protocol"], flow["port"]).get(
            "ingress"
        ):
            return flow | {"direction": "ingress", "policies": policies}
    return None


def _find_end(directory: Directory, selector: str, text: str) -> End:
    """Return a recorded end, or else one of its replicas. Its address may have a new holder."""
    address = ip_address(text)
    members = directory.match(selector) if "=" in selector else []
    addresses = [each for member in members for each in member.addresses]
    if not addresses:
        return End(address)
    return directory.find_end(address if address in addresses else addresses[0], None)


def _is_address(peer: _Peer) -> TypeGuard[Network]:
    return isinstance(peer, Network)


def _describe_peer(peer: _Peer) -> str:
    """Format a peer. Any peer sorts first, so that its rule makes the narrower ones redundant."""
    return "(any)" if peer is None else selectors.format_peer(peer)


def _narrow(select: Terms, subject: Terms) -> Terms:
    return selectors.build_terms((dict(subject) | dict(select)).items())


def _allows(rule: RuleSpec, peer: _Peer, protocol: str, port: int) -> bool:
    """Return True if a rule evidently allows ``peer`` on a port."""
    if rule.ports and not any(p == protocol and low <= port <= high for p, low, high in rule.ports):
        return False
    if rule.peer == INTERNET and _is_address(peer):
        return is_public(peer.network_address)
    if isinstance(rule.peer, str):
        return rule.peer == peer
    if isinstance(rule.peer, tuple) and isinstance(peer, tuple):
        is_same_kind = dict(rule.peer).get(selectors.KIND) == dict(peer).get(selectors.KIND)
        return is_same_kind and set(rule.peer) <= set(peer)
    if isinstance(rule.peer, tuple) or not _is_address(peer):
        return rule.peer is None
    return rule.peer is None or Block(rule.peer).covers(peer.network_address.packed)


def _merge_ports(ports: Iterable[tuple[str, int]]) -> Iterator[PortRange]:
    """Yield the runs of consecutive ports."""
    runs = groupby(enumerate(sorted(ports)), lambda each: (each[1][0], each[1][1] - each[0]))
    for (protocol, _), run in runs:
        numbers = [number for _, (_, number) in run]
        yield PortRange(protocol, numbers[0], numbers[-1])


def _generate_names(subject: Terms) -> Iterator[str]:
    """Yield names for a policy about ``subject``, such as ``shop-db`` and then ``shop-db-2``."""
    words = re.findall(r"[A-Za-z0-9_]+", " ".join(value for _, value in reversed(subject)))
    stem = "-".join(words)[:_MAX_STEM_CHARACTERS] or "policy"
    if is_valid_name(stem):
        yield stem
    yield from (f"{stem}-{number}" for number in count(2))
