"""Judges connections by any set of native policies, which need not be in force.

The verdicts are those of `engine.judge_connection`, which knows only one host's own ends.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from functools import cache

from meshnet.containers.selectors import INTERNET
from meshnet.features.dns import PORT as DNS_PORT
from meshnet.features.policy import MASQUERADED_CLIENT
from meshnet.features.policy.model import DIRECTIONS, Block, Direction
from meshnet.features.policy.native.directory import Directory, End
from meshnet.features.policy.native.specs import PolicySpec, RuleSpec
from meshnet.features.policy.outside import is_public


class Evaluator:
    """The enforced policies among ``specs``, applied to the workloads of a directory."""

    def __init__(self, specs: Mapping[str, PolicySpec], directory: Directory) -> None:
        self._specs = specs
        self._find_peers = cache(directory.find_peers)
        self._selecting: defaultdict[int | None, list[str]] = defaultdict(list)
        for name, spec in specs.items():
            for subject in () if spec.is_audit else directory.find_subjects(spec.select):
                self._selecting[subject].append(name)

    def judge(
        self, client: End, server: End, protocol: str, port: int
    ) -> dict[Direction, list[str]]:
        """Return the isolating policies of each direction that refuses a new connection.

        The result is empty if both ends allow the connection.
        """
        refusals: dict[Direction, list[str]] = {}
        if _is_exempt(client, server, is_dns=port == DNS_PORT and protocol != "sctp"):
            return refusals
        for direction, own, peer in zip(
            DIRECTIONS, (server, client), (client, server), strict=True
        ):
            selecting = self._selecting.get(own.workload, ())
            names = [name for name in selecting if direction in self._specs[name].rules]
            rules = (rule for name in names for rule in self._specs[name].rules[direction])
            if names and not any(
                _has_port(r, protocol, port) and self._has_peer(r, peer) for r in rules
            ):
                refusals[direction] = sorted(names)
        return refusals

    def _has_peer(self, rule: RuleSpec, peer: End) -> bool:
        if rule.peer is None:
            return True
        if isinstance(rule.peer, tuple):
            return peer.is_selectable and peer.workload in self._find_peers(rule.peer)
        if rule.peer == INTERNET:
            return is_public(peer.address) and (peer.workload is None or not peer.is_selectable)
        if isinstance(rule.peer, str):
            return rule.peer in peer.dns_names
        block = Block(rule.peer)
        is_hidden = peer.address == MASQUERADED_CLIENT
        return block.covers(peer.address.packed) and (block.is_universal or not is_hidden)


def _has_port(rule: RuleSpec, protocol: str, port: int) -> bool:
    return rule.ports is None or any(
        each.protocol == protocol and each.first <= port <= each.last for each in rule.ports
    )


def _is_exempt(client: End, server: End, *, is_dns: bool) -> bool:
    """Return True for a connection within one host that needs no rule."""
    if client.peer is None or client.peer != server.peer:
        return False
    return client.is_host or (is_dns and server.is_host) or client.workload == server.workload
