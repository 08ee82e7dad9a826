"""The loss rate computed from recent probe outcomes."""

import pytest

from meshnet.core.sessions.peer_state import LOSS_WINDOW_PROBES, OUTAGE_PROBES, PeerState
from support.samples import BOB


def state_after(outcomes: str) -> PeerState:
    """Return a `PeerState` after these probe outcomes: + is answered and - is lost."""
    state = PeerState(BOB.name, bytes(32), 1)
    for outcome in outcomes:
        state.record_probe(answered=outcome == "+")
    return state


@pytest.mark.parametrize(
    ("outcomes", "loss"),
    [
        ("", None),
        ("+++-", 0.25),
        ("-" * OUTAGE_PROBES, 1.0),
        ("+++-" + "-" * OUTAGE_PROBES + "+", 0.0),
        ("-+" + "-" * OUTAGE_PROBES + "++", 0.25),
        ("+" + "-" * (OUTAGE_PROBES - 1), 0.8),
        ("-" * 10 + "+" * (LOSS_WINDOW_PROBES - 2), 0.0),
    ],
)
def test_past_outage_does_not_count_as_loss(outcomes: str, loss: float | None) -> None:
    assert state_after(outcomes).loss == loss
