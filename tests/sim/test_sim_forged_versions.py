"""The mesh recovers from the counters and versions that one member has forged, without a reset."""

import asyncio
import time

import pytest

from meshnet.aio.record_store import RecordStore
from meshnet.core.engine.engine import PERSIST_INTERVAL_S
from meshnet.crdt import CounterExhausted, LwwMap
from meshnet.crdt.base import MAX_COUNTER, pack_u64
from meshnet.crdt.record_map import RecordMap
from meshnet.features.ipam import BOOK, OwnerMap
from meshnet.features.ipam.messages import IpamResponse, Outcome
from meshnet.features.ipam.range_map import NO_OWNER, OwnerRecord, RangeMap
from meshnet.ids import POLICIES, SERVICES, ChannelId, PeerName
from meshnet.wire.cursor import pack_text
from support.matrix import sample
from support.service_world import CAPACITY, RANGE, Node, World, simulated, wait_until

pytestmark = pytest.mark.slow

HIGHEST = MAX_COUNTER - 1


async def forge(node: Node, channel: ChannelId, kind, entries: dict[bytes, bytes]) -> None:
    delta = kind.from_entries(entries, node.host.name)
    await node.mesh.channel(channel.name, kind).update(lambda _value, _origin: delta)
    await asyncio.sleep(1)


def build_claim(owner: PeerName, version: int, next_version: int = 0) -> OwnerMap:
    record = OwnerRecord(0, RANGE.num_addresses - 1, version, owner, next_version)
    return OwnerMap({RANGE: RangeMap([record])})


async def forge_claim(node: Node, claim: OwnerMap) -> None:
    await forge(node, BOOK, OwnerMap, claim.to_entries(node.host.name))


def list_forgers(node: Node) -> list[str]:
    return [each.about for each in node.addresses.troubles() if each.id == "forged-version"]


async def restart(*nodes: Node) -> None:
    for node in nodes:
        await node.crash()
        await node.start()


def assert_single_owners(nodes: list[Node]) -> None:
    for address in RANGE:
        assert sum(node.addresses.owner_of(address) == node.host.name for node in nodes) <= 1


async def assert_whole_range_is_usable(nodes: list[Node]) -> None:
    for node in nodes:
        await node.fill_range()
    assert_single_owners(nodes)
    used = [use.address for node in nodes for use in node.addresses.uses]
    assert len(used) == len(set(used)) == CAPACITY


@pytest.mark.parametrize("counter", sample([HIGHEST - 1, HIGHEST, 2**63], 1))
@simulated
async def test_names_with_forged_tombstones_stay_writable(world: World, counter: int) -> None:
    one, other, forger = await world.add_many(3)
    kept = await forger.services.create("kept", "80")
    for channel, name in (POLICIES, "db"), (SERVICES, "//web"):
        keys = (node.host.name + pack_text(name, 255) for node in world.nodes)
        await forge(forger, channel, RecordMap, dict.fromkeys(keys, pack_u64(counter) + b"\x01"))
    await forger.crash()
    await one.remove_peer(forger, data=True)

    async def edit(node: Node, port: int) -> None:
        async with RecordStore(node.mesh, POLICIES) as store:
            await store.write({"db": b"%d" % port})
        await node.services.create("web", str(port))

    def list_ports(node: Node) -> tuple[int, int]:
        policy = node.mesh.channel(POLICIES.name, RecordMap).value.records["db"]
        return int(policy), node.services.find("web").definition.ports[0].port

    await edit(one, 1)
    await world.converge()
    await world.partition(one)
    await edit(one, 2)
    await edit(other, 3)
    await restart(one)
    await world.converge()
    assert list_ports(one) == list_ports(other)
    await edit(other, 4)
    late = await world.add()
    await world.converge()
    assert list_ports(one) == list_ports(other) == list_ports(late) == (4, 4)
    assert late.services.find("kept") == kept
    await one.services.remove("web")
    await world.converge()
    assert late.services.list_services() == [kept]


CLAIMS = [
    ("victim", HIGHEST, 0),
    ("forger", HIGHEST, 0),
    ("none", HIGHEST - 1, 0),
    ("victim", 2**63, 0),
    ("forger", 2**48, HIGHEST),
    ("forger", 1000, HIGHEST),
]


@pytest.mark.parametrize(("owner", "version", "next_version"), sample(CLAIMS, 1))
@pytest.mark.parametrize("is_founder", sample([True, False], 1))
@simulated
async def test_a_forged_claim_takes_no_address_and_rmpeer_deletes_it(
    world: World, owner: str, version: int, next_version: int, is_founder: bool
) -> None:
    founder = await world.add()
    await founder.run_container("first")
    second, other = await world.add_many(2)
    forger, one = (founder, second) if is_founder else (second, founder)
    for node in world.nodes:
        await node.run_container("app")
    web = await one.services.create("web", "80")
    await world.converge()
    owners = {"victim": one.host.name, "forger": forger.host.name, "none": NO_OWNER}
    await forge_claim(forger, build_claim(owners[owner], version, next_version))
    await asyncio.sleep(PERSIST_INTERVAL_S + 1)
    await forger.crash()
    await restart(other)
    for node in one, other:
        assert node.addresses.owner_of(node.containers["app"]) == node.host.name
        assert list_forgers(node) == [str(forger.host.name)]
    # The other host learns of a transfer that the forged record hides in the channel's value.
    late = await world.add()
    moved = one.containers["app"]
    await one.stop_container("app")
    await late.addresses.claim("moved", moved)
    await wait_until(lambda: other.addresses.owner_of(moved) == late.host.name)

    await world.partition(other)
    await one.remove_peer(forger, data=True)
    await restart(late, other)
    for node in world.running:
        await asyncio.sleep(1)
        assert_single_owners(world.running)
        await node.fill_range()
    await world.converge()
    await wait_until(lambda: not any(map(list_forgers, world.running)), hold_s=3)
    await assert_whole_range_is_usable(world.running)
    assert all(node.services.list_services() == [web] for node in world.running)


@simulated
async def test_rmpeer_before_the_sync_spares_the_addresses_of_unknown_owners(world: World) -> None:
    forger = await world.add()
    moved = await forger.run_container("first")
    stale = await world.add()
    await stale.run_container("app")
    await forger.stop_container("first")
    await forge_claim(forger, build_claim(forger.host.name, HIGHEST))
    await asyncio.sleep(PERSIST_INTERVAL_S + 1)
    await stale.crash()
    # The forged record hides this transfer, so only the recipient's fragment shows it.
    late = await world.add()
    await wait_until(lambda: list_forgers(late))
    transfer = forger.addresses._allocator.ownership.transfer_address(late.host.name, moved)
    late.addresses._allocator.ownership.accept(transfer)
    await late.addresses.claim("moved", moved)
    await forger.crash()

    await world.partition(late)
    await stale.start()
    await stale.remove_peer(forger, data=True)
    await asyncio.sleep(1)
    assert late.addresses.owner_of(moved) == late.host.name
    assert_single_owners(world.running)
    await world.converge()
    await assert_whole_range_is_usable(world.running)
    assert late.addresses.lookup("moved") == (moved,)


@simulated
async def test_the_highest_accepted_version_leaves_room_for_transfers(world: World) -> None:
    one, other, forger = await world.add_many(3)
    await forge_claim(forger, build_claim(one.host.name, 2**32 + int(time.time() * 1000)))
    assert {other.addresses.owner_of(address) for address in RANGE} == {one.host.name}
    await forger.crash()
    await one.crash()
    await other.remove_peer(one, data=True)
    await other.run_container("app", timeout_s=60)
    late = await world.add()
    await assert_whole_range_is_usable([late, other])
    assert list_forgers(late) == []


@simulated
async def test_a_forged_transfer_is_not_republished(world: World) -> None:
    forger = await world.add()
    await forger.run_container("first")
    victim = await world.add()
    response = IpamResponse(Outcome.YES, build_claim(victim.host.name, HIGHEST))
    forger.addresses._allocator.handle_request = lambda *_: response
    with pytest.raises(TimeoutError):
        await victim.run_container("app")
    assert list_forgers(victim) == []


@pytest.mark.parametrize("counter", sample([HIGHEST - 1, HIGHEST, HIGHEST - 2**40], 1))
@simulated
async def test_the_error_names_the_peer_whose_removal_frees_a_key(
    world: World, counter: int
) -> None:
    one, forger = await world.add_many(2)
    entries = {pack_text("key", 255): pack_u64(counter) + b"\x01forged"}
    await forge(forger, ChannelId("map", LwwMap.name), LwwMap, entries)
    channel = one.mesh.channel("map", LwwMap)
    with pytest.raises(CounterExhausted, match=str(forger.host.name)):
        await channel.update(LwwMap.put, "key", b"refused")
    await forger.crash()
    await one.remove_peer(forger, data=True)
    await wait_until(lambda: "key" not in channel.value)
    for value in b"first", b"second":
        await channel.update(LwwMap.put, "key", value)
    assert channel.value == {"key": b"second"}
