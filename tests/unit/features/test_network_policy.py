"""What a NetworkPolicy from a later version of the API allows. The oracle covers today's."""

import json
from ipaddress import ip_network

import pytest

from meshnet.containers import selectors
from meshnet.containers.selectors import PortRange
from meshnet.features.policy import model
from meshnet.features.policy.engine.network_policy import translate_policy
from meshnet.features.policy.model import Block, Workload

VALID_RULE = {"ports": [{"port": 80}]}


def make_pod(namespace):
    return Workload("pod", {selectors.IS_POD: ("yes",), model.NAMESPACE: (namespace,)}, ())


@pytest.mark.parametrize(
    "rule",
    [
        {"when": "never"},
        {"from": [{}]},
        {"from": [{"serviceAccountSelector": {}, "podSelector": {}}]},
        {"from": [{"podSelector": {"matchFields": [{"key": "a"}]}}]},
        {"from": [{"podSelector": {"matchExpressions": [{"key": "a", "operator": "Gt"}]}}]},
        {"from": [{"ipBlock": {"cidr": "10.0.0.0/8 accept"}}]},
        {"ports": [{"protocol": "QUIC"}]},
        {"ports": [{"port": 80, "endPort": 79}]},
        {"ports": [{"port": 80, "path": "/"}]},
        None,
    ],
)
def test_a_rule_that_is_not_understood_allows_nothing(rule):
    [policy], is_understood = translate_policy("x/p", json.dumps({"ingress": [rule, VALID_RULE]}))
    assert not is_understood
    assert [each.ports for each in policy.rules] == [(PortRange("tcp", 80, 80),)]


@pytest.mark.parametrize("spec", ["", "[]", '{"podSelector": {"matchFields": 1}, "ingress": [{}]}'])
def test_unknown_subjects_isolate_the_namespace(spec):
    policies, is_understood = translate_policy("x/p", spec)
    assert not is_understood
    assert {(each.direction, each.rules) for each in policies} == {("ingress", ()), ("egress", ())}
    assert [policies[0].subjects.evaluate(make_pod(each)) for each in "xy"] == [True, False]


def test_a_cidr_is_read_as_kubernetes_reads_it():
    spec = {
        "egress": [{"to": [{"ipBlock": {"cidr": "010.001.2.3/16"}}]}],
        "policyTypes": ["Egress"],
    }
    [policy], is_understood = translate_policy("x/p", json.dumps(spec))
    assert is_understood
    assert policy.rules[0].peers == (Block(ip_network("10.1.0.0/16")),)
