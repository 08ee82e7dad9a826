"""A seeded history, in which every host is replaced once per generation, between other faults."""

import asyncio
import itertools
from collections.abc import Iterator, Sequence

from support.lifecycle.census import check_limits, check_memory, take_census, wait_forgotten
from support.lifecycle.fleet import Fleet, log
from support.lifecycle.host import Host
from support.lifecycle.invariants import check_allocation, settle

# More than all other hosts together would own if the founder kept the free space.
_BURST = 80
# The options of `replace`.
_MANNERS = ((), ("is_graceful",), ("is_slow",), ("is_missed",), ("is_graceful", "is_missed"))


async def run_containers(fleet: Fleet, hosts: Sequence[Host]) -> None:
    """Replace a container on each host, and allocate a burst of addresses on one."""
    busy = fleet.random.choice(hosts)
    await asyncio.gather(*(check_allocation(fleet, h, _BURST if h is busy else 0) for h in hosts))


async def reboot(fleet: Fleet, host: Host) -> None:
    """Cut a host's power while it allocates, and boot it again within its lease."""
    starting = asyncio.create_task(host.start_container())
    await asyncio.sleep(fleet.random.uniform(0, 0.01))
    starting.cancel()
    disk = fleet.take_snapshot(host)
    fleet.power_off(host)
    await asyncio.sleep(fleet.random.uniform(1, 10))
    await fleet.wait_joined(fleet.boot_image(host, disk, host.nic.address))


async def restore(fleet: Fleet, host: Host) -> None:
    """Restore a host on new hardware, from a backup that lacks its latest writes."""
    backup = fleet.take_snapshot(host)
    await run_containers(fleet, fleet.hosts)
    if not host.is_ephemeral:
        await fleet.configure(host, "changing", fleet.random.randrange(1024, 65536))
    await settle(fleet)
    fleet.power_off(host)
    await asyncio.sleep(fleet.random.uniform(1, 10))
    restored = fleet.boot_image(host, backup)
    restored.may_duplicate = True
    await fleet.wait_joined(restored)
    await run_containers(fleet, fleet.hosts)


async def clone(fleet: Fleet, host: Host) -> None:
    """Run a copy of a host's disk beside the original for a while."""
    originals = list(fleet.hosts)
    copy = fleet.boot_image(host, fleet.take_snapshot(host))
    copy.may_duplicate = True
    await asyncio.sleep(fleet.random.uniform(5, 20))
    await run_containers(fleet, originals)
    fleet.power_off(copy)


async def partition(fleet: Fleet, host: Host) -> None:
    """Isolate a host, alone or with another, for less than any lease."""
    fleet.partition(host, fleet.random.choice(fleet.hosts))
    await asyncio.sleep(fleet.random.uniform(2, 12))
    await run_containers(fleet, fleet.hosts)
    fleet.heal()


async def outlast_lease(fleet: Fleet, host: Host) -> None:
    """Isolate a host for longer than the ephemeral lease, which only that host may lose."""
    if not fleet.can_rejoin(host):
        return
    identities = {each: each.mesh.name for each in fleet.hosts}
    if host.is_ephemeral:
        host.may_duplicate = True
        del identities[host]
    fleet.partition(host)
    await asyncio.sleep(fleet.ephemeral_lease_s + fleet.random.uniform(0, 45))
    await run_containers(fleet, fleet.hosts)
    fleet.heal()
    await settle(fleet)
    if evicted := [each for each, name in identities.items() if each.mesh.name != name]:
        fleet.report("convergence", f"the isolation of {host} has evicted {evicted}")


async def hibernate(fleet: Fleet, host: Host) -> None:
    """Keep a host without power for longer than the ephemeral lease."""
    if not fleet.can_rejoin(host):
        return
    disk = fleet.take_snapshot(host)
    fleet.power_off(host)
    await asyncio.sleep(fleet.ephemeral_lease_s + fleet.random.uniform(0, 30))
    await run_containers(fleet, fleet.hosts)
    returned = fleet.boot_image(host, disk, host.nic.address)
    returned.may_duplicate = host.is_ephemeral
    await fleet.wait_joined(returned)


async def black_out(fleet: Fleet, _host: Host) -> None:
    """Cut the power of all hosts, and boot them in a random order."""
    disks = [(host, fleet.take_snapshot(host)) for host in fleet.hosts]
    for host, _ in disks:
        fleet.power_off(host)
    for host, disk in fleet.random.sample(disks, len(disks)):
        await asyncio.sleep(fleet.random.uniform(0, 2))
        fleet.boot_image(host, disk, host.nic.address)
    await asyncio.gather(*map(fleet.wait_joined, fleet.hosts))
    fleet.leases_restarted_at = fleet.now  # Nodes persist the ages of leases periodically.


async def preempt(fleet: Fleet, _host: Host) -> None:
    """Launch an additional ephemeral host, which loses power while it joins."""
    host = await fleet.launch("spot", is_ephemeral=True)
    await asyncio.sleep(fleet.random.uniform(0.1, 3))
    fleet.power_off(host)
    await asyncio.sleep(_compute_loss_interval_s(fleet))


async def revive(fleet: Fleet, _host: Host) -> None:
    """Boot a host that was replaced long ago for a while, with its outdated replica."""
    if not fleet.retired:
        return
    host = fleet.boot_image(*fleet.retired.pop(0), has_current_peers=True)
    host.may_duplicate = True
    await asyncio.sleep(fleet.random.uniform(5, 15))
    if fleet.recovery_key is None:  # A locked mesh has evicted the host.
        await settle(fleet)
    fleet.power_off(host)
    # The host has brought back the records whose removals no running node remembers.
    fleet.leases_restarted_at = fleet.now
    await asyncio.sleep(_compute_loss_interval_s(fleet))


_SHORT_FAULTS = (reboot, restore, clone, partition, black_out)
_LONG_FAULTS = (outlast_lease, hibernate, preempt, revive)
FAULTS = {each.__name__: each for each in (*_SHORT_FAULTS, *_LONG_FAULTS)}


async def replace(
    fleet: Fleet, host: Host, *, is_graceful=False, is_missed=False, is_slow=False
) -> None:
    """Replace a host permanently. The successor of an ephemeral host recycles its hostname.

    With ``is_missed``, another host is isolated during the departure. With ``is_slow``, the
    successor reaches no peer for its first seconds.
    """
    if is_missed:
        fleet.partition(fleet.random.choice([each for each in fleet.hosts if each is not host]))
    if is_graceful:
        await fleet.uninstall(host)
    else:
        fleet.retired.append((host, fleet.take_snapshot(host)))
        fleet.power_off(host)
    await asyncio.sleep(fleet.random.uniform(0, 8))
    await run_containers(fleet, fleet.hosts)
    if is_missed:
        fleet.heal()
        await settle(fleet)
    if fleet.recovery_key is not None and not host.is_ephemeral:
        await fleet.evict_admin(host)
    nickname = host.nickname if host.is_ephemeral else f"base-{fleet.now:.0f}"
    address = fleet.random.choice(["", host.nic.address])
    successor = await fleet.launch(nickname, is_ephemeral=host.is_ephemeral, address=address)
    if is_slow:
        fleet.partition(successor)
        await asyncio.sleep(fleet.random.uniform(5, 15))
        fleet.heal()
    await fleet.commission(successor)
    await check_allocation(fleet, successor, 0)


async def build_fleet(fleet: Fleet, *, is_locked: bool, permanent=2, ephemeral=3) -> list[Host]:
    """Start a fleet with containers, whose founder writes a policy and a service."""
    founder = await fleet.found(is_locked=is_locked)
    for number in range(1, permanent):
        await fleet.add(f"base{number}")
    for number in range(ephemeral):
        await fleet.add(f"web{number}", is_ephemeral=True)
    await fleet.configure(founder, "original", 80)
    await asyncio.gather(*(check_allocation(fleet, host, 0) for host in fleet.hosts))
    await settle(fleet)
    return list(fleet.hosts)


def _deal(fleet: Fleet, cards: Sequence) -> Iterator:
    """Yield random permutations of ``cards`` endlessly, so that a short run draws each of them."""
    while True:
        yield from fleet.random.sample(cards, len(cards))


def _compute_loss_interval_s(fleet: Fleet) -> float:
    """Return the time between losses that keeps the quorum, whose window is two leases long."""
    return 3 * fleet.ephemeral_lease_s / len(fleet.hosts)


async def replace_all_hosts(
    fleet: Fleet,
    *,
    generations: int,
    faults: Sequence[str] = tuple(FAULTS),
    peer_lease_s: float = 150.0,
    has_survivor: bool = False,
    **shape,
) -> list[dict[str, int]]:
    """Run the history, from the founder's power loss on, and return each generation's census.

    ``shape`` has the arguments of `build_fleet`. With ``has_survivor``, the node of an additional
    host runs throughout, so that its leaks accumulate. A last census follows all leases' expiry.
    """
    fleet.peer_lease_s = peer_lease_s
    await build_fleet(fleet, **shape)
    if has_survivor:
        await fleet.add("survivor")
        faults = [each for each in faults if each != "black_out"]

    def list_victims() -> dict[str, Host]:
        return {host.nickname: host for host in fleet.hosts if host.nickname != "survivor"}

    drawn, manners = _deal(fleet, faults), itertools.chain([()], _deal(fleet, _MANNERS))
    censuses = []
    for generation in range(generations):
        first, *others = list_victims()
        for nickname in (first, *fleet.random.sample(others, len(others))):
            next_loss_at = fleet.now + _compute_loss_interval_s(fleet)
            await replace(fleet, list_victims()[nickname], **dict.fromkeys(next(manners), True))
            await settle(fleet)
            fault, victim = next(drawn), fleet.random.choice(list(list_victims().values()))
            log.info("fault %s on %s", fault, victim)
            await FAULTS[fault](fleet, victim)
            await settle(fleet)
            await asyncio.sleep(next_loss_at - fleet.now)
        admin = fleet.random.choice(fleet.permanent)
        await fleet.configure(admin, f"release{generation}", 8000)
        if generation:
            await fleet.unconfigure(admin, f"release{generation - 1}")
        await settle(fleet)
        censuses.append(take_census(fleet))
    await wait_forgotten(fleet)
    await settle(fleet)
    if has_survivor:
        await check_memory(fleet)
    check_limits(fleet, final := take_census(fleet))
    return [*censuses, final]
