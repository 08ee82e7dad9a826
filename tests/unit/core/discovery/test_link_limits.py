"""The link-count thresholds keep their order for every --degree."""

import pytest

from meshnet.core.discovery.link_limits import (
    MIN_OTHER_LINKS,
    count_isolation_links,
    count_ring_links,
)
from meshnet.core.discovery.neighbours import DEFAULT_DEGREE, MIN_DEGREE


@pytest.mark.parametrize("degree", [MIN_DEGREE, 6, 16, DEFAULT_DEGREE, 200])
def test_link_thresholds_are_ordered(degree: int) -> None:
    assert MIN_OTHER_LINKS <= count_isolation_links(degree) < count_ring_links(degree) <= degree
