"""Hosts without a direct underlay path still share one Ethernet segment, through relays."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from meshnet.cli.lab.check import ping_ms, tcp_gigabits_per_s
from meshnet.cli.lab.hosts import Underlay
from meshnet.cli.lab.mesh import LabHost, LabMesh
from meshnet.cli.lab.topology import neighbours
from meshnet.report import ConnectionReport
from support.matrix import sample

HOSTS = 4


@pytest.fixture(scope="module", params=sample(["line", "ring", "star"], 2))
def mesh(request: pytest.FixtureRequest) -> Iterator[LabMesh]:
    with LabMesh(HOSTS, topology=request.param) as lab:
        lab.wait_full_mesh(30)
        yield lab


def pairs(mesh: LabMesh, *, with_edge: bool) -> list[tuple[LabHost, LabHost]]:
    return [
        (one, other)
        for one in mesh.hosts
        for other in mesh.hosts
        if one is not other and (other.number in neighbours(mesh.edges, one.number)) == with_edge
    ]


def row(host: LabHost, other: LabHost) -> ConnectionReport:
    report = host.report()
    assert report is not None
    [found] = [row for row in report["connections"] if row["nickname"] == other.nickname]
    return found


def responds_to_ping(host: LabHost, address: str) -> bool:
    return host.namespace.run("ping", "-c", "1", "-W", "1", address).returncode == 0


def check_pairs_concurrently(
    mesh: LabMesh, check: Callable[[LabHost, LabHost], None], *, with_edge: bool
) -> None:
    """Run ``check`` concurrently on each host pair that has, or lacks, a direct underlay path."""
    with ThreadPoolExecutor() as pool:
        checks = [pool.submit(check, *pair) for pair in pairs(mesh, with_edge=with_edge)]
    for future in checks:
        future.result()


def test_underlay_connects_only_hosts_that_share_an_edge(mesh: LabMesh) -> None:
    for with_edge in (False, True):

        def check(one: LabHost, other: LabHost, expected: bool = with_edge) -> None:
            assert responds_to_ping(one, Underlay.ipv4(other.number)) is expected
            assert responds_to_ping(one, Underlay.ipv6(other.number)) is expected

        check_pairs_concurrently(mesh, check, with_edge=with_edge)


def test_all_pairs_are_reachable_over_the_reported_path(mesh: LabMesh) -> None:
    for with_edge, path in ((True, "direct"), (False, "relay")):

        def check(one: LabHost, other: LabHost, path: str = path) -> None:
            assert row(one, other)["path"] == path
            assert ping_ms(one, other.overlay_ipv4) is not None
            assert ping_ms(one, other.overlay_ipv6) is not None

        check_pairs_concurrently(mesh, check, with_edge=with_edge)


def test_full_size_frames_and_tcp_pass_through_relays(mesh: LabMesh) -> None:
    one, other = pairs(mesh, with_edge=False)[0]
    full = one.namespace.run("ping", "-c", "3", "-M", "do", "-s", "1348", other.overlay_ipv4)
    assert full.returncode == 0, full.stdout
    assert tcp_gigabits_per_s(one, other)


def test_relayed_datagrams_are_counted(mesh: LabMesh) -> None:
    reports = [host.report() for host in mesh.hosts]
    relayed = [r["data_path"]["counters"]["datagrams_relayed"] for r in reports if r is not None]
    assert sum(relayed) > 0
