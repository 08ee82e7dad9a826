"""`Mesh.map`: its codecs, its watch, when it opens, and what happens to its writes at a stop."""

import asyncio
import logging
import socket
from contextlib import contextmanager

import pytest

from meshnet import JSON, TEXT, Codec, FileState, Mesh, MeshConfig
from meshnet.aio import shared_map
from meshnet.core.gossip.state import replica
from meshnet.core.gossip.sync.sender import Sender
from meshnet.crdt import OrMap
from meshnet.crdt.base import MAX_VALUE_BYTES
from meshnet.errors import ConfigError, DeliveryError, LocalProtocolError
from meshnet.events import PeerGone
from meshnet.ids import join_host_port
from meshnet.testing import MemoryState
from support.polling import until
from support.two_meshes import two

# Longer than a test may take, so that a test fails if its peer waits for this timeout.
FOREVER_S = 600.0
LARGE = {f"key {number}": bytes(4000) for number in range(100)}


def run(test):
    asyncio.run(asyncio.wait_for(test(), 60))


def mesh(*peers, state=None, **settings):
    created = Mesh(MeshConfig(**{"listen": "127.0.0.1:0", **settings}, peers=peers), state=state)
    created.sync_timeout_s = FOREVER_S
    return created


@contextmanager
def reserve_address(*, is_listening=False):
    """Yield an address that refuses connections, or one that accepts them and never answers."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        if is_listening:
            reserved.listen()
        yield join_host_port(*reserved.getsockname())


async def crash(peer):
    """Stop a peer without its goodbye."""
    for link in list(peer._driver._links.values()):
        link.abort()
    await peer.stop()


async def take(stream, count):
    return [await anext(stream) for _ in range(count)]


# Values.


@pytest.mark.parametrize(
    ("codec", "value", "invalid"),
    [(None, b"\xff", "text"), (TEXT, "grüß", b"bytes"), (JSON, {"a": [1, None]}, {1, 2})],
    ids=["bytes", "text", "json"],
)
def test_new_peer_reads_the_values_at_once(codec, value, invalid):
    async def test():
        async with mesh() as first:
            ours = await first.map("m", codec)
            await ours.put_all({"kept": value, "removed": value})
            await ours.remove("removed")
            await ours.remove("absent")
            with pytest.raises(TypeError):
                await ours.put("invalid", invalid)
            async with mesh(first.address) as second:
                theirs = await second.map("m", codec)
                assert theirs == {"kept": value}
                assert (len(theirs), "removed" in theirs, theirs.get("x")) == (1, False, None)

    run(test)


def test_oversized_value_is_refused_with_the_limit_and_changes_nothing(monkeypatch):
    monkeypatch.setattr(shared_map, "MAX_BATCH_OPERATIONS", 2)

    async def test():
        async with mesh() as peer:
            texts, items = await peer.map("m", TEXT), dict.fromkeys("abcde", "x")
            with pytest.raises(ValueError, match=f"'last'.*{MAX_VALUE_BYTES}"):
                await texts.put_all(items | {"last": "x" * (MAX_VALUE_BYTES + 1)})
            assert texts == {}
            await texts.put_all(items)
            assert texts == items
            with pytest.raises(ConfigError):
                await peer.map("m", "json")

    run(test)


def test_undecodable_value_is_absent_and_is_logged_once(caplog):
    async def test():
        async with mesh() as peer:
            raw, numbers = await peer.map("m"), await peer.map("m", Codec(b"%d".__mod__, int))
            await raw.put_all({"good": b"1", "bad": b"one"})
            assert (numbers, len(numbers), "bad" in numbers) == ({"good": 1}, 1, False)
            changes = numbers.watch()
            await raw.remove("bad")
            await raw.put("good", b"spoilt")
            await numbers.put("bad", 2)
            items = await take(changes, 3)
            assert items == [("good", 1), ("good", None), ("bad", 2)]
            assert items[1].is_removal

    run(test)
    [record] = [each for each in caplog.records if each.levelno >= logging.WARNING]
    assert (record.channel, record.text) == ("m", "bad")


def test_watch_has_no_gap_and_tells_a_removal_from_null():
    async def test():
        async with two() as (one, other):
            ours, theirs = await one.map("m", JSON), await other.map("m", JSON)
            await ours.put_all({"a/old": 1, "b/old": 2})
            await until(lambda: len(theirs) == 2)
            changes = theirs.watch("a/")
            for key in ("b/new", "a/null"):
                await ours.put(key, None)
            await until(lambda: len(theirs) == 4)
            await ours.remove("a/null")
            items = await take(changes, 3)
            assert items == [("a/old", 1), ("a/null", None), ("a/null", None)]
            assert [each.is_removal for each in items] == [False, False, True]
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(changes), 0.01)
            await ours.put("a/last", 3)
            assert await anext(changes) == ("a/last", 3)
        assert [each async for each in changes] == []

    run(test)


# Opening.


def test_map_does_not_wait_if_every_address_is_its_own():
    async def test():
        with reserve_address() as address:
            pass
        async with mesh(address, listen=address) as alone:
            await (await alone.map("m", timeout_s=FOREVER_S)).put("key", b"")

    run(test)


def test_timeout_names_the_cause():
    async def test():
        async with mesh(psk=bytes(32)) as other, mesh(other.address) as peer:
            await until(lambda: peer.targets()[0]["state"] == "failed")
            with pytest.raises(TimeoutError, match=f"{other.address}: wrong password"):
                await peer.map("m", timeout_s=0.05)
            opening = asyncio.create_task(peer.map("m", timeout_s=FOREVER_S))
            await asyncio.sleep(0)
        with pytest.raises(LocalProtocolError):
            await opening

    run(test)


@pytest.mark.parametrize(("is_listening", "timeout_s"), [(False, FOREVER_S), (True, 0.05)])
def test_stored_map_opens_offline(tmp_path, is_listening, timeout_s):
    async def test():
        with FileState(tmp_path) as state:
            async with mesh(state=state) as peer:
                await (await peer.map("m")).put("key", b"stored")
        with FileState(tmp_path) as state, reserve_address(is_listening=is_listening) as address:
            async with mesh(address, state=state) as peer:
                stored = await peer.map("m", timeout_s=timeout_s, allow_offline=True)
                assert stored == {"key": b"stored"}

    run(test)


def test_peers_that_all_start_anew_merge_their_stored_maps(tmp_path):
    async def test():
        with FileState(tmp_path) as state:
            async with mesh(state=state) as peer:
                await (await peer.map("m")).put_all(LARGE)
        with reserve_address() as one, reserve_address() as two, reserve_address() as three:
            addresses = one, two, three
        with FileState(tmp_path) as state:
            async with (
                mesh(*addresses, listen=three, state=state) as c,
                mesh(*addresses, listen=one) as a,
                mesh(*addresses, listen=two) as b,
            ):
                for each in (a, b, c):
                    assert await each.map("m", timeout_s=30) == LARGE

    run(test)


@pytest.fixture
def paused(monkeypatch):
    """Return a set of peer names; those peers answer no request for a map's fragment."""
    names, next_message = set(), Sender.next_message

    def withhold(sender, neighbour, now):
        tree = neighbour.requests[0].tree if neighbour.requests else None
        if sender._our_name in names and tree is not None and tree[0].name == "m":
            held, neighbour.requests = neighbour.requests, type(neighbour.requests)()
            try:
                return next_message(sender, neighbour, now)
            finally:
                neighbour.requests = held
        return next_message(sender, neighbour, now)

    monkeypatch.setattr(Sender, "next_message", withhold)
    return names


def test_new_neighbour_is_not_taken_for_the_mesh(paused):
    """The only neighbour of the last peer is itself still fetching the map."""

    async def test():
        async with mesh(discovery=False) as first:
            await (await first.map("m")).put_all(LARGE)
            paused.add(first.name)
            async with mesh(first.address, discovery=False) as middle:
                await middle.wait_connected()
                async with mesh(middle.address, discovery=False) as last:
                    await last.wait_synced()
                    opening = asyncio.create_task(last.map("m", timeout_s=FOREVER_S))
                    await asyncio.wait([opening], timeout=0.3)
                    paused.clear()
                    assert await opening == LARGE

    run(test)


def test_running_fetch_outweighs_an_empty_neighbour_that_is_in_sync(paused):
    async def test():
        with reserve_address() as refusing:
            async with mesh() as empty, mesh(refusing, discovery=False) as full:
                await (await full.map("m", allow_offline=True)).put_all(LARGE)
                paused.add(full.name)
                async with mesh(full.address, discovery=False) as peer:
                    await until(peer._engine.gossip.list_fetches)
                    peer.connect(empty.address)
                    opening = asyncio.create_task(peer.map("m", timeout_s=FOREVER_S))
                    await asyncio.wait([opening], timeout=0.3)
                    paused.clear()
                    assert await opening == LARGE
                    await full.wait_replicated()  # Otherwise its stop may report a lost write.

    run(test)


def test_neighbour_that_answers_no_request_does_not_block_the_map(monkeypatch):
    async def test():
        async with mesh() as healthy, mesh() as mute:
            await (await healthy.map("m")).put("key", b"")
            monkeypatch.setattr(mute._engine.gossip._sender, "_build_response", lambda *_: None)
            async with mesh(mute.address) as peer:
                await peer.wait_connected()
                peer.connect(healthy.address)
                await until(lambda: peer.has_channel("m", OrMap))
                assert await peer.map("m", timeout_s=20) == {"key": b""}

    run(test)


def test_timeouts_limit_only_the_time_without_progress(monkeypatch):
    """Each request for the fragment takes a fifth of the timeouts, and it needs twelve."""
    now, build_response = [0.0], Sender._build_response

    def respond_slowly(sender, neighbour, want):
        now[0] += 2.0 * (want.tree is not None and want.root != b"\xff" * 32)
        return build_response(sender, neighbour, want)

    async def test():
        async with mesh() as first, mesh(first.address) as writer:
            writer._running.replication._timeout_s = 10.0
            await (await writer.map("m")).put_all(LARGE)
            await writer.stop()
            assert now[0] > 10
            async with mesh(first.address) as reader:
                assert await reader.map("m", timeout_s=10) == LARGE

    monkeypatch.setattr(Sender, "_build_response", respond_slowly)
    monkeypatch.setattr("meshnet.aio.polling.clock", type("Clock", (), {"now": lambda: now[0]}))
    monkeypatch.setattr("meshnet.aio.polling.compute_backoff_s", lambda *_, **__: 0)
    monkeypatch.setattr("meshnet.aio.replication.MAX_POLL_S", 0)
    run(test)


# Stopping.


@pytest.mark.parametrize("end", ["stop", "leave"])
@pytest.mark.parametrize("fault", ["crash", "goodbye", "refusal"])
def test_stop_raises_if_a_write_exists_nowhere_else(fault, end, monkeypatch):
    async def test():
        async with mesh() as server, mesh(server.address) as job:
            results, gone = await job.map("results"), job.events(PeerGone)
            await job.wait_connected()
            if fault == "crash":
                await crash(server)
            elif fault == "goodbye":
                await server.stop()
                await anext(gone)
            else:
                monkeypatch.setattr(replica, "MAX_FRAGMENTS", 1)
                await server.channel("other", OrMap).update(OrMap.put, "key", b"")
                job._running.replication._timeout_s = 0.2
            await results.put("job", b"done")
            if end == "leave":
                job.leave()
            with pytest.raises(DeliveryError, match="'results'") as raised:
                await job.stop()
            assert raised.value.code == DeliveryError.NOT_REPLICATED

    run(test)


def test_stop_raises_if_the_only_peer_stopped_before_it_had_fetched_the_writes(paused):
    async def test():
        async with mesh() as server, mesh(server.address) as job:
            paused.add(job.name)
            await (await job.map("m")).put_all(LARGE)
            await until(server._engine.gossip.list_fetches)
            await server.stop()

    with pytest.raises(DeliveryError):
        run(test)


def test_survivor_that_knows_only_its_own_address_reports_a_lost_write():
    """A service's DNS name has only the addresses of the replicas that still run."""

    async def test():
        with reserve_address() as address:
            pass
        async with mesh(address, listen=address) as survivor, mesh(address) as other:
            flags = await survivor.map("m", timeout_s=FOREVER_S)
            leases = survivor._engine.membership.leases
            await until(lambda: survivor.peers() and other.name in leases._reachable)
            await crash(other)
            await flags.put("key", b"")

    with pytest.raises(DeliveryError):
        run(test)


def test_lost_write_does_not_replace_the_blocks_exception():
    async def test():
        with reserve_address() as address:
            async with mesh(address) as job:
                await (await job.map("m", allow_offline=True)).put("key", b"")
                raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        run(test)


def test_writer_with_a_state_only_warns(caplog):
    async def test():
        with reserve_address() as address:
            async with mesh(address, state=MemoryState()) as stored:
                await (await stored.map("m", allow_offline=True)).put("key", b"")

    run(test)
    assert [each.channel for each in caplog.records if each.levelno >= logging.WARNING] == ["m"]


@pytest.mark.parametrize("last", ["first peer", "after a goodbye", "after a crash"])
def test_last_peer_stops_quietly(last, caplog):
    async def test():
        async with mesh() as first, mesh(first.address) as second:
            await second.wait_connected()
            if last == "first peer":
                await second.stop()
                await (await first.map("m")).put("key", b"")
                return
            await (await second.map("m")).put("key", b"")
            if last == "after a goodbye":
                await first.stop()
            else:
                await until(lambda: not second._running.replication._find_unconfirmed())
                await crash(first)

    run(test)
    assert [each for each in caplog.records if each.msg == "writes not replicated"] == []
