"""The source guard's quarantine queue."""

from meshnet.core.switch.quarantine import (
    MAX_BYTES,
    MAX_FRAMES,
    MAX_FRAMES_PER_PEER,
    QUARANTINE_S,
    Quarantine,
)
from support.samples import ALICE, BOB, BROADCAST, ethernet, identity, mac

ONE, OTHER = (ethernet(BROADCAST, mac(number)) for number in (1, 2))


def test_cleared_frames_are_released_in_order_and_others_expire() -> None:
    quarantine = Quarantine()
    for frame, peer in ((ONE, ALICE.name), (OTHER, ALICE.name), (ONE, BOB.name)):
        assert quarantine.put(frame, peer, 0.0)
    cleared = quarantine.pop_cleared(lambda sender, _: sender == mac(2))
    assert cleared == [(ONE, ALICE.name), (ONE, BOB.name)]
    assert len(quarantine) == 1
    assert quarantine.next_deadline() == QUARANTINE_S
    assert quarantine.drop_expired(QUARANTINE_S / 2) == 0
    assert quarantine.drop_expired(QUARANTINE_S) == 1
    assert quarantine.next_deadline() is None


def test_limits_apply_until_frames_are_released() -> None:
    quarantine = Quarantine()
    long = ONE.ljust(9000)
    accepted = sum(quarantine.put(long, ALICE.name, 0.0) for _ in range(1000))
    assert accepted == min(MAX_BYTES // len(long), MAX_FRAMES_PER_PEER)
    assert quarantine.drop_expired(QUARANTINE_S) == accepted
    for number in range(1, 6):  # No single peer can fill the queue.
        peer = identity(number).name
        accepted = sum(quarantine.put(ONE, peer, 0.0) for _ in range(1000))
        assert accepted == (MAX_FRAMES_PER_PEER if number < 5 else 0)
    assert len(quarantine.pop_cleared(lambda *_: False)) == MAX_FRAMES
    assert quarantine.put(long, ALICE.name, 0.0)
