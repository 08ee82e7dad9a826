"""Absence tracking and lease expiry of unreachable peers."""

import pytest

from meshnet.core.membership.leases import LEASE_JITTER, Leases
from meshnet.ids import PeerName
from support.samples import ALICE, BOB, CAROL, rng

A, B, C = ALICE.name, BOB.name, CAROL.name
LEASE_S = 1000.0


def make_leases(lease_s: float | None = LEASE_S, **before: float) -> Leases:
    names = {"a": A, "b": B, "c": C}
    return Leases(lease_s, {names[key]: absent_s for key, absent_s in before.items()}, rng("gone"))


def since(leases: Leases, peer: PeerName) -> float:
    absence = leases.get(peer)
    assert absence is not None
    return absence.since


def test_absence_starts_when_a_peer_is_lost_or_first_learned() -> None:
    leases = make_leases()
    leases.update([A], {A}, 10.0)
    assert len(leases) == 0
    leases.update([A, B], {C}, 20.0)
    first, second = leases.get(A), leases.get(B)
    assert first is not None
    assert second is not None
    assert (first.since, first.was_reachable) == (20.0, True)
    assert (second.since, second.was_reachable) == (20.0, False)
    leases.update([A, B], {B}, 30.0)
    assert leases.get(B) is None
    assert since(leases, A) == 20.0, "the absence continues"


def test_absence_from_earlier_incarnations_counts_until_the_peer_returns() -> None:
    leases = make_leases(a=500.0, b=500.0)
    leases.update([A, B], {B}, 10.0)
    assert since(leases, A) == -490.0
    leases.update([A, B], (), 20.0)
    assert since(leases, B) == 20.0
    leases.update([A], {A}, 30.0)
    leases.update([A], (), 40.0)
    assert since(leases, A) == 40.0
    assert leases.durations(50.0) == {A: 10.0}


def test_leases_expire_after_their_duration_plus_jitter() -> None:
    leases = make_leases()
    leases.update([A, B, C], (), 0.0)
    assert leases.list_expired(LEASE_S - 1.0) == []
    assert leases.list_expired(LEASE_S * (1 + LEASE_JITTER)) == [A, B, C]
    ends = {absence.until for peer in (A, B, C) if (absence := leases.get(peer)) is not None}
    assert len(ends) == 3, "expiry times are jittered"
    leases.update([B], (), 1.0)
    assert leases.list_expired(1e9) == [B], "a removed peer has no lease"


def test_nothing_expires_without_a_lease_duration() -> None:
    leases = make_leases(None)
    leases.update([A], (), 0.0)
    assert leases.list_expired(1e12) == []


@pytest.mark.parametrize("flaps", [10_000])
def test_flapping_peer_leaves_no_state(flaps: int) -> None:
    leases = make_leases()
    for number in range(flaps):
        leases.update([A], {A} if number % 2 else (), float(number))
    assert len(leases) == 0
    assert leases.list_expired(1e9) == []
