"""A map's contents belong to the map: stops, removals, limits and full disks lose none of them."""

import asyncio
import os

import pytest
from loopback.test_locked_mesh import with_site
from loopback.test_shared_map import mesh, reserve_address, run

from meshnet import TEXT
from meshnet.core.engine import departures
from meshnet.core.gossip.channels import collector, manager, open_channel, validation
from meshnet.core.gossip.state import replica
from meshnet.crdt import Counter, OrMap
from meshnet.errors import DeliveryError, LocalProtocolError, StateError
from meshnet.testing import MemoryJournal, MemoryState
from support.polling import until

PAGE_BYTES = 16_000


def copy_disk(state):
    """Return a state with what a power loss would leave of ``state`` now."""
    copy = MemoryState(state.identity_seed)
    copy.generation, copy.journal = state.generation + 1, MemoryJournal()
    copy.journal.append(state.journal.records())
    return copy


async def read_disk(state, name="m"):
    async with mesh(state=copy_disk(state)) as restarted:
        return (await restarted.map(name)).snapshot()


async def run_job(via, write, **settings):
    """Run ``write`` on a peer that then stops. Return its name once the mesh considers it gone."""
    async with mesh(via.address, **settings) as job:
        await job.map("m")
        await write(job)
        name = job.name
    await until(lambda: not via._engine.membership.is_alive(name))
    # The next job goes by the published record, which a busy peer updates later.
    await until(lambda: name not in via._engine.parts.records[via.name].links)
    return name


async def put_all(via, items, **settings):
    async def write(job):
        await (await job.map("m")).put_all(items)

    return await run_job(via, write, **settings)


async def adopt(via):
    """Let one job adopt the key `kept` of another. Return their names."""
    first = await put_all(via, {"kept": b"1", "big": bytes(9000)})
    second = await put_all(via, {"big": b"2", "own": b"2"})
    assert {writer for _, writer in via._engine.gossip.replica.adopters} == {second}
    return first, second


def list_troubles(peer):
    return [each["id"] for each in peer.report()["troubles"]]


# Confirmations and stops.


def test_short_job_finishes_its_collection_before_it_stops(monkeypatch):
    monkeypatch.setattr(manager, "BATCH_ENTRIES", 1)
    monkeypatch.setattr(manager, "OPEN_ENTRIES", 1)
    monkeypatch.setattr(collector, "ADOPTION_BATCH_ENTRIES", 1)

    async def test():
        async with mesh() as stayer:
            keys = list(map(str, range(300)))
            await put_all(stayer, dict.fromkeys(keys, bytes(500)))
            second = await put_all(stayer, dict.fromkeys(keys[10:], b"new"))
            assert stayer._engine.gossip.replica.channel(("m", OrMap.name)).keys() == {second}

    run(test)


def test_replica_with_a_state_stores_a_write_before_it_confirms():
    async def test():
        async with mesh(state=MemoryState()) as stored:
            await put_all(stored, {"key": b"value"})
            assert await read_disk(stored.state) == {"key": b"value"}

    run(test)


def test_write_that_the_only_replica_cannot_store_is_not_confirmed_until_it_can():
    async def test():
        async with mesh(state=MemoryState()) as stored, mesh(stored.address) as writer:
            stored.state.journal.disk_full = True
            await (await writer.map("m")).put("key", b"")
            with pytest.raises(TimeoutError):
                await writer.wait_replicated(timeout_s=0.3)
            assert writer._running.replication._find_unconfirmed()
            confirmed = asyncio.create_task(writer.wait_replicated(timeout_s=30))
            await asyncio.sleep(0.2)
            stored.state.journal.disk_full = False
            await confirmed
            assert await read_disk(stored.state) == {"key": b""}

    run(test)


def test_lost_write_to_a_counter_raises():
    async def test():
        with reserve_address() as address, pytest.raises(DeliveryError) as lost:
            async with mesh(address) as job:
                await job.channel("visits", Counter).update(Counter.add, 1)
        assert lost.value.code == DeliveryError.NOT_REPLICATED

    run(test)


def test_last_replica_in_sync_waits_for_its_successor():
    items = {f"key {number}": bytes(100) for number in range(1500)}

    async def test():
        old = await mesh().start()
        await put_all(old, items)
        async with mesh(old.address) as successor:
            await until(lambda: successor._engine.gossip.list_fetches(), poll_s=0)
            await old.stop()
            assert (await successor.map("m")).snapshot() == items

    run(test)


def test_writes_of_an_ephemeral_peer_outlast_its_release(monkeypatch):
    monkeypatch.setattr(departures, "LEAVE_GRACE_S", 0.0)

    async def test():
        async with mesh(ephemeral_lease_s=1) as stable:
            shared = await stable.map("m")
            await shared.put_all({"changed": b"old", "removed": b"old"})

            async def write(job):
                await (await job.map("m")).put_all({"changed": b"new", "added": b"new"})
                await (await job.map("m")).remove("removed")

            name = await run_job(stable, write, ephemeral=True)
            await until(lambda: name not in stable.nicknames())
            await stable.channel("m", OrMap).wait_consistent()
            assert shared.snapshot() == {"changed": b"new", "added": b"new"}

    run(test)


@pytest.mark.parametrize("is_automatic", [False, True])
@with_site
async def test_admin_stores_what_it_seals_before_an_eviction_applies(site, is_automatic):
    admin = await site.start_admin(state=MemoryState())
    member = await site.join("member", admin, state=MemoryState())
    await (await member.map("m")).put("key", b"value")
    shared = await admin.map("m")
    await until(lambda: "key" in shared)
    disks, apply = [], admin._members.apply
    admin._members.apply = lambda records: (disks.append(copy_disk(admin.state)), apply(records))
    if is_automatic:
        admin._members.evict_automatically([member.name])
        await until(lambda: admin.get_role(member.name) == "evicted")
    else:
        await admin.evict("member")
    assert await read_disk(disks[0]) == {"key": b"value"}
    await admin.channel("m", OrMap).wait_consistent()
    assert shared.snapshot() == {"key": b"value"}


@with_site
async def test_full_disk_does_not_prevent_an_eviction(site):
    admin = await site.start_admin(state=MemoryState())
    member = await site.join("member", admin, state=MemoryState())
    await (await member.map("m")).put("key", b"value")
    await admin.wait_for_channel("m", OrMap)
    admin.state.journal.disk_full = True
    await admin.evict("member")
    assert admin.get_role(member.name) == "evicted"


# Deleting a peer's data.


@with_site
async def test_data_of_an_evicted_host_can_be_removed(site):
    admin = await site.start_admin(state=MemoryState())
    reader = await site.join("reader", admin, state=MemoryState())
    member = await site.join("member", admin, state=MemoryState())
    await (await member.map("m")).put("key", b"value")
    maps = [await peer.map("m") for peer in (admin, reader)]
    await until(lambda: all("key" in shared for shared in maps))
    await admin.evict("member")
    await until(lambda: member.name not in admin.nicknames())
    assert all("key" in shared for shared in maps)
    [evicted] = admin.find_peers(member.name.short, gone=True)
    admin.remove_peer(evicted, data=True)
    await until(lambda: not any("key" in shared for shared in maps), timeout_s=20)


@pytest.mark.parametrize(
    ("target", "options", "left"),
    [
        ("adopter", {"data": True}, {"kept"}),
        ("adopter", {"adopted": True}, set()),
        ("author", {"data": True}, {"big", "own"}),
        ("author", {"adopted": True}, {"big", "own"}),
    ],
)
def test_removing_data_deletes_the_keys_of_that_peer_alone(target, options, left):
    async def test():
        async with mesh() as remover, mesh(remover.address) as reader:
            shared = await reader.map("m")
            author, adopter = await adopt(remover)
            await until(lambda: not remover._engine.membership.is_alive(adopter))
            await until(lambda: not reader._engine.membership.is_alive(adopter))
            changes = shared.watch("kept")
            await anext(changes)
            remover.remove_peer(adopter if target == "adopter" else author, **options)
            await remover.steps_done()
            await until(lambda: shared.keys() == left)
            if "kept" in left:
                await shared.put("kept", b"next")
                assert await anext(changes) == ("kept", b"next")

    run(test)


@pytest.mark.parametrize("target", [0, 8, 11])
def test_removing_data_subtracts_the_amounts_of_that_peer_alone(target):
    async def test():
        async with mesh() as remover:
            names = []
            for number in range(12):

                async def add(job, amount=2**number):
                    await job.channel("c", Counter).wait_consistent()
                    await job.channel("c", Counter).update(Counter.add, amount)

                names.append(await run_job(remover, add))
            assert remover._engine.gossip.replica.adopters
            remover.remove_peer(names[target], data=True)
            await remover.steps_done()
            await (counter := remover.channel("c", Counter)).wait_consistent()
            assert counter.value.value == 2**12 - 1 - 2**target

    run(test)


# Limits.


@pytest.fixture
def small_fragments(monkeypatch):
    for module in manager, open_channel, validation:
        monkeypatch.setattr(module, "MAX_FRAGMENT_BYTES", 400_000)


@pytest.mark.parametrize("small_keys", [1200, 2800])
@pytest.mark.usefixtures("small_fragments")
def test_overwritten_values_cause_no_refusal(small_keys):
    async def test():
        async with mesh() as one, mesh(one.address) as other:
            maps = [await peer.map("m") for peer in (one, other)]
            await maps[0].put_all({f"user/{number}": bytes(30) for number in range(small_keys)})
            for turn in range(60):
                await maps[turn % 2].put("page", page := os.urandom(PAGE_BYTES))
                await until(lambda: maps[0].get("page") == maps[1].get("page") == page, poll_s=0)

    run(test)


def test_garbage_of_a_departed_writer_causes_no_refusal(monkeypatch):
    monkeypatch.setattr(replica, "MAX_TOTAL_BYTES", 30 * PAGE_BYTES)

    async def test():
        async with mesh() as writer:
            shared = await writer.map("m")
            await shared.put("first", b"")  # The next regular collection is now 10 s away.
            await put_all(writer, {f"page {number}": bytes(PAGE_BYTES) for number in range(20)})
            for number in range(20):
                await shared.put(f"page {number}", os.urandom(PAGE_BYTES))

    run(test)


async def fill(shared, prefix):
    """Put pages until one is refused, and return their keys."""
    keys = []
    with pytest.raises(LocalProtocolError, match="remove keys"):  # noqa: PT012
        while len(keys) < 100:
            await shared.put(key := f"{prefix} {len(keys)}", bytes(PAGE_BYTES))
            keys.append(key)
    return keys


@pytest.mark.usefixtures("small_fragments")
def test_trouble_precedes_the_limit_of_a_fragment_and_the_remedy_works():
    async def test():
        async with mesh() as writer:
            shared = await writer.map("m")
            for number in range(23):
                await shared.put(f"early {number}", bytes(PAGE_BYTES))
            assert list_troubles(writer) == ["state-nearly-full"]
            await fill(shared, "late")
            for number in range(10):
                await shared.remove(f"early {number}")
            await shared.put("again", bytes(PAGE_BYTES))
            assert list_troubles(writer) == []

    run(test)


def test_trouble_precedes_the_limit_of_the_mesh_and_any_peer_can_remove_keys(monkeypatch):
    monkeypatch.setattr(replica, "MAX_TOTAL_BYTES", 30 * PAGE_BYTES)

    async def test():
        async with mesh() as one, mesh(one.address) as other:
            at_one, at_other = await one.map("m"), await other.map("m")
            await at_one.put_all({f"early {number}": bytes(PAGE_BYTES) for number in range(24)})
            await until(lambda: list_troubles(other) == ["state-nearly-full"])
            await fill(at_other, "late")
            with pytest.raises(LocalProtocolError):  # noqa: PT012
                for number in range(200):
                    await at_other.put(f"small {number}", b"")
            for number in range(10):
                await at_other.remove(f"early {number}")
            await until(lambda: not list_troubles(other))
            await at_other.put("again", bytes(PAGE_BYTES))

    run(test)


# Watching.


@pytest.mark.parametrize("other_keys", [0, pytest.param(3000, marks=pytest.mark.slow)])
def test_watch_reports_no_write_that_is_refused(other_keys):
    async def test():
        async with mesh(state=MemoryState()) as peer:
            shared = await peer.map("m", TEXT)
            await shared.put_all({f"other {number}": "" for number in range(other_keys)})
            await shared.put_all({"key 1": "old", "key 2": "old"})
            early, seen = shared.watch("key"), []

            async def read(changes):
                seen.extend([tuple(change) async for change in changes])

            readers = [asyncio.create_task(read(early))]
            peer.state.journal.disk_full = True
            writes = shared.put("key 1", "new"), shared.remove("key 2"), shared.put("key 3", "new")
            writes = asyncio.gather(*writes, return_exceptions=True)
            await until(lambda: "key 3" in shared, poll_s=0)
            readers.append(asyncio.create_task(read(shared.watch("key"))))
            assert [type(each) for each in await writes] == [StateError] * 3
            await peer.channel("m", OrMap).wait_consistent()
            peer.state.journal.disk_full = False
            await shared.put("key 4", "last")
        await asyncio.gather(*readers)
        assert sorted(seen) == sorted(2 * [("key 1", "old"), ("key 2", "old"), ("key 4", "last")])

    run(test)


@pytest.mark.parametrize("prefix", ["", "other/"])
def test_stalled_watcher_holds_bounded_memory_and_ends_up_with_the_contents(prefix, monkeypatch):
    monkeypatch.setattr("meshnet.aio.key_feed.MIN_COMBINED_BYTES", 10 * PAGE_BYTES)

    async def test():
        async with mesh() as peer:
            shared = await peer.map("m")
            await shared.put("other/removed", b"")
            changes = shared.watch(prefix)
            view = dict([await anext(changes)])
            for number in range(100):
                await shared.put("page", os.urandom(PAGE_BYTES))
                await shared.put(f"short-lived {number}", bytes(PAGE_BYTES))
                await shared.remove(f"short-lived {number}")
            await shared.remove("other/removed")
            assert len(changes._changes._unread) < 30
            contents = {key: value for key, value in shared.items() if key.startswith(prefix)}
        view |= {key: value async for key, value in changes}
        assert {key: value for key, value in view.items() if value is not None} == contents

    run(test)


def test_stalled_reader_of_large_changes_overflows_early(monkeypatch):
    monkeypatch.setattr("meshnet.aio.stream.MAX_BEHIND", 200)

    async def test():
        async with mesh() as peer:
            channel = peer.channel("m", OrMap)
            streams = channel.changes(), peer.events()
            for _ in range(20):
                await channel.update(OrMap.put, "page", os.urandom(PAGE_BYTES))
            for stream in streams:
                with pytest.raises(LocalProtocolError):
                    await anext(stream)

    run(test)
