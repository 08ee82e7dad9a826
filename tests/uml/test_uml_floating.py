"""The encrypted fast path of a host that its peer reaches at a floating address."""

import pytest

from netns.fixtures.floating import check_floating_address
from support.matrix import deep_only


@pytest.mark.parametrize(
    ("driver", "version"),
    [
        ("odp", 4),
        *(pytest.param(*c, marks=deep_only) for c in (("odp", 6), ("ovs", 4), ("ovs", 6))),
    ],
)
def test_esp_follows_a_floating_address(driver, version):
    check_floating_address(driver, version, sealed=True)
