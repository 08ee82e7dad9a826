"""Writes before the initial sync, waiting for replication, and the handover at shutdown."""

import asyncio
import contextlib
import logging
import socket
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import pytest

from meshnet import Mesh, MeshConfig
from meshnet.aio.polling import poll_until
from meshnet.core.gossip.channels import manager
from meshnet.core.gossip.state import replica
from meshnet.crdt import LwwMap, LwwRegister, OrMap, OrSet
from meshnet.errors import ConfigError, DeliveryError, LocalProtocolError
from meshnet.ids import join_host_port
from meshnet.testing import MemoryState
from support.two_meshes import two

# Longer than a test may take, so that a test fails if its peer waits for this timeout.
FOREVER_S = 600.0


def run(test: Callable[[], Awaitable[None]]) -> None:
    asyncio.run(asyncio.wait_for(test(), 60))


def mesh(*peers: str, timeout_s: float = FOREVER_S, state: Any = None, listen: str = "") -> Mesh:
    created = Mesh(MeshConfig(listen=listen or "127.0.0.1:0", peers=peers), state=state)
    created.sync_timeout_s = timeout_s
    return created


async def read(peer: Mesh, kind: Any) -> Any:
    channel = peer.channel("c", kind)
    await channel.wait_consistent()
    return channel.value


async def write_large(peer: Mesh) -> None:
    """Write more than a delta can hold, so that a neighbour must fetch the fragment."""
    channel = peer.channel("c", LwwMap)
    await asyncio.gather(*(channel.update(LwwMap.put, f"{n}", bytes(4000)) for n in range(100)))


def list_warned_channels(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [vars(each)["channel"] for each in caplog.records if each.msg == "writes not replicated"]


@pytest.fixture
def silent() -> Iterator[str]:
    """Return an address that accepts connections and never answers."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield join_host_port(*listener.getsockname())


@pytest.fixture
def refusing() -> Iterator[str]:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield join_host_port(*unused.getsockname())


@pytest.mark.parametrize("kind", [LwwMap, OrMap])
@pytest.mark.parametrize("persistent", [False, True])
def test_new_peer_overwrites_and_removes_keys_and_stops(
    kind: Any, persistent: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async def test() -> None:
        async with mesh(timeout_s=0) as a:
            for key in ("kept", "removed") * 3:
                await a.channel("c", kind).update(kind.put, key, b"old")
            async with mesh(a.address, state=MemoryState() if persistent else None) as writer:
                channel = writer.channel("c", kind)
                await asyncio.gather(
                    channel.update(kind.remove, "removed"),
                    channel.update(kind.put, "kept", b"first"),
                    channel.update(kind.put, "kept", b"new"),
                )
            assert dict((await read(a, kind)).items()) == {"kept": b"new"}

    run(test)
    assert list_warned_channels(caplog) == []


@pytest.mark.parametrize("kind", [LwwMap, OrMap, LwwRegister])
def test_write_without_a_reachable_peer_survives_a_later_sync(kind: Any, refusing: str) -> None:
    key = () if kind is LwwRegister else ("k",)

    async def test() -> None:
        async with two() as (a, _), mesh(refusing) as writer:
            await a.wait_synced()
            for _ in range(3):
                await a.channel("c", kind).update(kind.put, *key, b"old")
            await writer.channel("c", kind).update(kind.put, *key, b"new")
            writer.connect(a.address)
            await writer.wait_synced()
            await writer.wait_replicated()
            for value in (await read(a, kind), await read(writer, kind)):
                assert (value["k"] if key else value.value) == b"new"
            await a.channel("c", kind).update(kind.put, *key, b"newest")
            value = await read(a, kind)
            assert (value["k"] if key else value.value) == b"newest"

    run(test)


def test_removal_waits_until_a_large_channel_is_merged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manager, "OPEN_ENTRIES", 10)

    async def test() -> None:
        async with mesh(timeout_s=0) as a:
            keys, channel = [f"{n}" for n in range(200)], a.channel("c", OrSet)
            await asyncio.gather(*(channel.update(OrSet.add, key) for key in keys))
            async with mesh(a.address) as writer:
                await writer.wait_synced()
                channel = writer.channel("c", OrSet)
                await asyncio.gather(*(channel.update(OrSet.remove, key) for key in keys))
            assert list(await read(a, OrSet)) == []

    run(test)


@pytest.mark.parametrize("end", ["stop", "leave", "hook", "wait"])
def test_large_write_reaches_a_peer(end: str) -> None:
    async def test() -> None:
        async with mesh() as a:
            async with mesh(a.address) as writer:
                await writer.wait_synced()
                if end == "hook":
                    writer.before_leaving(lambda: write_large(writer))
                else:
                    await write_large(writer)
                if end == "wait":
                    await writer.wait_replicated()
                    assert len(await read(a, LwwMap)) == 100
                elif end != "stop":
                    writer.leave()
            assert len(await read(a, LwwMap)) == 100

    run(test)


def test_stop_hands_over_an_update_that_is_still_queued() -> None:
    async def test() -> None:
        async with mesh() as a:
            async with mesh(a.address) as writer:
                update = asyncio.create_task(writer.channel("c", OrSet).update(OrSet.add, "x"))
                await asyncio.sleep(0)
            await update
            assert "x" in await read(a, OrSet)

    run(test)


def test_stop_redials_a_peer_that_was_down() -> None:
    async def test() -> None:
        async with mesh() as gone:
            address = gone.address
        async with mesh(address) as writer:
            await writer.channel("c", OrSet).update(OrSet.add, "x")
            async with mesh(listen=address) as a:
                await writer.stop()
                assert "x" in await read(a, OrSet)

    run(test)


@pytest.mark.parametrize(("target", "timeout_s"), [("refusing", FOREVER_S), ("silent", 0.1)])
def test_unreplicated_write_is_reported(
    target: str, timeout_s: float, request: pytest.FixtureRequest, caplog: pytest.LogCaptureFixture
) -> None:
    async def test() -> None:
        writer = await mesh(request.getfixturevalue(target), timeout_s=timeout_s).start()
        await writer.channel("c", OrSet).update(OrSet.add, "x")
        writer.channel("only read", OrSet)
        with pytest.raises(TimeoutError):
            await writer.wait_replicated(timeout_s=0.05)
        waiting = asyncio.create_task(writer.wait_replicated(timeout_s=FOREVER_S))
        with pytest.raises(DeliveryError) as lost:
            await writer.stop()
        assert lost.value.code == DeliveryError.NOT_REPLICATED
        with pytest.raises(LocalProtocolError):
            await waiting

    run(test)
    assert list_warned_channels(caplog) == ["c"]


@pytest.mark.parametrize("written", ["without a link", "before the loss", "after the loss"])
def test_lost_write_is_printed_if_logging_is_not_configured(
    written: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def test() -> None:
        async with mesh(timeout_s=0) as a, mesh(a.address) as writer:
            channel = writer.channel("cache", OrSet)
            if written != "without a link":
                await channel.update(OrSet.add, "x")
                await writer.wait_replicated()
            await a.stop()
            await poll_until(lambda: all(row["state"] != "established" for row in writer.targets()))
            if written != "before the loss":
                await channel.update(OrSet.add, "y")
            with contextlib.suppress(DeliveryError):
                await writer.stop()

    with monkeypatch.context() as patch:
        patch.setattr(logging.root, "handlers", [])
        run(test)
    assert ("cache" in capsys.readouterr().err) == (written != "before the loss")


def test_wrong_password_is_named_in_a_plain_log_and_in_the_timeout(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def test() -> None:
        async with Mesh(MeshConfig(listen="127.0.0.1:0", psk=bytes(32))) as a, mesh(a.address) as b:
            await poll_until(lambda: b.targets()[0]["state"] == "failed")
            with pytest.raises(TimeoutError, match=f"{a.address}: wrong password"):
                await b.wait_synced(timeout_s=0.01)
            assert f'addr={a.address} outbound=True reason="wrong pass' in capsys.readouterr().err

    with monkeypatch.context() as patch:
        patch.setattr(logging.root, "handlers", [])
        run(test)


def test_confirmations_are_counted() -> None:
    async def test() -> None:
        async with mesh() as a, mesh(a.address) as writer:
            await write_large(writer)
            await writer.wait_replicated()
            with pytest.raises(TimeoutError, match="fewer than 2"):
                await writer.wait_replicated(2, timeout_s=0.05)
            async with mesh(writer.address) as b:
                await writer.wait_replicated(2, timeout_s=FOREVER_S)
                assert len(await read(b, LwwMap)) == 100

    run(test)


def test_durable_confirmation_needs_a_copy_on_disk() -> None:
    async def test() -> None:
        async with mesh() as stateless, mesh(stateless.address) as writer:
            await writer.channel("c", OrMap).update(OrMap.put, "key", b"on the disk")
            await writer.wait_connected()
            with pytest.raises(TimeoutError, match="no persistent state"):
                await writer.wait_replicated(durable=True, timeout_s=1)
            async with mesh(writer.address, state=(state := MemoryState())):
                await writer.wait_replicated(durable=True, timeout_s=20)
                assert any(b"on the disk" in record for record in state.journal.records())

    run(test)


def test_peer_that_rejects_a_write_does_not_confirm_it(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test() -> None:
        async with mesh() as a, mesh(a.address, timeout_s=0) as writer:
            await writer.wait_synced()
            await writer.channel("c", OrSet).update(OrSet.add, "stored")
            await writer.wait_replicated()
            await writer.channel("c", OrSet).update(OrSet.add, "rejected")
            monkeypatch.setattr(replica, "MAX_TOTAL_BYTES", 0)  # The delta is still in flight.
            with pytest.raises(TimeoutError):
                await writer.wait_replicated(timeout_s=0.2)
            assert list(await read(a, OrSet)) == ["stored"]

    run(test)


def test_lone_peer_reader_and_node_stop_without_a_handover(
    silent: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def test() -> None:
        async with mesh() as lone, mesh(silent) as reader, mesh(silent, timeout_s=0) as node:
            await lone.channel("c", OrSet).update(OrSet.add, "x")
            await node.channel("c", OrSet).update(OrSet.add, "x")
            reader.channel("c", OrSet)
            await reader.wait_replicated()

    run(test)
    assert list_warned_channels(caplog) == []


def test_cancelling_stop_ends_the_handover(silent: str, caplog: pytest.LogCaptureFixture) -> None:
    async def test() -> None:
        writer = await mesh().start()
        await writer.channel("c", OrSet).update(OrSet.add, "x")
        writer.connect(silent)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(writer.stop(), 0.05)
        assert not writer.is_ready

    run(test)
    [record] = [each for each in caplog.records if each.msg == "writes not replicated"]
    assert "cancelled" in vars(record)["reason"]


@pytest.mark.parametrize("kind", [LwwMap, LwwMap.name])
def test_channel_is_found_by_class_or_by_type_name(kind: Any) -> None:
    async def test() -> None:
        async with two() as (a, b):
            assert not b.has_channel("c", kind)
            waiting = asyncio.create_task(b.wait_for_channel("c", kind))
            await a.channel("c", LwwMap).update(LwwMap.put, "k", b"")
            await waiting
            assert b.has_channel("c", kind)
            assert not b.has_channel("c", OrMap)

    run(test)


def test_looking_for_an_impossible_channel_is_an_error() -> None:
    async def test() -> None:
        async with mesh() as a:
            invalid: Any
            for invalid in (("c", dict), ("c", LwwMap()), ("", LwwMap), (b"c", LwwMap), ("c", "")):
                with pytest.raises(ConfigError):
                    a.has_channel(*invalid)
                with pytest.raises(ConfigError):
                    await a.wait_for_channel(*invalid)

    run(test)
