"""Tests for lab partitions and for the nftables rules of the hub and the NAT gateways."""

from meshnet.cli.lab.nat import build_gateway_rules, gateway_ipv4, inside_ipv4
from meshnet.cli.lab.partitions import Partitions, build_hub_rules


def test_host_is_partitioned_from_all_until_healed() -> None:
    cuts = Partitions().with_cut(2).with_cut(2)
    assert cuts == Partitions(hosts=frozenset({2}))
    assert cuts.healed(1) == cuts
    assert cuts.healed(2) == Partitions()


def test_pair_partition_is_symmetric() -> None:
    cuts = Partitions().with_cut(3, 1)
    assert cuts == Partitions().with_cut(1, 3)
    assert (cuts.partners(1), cuts.partners(3), cuts.partners(2)) == ([3], [1], [])
    assert cuts.healed(1, 3) == cuts.healed(3, 1) == Partitions()
    assert cuts.healed(1, 2) == cuts


def test_healing_a_host_removes_all_its_partitions() -> None:
    cuts = Partitions().with_cut(1).with_cut(1, 2).with_cut(3, 1).with_cut(2, 3)
    assert cuts.healed(1) == Partitions().with_cut(2, 3)


def test_hub_without_partitions_or_loss_drops_nothing() -> None:
    assert "drop" not in build_hub_rules(Partitions(), 0.0)


def test_hub_drops_both_directions_of_a_partition() -> None:
    rules = build_hub_rules(Partitions().with_cut(4).with_cut(2, 1), 0.0).splitlines()
    assert "iifname { port4 } drop" in rules
    assert "oifname { port4 } drop" in rules
    assert "iifname . oifname { port1 . port2, port2 . port1 } drop" in rules


def test_hub_drops_the_configured_loss_percentage() -> None:
    assert "numgen random mod 1000000 < 25000 drop" in build_hub_rules(Partitions(), 2.5)
    assert "drop" in build_hub_rules(Partitions(), 100.0).splitlines()


def test_hub_rules_do_not_depend_on_partition_order() -> None:
    one = Partitions().with_cut(9).with_cut(1).with_cut(5, 6).with_cut(2, 3)
    other = Partitions().with_cut(2, 3).with_cut(6, 5).with_cut(1).with_cut(9)
    assert build_hub_rules(one, 1.0) == build_hub_rules(other, 1.0)


def test_nat_preserves_ports_then_changes_range_on_each_rebind() -> None:
    rules = [build_gateway_rules(1, "port-restricted", count) for count in range(42)]
    assert " to :" not in rules[0]
    assert "masquerade to :20000-20999" in rules[1]
    assert "masquerade to :21000-21999" in rules[2]
    assert rules[41] == rules[1]
    assert len(set(rules)) == 41


def test_nat_host_and_gateway_share_a_private_subnet() -> None:
    assert (inside_ipv4(7), gateway_ipv4(7)) == ("192.168.7.2", "192.168.7.1")
