"""The MTU of a TAP device on a bridge that the node does not own."""

from collections.abc import Sequence

import pytest

from meshnet.node.host.devices import MAX_TAP_MTU, compute_tap_mtu


@pytest.mark.parametrize(
    ("tap", "bridge_is_set_to", "others", "expected"),
    [
        (1500, None, [1500], 1500),
        (1500, None, [1500, 9000], 9000),
        (9000, None, [1500], 1500),
        (1500, None, [1376], 1500),
        (1500, 9000, [1500], 9000),
        (1500, 1400, [9000], 9000),
        (1500, None, [65535], MAX_TAP_MTU),
        (1500, 9000, [], 9000),
        (9000, None, [], 9000),
    ],
)
def test_tap_mtu_fits_the_other_ports_and_is_stable(
    tap: int, bridge_is_set_to: int | None, others: Sequence[int], expected: int
) -> None:
    """A bridge without an explicit MTU uses the minimum of its ports (br_mtu_auto_adjust)."""
    for _ in range(3):
        tap = compute_tap_mtu(tap, bridge_is_set_to or min(tap, *others, 65535), others)
        assert tap == expected
