"""The rules for a container's addresses and published ports on its runtime's own bridge."""

from ipaddress import ip_address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.containers.docker_client import merge_bindings
from meshnet.containers.selectors import PortRange
from meshnet.features.policy.engine.compiler import Compiler
from meshnet.features.policy.engine.inventory import _merge_secondary
from meshnet.features.policy.model import (
    BridgePort,
    Guards,
    Policy,
    ProxiedPorts,
    Rule,
    SecondaryPort,
    Workload,
    build_selector,
)

OWN, OTHER, THIRD = (ip_address(f"172.18.0.{n}").packed for n in (2, 3, 4))
PORT = BridgePort(7, "vethm7", b"\2\0\0\0\0\1")
DB = Workload("db", {"service": ("db",)}, (ip_address("10.32.0.2").packed,), True, port=PORT)


@given(
    st.sets(
        st.tuples(
            st.sampled_from(["tcp", "udp"]),
            st.sampled_from(["", "::"]),
            *[st.integers(1, 6)] * 2,
        )
    )
)
def test_merged_ranges_contain_exactly_the_bindings(bindings):
    assert sorted(bindings) == [
        (each.protocol, each.host_address, each.host_port + n, each.port + n)
        for each in merge_bindings(bindings)
        for n in range(each.count)
    ]


@pytest.mark.parametrize(
    ("reported", "interfaces", "expected"),
    [
        ([], [(OWN,)], (OWN,)),
        ([OWN], [(OWN,), (THIRD,)], (OWN, THIRD)),
        ([OWN], [(OWN, OTHER)], (OWN,)),
        ([OWN], [(OTHER,)], (OWN,)),
    ],
)
def test_container_cannot_add_to_the_addresses_that_its_runtime_reports(
    reported, interfaces, expected
):
    found = tuple(SecondaryPort(PORT, addresses) for addresses in interfaces)
    assert _merge_secondary(reported, found) == expected


def test_known_labels_leave_only_the_names_undecided():
    starting = DB._replace(is_pending=True, has_labels=True)
    assert build_selector(project="shop").evaluate(starting) is False
    assert build_selector(name="alias").evaluate(starting) is None
    assert build_selector(project="shop").evaluate(starting._replace(has_labels=False)) is None


def test_proxy_rules_follow_the_policy_and_leave_with_the_container():
    compiler = Compiler("meshbr0")

    def count_proxied(*rules, is_audit=False):
        policy = Policy("db", "ingress", build_selector(service="db"), rules, is_audit)
        compiler.put_policies("db", [policy])
        compiler.compile("skeleton", Guards(), can_filter=True)
        return len(compiler.filter.list_elements("proxied"))

    assert count_proxied() == 0
    empty = dict(compiler.filter.chains), dict(compiler.filter.sets)
    compiler.put_workload("db", DB._replace(proxied=(ProxiedPorts("tcp", b"", 8080, 80, 3),)))
    from_api = Rule((build_selector(service="api"),), None)
    assert count_proxied(from_api) == 3
    assert count_proxied(from_api, Rule(None, (PortRange("tcp", 80, 81),))) == 1
    assert count_proxied(from_api, is_audit=True) == 3
    assert count_proxied(from_api) == 3
    compiler.put_workload("db", None)
    assert count_proxied(from_api) == 0
    assert (compiler.filter.chains, compiler.filter.sets) == empty
