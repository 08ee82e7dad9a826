"""Hooks that run before a peer is removed, and before the local peer leaves permanently."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial, wraps
from typing import Any

import pytest

from meshnet import Mesh, PeerName
from meshnet.aio import clock, removal_hooks
from meshnet.core.membership.leases import DEFAULT_PEER_LEASE_S
from meshnet.crdt import LwwMap
from meshnet.errors import LocalProtocolError
from meshnet.testing import MemoryState
from support import polling
from support.local_mesh import local_mesh


def in_loop(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    @wraps(test)
    def run(**fixtures: Any) -> None:
        asyncio.run(asyncio.wait_for(test(**fixtures), 60))

    return run


until = partial(polling.until, timeout_s=20)


def get_known_peers(mesh: Mesh) -> set[str]:
    return {row["name"] for row in mesh.report()["peers"]}


def is_alive(mesh: Mesh, peer: PeerName) -> bool:
    """Return True if any peer reports a link to ``peer``, which prevents its removal."""
    assert mesh._engine is not None
    return mesh._engine.membership.is_alive(peer)


@asynccontextmanager
async def mesh_with_departed_peer() -> AsyncIterator[tuple[Mesh, Mesh, PeerName]]:
    """Yield two running meshes and the name of a third that wrote to a channel and stopped."""
    with MemoryState() as state:
        async with (
            local_mesh(state=state, discovery=False) as a,
            local_mesh(a, discovery=False) as b,
        ):
            async with local_mesh(a, discovery=False, state=MemoryState()) as c:
                gone = c.name
                await c.channel("names", LwwMap).update(LwwMap.put, "c", b"here")
                await until(lambda: "c" in a.channel("names", LwwMap).value)
                await until(lambda: str(gone) in get_known_peers(a) & get_known_peers(b))
            await until(lambda: not is_alive(a, gone) and not is_alive(b, gone))
            yield a, b, gone


@in_loop
async def test_hooks_run_sequentially_before_a_peer_is_removed() -> None:
    async with mesh_with_departed_peer() as (a, b, gone):
        calls: list[tuple[str, PeerName, bool]] = []

        async def first(peer: PeerName) -> None:
            await asyncio.sleep(0.05)
            calls.append(("first", peer, str(gone) in get_known_peers(a) & get_known_peers(b)))

        async def second(peer: PeerName) -> None:
            calls.append(("second", peer, str(gone) in get_known_peers(a) & get_known_peers(b)))

        async def unregistered(peer: PeerName) -> None:
            calls.append(("undone", peer, False))

        a.before_removal(first)
        undo = a.before_removal(unregistered)
        a.before_removal(second)
        undo()
        undo()
        assert a.remove_peer(gone) > 0
        assert a.remove_peer(gone, data=True) > 0, "both calls merge into one removal with data"
        assert calls == []
        await a.steps_done()
        assert calls == [("first", gone, True), ("second", gone, True)]
        assert str(gone) not in get_known_peers(a)
        await until(lambda: str(gone) not in get_known_peers(b))
        await until(lambda: "c" not in b.channel("names", LwwMap).value)


@in_loop
async def test_failing_or_hanging_hook_does_not_block_the_removal(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(removal_hooks, "HOOK_TIMEOUT_S", 0.05)
    last: list[PeerName] = []
    end = asyncio.Event()

    async def fails(peer: PeerName) -> None:
        raise ValueError("injected failure")

    async def hangs(peer: PeerName) -> None:
        while not end.is_set():
            try:
                await end.wait()
            except asyncio.CancelledError:
                continue

    async def works(peer: PeerName) -> None:
        last.append(peer)

    async with mesh_with_departed_peer() as (a, _, gone):
        for hook in (fails, hangs, works):
            a.before_removal(hook)
        with caplog.at_level(logging.WARNING, "meshnet"):
            a.remove_peer(gone)
            await a.steps_done()
        assert last == [gone]
        assert str(gone) not in get_known_peers(a)
        end.set()
    skipped = [vars(each) for each in caplog.records if each.msg == "step left out"]
    failed, timed_out = (each["reason"] for each in skipped)
    assert failed == "injected failure"
    assert "0.05 s" in timed_out
    assert ["fails" in skipped[0]["step"], "hangs" in skipped[1]["step"]] == [True, True]


@in_loop
async def test_removing_a_live_peer_is_rejected_without_running_hooks() -> None:
    async with mesh_with_departed_peer() as (a, b, gone):

        async def hook(peer: PeerName) -> None:
            raise AssertionError("the hook must not run")

        undo = a.before_removal(hook)
        with pytest.raises(LocalProtocolError, match="still reachable"):
            a.remove_peer(b.name)
        undo()
        a.remove_peer(gone)
        assert str(gone) not in get_known_peers(a), "without hooks the removal is synchronous"


@in_loop
async def test_hooks_also_run_when_a_lease_expires() -> None:
    async with mesh_with_departed_peer() as (a, _, gone):
        calls: list[PeerName] = []

        async def hook(peer: PeerName) -> None:
            calls.append(peer)
            await asyncio.sleep(0.05)
            assert str(gone) in get_known_peers(a)

        a.before_removal(hook)
        assert a._engine is not None
        membership, later = a._engine.membership, clock.now() + 2 * DEFAULT_PEER_LEASE_S
        await until(lambda: membership.leases.list_expired(later) == [gone])
        for _ in range(3):  # The engine repeats this check every 30 s.
            membership.expire_leases(later)
        await a.steps_done()
        assert calls == [gone]
        assert str(gone) not in get_known_peers(a)


@in_loop
async def test_expiries_run_in_batches_and_skip_a_renewed_lease(monkeypatch) -> None:
    monkeypatch.setattr(removal_hooks, "MAX_CONCURRENT_EXPIRIES", 1)
    async with mesh_with_departed_peer() as (a, _, gone):
        async with local_mesh(a, discovery=False, state=MemoryState()) as d:
            other = d.name
            await until(lambda: str(other) in get_known_peers(a))
        membership, later = a._running_engine.membership, clock.now() + 2 * DEFAULT_PEER_LEASE_S
        calls: list[PeerName] = []

        async def hook(peer: PeerName) -> None:
            calls.append(peer)
            membership.leases.renew(other, later)

        a.before_removal(hook)
        await until(lambda: membership.leases.list_expired(later) == [gone, other])
        await until(lambda: not is_alive(a, other))
        membership.expire_leases(later)
        await a.steps_done()
        assert calls == [gone]
        assert str(other) in get_known_peers(a)


@in_loop
async def test_shutdown_completes_pending_leave_hooks() -> None:
    async with mesh_with_departed_peer() as (a, b, _):
        name, left = b.name, list[bool]()

        async def hook() -> None:
            await asyncio.sleep(0.05)
            left.append(str(name) in get_known_peers(a))

        b.before_leaving(hook)
        b.leave()
        await b.__aexit__(None, None, None)
        assert left == [True], "the hook ran before other peers removed this one"
        await until(lambda: str(name) not in get_known_peers(a))


@in_loop
async def test_let_go_waits_until_local_updates_are_durable() -> None:
    async with mesh_with_departed_peer() as (a, b, gone):
        names = a.channel("names", LwwMap)
        with pytest.raises(LocalProtocolError, match="still reachable"):
            await names.let_go(b.name)
        update = asyncio.create_task(names.update(LwwMap.put, "a", b"here"))
        await asyncio.sleep(0)
        assert await names.let_go(gone) == 1
        assert update.done()
        assert await names.let_go(gone) == 0
        await until(lambda: set(b.channel("names", LwwMap).value) == {"a"})
        assert str(gone) in get_known_peers(a), "the peer record remains"
    with pytest.raises(LocalProtocolError, match="stopped"):
        await names.let_go(gone)
