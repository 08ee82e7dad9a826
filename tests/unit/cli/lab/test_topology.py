"""Tests for dial targets and reachability in lab topologies with hosts behind NAT."""

import pytest

from meshnet.cli.lab.topology import (
    TOPOLOGIES,
    find_dial_targets,
    find_direct_edges,
    find_unreachable,
    full,
    line,
)


@pytest.mark.parametrize("topology", list(TOPOLOGIES))
def test_without_nat_each_edge_is_dialled_once_and_all_are_reachable(topology: str) -> None:
    edges = TOPOLOGIES[topology](6)
    dials = [
        (other, number) for number in range(1, 7) for other in find_dial_targets(edges, (), number)
    ]
    assert sorted(dials) == sorted(edges)
    assert find_direct_edges(edges, ()) == edges
    assert find_unreachable(6, edges) == []


def test_a_host_behind_nat_dials_and_is_not_dialled() -> None:
    edges = full(4)
    assert find_dial_targets(edges, {1, 3}, 1) == [2, 4]
    assert find_dial_targets(edges, {1, 3}, 2) == []
    assert find_dial_targets(edges, {1, 3}, 3) == [2, 4]
    assert find_dial_targets(edges, {1, 3}, 4) == [2]


def test_two_hosts_behind_nat_have_no_direct_path() -> None:
    assert find_direct_edges(full(3), {2, 3}) == [(1, 2), (1, 3)]
    assert find_unreachable(4, find_direct_edges(line(4), {2, 3})) == [3, 4]
    assert find_unreachable(4, find_direct_edges(line(4), {1, 3})) == []
