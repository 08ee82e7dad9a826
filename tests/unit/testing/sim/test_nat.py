"""Mapping, filtering and expiry in the NAT emulator."""

import pytest

from meshnet.ids import Endpoint
from meshnet.testing import Nat, NatRule, Transport

OUTER = "198.51.100.1"
INSIDE, NEIGHBOUR = Endpoint("10.0.0.1", 6783), Endpoint("10.0.0.2", 6783)
ONE, ONE_OTHER_PORT, OTHER = (
    Endpoint("192.0.2.1", 6783),
    Endpoint("192.0.2.1", 7000),
    Endpoint("192.0.2.2", 6783),
)
PERMISSIVE, STRICT = NatRule.ENDPOINT_INDEPENDENT, NatRule.ADDRESS_AND_PORT_DEPENDENT


@pytest.mark.parametrize(
    ("rule", "ports"),
    [(PERMISSIVE, 1), (NatRule.ADDRESS_DEPENDENT, 2), (STRICT, 3)],
)
def test_mapping_rule_determines_port_reuse(rule: NatRule, ports: int) -> None:
    nat = Nat(OUTER, mapping=rule)
    seen = [nat.outbound(INSIDE, to, 0.0) for to in (ONE, ONE_OTHER_PORT, OTHER, ONE)]
    assert {address.host for address in seen} == {OUTER}
    assert len({address.port for address in seen}) == ports
    assert seen[3] == seen[0]


def test_each_host_and_transport_has_its_own_mapping() -> None:
    nat = Nat(OUTER)
    seen = {
        nat.outbound(INSIDE, ONE, 0.0),
        nat.outbound(NEIGHBOUR, ONE, 0.0),
        nat.outbound(INSIDE, ONE, 0.0, Transport.TCP),
    }
    assert len(seen) == 3


@pytest.mark.parametrize(
    ("rule", "let_in"),
    [
        (PERMISSIVE, [ONE, ONE_OTHER_PORT, OTHER]),
        (NatRule.ADDRESS_DEPENDENT, [ONE, ONE_OTHER_PORT]),
        (STRICT, [ONE]),
    ],
)
def test_filtering_rule_determines_admitted_sources(rule: NatRule, let_in: list[Endpoint]) -> None:
    nat = Nat(OUTER, filtering=rule)
    outside = nat.outbound(INSIDE, ONE, 0.0)
    found = [nat.inbound(outside, source, 1.0) for source in (ONE, ONE_OTHER_PORT, OTHER)]
    assert found == [INSIDE if s in let_in else None for s in (ONE, ONE_OTHER_PORT, OTHER)]


def test_inbound_packet_without_mapping_is_dropped() -> None:
    nat = Nat(OUTER, filtering=PERMISSIVE)
    outside = nat.outbound(INSIDE, ONE, 0.0)
    assert nat.inbound(Endpoint(OUTER, outside.port + 1), ONE, 0.0) is None
    assert nat.inbound(Endpoint("198.51.100.9", outside.port), ONE, 0.0) is None
    assert nat.inbound(outside, ONE, 0.0, Transport.TCP) is None


def test_mapping_expires_without_outbound_traffic() -> None:
    nat = Nat(OUTER, expires_s=30.0)
    outside = nat.outbound(INSIDE, ONE, 0.0)
    assert nat.inbound(outside, ONE, 29.0) == INSIDE
    assert nat.outbound(INSIDE, ONE, 29.0) == outside
    assert nat.inbound(outside, ONE, 59.0) == INSIDE
    assert nat.inbound(outside, ONE, 59.1) is None
    assert nat.outbound(INSIDE, ONE, 59.2) != outside


def test_tcp_mappings_do_not_expire() -> None:
    nat = Nat(OUTER, expires_s=30.0)
    outside = nat.outbound(INSIDE, ONE, 0.0, Transport.TCP)
    assert nat.inbound(outside, ONE, 7200.0, Transport.TCP) == INSIDE


def test_rebind_discards_all_mappings() -> None:
    nat = Nat(OUTER)
    outside = nat.outbound(INSIDE, ONE, 0.0)
    nat.rebind()
    assert nat.inbound(outside, ONE, 0.0) is None
    again = nat.outbound(INSIDE, ONE, 0.0)
    assert (again.host, again != outside) == (OUTER, True)
    nat.rebind("198.51.100.2")
    assert nat.outbound(INSIDE, ONE, 0.0).host == "198.51.100.2"
