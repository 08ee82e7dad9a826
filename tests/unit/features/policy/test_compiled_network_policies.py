"""The rules that each NetworkPolicy of the truth table compiles to give that table's verdicts."""

import json
from functools import cache
from random import Random

import pytest

from meshnet.containers.selectors import PortRange
from meshnet.features.policy.engine import rules
from meshnet.features.policy.engine.engine import PolicyEngine
from meshnet.features.policy.engine.network_policy import translate_policy
from support.matrix import IS_DEEP
from support.networkpolicy import cases, overlay
from support.nft_interpreter import Trace, build_packet

build_skeleton = cache(rules.build_skeleton)


def sample_connections(case):
    """Yield a fixed sample of the allowed and of the refused connections."""
    connections = list(cases.list_connections(case))
    Random(0).shuffle(connections)
    for verdict in (True, False):
        yield from [each for each in connections if each[-1] == verdict][: None if IS_DEEP else 20]


@pytest.mark.parametrize("case", cases.CASES, ids=lambda case: case[0])
def test_rules_agree_with_the_truth_table(case, monkeypatch):
    def reuse_skeleton(interface, networks, **options):
        return build_skeleton(interface, tuple(networks), **options)

    monkeypatch.setattr(rules, "build_skeleton", reuse_skeleton)
    tables, ends, listing = {}, cases.list_ends(case), cases.build_listing(case)
    for node, peer in overlay.PEERS.items():
        engine = PolicyEngine(peer, overlay.SETTINGS)
        for fact in overlay.iter_facts(listing, node):
            engine.handle_fact(*fact)
        engine.compile()
        assert engine.build_status().invalid == ()
        tables[node] = engine.compiler.filter
    for source, destination, protocol, port, family, expected in sample_connections(case):
        client, server = ends[source][family], ends[destination][family]
        sender = overlay.OVERLAY_ADDRESSES.get(client, client)
        packet = build_packet(sender, server, protocol.lower(), port)
        packet |= dict.fromkeys(("iifname", "oifname"), overlay.SETTINGS.interface)
        hooks = {client: "output", server: "input"}
        traces = (
            Trace(table, hooks.get(cases.NODES[node][family], "forward"), packet)
            for node, table in tables.items()
        )
        assert all(each.is_accepted for each in traces) == expected, packet


@pytest.mark.parametrize(
    "spec",
    [
        {"policyTypes": ["Ingress", "Sideways"]},
        {"ingress": [{"from": [{"ipBlock": {"cidr": "10.0.0.0/8", "only": []}}]}]},
        {"ingress": [{"ports": [{"port": 1, "endPort": 65536}]}]},
        {"ingress": [{"ports": [{"port": -1}]}]},
    ],
)
def test_unknown_part_is_reported_and_allows_nothing(spec):
    [policy], is_understood = translate_policy("x/p", json.dumps(spec))
    assert (policy.direction, policy.rules, is_understood) == ("ingress", (), False)


def test_range_may_end_at_the_last_port_and_null_fields_are_absent():
    peer = {"ipBlock": None, "podSelector": {}}
    spec = {"ingress": [{"from": [peer], "ports": [{"port": 1, "endPort": 65535}]}]}
    [policy], _ = translate_policy("x/p", json.dumps(spec))
    assert policy.rules[0].ports == (PortRange("tcp", 1, 65535),)


def test_translation_keeps_what_a_verdict_cites():
    [policy], _ = translate_policy("x/p", json.dumps({"ingress": [{}, {}]}))
    assert policy.name == "x/p"
    assert "ingress[1]" in policy.rules[1].text
