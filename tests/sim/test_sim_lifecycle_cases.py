"""Short, scripted histories of a fleet, each of which isolates one way to break an invariant."""

import asyncio

import pytest

from support.lifecycle.census import check_memory, wait_forgotten
from support.lifecycle.fleet import RANGE, Fleet
from support.lifecycle.history import build_fleet
from support.lifecycle.runner import simulate

pytestmark = pytest.mark.slow


async def join_slowly(fleet: Fleet) -> list[str]:
    await fleet.found(is_locked=False)
    fleet.partition(host := await fleet.launch("slow", is_ephemeral=False))
    await asyncio.sleep(10)
    fleet.heal()
    await fleet.wait_joined(host)
    await asyncio.sleep(10)
    return [str(each.network) for each in host.own_addresses]


def test_a_slow_joiner_releases_its_address_in_the_range_that_it_guessed():
    outcome = simulate(join_slowly)
    assert not outcome.violations
    assert outcome.result == [str(RANGE)]


async def leave_during_partition(fleet: Fleet) -> None:
    fleet.peer_lease_s = 60
    _, leaver, isolated = await build_fleet(fleet, is_locked=False, permanent=3, ephemeral=0)
    await asyncio.sleep(5)
    fleet.partition(isolated)
    await fleet.uninstall(leaver)
    fleet.power_off(isolated)
    await wait_forgotten(fleet)


def test_a_leavers_endpoints_are_deleted_although_a_dead_host_announces_a_link_to_it():
    assert not simulate(leave_during_partition).violations


async def lose_power_after_handshake(fleet: Fleet) -> bool:
    founder = await fleet.found(is_locked=False)
    components = founder.mesh._engine.parts
    host = await fleet.launch("spot", is_ephemeral=True)
    while not components.linked:
        await asyncio.sleep(0.001)
    fleet.power_off(host)
    await check_memory(fleet)
    return host.names[-1] in components.records


def test_a_peer_that_dies_before_its_record_arrives_is_forgotten():
    outcome = simulate(lose_power_after_handshake)
    assert outcome.result is False
    assert not outcome.violations


async def remove_two_dead_hosts(fleet: Fleet) -> list[bool]:
    founder, *others = await build_fleet(fleet, is_locked=False, permanent=3, ephemeral=0)
    await asyncio.sleep(10)
    segments = founder.addresses._allocator.ownership.segments(RANGE)
    # The range wraps, so the last other owner precedes the bulk of the founder's addresses.
    last = next(each.owner for each in reversed(segments) if each.owner != founder.mesh.name)
    survivor, successor = sorted(others, key=lambda host: host.mesh.name == last)
    fleet.power_off(founder)
    fleet.power_off(successor)
    await asyncio.sleep(60)
    warnings = []
    for host in (founder, successor):
        survivor.mesh.remove_peer(host.names[-1])
        await asyncio.sleep(90)
        warnings.append(any(t.id == "addresses-stranded" for t in survivor.mesh.troubles.current()))
    return warnings


def test_stranded_addresses_are_reported_until_their_dead_successor_is_removed():
    assert simulate(remove_two_dead_hosts).result == [True, False]


async def remove_donor_of_dead_recipient(fleet: Fleet) -> bool:
    survivor, donor, recipient = await build_fleet(fleet, is_locked=False, permanent=3, ephemeral=0)
    await asyncio.sleep(10)
    fleet.power_off(recipient)
    # The recipient's request was in flight.
    transfer = donor.addresses._allocator.ownership.transfer_free(recipient.names[-1], RANGE, 1)
    [record] = transfer[RANGE]
    await donor.start_container()
    await fleet.uninstall(donor)
    await asyncio.sleep(30)
    survivor.mesh.remove_peer(donor.names[-1], data=True)
    await asyncio.sleep(1)
    return survivor.addresses.owner_of(RANGE[record.first]) == recipient.names[-1]


def test_a_transfer_to_a_dead_host_outlives_the_fragment_of_its_donor():
    assert simulate(remove_donor_of_dead_recipient).result is True
