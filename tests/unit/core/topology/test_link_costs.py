"""Tests of `LinkCosts`: per-link costs and the rate limit on their announcements."""

from meshnet.core.topology.cost import HOP_COST, NO_UDP_COST, LinkCosts, step_to_cost
from support.samples import ALICE, BOB


def test_each_link_has_its_own_cost() -> None:
    costs = LinkCosts()
    assert costs.get(BOB.name) == HOP_COST
    assert not costs.add_samples([(BOB.name, 0.1), (ALICE.name, 0.001)] * 2, 0.0)
    assert costs.add_samples([(BOB.name, 0.1), (ALICE.name, 0.001)], 0.0)
    assert costs.get(BOB.name) > 5 * HOP_COST
    assert costs.get(ALICE.name) == HOP_COST
    costs.forget(BOB.name)
    assert costs.get(BOB.name) == HOP_COST


def test_flapping_cost_is_announced_once_a_minute_across_reconnects() -> None:
    costs = LinkCosts()
    announcements = 0
    for turn in range(120):
        now = turn * 30.0
        announcements += costs.add_samples([(BOB.name, 0.5 if turn % 2 else 0.001)] * 3, now)
        if turn % 10 == 9:
            costs.forget(BOB.name)
    assert 30 < announcements <= 62
    # A suppressed change is announced later.
    late_changes = [costs.add_samples([(BOB.name, 2.0)], 4000.0 + second) for second in range(100)]
    assert any(late_changes)


def test_loss_increases_the_cost() -> None:
    costs = LinkCosts()
    costs.add_samples([(BOB.name, 0.001)] * 3, 0.0)
    assert costs.add_samples([(BOB.name, None)] * 20, 0.0)
    assert costs.get(BOB.name) > HOP_COST


def test_new_link_inherits_the_cost_that_the_other_end_announces() -> None:
    """After a power failure or a brief outage, no new announcement is needed."""
    costs = LinkCosts()
    costs.seed(BOB.name, step_to_cost(4))
    assert costs.get(BOB.name) == step_to_cost(4)
    # An RTT of 30 ms gives a cost of 400, which is that step.
    assert not any(costs.add_samples([(BOB.name, 0.03)], now) for now in range(10))
    changed = [costs.add_samples([(BOB.name, 0.001)], now) for now in range(10, 20)]
    assert any(changed), "measurements override the inherited cost"
    assert costs.get(BOB.name) == HOP_COST


def test_link_without_udp_is_penalised_until_udp_works() -> None:
    costs = LinkCosts()
    costs.add_samples([(BOB.name, 0.1)] * 3, 0.0)
    measured = costs.get(BOB.name)
    costs.without_udp.add(BOB.name)
    assert costs.get(BOB.name) == measured + NO_UDP_COST
    costs.seed(BOB.name, costs.get(BOB.name))
    assert costs.get(BOB.name) == measured + NO_UDP_COST, "the other end still announces it"
    costs.without_udp.clear()
    assert costs.get(BOB.name) == measured
    costs.without_udp.add(BOB.name)
    costs.forget(BOB.name)
    assert costs.get(BOB.name) == HOP_COST
