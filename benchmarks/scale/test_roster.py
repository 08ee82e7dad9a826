"""Compares a link's set-up and idle traffic with 1,000 members against a password mesh's.

The engines are real and the network is simulated, so only the CPU time depends on the machine.
"""

import gc
import statistics
import time
from collections.abc import Callable

import pytest

from meshnet.testing import Cluster, Host
from support.clusters import form_mesh
from support.locked_cluster import add_host, add_members
from support.rosters import admit, admit_absent, build_name
from targets import check_target

pytestmark = pytest.mark.long

MEMBERS = 1000
MAX_RATIO = 1.5
ROUNDS = 41
DELAY_S = 0.01
# As in tests/sim/test_sim_idle.py, for a peer with as many neighbours as among 1,000 peers.
BUDGET_BITS_PER_S = 5000
NEIGHBOURS = 16
SPAN_S = 240.0


def add_locked_hosts(cluster: Cluster, count: int) -> list[Host]:
    hosts = add_members(cluster, count)
    for host in hosts:
        host.publish(*admit_absent(hosts[0].identity, MEMBERS - count))
    return compute_digests(hosts)


def compute_digests(hosts: list[Host]) -> list[Host]:
    """Compute the digest, which a running host has already computed for its keepalives."""
    for host in hosts:
        assert host.roster.digest
    return hosts


def add_password_pair(cluster: Cluster) -> list[Host]:
    return cluster.add_many(2)


def add_equal_pair(cluster: Cluster) -> list[Host]:
    return add_locked_hosts(cluster, 2)


def add_differing_pair(cluster: Cluster) -> list[Host]:
    admin, member = add_locked_hosts(cluster, 2)
    admin.publish(admit(admin.identity, build_name(MEMBERS)))
    return compute_digests([admin, member])


def add_unacquainted_pair(cluster: Cluster) -> list[Host]:
    """The missing record is the dialler's own admission, so the listener sends no summary."""
    admin, member = add_locked_hosts(cluster, 2)
    dialler = add_host(cluster, "new")
    dialler.publish(*admin.roster.records.values(), admit(admin.identity, dialler.name))
    return compute_digests([member, dialler])


def add_newcomer(cluster: Cluster) -> list[Host]:
    [admin] = add_locked_hosts(cluster, 1)
    return compute_digests([admin, add_host(cluster, "new", token=admin.invite())])


def has_link(host: Host) -> bool:
    return bool(host.engine.links.by_peer)


def measure_setup(add_pair: Callable[[Cluster], list[Host]]) -> tuple[float, float]:
    """Return the CPU time that each end needs to get the link, summed, and the latency for both.

    The first end pauses once it has the link. Otherwise the session handshake, which follows every
    link's set-up, would count only if that end is the dialler.
    """
    cluster = Cluster(delay_s=DELAY_S)
    listener, dialler = hosts = add_pair(cluster)
    gc.collect()
    started_at = time.process_time()
    dialler.connect(listener)
    latency_s = cluster.run_until(lambda: has_link(listener) or has_link(dialler), within_s=5.0)
    next(filter(has_link, hosts)).pause_for(5.0)
    latency_s += cluster.run_until(lambda: has_link(listener) and has_link(dialler), within_s=5.0)
    return time.process_time() - started_at, latency_s


@pytest.mark.parametrize(
    "add_pair", [add_equal_pair, add_differing_pair, add_unacquainted_pair, add_newcomer]
)
def test_link_setup(add_pair: Callable[[Cluster], list[Host]]) -> None:
    rounds = [(measure_setup(add_pair), measure_setup(add_password_pair)) for _ in range(ROUNDS)]
    for index, quantity in enumerate(("CPU time", "latency")):
        ratio = statistics.median(locked[index] / password[index] for locked, password in rounds)
        cost_ms = 1000 * statistics.median(locked[index] for locked, _ in rounds)
        label = f"{add_pair.__name__.removeprefix('add_')}: {quantity} of {cost_ms:.1f} ms, ratio"
        if add_pair in (add_equal_pair, add_differing_pair):
            check_target(label, ratio, MAX_RATIO)
        else:
            print(f"\n{label}: {ratio:.3g}")


def measure_idle_bits_per_s(hosts: list[Host]) -> float:
    form_mesh(hosts, within_s=120.0, every_s=0.5, settle_s=30.0)
    for host in hosts:
        host.sent_on_wire.clear()
    hosts[0].cluster.run_for(SPAN_S)
    return 8 * sum(host.sent_on_wire.bytes for host in hosts) / SPAN_S / len(hosts)


def test_idle_traffic() -> None:
    password = measure_idle_bits_per_s(Cluster().add_many(NEIGHBOURS + 1))
    locked = measure_idle_bits_per_s(add_locked_hosts(Cluster(), NEIGHBOURS + 1))
    label = f"idle, {locked / password:.2f} times a password mesh, kbit/s"
    check_target(label, locked / 1000, BUDGET_BITS_PER_S / 1000)
