"""A map's writes return early and travel in batches, but none is lost, late or seen in part."""

import asyncio
import itertools
import random
import threading

import pytest
from loopback.test_map_promise import read_disk
from loopback.test_shared_map import crash, mesh, run

from meshnet import BYTES, JSON, TEXT, Codec, MeshConfig, sync
from meshnet.aio import map_indexes, shared_map
from meshnet.core.gossip.channels import validation
from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.crdt import LwwMap, OrMap
from meshnet.errors import DeliveryError, LocalProtocolError, StateError
from meshnet.testing import MemoryState
from support.polling import until

MANY = {f"key {number}": b"%d" % number for number in range(250)}


@pytest.fixture
def small_parts(monkeypatch):
    monkeypatch.setattr(shared_map, "MAX_BATCH_OPERATIONS", 100)


def count_signatures(peer, shared):
    return peer._engine.gossip.get_own_sequences()[shared._channel._opened.id] % 2**10


# Single writes.


def test_burst_of_puts_shares_signatures_and_arrives_without_a_further_call():
    async def test():
        async with mesh() as writer, mesh(writer.address) as reader:
            at_writer, at_reader = await writer.map("m"), await reader.map("m")
            first = at_writer._channel._opened.ticket
            signed = set()
            for key, value in MANY.items():
                await at_writer.put(key, value)
                assert at_writer[key] == value
                signed.add(at_writer._channel._opened.kept)
            assert min(signed) == first + 1, "the first write after a pause leaves at once"
            assert len(signed) < len(MANY)
            await until(lambda: at_reader.snapshot() == MANY)

    run(test)


@pytest.mark.parametrize("sync_timeout_s", [0, 5])
def test_stop_sends_the_last_puts(sync_timeout_s):
    async def test():
        async with mesh() as reader:
            at_reader = await reader.map("m")
            async with mesh(reader.address) as writer:
                shared = await writer.map("m")
                writer._runtime.replication._timeout_s = sync_timeout_s
                for key in "abc":
                    await shared.put(key, b"")
            await until(lambda: set(at_reader) == set("abc"))

    run(test)


def test_stop_reports_the_loss_of_a_put_that_was_not_signed_yet(monkeypatch):
    async def test():
        reader = await mesh().start()
        writer = mesh(reader.address)
        writer.sync_timeout_s = 0.2
        shared = await (await writer.start()).map("m")
        await shared.put("confirmed", b"")
        await writer.wait_replicated()
        await crash(reader)
        await until(lambda: not writer._engine.gossip.neighbours)
        monkeypatch.setattr("meshnet.core.membership.local_state.DEFERRED_FLUSH_S", 600)
        await shared.put("lost", b"")
        assert not shared._channel.is_consistent
        with pytest.raises(DeliveryError) as raised:
            await writer.stop()
        assert raised.value.code == DeliveryError.NOT_REPLICATED

    run(test)


@pytest.mark.parametrize("has_state", [False, True])
def test_no_write_beside_a_stop_returns_and_is_then_lost(has_state):
    async def test():
        async with mesh() as reader:
            at_reader, returned = await reader.map("m"), []
            writer = await mesh(reader.address, state=MemoryState() if has_state else None).start()
            shared = await writer.map("m")

            async def write():
                with pytest.raises(LocalProtocolError):  # noqa: PT012
                    for key in map(str, itertools.count()):
                        await shared.put(key, b"")
                        returned.append(key)
                        await asyncio.sleep(0.001)

            writing = asyncio.create_task(write())
            await until(lambda: len(returned) > 3)
            await asyncio.gather(writer.stop(), writing)
            if has_state:
                assert set(await read_disk(writer.state)) >= set(returned)
            else:
                await until(lambda: set(at_reader) >= set(returned))

    run(test)


@pytest.mark.parametrize("kind", [OrMap, LwwMap])
def test_size_of_a_memoryview_counts_in_bytes(kind):
    async def test():
        async with mesh() as peer:
            with pytest.raises(ValueError, match="24000"):
                await peer.channel("m", kind).update(
                    kind.put, "k", memoryview(bytes(24000)).cast("d")
                )

    run(test)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_json_codec_reads_files_as_people_save_them(encoding):
    for text in '{"k": "é"}', ' {"k": "é"}\r\n', '{"k": "é"}\n':
        assert JSON.decode(text.encode(encoding)) == {"k": "é"}
    with pytest.raises(ValueError, match="Extra"):
        JSON.decode("1 2".encode(encoding))


def test_put_refuses_what_does_not_fit_before_it_returns(monkeypatch):
    monkeypatch.setattr(validation, "MAX_FRAGMENT_BYTES", 5000)

    async def test():
        async with mesh() as writer:
            shared, accepted = await writer.map("m"), {}
            with pytest.raises(LocalProtocolError):  # noqa: PT012
                for key, value in MANY.items():
                    await shared.put(key, value)
                    accepted[key] = value
            assert 4800 < sum(shared._channel.measure_fragments().values()) <= 5000
            async with mesh(writer.address) as reader:
                assert (await reader.map("m")).snapshot() == shared.snapshot() == accepted

    run(test)


def test_endless_puts_let_other_tasks_run():
    async def test():
        async with mesh() as writer, mesh(writer.address) as reader:
            shared = await writer.map("m")
            await reader.wait_connected(1)
            ping = asyncio.create_task(reader.ping(writer.name))
            while not ping.done():
                await shared.put("key", b"")
            await ping

    run(test)


# Bulk writes.


@pytest.mark.usefixtures("small_parts")
def test_parts_of_put_all_are_hashed_in_steps_and_share_a_signature(monkeypatch):
    batches, updated = [], MerkleTree.updated

    def record_batch(tree, changes):
        batches.append(list(changes))
        return updated(tree, batches[-1])

    monkeypatch.setattr(MerkleTree, "updated", record_batch)

    async def test():
        async with mesh(state=MemoryState()) as peer:
            shared = await peer.map("m")
            await shared.put_all(MANY)
            assert count_signatures(peer, shared) == 1
            assert max(map(len, batches)) < 100
            assert await read_disk(peer.state) == shared.snapshot() == MANY

    run(test)


@pytest.mark.usefixtures("small_parts")
@pytest.mark.parametrize("failure", ["full disk", "no room", "cancellation"])
def test_map_stays_writable_after_put_all_has_failed(failure, monkeypatch):
    async def test():
        async with mesh(state=MemoryState()) as peer:
            shared = await peer.map("m")
            peer.state.journal.disk_full = failure == "full disk"
            if failure == "no room":
                monkeypatch.setattr(validation, "MAX_FRAGMENT_BYTES", 15_000)
            write = asyncio.create_task(shared.put_all(MANY))
            if failure == "cancellation":
                await until(lambda: "key 0" in shared, poll_s=0)
                write.cancel()
            with pytest.raises((StateError, LocalProtocolError, asyncio.CancelledError)):
                await write
            await shared._channel.wait_consistent()
            peer.state.journal.disk_full = False
            assert len(shared) in ((0,) if failure == "full disk" else (100, 200))
            await shared.put("later", b"")
            assert await read_disk(peer.state) == shared.snapshot()

    run(test)


# Reads.


@pytest.mark.parametrize("max_unchecked", [2, 1000])
def test_len_equals_the_number_of_iterated_keys(max_unchecked, monkeypatch):
    monkeypatch.setattr(map_indexes, "MAX_UNCHECKED_KEYS", max_unchecked)

    async def test():
        rng = random.Random(1)
        async with mesh(state=MemoryState()) as one, mesh(one.address) as other:
            raw_maps = [await peer.map("m") for peer in (one, other)]
            views = [await peer.map("m", codec) for peer in (one, other) for codec in (JSON, TEXT)]
            for _ in range(80):
                raw, key = rng.choice(raw_maps), str(rng.randrange(8))
                value = rng.choice([None, b"1", b"text", b"\xff"])
                one.state.journal.disk_full = raw is raw_maps[0] and rng.random() < 0.02
                write = asyncio.create_task(raw.put(key, value) if value else raw.remove(key))
                while not write.done():
                    await asyncio.sleep(0)
                    for view in rng.sample(views + raw_maps, 2):
                        assert len(view) == len(list(view)) == len(list(view.values()))
                assert write.exception() is None or isinstance(write.exception(), StateError)

    run(test)


def test_len_decodes_each_value_once():
    decoded = []

    async def test():
        async with mesh() as peer:
            shared = await peer.map("m", Codec(bytes, decoded.append))
            await shared.put_all(MANY)
            assert len(shared) == len(shared) == len(MANY) == len(decoded)
            await shared.put("key 1", b"new")
            assert len(shared) == len(decoded) - 1

    run(test)


def test_blocking_reads_see_whole_updates_while_the_loop_is_busy():
    keys = [f"{number}" for number in range(300)]
    with (
        sync.Mesh(MeshConfig(listen="127.0.0.1:0")) as writer,
        sync.Mesh(MeshConfig(listen="127.0.0.1:0", peers=[writer.address])) as reader,
    ):
        at_writer = writer.map("m", JSON)
        at_writer.put_all(dict.fromkeys(keys, 0))
        writer.wait_replicated()
        views = [at_writer, reader.map("m", JSON)]

        def write():
            for number in range(1, 11):
                at_writer.put_all(dict.fromkeys(keys, number))

        thread, latest = threading.Thread(target=write), [0, 0]
        thread.start()
        while latest != [10, 10]:
            for number, view in enumerate(views):
                values = [latest[number], view[keys[0]], view[keys[-1]], view[keys[1]]]
                assert values == sorted(values)
                latest[number] = values[-1]
        thread.join()
        del at_writer["0"]
        assert "0" not in at_writer
    with pytest.raises(LocalProtocolError):
        at_writer["1"]


def test_blocking_read_waits_for_a_key_whose_update_is_in_progress():
    """The loop pauses after it has stored the first of an update's keys."""

    class Pausing(dict):
        def __setitem__(self, key, put):
            super().__setitem__(key, put)
            if key == "a":
                is_paused.set()
                has_read.wait(0.2)

    is_paused, has_read = threading.Event(), threading.Event()
    with sync.Mesh(MeshConfig(listen="127.0.0.1:0")) as peer:
        shared = peer.map("m", BYTES)
        shared.put_all({"a": b"old", "b": b"old"})
        shared._mirror.puts = Pausing(shared._mirror.puts)
        thread = threading.Thread(target=shared.put_all, args=[{"a": b"new", "b": b"new"}])
        thread.start()
        is_paused.wait()
        values = shared["a"], shared["b"]
        has_read.set()
        thread.join()
        assert values == (b"new", b"new")


def test_blocking_map_runs_a_custom_codec_only_on_the_loop():
    with sync.Mesh(MeshConfig(listen="127.0.0.1:0")) as peer:
        shared = peer.map("m", Codec(bytes, lambda _: threading.current_thread()))
        shared["key"] = b""
        assert shared["key"] is not threading.current_thread()
