"""Dial scheduling and concurrency limits."""

import itertools

from meshnet.core.discovery.dial_queue import LAZY_INTERVAL_S, MAX_DIALS
from meshnet.core.discovery.link_limits import EAGER_DIAL_LINKS
from meshnet.core.discovery.target import TargetState
from meshnet.core.discovery.targets import Targets
from meshnet.ids import PeerName
from support.samples import endpoint, rng

US = PeerName(bytes(16))  # The smallest name, which never has a tie-break delay.


def make_targets() -> Targets:
    return Targets(US, rng("targets"))


def discover(targets: Targets, numbers: range) -> None:
    for number in numbers:
        peer = PeerName(bytes((number,)) * 16)
        targets.set_discovered(peer, [endpoint(number)], 0.0)


def set_reachable(targets: Targets, numbers: range) -> None:
    targets.set_reachable({PeerName(bytes((number,)) * 16) for number in numbers})


def run(targets: Targets, until: float, succeed: bool = True) -> list[float]:
    """Return the time of each dial; with ``succeed``, each establishes a link immediately."""
    dialled: list[float] = []
    while (at := targets.next_deadline()) is not None and at <= until:
        now = max(at, dialled[-1] if dialled else 0.0)
        for target in targets.pop_due_targets(now):
            dialled.append(now)
            if succeed and target.peer is not None:
                targets.linked(target.peer, target.id, now)
    return dialled


def test_reachable_peers_are_dialled_in_sequence_given_enough_links() -> None:
    targets = make_targets()
    set_reachable(targets, range(1, 21))
    discover(targets, range(1, 21))
    dialled = run(targets, 60.0)
    assert len(dialled) == 20
    eager = [at for at in dialled if at == dialled[0]]
    assert EAGER_DIAL_LINKS <= len(eager) <= EAGER_DIAL_LINKS + 1
    later = dialled[len(eager) :]
    assert min(b - a for a, b in itertools.pairwise(later)) >= LAZY_INTERVAL_S - 1e-9


def test_non_urgent_dials_do_not_block_other_dials() -> None:
    targets = make_targets()
    set_reachable(targets, range(1, 21))
    discover(targets, range(1, 21))
    dialled = run(targets, 60.0, succeed=False)
    assert len(dialled) == EAGER_DIAL_LINKS
    assert targets.next_deadline() is None, "the concurrency limit is reached"
    targets.add_configured("host", 1, 61.0)
    assert [str(target) for target in targets.pop_due_targets(61.0)] == ["host:1"]


def test_non_urgent_target_has_a_dial_time_and_can_be_forgotten() -> None:
    targets = make_targets()
    set_reachable(targets, range(1, 21))
    discover(targets, range(1, 21))
    run(targets, 60.0, succeed=False)
    waiting = [target for target in targets if target.state is TargetState.WAITING]
    assert waiting
    assert all(targets.get_dial_time(target) is not None for target in waiting)
    for target in waiting:
        targets.forget(target)
    for target in list(targets):
        targets.failed(target.id, "refused", 61.0, rejected=True)
    assert targets.pop_due_targets(61.0) == []


def test_concurrent_dials_are_limited_with_thousands_of_targets() -> None:
    targets = make_targets()
    for number in range(1, 1001):
        targets.set_discovered(PeerName(number.to_bytes(16, "big")), [endpoint(number)], 0.0)
    dialled, now = 0, 0.0
    while dialled < 1000:
        now = max(now, targets.next_deadline() or now)
        in_flight = targets.pop_due_targets(now)
        assert len([t for t in targets if t.state is TargetState.CONNECTING]) <= MAX_DIALS
        dialled += len(in_flight)
        for target in in_flight:
            targets.failed(target.id, "no answer", now + 3, rejected=False)
        assert now < 120


def test_nothing_is_due_at_the_concurrency_limit() -> None:
    targets = make_targets()
    for number in range(1, MAX_DIALS + 101):
        targets.set_discovered(PeerName(number.to_bytes(16, "big")), [endpoint(number)], 0.0)
    first, *_ = targets.pop_due_targets(1.0)
    assert targets.next_deadline() is None, "otherwise the driver would busy-loop"
    assert targets.pop_due_targets(2.0) == []
    targets.failed(first.id, "no answer", 2.0, rejected=False)
    deadline = targets.next_deadline()
    assert deadline is not None
    assert deadline <= 2.0
    assert len(targets.pop_due_targets(2.0)) == 1
