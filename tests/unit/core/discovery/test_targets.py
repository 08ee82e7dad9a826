"""Target selection, backoff and dial outcomes, under a test-controlled clock."""

import itertools

from meshnet.core.discovery.backoff import (
    MAX_DIAL_BACKOFF_S,
    MAX_PEER_FULL_BACKOFF_S,
    MIN_ISOLATED_BACKOFF_S,
    REJECTED_DELAY_S,
)
from meshnet.core.discovery.dial_delays import (
    FAST_RETRIES,
    LINKED_ROUTE_WAIT_S,
    ROUTE_WAIT_S,
    TIE_BREAK_DELAY_S,
)
from meshnet.core.discovery.dial_queue import UNREACHABLE_INTERVAL_S
from meshnet.core.discovery.target import DialFailure, DialPriority, Target, TargetState
from meshnet.core.discovery.targets import OURSELVES_DELAY_S, Targets
from meshnet.ids import PeerName
from support.samples import ALICE, BOB, CAROL, endpoint, rng

# Sorted: the peer with the greater name lets the other dial first.
LOW, MIDDLE, HIGH = sorted((ALICE.name, BOB.name, CAROL.name))
A1, A2, A3 = endpoint(1), endpoint(2), endpoint(3)


def make_targets(name: PeerName = LOW) -> Targets:
    return Targets(name, rng("targets"))


def only(targets: Targets) -> Target:
    [target] = targets
    return target


def dial(targets: Targets, now: float) -> list[str]:
    return [str(target) for target in targets.pop_due_targets(now)]


def fail_until(targets: Targets, now: float, until: float) -> list[tuple[float, str]]:
    """Fail every dial up to ``until``; return the time and address of each."""
    dialled = []
    while (deadline := targets.next_deadline()) is not None and (
        now := max(now, deadline)
    ) <= until:
        for target in targets.pop_due_targets(now):
            dialled.append((now, str(target)))
            targets.failed(target.id, "refused", now, rejected=False)
    return dialled


def test_configured_address_is_dialled_immediately_and_once() -> None:
    targets = make_targets()
    targets.add_configured("host", 1, 5.0)
    assert targets.next_deadline() == 5.0
    assert dial(targets, 5.0) == ["host:1"]
    assert targets.next_deadline() is None
    assert dial(targets, 1e6) == []


def test_failed_dial_is_retried_with_backoff_indefinitely() -> None:
    targets = make_targets()
    targets.add_configured("host", 1, 0.0)
    dialled = fail_until(targets, 0.0, 600.0)
    delays = [later - earlier for (earlier, _), (later, _) in itertools.pairwise(dialled)]
    assert delays[0] < 0.3
    assert max(delays) <= MAX_DIAL_BACKOFF_S
    assert min(delays[10:]) >= MAX_DIAL_BACKOFF_S / 2
    assert 600.0 - dialled[-1][0] <= MAX_DIAL_BACKOFF_S
    assert only(targets).reason == "refused"


def test_equal_seeds_give_equal_delays() -> None:
    runs = []
    for _ in range(2):
        targets = make_targets()
        targets.add_configured("host", 1, 0.0)
        runs.append(fail_until(targets, 0.0, 30.0))
    assert runs[0] == runs[1]


def test_persistent_rejection_uses_a_long_delay() -> None:
    targets = make_targets()
    target = targets.add_configured("host", 1, 0.0)
    targets.pop_due_targets(0.0)
    targets.failed(target.id, "wrong password", 1.0, rejected=True)
    assert (target.state, target.reason) == (TargetState.FAILED, "wrong password")
    assert targets.next_deadline() == 1.0 + REJECTED_DELAY_S
    assert dial(targets, 1.0 + REJECTED_DELAY_S) == ["host:1"]


def test_reconfigured_address_is_redialled_immediately_without_duplicate() -> None:
    targets = make_targets()
    target = targets.add_configured("host", 1, 0.0)
    targets.pop_due_targets(0.0)
    targets.failed(target.id, "wrong password", 0.0, rejected=True)
    assert targets.add_configured("host", 1, 2.0) is target
    assert dial(targets, 2.0) == ["host:1"]


def test_linked_target_is_not_dialled_until_the_link_closes() -> None:
    targets = make_targets()
    target = targets.add_configured("host", 1, 0.0)
    targets.pop_due_targets(0.0)
    targets.linked(MIDDLE, target.id, 0.0)
    assert (target.state, target.peer) == (TargetState.LINKED, MIDDLE)
    assert targets.next_deadline() is None
    targets.unlinked(MIDDLE, "gone", 10.0)
    assert target.reason == "gone"
    deadline = targets.next_deadline()
    assert deadline is not None
    assert 10.0 < deadline < 10.3


def test_own_ip_address_is_reported_and_never_redialled() -> None:
    targets = make_targets()
    target = targets.add_configured(A1.host, 1, 0.0)
    targets.pop_due_targets(0.0)
    targets.mark_own_address(target.id, "own address", 0.0)
    targets.failed(target.id, "closed", 0.0, rejected=False)
    assert (target.state, target.reason) == (TargetState.OURSELVES, "own address")
    assert targets.next_deadline() is None
    assert dial(targets, 1e6) == []


def test_host_name_resolving_to_this_node_is_redialled_later() -> None:
    targets = make_targets()
    target = targets.add_configured("host", 1, 0.0)
    targets.pop_due_targets(0.0)
    targets.mark_own_address(target.id, "own address", 0.0)
    assert (target.state, target.reason) == (TargetState.OURSELVES, "own address")
    assert targets.next_deadline() == OURSELVES_DELAY_S


def test_only_our_own_address_is_dropped_from_a_peers_addresses() -> None:
    targets = make_targets()
    targets.set_discovered(MIDDLE, [A1, A2], 0.0)
    [target] = targets.pop_due_targets(0.0)
    targets.set_discovered(MIDDLE, [A3, A1, A2], 0.0)
    targets.mark_own_address(target.id, "own address", 0.0)
    assert target.addresses == ((A3.host, A3.port), (A2.host, A2.port))


def test_address_of_a_different_peer_is_dropped() -> None:
    targets = make_targets(LOW)
    targets.set_discovered(MIDDLE, [A1, A2], 0.0)
    [target] = targets.pop_due_targets(0.0)
    targets.linked(HIGH, target.id, 0.0)
    assert (target.peer, target.addresses) == (MIDDLE, ((A2.host, A2.port),))
    assert dial(targets, 0.0) == [str(A2)]


def test_inbound_peer_stays_linked_if_another_responds_at_its_address() -> None:
    targets = make_targets()
    for addresses in ((A1,), (A1, A2)):
        targets.set_discovered(HIGH, addresses, 0.0)
        assert dial(targets, 0.0) == [str(A1)]
        target = only(targets)
        targets.linked(HIGH, None, 0.0)
        targets.authenticated(target.id, MIDDLE, 0.0)
        assert only(targets).state is TargetState.LINKED
        assert targets.next_deadline() is None
        targets.unlinked(HIGH, "lost", 100.0)
        assert targets.next_deadline() is not None
        targets = make_targets()


def test_backoff_grows_after_short_lived_links() -> None:
    targets = make_targets()
    target = targets.add_configured("host", 1, 0.0)
    delays: list[float] = []
    now = 0.0
    for _ in range(8):
        assert targets.pop_due_targets(now) == [target]
        targets.linked(MIDDLE, target.id, now)
        targets.unlinked(MIDDLE, "duplicate", now + 0.1)
        deadline = targets.next_deadline()
        assert deadline is not None
        delays.append(deadline - now)
        now = deadline
    assert delays[-1] > 1.0 > delays[0]


def test_only_one_peer_dials_immediately_on_mutual_discovery() -> None:
    low, high = make_targets(LOW), make_targets(HIGH)
    low.set_discovered(HIGH, [A1], 0.0)
    high.set_discovered(LOW, [A2], 0.0)
    assert (low.next_deadline(), high.next_deadline()) == (0.0, TIE_BREAK_DELAY_S)


def test_addresses_of_a_peer_are_tried_in_rotation() -> None:
    targets = make_targets()
    targets.set_discovered(MIDDLE, [A1, A2, A3], 0.0)
    dialled = [address for _, address in fail_until(targets, 0.0, 10.0)]
    assert dialled[:6] == [str(A1), str(A2), str(A3)] * 2


def test_new_addresses_replace_the_old_ones_immediately() -> None:
    targets = make_targets()
    targets.set_discovered(MIDDLE, [A1], 0.0)
    fail_until(targets, 0.0, 20.0)
    targets.set_discovered(MIDDLE, [A2], 20.5)
    assert dial(targets, 20.5) == [str(A2)]


def test_peer_that_withdraws_all_addresses_is_not_dialled() -> None:
    targets = make_targets()
    targets.set_discovered(MIDDLE, [A1], 0.0)
    [target] = targets.pop_due_targets(0.0)
    targets.set_discovered(MIDDLE, [], 0.0)
    targets.failed(target.id, "refused", 0.0, rejected=False)
    assert list(targets) == []
    assert targets.next_deadline() is None
    targets.set_discovered(MIDDLE, [], 0.0)
    assert list(targets) == []


def test_linked_peer_is_not_dialled_on_discovery() -> None:
    targets = make_targets()
    targets.linked(MIDDLE, None, 0.0)
    targets.set_discovered(MIDDLE, [A1], 0.0)
    assert dial(targets, 100.0) == []
    targets.unlinked(MIDDLE, "gone", 100.0)
    assert dial(targets, 101.0) == [str(A1)]


def test_only_one_target_of_a_peer_is_dialled_at_a_time() -> None:
    targets = make_targets()
    configured = targets.add_configured(A1.host, A1.port, 0.0)
    targets.pop_due_targets(0.0)
    targets.linked(MIDDLE, configured.id, 0.0)
    targets.set_discovered(MIDDLE, [A2], 0.0)
    targets.unlinked(MIDDLE, "gone", 10.0)
    assert len(targets.pop_due_targets(20.0)) == 1
    assert [targets.pop_due_targets(20.0 + tenths / 10) for tenths in range(50)] == [[]] * 50


def test_outcome_of_an_unknown_dial_is_ignored() -> None:
    targets = make_targets()
    target = targets.add_configured("host", 1, 0.0)
    targets.failed(None, "inbound", 0.0, rejected=False)
    targets.failed(99, "unknown", 0.0, rejected=False)
    targets.mark_own_address(None, "inbound", 0.0)
    targets.failed(target.id, "was never dialled", 0.0, rejected=False)
    assert (target.state, target.failures) == (TargetState.WAITING, 0)
    assert targets.get(target.id) is target
    assert targets.get(99) is None


# An announced address may lead to another host: every Docker host has and announces 172.17.0.1, and
# addresses get reassigned. The peer's other addresses must be kept.


def test_announced_address_of_this_node_is_skipped() -> None:
    targets = make_targets()
    targets.set_discovered(MIDDLE, [A1, A2], 0.0)
    [target] = targets.pop_due_targets(0.0)
    targets.mark_own_address(target.id, "own address", 0.0)
    targets.failed(target.id, "own address", 0.0, rejected=False)
    assert dial(targets, 10.0) == [str(A2)]


def test_announced_address_of_another_peer_is_skipped() -> None:
    targets = make_targets()
    targets.set_discovered(MIDDLE, [A1, A2], 0.0)
    [target] = targets.pop_due_targets(0.0)
    targets.linked(HIGH, target.id, 0.0)
    assert dial(targets, 10.0) == [str(A2)]


def test_forgotten_target_is_not_dialled_and_can_be_configured_again() -> None:
    targets = make_targets()
    target = targets.add_configured("host", 1, 0.0)
    targets.forget(target)
    assert targets.find_configured("host", 1) is None
    assert targets.next_deadline() is None
    targets.add_configured("host", 1, 1.0)
    assert dial(targets, 1.0) == ["host:1"]


def test_last_result_of_each_address_is_kept_while_announced() -> None:
    targets = make_targets()
    targets.set_discovered(HIGH, [A1, A2], 0.0)
    assert fail_until(targets, 0.0, 3.0)
    assert only(targets).results == {(a.host, a.port): "refused" for a in (A1, A2)}
    targets.set_discovered(HIGH, [A2, A3], 3.0)
    fail_until(targets, 3.0, 9.0)
    assert set(only(targets).results) == {(a.host, a.port) for a in (A2, A3)}


def test_dial_failure_is_kept_until_a_link_is_established() -> None:
    targets = make_targets()
    target = targets.add_configured("host", 1, 0.0)
    assert target.failure is None
    for failure in (DialFailure.DIAL_FAILED, DialFailure.REJECTED, DialFailure.CONN_LIMIT):
        assert targets.pop_due_targets(targets.next_deadline() or 0.0) == [target]
        targets.failed(target.id, "why", 0.0, rejected=False, failure=failure)
        assert target.failure is failure
    targets.linked(HIGH, target.id, 1.0)
    assert (target.failure, target.reason) == (None, "")
    targets.unlinked(HIGH, "gone", 2.0)
    assert target.failure is DialFailure.LINK_LOST


def test_full_peer_is_redialled_soon_if_we_have_no_link() -> None:
    targets = make_targets()
    target = targets.add_configured("host", 1, 0.0)
    targets.pop_due_targets(0.0)
    targets.linked(HIGH, target.id, 0.0)
    targets.unlinked(HIGH, "too many links", 0.1, failure=DialFailure.PEER_FULL)
    assert (targets.get_dial_time(target) or 0.0) <= 0.1 + MIN_ISOLATED_BACKOFF_S


def test_full_peer_is_redialled_late_if_we_have_a_link() -> None:
    targets = make_targets()
    targets.linked(MIDDLE, None, 0.0)
    target = targets.add_configured("host", 1, 0.0)
    targets.pop_due_targets(0.0)
    targets.linked(HIGH, target.id, 0.0)
    targets.unlinked(HIGH, "too many links", 0.1, failure=DialFailure.PEER_FULL)
    assert target.state is TargetState.FAILED
    assert (
        0.1 + REJECTED_DELAY_S
        <= (targets.get_dial_time(target) or 0.0)
        <= 0.1 + 2 * REJECTED_DELAY_S
    )


def test_full_peer_is_redialled_with_backoff_indefinitely() -> None:
    targets = make_targets()
    target = targets.add_configured("host", 1, 0.0)
    now, tries = 0.0, []
    while now < 86_400.0:
        tries.append(now)
        assert targets.pop_due_targets(now) == [target]
        targets.linked(HIGH, target.id, now)
        targets.unlinked(HIGH, "too many links", now + 0.1, failure=DialFailure.PEER_FULL)
        now = targets.get_dial_time(target) or 1e9
    delays = [later - earlier for earlier, later in itertools.pairwise(tries)]
    assert max(delays) <= MAX_PEER_FULL_BACKOFF_S + 0.1
    assert min(delays[10:]) >= MAX_PEER_FULL_BACKOFF_S / 2


def test_address_churn_does_not_cause_continuous_dials() -> None:
    targets, dials = make_targets(), 0
    for step in range(1000):
        now = step / 100
        targets.set_discovered(HIGH, [endpoint(1 + step % 2)], now)
        for target in targets.pop_due_targets(now):
            dials += 1
            targets.failed(target.id, "refused", now, rejected=False)
    assert 3 <= dials <= 12


def test_new_peer_gets_longer_to_become_reachable_if_we_have_a_link() -> None:
    # The paced dial to an unreachable peer may be due earlier.
    for links, first in ((0, 0.0), (1, min(LINKED_ROUTE_WAIT_S, UNREACHABLE_INTERVAL_S))):
        targets = make_targets()
        for number in range(links):
            targets.linked(PeerName(bytes((100 + number,)) * 16), None, 0.0)
        targets.set_discovered(HIGH, [A1], 0.0, priority=DialPriority.UNREACHABLE)
        deadline = targets.next_deadline()
        assert deadline is not None
        assert first <= deadline <= first + ROUTE_WAIT_S + TIE_BREAK_DELAY_S


def test_peer_is_dialled_soon_after_a_long_partition_heals() -> None:
    for dial_in_flight in (False, True):
        targets, now = make_targets(), 0.0
        targets.set_discovered(HIGH, [A1], now, priority=DialPriority.UNREACHABLE)
        dialled = fail_until(targets, now, 120.0)
        assert len(dialled) > FAST_RETRIES
        now = 130.0
        if dial_in_flight:
            [target] = targets.pop_due_targets(now)
        targets.set_reachable({HIGH})
        targets.set_priority(HIGH, DialPriority.WANTED, now)
        if dial_in_flight:
            targets.failed(target.id, "no answer", now, rejected=False)
        deadline = targets.next_deadline()
        assert deadline is not None
        assert deadline <= now + MAX_DIAL_BACKOFF_S
