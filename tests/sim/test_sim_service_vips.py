"""A service keeps a VIP of its own through partitions, removals, restarts and address conflicts."""

import asyncio
import contextlib
import random
from ipaddress import ip_address, ip_network

import pytest

from meshnet.aio.record_store import RecordStore
from meshnet.errors import ConfigError, MeshError, StateError
from meshnet.features.ipam import AddressInUse, shares
from meshnet.features.services.definitions import registry
from meshnet.features.services.definitions.vips import ORPHAN_GRACE_S
from meshnet.features.services.model import ServiceId
from meshnet.ids import SERVICES
from support.matrix import seeds
from support.service_world import CAPACITY, RANGE, Node, World, simulate, simulated, wait_until

WEB = "meshnet.service///web"


async def assert_protected(node: Node, *vips) -> None:
    """Assert that a container gets every address but the VIPs, by allocation or by a claim."""
    for vip in vips:
        with pytest.raises(AddressInUse):
            await node.addresses.claim("thief", vip)
    assert await node.fill_range() == set(RANGE.hosts()) - set(vips)


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("remedy", ["reconnect", "rmpeer"])
@simulated
async def test_hosts_without_a_share_do_not_take_the_range_after_an_isolated_restart(
    world: World, count: int, remedy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shares, "REBALANCE_DELAY_S", 3600)
    owner = await world.add()
    web = await owner.services.create("web", "80")
    others = await world.add_many(count)
    await world.partition(owner)
    for node in others:
        await node.crash()
    for node in others:
        await node.start()
    with pytest.raises(TimeoutError):
        await others[0].run_container("app", timeout_s=60)
    if remedy == "rmpeer":
        await owner.crash()
        await others[0].remove_peer(owner, data=False)
        assert await others[0].run_container("app", timeout_s=60) in RANGE
    else:
        await world.converge()
        await assert_protected(others[0], *web.vips)


@pytest.mark.slow
@pytest.mark.parametrize("departure", ["rmpeer", "rmpeer --data", "reset"])
@simulated
async def test_a_service_outlives_its_creator(world: World, departure: str) -> None:
    creator, one, other = await world.add_many(3)
    web = await creator.services.create("web", "80:8080")
    await world.converge()
    if departure == "reset":
        creator.mesh.leave()
        await creator.mesh.steps_done()
        await asyncio.sleep(0.1)
    await creator.crash()
    if departure != "reset":
        await one.remove_peer(creator, data=departure.endswith("--data"))
    await assert_protected(other, *web.vips)
    assert world.list_allocations() == [(WEB, web.vips[0])]
    late = await world.add()
    await world.converge()
    assert late.services.list_services() == [web]
    assert await late.services.remove("web")
    assert await late.run_container("last") == web.vips[0]


@simulated
async def test_a_restart_of_all_nodes_changes_nothing(world: World) -> None:
    nodes = await world.add_many(2)
    web = await nodes[0].services.create("web", "80", check="http:/up", publish="8000:80")
    await asyncio.sleep(40)  # The other peer persists remote records with a delay.
    for node in nodes:
        await node.crash()
    for node in reversed(nodes):
        await node.start()
        assert node.services.list_services() == [web]
    await asyncio.sleep(ORPHAN_GRACE_S + 1)
    await assert_protected(nodes[1], *web.vips)


@simulated
async def test_both_sides_of_a_partition_create_one_service(world: World) -> None:
    one, other = await world.add_many(2)
    await other.services.create("warm-up", "1")
    await other.services.remove("warm-up")
    await world.partition(one)
    first, second = await one.services.create("web", "80"), await other.services.create("web", "81")
    await world.converge()
    web = one.services.find("web")
    assert web.definition in (first.definition, second.definition)
    assert web.vips == tuple(sorted(first.vips + second.vips))
    assert (await one.services.create("web", "82")).vips == web.vips
    await one.services.remove("web")
    await world.converge()
    assert world.list_allocations() == []


@pytest.mark.parametrize("successor", ["none", "container", "service"])
@simulated
async def test_a_put_wins_over_a_concurrent_removal(world: World, successor: str) -> None:
    owner, other = await world.add_many(2)
    [vip] = (await owner.services.create("web", "80")).vips
    await world.converge()
    await world.partition(owner)
    await owner.services.remove("web")
    await other.services.create("web", "81")
    if successor == "container":
        await owner.addresses.claim("app", vip)
        await owner.run_container("app")
    elif successor == "service":
        await owner.services.create("zebra", "80", address=vip)
    seen = set()

    async def watch_owner() -> None:
        async for _ in owner.services.changes():
            seen.update(vip for each in owner.get_services().values() for vip in each.vips)

    watcher = asyncio.create_task(watch_owner())
    await world.converge()
    await wait_until(lambda: all(node.services.find("web").vips for node in (owner, other)))
    watcher.cancel()
    [new] = other.services.find("web").vips
    assert (new == vip) == (successor == "none")
    assert (vip in seen) == (successor != "container")
    assert (WEB, new) in world.list_allocations()
    assert owner.addresses.user_of(vip) == {
        "container": "app",
        "service": "meshnet.service///zebra",
    }.get(successor, WEB)
    assert owner.list_troubles() == other.list_troubles() == []


@pytest.mark.parametrize("is_container_older", [True, False])
@simulated
async def test_two_meshes_merge_with_one_address(world: World, is_container_older: bool) -> None:
    one, other = await world.add(), await world.add(is_alone=True)
    vip = RANGE[5]
    steps = [other.addresses.claim("app", vip), one.services.create("web", "80", address=vip)]
    for step in steps if is_container_older else reversed(steps):
        await step
        await asyncio.sleep(10)
    await other.run_container("app")
    other.host.connect(one.host)
    await world.converge()
    if not is_container_older:
        assert other.addresses.lookup("app") == ()
        assert one.services.find("web").vips == (), "the container still has the address"
        await other.stop_container("app")
    await wait_until(lambda: one.services.find("web").vips, hold_s=5)
    [new] = other.services.find("web").vips
    assert (new != vip) == is_container_older
    assert world.list_allocations() == [(WEB, new)]
    assert list(one.addresses.troubles()) == []
    assert one.list_troubles() == ["service-vip-replaced"] * is_container_older
    assert (await one.services.create("web", "80")).vips == (new,)
    assert one.list_troubles() == []


@simulated
async def test_only_a_service_can_claim_one_address_on_two_hosts(world: World) -> None:
    one, other = await world.add_many(2)
    await one.addresses.claim("app", RANGE[1])
    with pytest.raises(AddressInUse):
        await other.addresses.claim("app", RANGE[1])
    await one.addresses.claim(WEB, RANGE[2])
    assert (await other.services.create("web", "80", address=RANGE[2])).vips == (RANGE[2],)
    await world.converge()
    assert world.list_allocations() == [(WEB, RANGE[2])]


@simulated
async def test_an_heir_on_an_older_release_does_not_get_to_allocate_the_vip(world: World) -> None:
    creator = await world.add()
    web = await creator.services.create("web", "80")
    old = await world.add(is_old=True)
    await old.run_container("first")
    new = await world.add()
    await world.converge()
    await creator.crash()
    await old.remove_peer(creator, data=True)
    await wait_until(lambda: new.addresses.owner_of(web.vips[0]) == new.host.name)
    await old.stop_container("first")
    await assert_protected(old, *web.vips)
    assert new.services.list_services() == [web]


@simulated
async def test_a_vip_that_an_older_release_has_allocated_is_replaced(world: World) -> None:
    creator = await world.add()
    [vip] = (await creator.services.create("web", "80")).vips
    old = await world.add(is_old=True)
    await old.run_container("first")
    new = await world.add()
    await world.converge()
    await creator.crash()
    await world.partition(new)
    await old.remove_peer(creator, data=False)
    await old.addresses.claim("unlisted", vip)
    await world.converge()
    await wait_until(lambda: new.services.find("web").vips not in ((), (vip,)))
    assert old.addresses.user_of(vip) == "unlisted"


@simulated
async def test_a_service_without_a_vip_gets_the_next_free_address(world: World) -> None:
    owner, other = await world.add_many(2)
    await owner.services.create("web", "80")
    await world.converge()
    assert len(await owner.fill_range()) == CAPACITY - 1
    await world.partition(owner)
    await owner.services.remove("web")
    await owner.run_container("app")
    await other.services.create("web", "81")
    await world.converge()
    assert other.services.find("web").vips == ()
    assert other.list_troubles() == ["service-no-vip"]
    free = owner.containers["fill0"]
    await owner.stop_container("fill0")
    await wait_until(lambda: other.services.find("web").vips == (free,))
    assert other.list_troubles() == []


@simulated
async def test_a_released_vip_is_reused_last(world: World) -> None:
    [node] = await world.add_many(1)
    [vip] = (await node.services.create("web", "80")).vips
    await node.fill_range()
    await node.services.remove("web")
    later = node.containers["fill3"]
    await node.stop_container("fill3")
    assert [await node.run_container(name) for name in "ab"] == [later, vip]


@simulated
async def test_an_allocation_without_a_record_is_released(world: World) -> None:
    [node] = await world.add_many(1)
    await node.addresses.allocate(WEB)
    users = await node.addresses.allocate("service/a/b/web")
    await node.crash()
    await node.start()
    await asyncio.sleep(ORPHAN_GRACE_S - 1)
    assert node.addresses.lookup(WEB), "another peer may have the record"
    await wait_until(lambda: not node.addresses.lookup(WEB))
    assert node.addresses.lookup("service/a/b/web") == (users,)


@simulated
async def test_a_failed_write_leaves_neither_service_nor_allocation(world: World) -> None:
    [node] = await world.add_many(1)
    await node.services.create("db", "5432")

    def refuse(_records) -> None:
        raise StateError("the disk is full")

    node.host.disk.journal.append = refuse
    with pytest.raises(StateError):
        await node.services.create("web", "80")
    del node.host.disk.journal.append
    await wait_until(lambda: not node.addresses.lookup(WEB))
    assert list(node.get_services()) == [ServiceId("db")]
    await node.services.create("web", "80")
    assert len(node.get_services()) == 2


@simulated
async def test_an_address_is_obeyed_or_refused(world: World) -> None:
    one, other = await world.add_many(2)
    create, subnet = other.services.create, ip_network("10.32.0.8/30")
    assert (await create("web", "80", address="10.32.0.3")).vips == (RANGE[3],)
    assert (await create("web", "81", address=RANGE[3])).vips == (RANGE[3],)
    assert (await create("db", "80", address=subnet)).vips[0] in subnet
    await one.addresses.claim("app", RANGE[4])
    before = other.get_services()
    for name, address, error in [
        ("web", RANGE[5], ValueError),
        ("web", subnet, ValueError),
        ("new", RANGE[3], AddressInUse),
        ("new", RANGE[4], AddressInUse),
        ("new", RANGE[0], ConfigError),
        ("new", ip_address("192.0.2.1"), ConfigError),
        ("new", ip_network("192.0.2.0/24"), ConfigError),
    ]:
        with pytest.raises(error):
            await create(name, "82", address=address)
    await world.converge()
    assert one.get_services() == before
    assert len(world.list_allocations()) == 2


@simulated
async def test_the_lowest_id_wins_a_concurrently_published_port(world: World) -> None:
    one, other = nodes = await world.add_many(2)
    await one.services.create("a", "80", publish="7000:80")
    await other.services.create("b", "80")
    await world.converge()
    with pytest.raises(ValueError, match="7000"):
        await other.services.create("b", "80", publish="192.0.2.1:7000:80")
    await world.partition(one)
    await one.services.create("a", "80", publish="8000:80")
    await other.services.create("b", "80", publish="8000:80, 9000:80")
    await world.converge()

    def list_published(node: Node) -> list[list[int]]:
        return [
            [p.host_port for p in s.definition.published] for s in node.services.list_services()
        ]

    for node in nodes:
        assert list_published(node) == [[8000], [9000]]
        assert node.list_troubles() == ["service-port-conflict"]
    await one.services.create("a", "80", publish="8000:80", affinity=True)
    await world.converge()
    await other.services.remove("a")
    assert (list_published(other), other.list_troubles()) == ([[8000, 9000]], [])


@simulated
async def test_a_peer_writes_only_after_its_first_sync(world: World) -> None:
    one, other = await world.add_many(2)
    await one.services.create("web", "80")
    await asyncio.sleep(40)
    await one.crash()
    await other.crash()
    await one.start()
    for write in one.services.create("db", "80"), one.services.remove("web"):
        with pytest.raises(MeshError):
            await write
    assert await one.services.remove("web", force=True)
    waiting = asyncio.create_task(one.services.create("db", "80"))
    await other.start()
    assert (await waiting).id == ServiceId("db")


@simulated
async def test_labels_and_repeated_puts_change_nothing(world: World, monkeypatch) -> None:
    [node] = await world.add_many(1)
    web = await node.services.create("web", "80")
    written = len(list(node.host.disk.journal.records()))
    assert await node.services.put(web.id, web.definition) == web
    with pytest.raises(ValueError, match="labels"):
        await node.services.put(web.id, web.definition._replace(is_declared=True))
    assert not await node.services.remove("absent")
    monkeypatch.setattr(registry, "MAX_SERVICES", 1)
    with pytest.raises(ValueError, match="limit"):
        await node.services.create("db", "80")
    assert len(list(node.host.disk.journal.records())) == written
    assert (await node.services.create("web", "81")).vips == web.vips


@pytest.mark.parametrize("limit", ["MAX_HOST_BYTES", "MAX_CHANNEL_BYTES"])
@simulated
async def test_tombstones_at_their_limit_refuse_only_new_services(world, monkeypatch, limit):
    monkeypatch.setattr(registry, limit, 2000)
    ci, other = await world.add_many(2)
    for name in ("web", "db"):
        await other.services.create(name, "80")
    await world.converge()

    async def run_jobs():
        for number in range(20):
            await ci.services.remove((await ci.services.create(f"job{number}", "80")).id)

    with pytest.raises(ValueError, match="removed services"):
        await run_jobs()
    await ci.services.create("web", "81")
    assert await ci.services.remove("db")
    await world.converge()
    assert [each.definition.ports[0].port for each in other.get_services().values()] == [81]
    if limit == "MAX_HOST_BYTES":
        await other.services.create("new", "80")
    else:
        with pytest.raises(ValueError, match="removed services"):
            await other.services.create("new", "80")


@simulated
async def test_records_that_are_not_understood_are_reported_and_removable(world: World) -> None:
    node, later = await world.add(), await world.add(is_old=True)
    await world.converge()
    async with RecordStore(later.mesh, SERVICES) as store:
        await store.write(
            {
                "//broken": b"\xff",
                f"//broken@{RANGE[1]}": b"",
                "//partial": b'{"ports":[["tcp",80,80],["sctp",1,1]],"weights":[1]}',
                f"//partial@{RANGE[2]}": b"later",
                "//partial@192.0.2.1": b"",
                "/settings": b"{}",
            }
        )
    await wait_until(lambda: node.list_troubles() == ["service-not-understood"] * 3)
    [partial] = node.services.list_services()
    assert (partial.vips, len(partial.definition.ports)) == ((RANGE[2],), 1)
    await assert_protected(node, RANGE[1], RANGE[2])
    assert await node.services.remove("broken")
    await node.services.create("partial", "80")
    assert node.list_troubles() == ["service-not-understood"]


NAMES = ("web", "db", "api", "cache")


class RandomRun:
    """Applies random operations and faults to a mesh whose range is nearly exhausted."""

    def __init__(self, world: World, seed: int) -> None:
        self.world, self.random = world, random.Random(seed)
        self.removed: list[Node] = []
        self.operations: list[asyncio.Task] = []
        self.started = 0

    async def run_container(self, node: Node) -> None:
        name, self.started = f"c{self.started}", self.started + 1
        known = {vip for service in node.get_services().values() for vip in service.vips}
        if known and self.random.random() < 0.3:
            await node.addresses.claim(name, self.random.choice(sorted(known)), timeout_s=1)
        assert await node.run_container(name, timeout_s=1) not in self.anchor.vips

    def choose_operation(self, node: Node):
        draw, name = self.random.random(), self.random.choice(NAMES)
        if draw < 0.3:
            return node.services.create(name, str(self.random.randrange(1, 100)))
        if draw < 0.45:
            return node.services.remove(name)
        if draw < 0.6 and node.containers:
            return node.stop_container(self.random.choice(sorted(node.containers)))
        return self.run_container(node)

    async def inject_fault(self, node: Node) -> None:
        world, draw = self.world, self.random.random()
        if draw < 0.35:
            side = self.random.sample(world.running, self.random.choice((1, 2)))
            world.cluster.mend()
            world.cluster.partition([each.host for each in side])
        elif draw < 0.6:
            world.cluster.mend()
        elif draw < 0.85:
            restarted = world.running if draw > 0.8 else [node]
            for each in restarted:
                await each.crash()
            await asyncio.sleep(self.random.uniform(0, 2))
            for each in restarted:
                await each.start()
        elif len(self.removed) < 2:
            await world.converge()
            self.removed.append(node)
            await node.crash()
            await self.random.choice(world.running).remove_peer(node, data=draw > 0.92)
            await world.add()

    async def run(self) -> None:
        world = self.world
        first, *_ = await world.add_many(4)
        self.anchor = await first.services.create("anchor", "80")
        for number in range(CAPACITY - 4):
            await world.nodes[number % 4].run_container(f"initial{number}")
        await asyncio.sleep(40)
        for _ in range(60):
            node = self.random.choice(world.running)
            if self.random.random() < 0.25:
                await self.inject_fault(node)
            else:
                self.operations.append(asyncio.create_task(self.choose_operation(node)))
            await asyncio.sleep(self.random.choice((0.001, 0.003, 0.1, 1, 3)))
        for operation in self.operations:
            with contextlib.suppress(MeshError, TimeoutError):
                await operation
        await world.converge()
        await self.check_final_state()
        assert [node.stolen for node in world.nodes if node.stolen] == []

    async def check_final_state(self) -> None:
        world, first = self.world, self.world.running[0]
        for node in world.running:  # Make room for the services that have lost their VIPs.
            for name in [
                id_ for id_ in node.addresses.ids() if not id_.startswith("meshnet.service/")
            ][:2]:
                node.containers[name] = None
                await node.stop_container(name)

        def is_settled() -> bool:
            services = first.get_services().values()
            vips = sorted((f"meshnet.service/{s.id.key}", vip) for s in services for vip in s.vips)
            return all(s.vips for s in services) and vips == world.list_allocations()

        await wait_until(is_settled, hold_s=3)
        await first.fill_range()
        vips = [vip for service in first.get_services().values() for vip in service.vips]
        used = [use.address for node in world.running for use in node.addresses.uses]
        assert sorted(used) == list(RANGE.hosts()), "an address is leaked, or used twice"
        for node in world.running:
            assert node.get_services() == first.get_services()
            assert node.services.find("anchor") == self.anchor
            assert set(vips).isdisjoint(node.containers.values())
            assert node.list_troubles() == []


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1, found=[192]))
def test_random_faults_end_with_equal_services_and_no_vip_on_a_container(seed: int) -> None:
    simulate(lambda world: RandomRun(world, seed).run(), seed)
