"""A fleet keeps its invariants while every host, the founder first, is replaced repeatedly."""

import asyncio
from ipaddress import ip_network

import pytest

from meshnet.core.membership.leases import Leases
from meshnet.features.ipam.shares import Rebalancer
from support.lifecycle.census import wait_forgotten
from support.lifecycle.fleet import Fleet
from support.lifecycle.history import build_fleet, replace_all_hosts, run_containers
from support.lifecycle.invariants import settle
from support.lifecycle.runner import simulate
from support.matrix import deep_only, seeds

pytestmark = pytest.mark.slow
both_meshes = pytest.mark.parametrize("is_locked", [False, True], ids=["password", "locked"])

SAMPLE = {"generations": 1, "ephemeral": 2, "peer_lease_s": 60}
SAMPLE |= {"faults": ["reboot", "restore", "clone", "partition"]}
SHORT_LIVES = {"is_locked": False, "ephemeral": 1, "peer_lease_s": 300, "faults": ["partition"]}
LONG_HISTORIES = {
    "all-faults": {"generations": 12, "ephemeral": 2},
    "survivor": {"generations": 8, "ephemeral": 1, "has_survivor": True},
}


@pytest.mark.timeout(600)
@both_meshes
def test_a_fleet_survives_the_replacement_of_every_host(is_locked):
    assert not simulate(replace_all_hosts, is_locked=is_locked, **SAMPLE).violations


@pytest.mark.timeout(1800)
@both_meshes
@pytest.mark.parametrize("seed", seeds(0))
def test_a_fleet_survives_all_faults(seed, is_locked):
    assert not simulate(replace_all_hosts, seed, is_locked=is_locked, generations=3).violations


@deep_only
@pytest.mark.timeout(1800)
@both_meshes
@pytest.mark.parametrize("name", LONG_HISTORIES)
def test_state_levels_off(name, is_locked):
    assert not simulate(replace_all_hosts, is_locked=is_locked, **LONG_HISTORIES[name]).violations


@pytest.fixture(scope="module")
def short_lives():
    """Return the outcome of a password mesh whose hosts live for a third of the peer lease."""
    return simulate(replace_all_hosts, generations=8, **SHORT_LIVES)


@deep_only
@pytest.mark.timeout(1800)
def test_leases_expire_although_no_host_outlives_one(short_lives):
    assert short_lives.violations.keys() <= {"allocation", "growth"}
    # A lease spans four generations, each with two permanent hosts.
    assert max(census.get("leases", 0) for census in short_lives.result) <= 8


@deep_only
@pytest.mark.timeout(1800)
def test_hosts_can_allocate_although_none_outlives_a_lease(short_lives):
    assert not short_lives.violations


async def replace_hosts_in_large_range(fleet: Fleet):
    fleet.range = ip_network("10.192.0.0/12")
    return await replace_all_hosts(fleet, generations=20, **SHORT_LIVES)


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("seed", seeds(0))
def test_a_range_of_the_default_size_sustains_hosts_that_never_outlive_a_lease(seed):
    outcome = simulate(replace_hosts_in_large_range, seed)
    # The owner map follows the deaths of one lease, which are twice those that the census assumes.
    assert outcome.violations.keys() <= {"growth"}
    assert max(census["addresses fragments"] for census in outcome.result) <= 20
    assert max(census["owner map records"] for census in outcome.result) < 250


@deep_only
@pytest.mark.timeout(600)
@both_meshes
def test_a_seed_reproduces_every_packet(is_locked, monkeypatch):
    outcomes = []
    for hash_seed in ("1", "2"):
        monkeypatch.setenv("PYTHONHASHSEED", hash_seed)
        outcomes.append(simulate(replace_all_hosts, 7, is_locked=is_locked, **SAMPLE))
    assert outcomes[0] == outcomes[1]


async def build_pair(fleet: Fleet):
    return await build_fleet(fleet, is_locked=False, ephemeral=0)


async def lose_founder_without_shares(fleet: Fleet) -> None:
    Rebalancer.compute_deficit = lambda *_: 0
    founder, other = await build_pair(fleet)
    fleet.power_off(founder)
    await run_containers(fleet, [other])


async def run_undeclared_clone(fleet: Fleet) -> None:
    _, other = await build_pair(fleet)
    fleet.boot_image(other, fleet.take_snapshot(other))
    await asyncio.sleep(5)


async def merge_lower_range(fleet: Fleet) -> None:
    await build_pair(fleet)
    fleet.partition(host := await fleet.launch("other", is_ephemeral=False))
    host.options["ipalloc_range"] = "10.100.0.0/16"
    await asyncio.sleep(10)
    fleet.heal()
    await asyncio.sleep(30)


async def lose_unreplicated_policy(fleet: Fleet) -> None:
    founder, _ = await build_pair(fleet)
    fleet.partition(founder)
    await fleet.configure(founder, "lost", 80)
    fleet.power_off(founder)
    await settle(fleet)


async def lose_founder_without_expiry(fleet: Fleet) -> None:
    Leases.list_expired = lambda *_: []
    founder, _ = await build_pair(fleet)
    fleet.power_off(founder)
    await wait_forgotten(fleet)


@deep_only
@pytest.mark.parametrize(
    ("invariant", "scenario"),
    [
        ("allocation", lose_founder_without_shares),
        ("uniqueness", run_undeclared_clone),
        ("range", merge_lower_range),
        ("persistence", lose_unreplicated_policy),
        ("growth", lose_founder_without_expiry),
    ],
)
def test_each_invariant_can_fail(invariant, scenario):
    assert list(simulate(scenario).violations) == [invariant]
