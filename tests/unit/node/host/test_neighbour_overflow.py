"""When the kernel's count of neighbour table overflows is a trouble. tests/vm/ has real ones."""

import errno

import pytest

from meshnet.linux.routing.neighbours import NeighbourTable
from meshnet.node.host.neighbour_overflow import HOLD_S, NeighbourOverflowDetector


@pytest.fixture
def poll():
    """Provide a function that polls a kernel with these tables. By default, it lacks IPv6."""
    tables = {}

    def read(version):
        if tables[version] is None:
            raise OSError(errno.ENOENT, "no such table")
        return NeighbourTable(*tables[version])

    def poll(now, ipv4, ipv6=None):
        tables.update({4: ipv4, 6: ipv6})
        return detector.find_troubles(now)

    detector = NeighbourOverflowDetector(read)
    return poll


def test_only_recent_overflows_are_reported(poll):
    assert poll(0, (1024, 7)) == poll(30, (1024, 7)) == []
    [trouble] = poll(60, (1024, 8))
    assert trouble.id == "neighbour-table-full"
    assert poll(59 + HOLD_S, (1024, 8)) == [trouble]
    assert poll(60 + HOLD_S, (1024, 8)) == []


def test_raising_the_limit_clears_the_trouble_of_that_table_until_it_overflows_again(poll):
    poll(0, (1024, 0), (1024, 0))
    ipv4, ipv6 = poll(30, (1024, 1), (1024, 1))
    assert "net.ipv4.neigh.default.gc_thresh3=" in ipv4.command
    assert "net.ipv6.neigh.default.gc_thresh3=" in ipv6.command
    assert poll(31, (65536, 2), (1024, 1)) == [ipv6]
    _, again = poll(32, (65536, 3), (1024, 1))
    assert int(again.command.rpartition("=")[2]) > 65536
