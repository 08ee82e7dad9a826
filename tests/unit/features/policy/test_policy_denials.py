"""The enforcer reports new refusals of unicast flows, by overlay address and within limits."""

from ipaddress import ip_address

import pytest

from meshnet.features.policy import Denial
from meshnet.features.policy.enforcer import denials
from meshnet.features.policy.enforcer.denials import DenialBuffer
from meshnet.features.policy.engine.engine import PolicyEngine
from meshnet.features.policy.messages import Refusal
from meshnet.features.policy.model import Workload
from support.networkpolicy.changes import PEER
from support.networkpolicy.overlay import SETTINGS

REFUSAL = Refusal("ingress", False, "10.0.0.7", "", "", "10.0.0.8", "", "", "tcp", 80, ("shop/db",))
DENIAL = Denial("10.0.0.7", "10.0.0.8", "tcp", 80, ("shop/db",), 3)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, [DENIAL]),
        ({"source": "172.18.0.2"}, [DENIAL]),
        ({"source": "192.0.2.1"}, [DENIAL._replace(client="")]),
        ({"destination": "192.0.2.1"}, [DENIAL._replace(server="192.0.2.1")]),
        ({"is_audit": True}, []),
        ({"direction": "guard", "destination": ""}, []),
        ({"destination": "224.0.0.251"}, []),
        ({"destination": "10.0.255.255"}, []),
    ],
)
def test_a_refusal_is_reported_once_with_overlay_addresses(changes, expected):
    engine, buffer = PolicyEngine(PEER, SETTINGS), DenialBuffer()
    workload = Workload("web", {}, (ip_address("10.0.0.7").packed,))
    engine.former_holders[ip_address("172.18.0.2").packed] = workload
    buffer.add(engine, REFUSAL._replace(**changes), 3)
    assert (buffer.take(), buffer.take()) == (expected, [])


def test_a_port_scan_is_bounded_and_hides_no_other_source():
    engine, buffer = PolicyEngine(PEER, SETTINGS), DenialBuffer()
    for port in range(1000):
        buffer.add(engine, REFUSAL._replace(source="10.0.0.9", port=port), 1)
    buffer.add(engine, REFUSAL, 3)
    assert buffer.take()[denials.MAX_DENIALS_PER_SOURCE :] == [DENIAL]
    for number in range(1000):
        buffer.add(engine, REFUSAL._replace(source=str(ip_address("10.0.1.0") + number)), 1)
    assert len(buffer.take()) == denials.MAX_DENIALS
