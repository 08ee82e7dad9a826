"""Neighbour selection: each peer's dial priority is wanted, unneeded or unreachable."""

import pytest

from meshnet.core.discovery.backoff import MAX_DIAL_BACKOFF_S
from meshnet.core.discovery.dial_delays import LINKED_ROUTE_WAIT_S, ROUTE_WAIT_S, TIE_BREAK_DELAY_S
from meshnet.core.discovery.dial_queue import (
    MAX_LAZY_UNREACHABLE_DIALS,
    MAX_UNREACHABLE_DIALS,
    UNREACHABLE_INTERVAL_S,
)
from meshnet.core.discovery.link_limits import EAGER_DIAL_LINKS
from meshnet.core.discovery.neighbours import FULL_MESH_AFTER_S, NEIGHBOUR_DEBOUNCE_S, Neighbours
from meshnet.core.discovery.target import DialFailure, DialPriority, TargetState
from meshnet.core.discovery.targets import Targets
from meshnet.ids import PeerName
from support.samples import NETWORK_ID, endpoint, rng

US = PeerName(bytes(16))  # The smallest name, which never has a tie-break delay.
DEGREE = 8
RING_LINKS = 4


def peer(number: int) -> PeerName:
    return PeerName(number.to_bytes(2, "big") * 8)


PEERS = [peer(number) for number in range(1, 31)]


class Discovery:
    """The discovery components of one peer."""

    def __init__(self, known: list[PeerName], degree: int = DEGREE) -> None:
        self.targets = Targets(US, rng("targets"))
        self.neighbours = Neighbours(US, NETWORK_ID, degree, self.targets)
        for number, each in enumerate(known, start=1):
            priority = self.neighbours.get_initial_priority(each, 0.0)
            self.targets.set_discovered(each, [endpoint(number)], 0.0, priority=priority)

    def with_priority(self, priority: DialPriority) -> set[PeerName]:
        return {
            target.peer
            for target in self.targets
            if target.priority is priority and target.peer is not None and not target.configured
        }

    def dial(self, until: float) -> dict[PeerName, float]:
        """Fail every dial up to ``until``; return the time of the first dial to each peer."""
        dialled: dict[PeerName, float] = {}
        now = 0.0
        while (at := self.next_deadline()) is not None and at <= until:
            now = max(now, at)
            self.neighbours.handle_timer(now)
            for target in self.targets.pop_due_targets(now):
                assert target.peer is not None
                dialled.setdefault(target.peer, now)
                self.targets.failed(target.id, "refused", now, rejected=False)
        return dialled

    def next_deadline(self) -> float | None:
        deadlines = (self.targets.next_deadline(), self.neighbours.next_deadline())
        return min((at for at in deadlines if at is not None), default=None)


def test_small_mesh_wants_all_peers() -> None:
    discovery = Discovery(PEERS[:DEGREE])
    discovery.neighbours.update_reachable(set(PEERS[:DEGREE]), 0.0)
    assert discovery.with_priority(DialPriority.WANTED) == set(PEERS[:DEGREE])
    assert not discovery.neighbours.is_partial_mesh
    assert all(discovery.neighbours.wants(each) for each in PEERS)


def test_large_mesh_wants_and_dials_only_ring_neighbours() -> None:
    discovery = Discovery(PEERS)
    discovery.neighbours.update_reachable(set(PEERS), 0.0)
    wanted = discovery.with_priority(DialPriority.WANTED)
    assert 2 <= len(wanted) <= RING_LINKS
    assert wanted == {each for each in PEERS if discovery.neighbours.wants(each)}
    assert discovery.with_priority(DialPriority.UNNEEDED) == set(PEERS) - wanted
    assert discovery.dial(60.0).keys() == wanted
    for target in discovery.targets:
        if target.peer not in wanted:
            assert (target.state, target.failure) == (TargetState.RESTING, DialFailure.UNNEEDED)
            assert discovery.targets.get_dial_time(target) is None


def test_first_few_peers_are_dialled_before_routes_are_known() -> None:
    assert set(Discovery(PEERS[:2]).dial(0.0)) == set(PEERS[:2])
    assert Discovery(PEERS[:DEGREE]).dial(0.0).keys() == set(PEERS[:2])
    assert Discovery(PEERS).dial(ROUTE_WAIT_S / 2) == {}, (
        "with many new peers, the routes are needed first"
    )


def test_former_neighbours_are_dialled_first_after_a_restart() -> None:
    discovery = Discovery([])
    known = {each: [endpoint(number)] for number, each in enumerate(PEERS, start=1)}
    discovery.neighbours.restore_known_peers(known, 0.0)
    first = discovery.dial(ROUTE_WAIT_S / 2).keys()
    assert 2 <= len(first) <= RING_LINKS
    discovery.neighbours.update_reachable(set(PEERS), ROUTE_WAIT_S / 2)
    assert discovery.with_priority(DialPriority.WANTED) == first


def test_other_peers_are_dialled_if_no_former_neighbour_responds() -> None:
    discovery = Discovery([])
    known = {each: [endpoint(number)] for number, each in enumerate(PEERS, start=1)}
    discovery.neighbours.restore_known_peers(known, 0.0)
    discovery.neighbours.update_reachable(set(), 0.02)
    dialled = discovery.dial(10.0)
    assert dialled.keys() == set(PEERS)
    assert min(at for at in dialled.values() if at) <= LINKED_ROUTE_WAIT_S + TIE_BREAK_DELAY_S
    assert discovery.with_priority(DialPriority.UNREACHABLE) == set(PEERS)


def test_new_peer_without_a_route_becomes_unreachable() -> None:
    discovery = Discovery(PEERS[:2])
    discovery.neighbours.update_reachable({PEERS[0]}, ROUTE_WAIT_S / 2)
    assert discovery.with_priority(DialPriority.UNREACHABLE) == set()
    discovery.neighbours.handle_timer(ROUTE_WAIT_S)
    assert discovery.with_priority(DialPriority.WANTED) == {PEERS[0]}
    assert discovery.with_priority(DialPriority.UNREACHABLE) == {PEERS[1]}


def test_lost_neighbour_is_replaced_and_wanted_again_on_return() -> None:
    discovery = Discovery(PEERS)
    discovery.neighbours.update_reachable(set(PEERS), 0.0)
    before = discovery.with_priority(DialPriority.WANTED)
    lost = min(before)
    discovery.neighbours.update_reachable(set(PEERS) - {lost}, 1.0)
    assert discovery.with_priority(DialPriority.UNREACHABLE) == {lost}
    assert before - {lost} <= discovery.with_priority(DialPriority.WANTED)
    discovery.neighbours.update_reachable(set(PEERS), 2.0)
    assert discovery.with_priority(DialPriority.WANTED) == before
    assert discovery.with_priority(DialPriority.UNREACHABLE) == set()


def test_mesh_mode_has_hysteresis() -> None:
    discovery = Discovery(PEERS[: DEGREE + 1])
    few, many = set(PEERS[:DEGREE]), set(PEERS[: DEGREE + 1])
    is_partial = []
    for step in range(21):
        discovery.neighbours.update_reachable(few if step % 2 else many, step * 20.0)
        is_partial.append(discovery.neighbours.is_partial_mesh)
    discovery.neighbours.update_reachable(few, 401.0)
    for now in (400.0 + FULL_MESH_AFTER_S, 401.0 + FULL_MESH_AFTER_S):
        discovery.neighbours.handle_timer(now)
        is_partial.append(discovery.neighbours.is_partial_mesh)
    assert is_partial == [True] * 22 + [False]
    assert discovery.with_priority(DialPriority.WANTED) == few
    assert discovery.neighbours.next_deadline() is None


def test_transient_neighbour_is_not_dialled_given_enough_links() -> None:
    discovery = Discovery(PEERS)
    for each in PEERS[-RING_LINKS:]:
        discovery.targets.linked(each, None, 0.0)
    discovery.neighbours.update_reachable(set(PEERS), 0.0)
    assert discovery.dial(NEIGHBOUR_DEBOUNCE_S * 0.9) == {}
    discovery.neighbours.update_reachable(set(), NEIGHBOUR_DEBOUNCE_S * 0.9)
    discovery.neighbours.update_reachable(set(PEERS), NEIGHBOUR_DEBOUNCE_S * 0.9)
    assert discovery.dial(NEIGHBOUR_DEBOUNCE_S * 1.8) == {}
    assert discovery.dial(
        NEIGHBOUR_DEBOUNCE_S * 1.9 + TIE_BREAK_DELAY_S
    ).keys() <= discovery.with_priority(DialPriority.WANTED)


def test_configured_address_is_wanted_regardless_of_the_rings() -> None:
    discovery = Discovery(PEERS)
    discovery.neighbours.update_reachable(set(PEERS), 0.0)
    unneeded = min(discovery.with_priority(DialPriority.UNNEEDED))
    configured = discovery.targets.add_configured("host", 1, 0.0)
    [dialled] = [
        target for target in discovery.targets.pop_due_targets(0.0) if target is configured
    ]
    discovery.targets.linked(unneeded, dialled.id, 0.0)
    assert discovery.neighbours.wants(unneeded)
    discovery.targets.unlinked(unneeded, "gone", 10.0)
    assert (configured.state, discovery.targets.get_dial_time(configured) is None) == (
        TargetState.WAITING,
        False,
    )
    discovery.targets.forget(configured)
    assert not discovery.neighbours.wants(unneeded)


def test_unreachable_peers_are_dialled_in_rotation_indefinitely() -> None:
    discovery = Discovery(PEERS)
    discovery.neighbours.update_reachable(set(PEERS), 0.0)
    discovery.neighbours.update_reachable(set(PEERS[:10]), 10.0)
    dialled = discovery.dial(10.0 + 3 * 20 * UNREACHABLE_INTERVAL_S)
    assert set(PEERS[10:]) <= dialled.keys()
    # Dialling continues days later.
    times = []
    for _ in range(5):
        at = discovery.targets.next_deadline()
        assert at is not None
        times.append(at + 86_400.0)
        for target in discovery.targets.pop_due_targets(times[-1]):
            discovery.targets.failed(target.id, "no answer", times[-1], rejected=False)
    assert times == sorted(times)


def test_many_peers_are_dialled_concurrently_after_losing_all_links() -> None:
    discovery = Discovery(PEERS)
    for each in PEERS[:6]:
        discovery.targets.linked(each, None, 0.0)
    discovery.neighbours.update_reachable(set(PEERS), 0.0)
    for each in PEERS[:6]:
        discovery.targets.unlinked(each, "lost", 100.0)
    discovery.neighbours.update_reachable(set(), 100.0)
    in_flight: set[PeerName] = set()
    now = 100.0
    while now < 103.0:  # No peer responds, and a dial times out after 3 s.
        now = max(now, discovery.targets.next_deadline() or 103.0)
        in_flight |= {
            target.peer for target in discovery.targets.pop_due_targets(now) if target.peer
        }
    assert 20 <= len(in_flight) <= MAX_UNREACHABLE_DIALS


def test_few_unreachable_peers_are_dialled_concurrently_given_enough_links() -> None:
    """Otherwise all the dials would succeed together when a partition heals."""
    discovery = Discovery(PEERS)
    for each in PEERS[:EAGER_DIAL_LINKS]:
        discovery.targets.linked(each, None, 0.0)
    discovery.neighbours.update_reachable(set(PEERS), 0.0)
    discovery.neighbours.update_reachable(set(PEERS[:EAGER_DIAL_LINKS]), 100.0)
    in_flight: set[PeerName] = set()
    now = 100.0
    while (
        at := discovery.targets.next_deadline()
    ) is not None and at < 1000.0:  # No peer responds.
        now = max(now, at)
        in_flight |= {
            target.peer for target in discovery.targets.pop_due_targets(now) if target.peer
        }
    assert len(in_flight - set(PEERS[:EAGER_DIAL_LINKS])) == MAX_LAZY_UNREACHABLE_DIALS


@pytest.mark.parametrize("gone", [1, 3])
def test_few_unreachable_peers_are_dialled_as_often_as_in_a_small_mesh(gone: int) -> None:
    discovery = Discovery(PEERS[:gone])
    discovery.dial(30.0)
    dialled = discovery.dial(30.0 + gone * max(MAX_DIAL_BACKOFF_S, UNREACHABLE_INTERVAL_S))
    assert dialled.keys() == set(PEERS[:gone])
