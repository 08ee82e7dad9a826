"""An ingress ipBlock judges a host's overlay address by the addresses of its Node."""

from ipaddress import ip_address

import pytest

from meshnet.features.policy import MASQUERADED_CLIENT
from meshnet.features.policy.engine.engine import PolicyEngine
from support.networkpolicy.cases import A, Case, block, build_listing, ingress
from support.networkpolicy.overlay import PEERS, SETTINGS, iter_facts

FROM_N2 = {4: ("10.0.0.2", "10.0.1.1"), 6: ("fd00::2", "fd00::1:1")}


def build_engine(peer):
    engine = PolicyEngine(PEERS["n1"], SETTINGS)
    case = Case("", "", {"x": [ingress(A, {"from": [peer]})]}, {})
    for fact in iter_facts(build_listing(case), "n1"):
        engine.handle_fact(*fact)
    engine.compile()
    return engine


@pytest.mark.parametrize(
    ("peer", "allowed_versions"),
    [
        (block("192.168.0.2/32"), {4}),
        (block("fd00:1::/64"), {6}),
        (block("10.0.0.0/16"), {4}),
        (block("0.0.0.0/0", "10.0.0.0/8"), {4}),
        (block("0.0.0.0/0", "192.168.0.1/32"), {4}),
        (block("0.0.0.0/0", "172.16.0.0/12", "192.168.0.0/16"), set()),
        (block("::/0", "fd00:1::2/128"), set()),
    ],
)
def test_a_block_applies_to_a_node_in_its_own_ip_version_and_with_its_exceptions(
    peer, allowed_versions
):
    engine = build_engine(peer)
    for version, ends in FROM_N2.items():
        verdict = engine.judge("ingress", *(ip_address(each).packed for each in ends), "tcp", 80)
        assert verdict.is_allowed == (version in allowed_versions)


@pytest.mark.parametrize(
    ("peer", "is_allowed"),
    [
        (block("0.0.0.0/0"), True),
        (block("0.0.0.0/0", "172.16.0.0/12"), False),
        (block("0.0.0.0/1"), False),
        (block("128.0.0.0/1"), False),
        (block("::/0"), False),
    ],
)
def test_only_a_block_of_all_addresses_accepts_a_masqueraded_outside_client(peer, is_allowed):
    ends = MASQUERADED_CLIENT.packed, ip_address(FROM_N2[4][1]).packed
    assert build_engine(peer).judge("ingress", *ends, "tcp", 80).is_allowed == is_allowed
