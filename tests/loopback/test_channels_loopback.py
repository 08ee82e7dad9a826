"""Channels between meshes on loopback: replication, and durability before acknowledgement."""

import asyncio
import subprocess
import sys
import threading
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Self

import pytest

from meshnet.aio import stream as stream_module
from meshnet.aio.persistence import journal as journal_module
from meshnet.core.gossip.channels import manager as channels_module
from meshnet.crdt import Counter, ElementChange, Lattice, LwwMap, OrMap, OrSet
from meshnet.crdt.base import MAX_VALUE_BYTES
from meshnet.crdt.dots import Origin
from meshnet.errors import ConfigError, LocalProtocolError, StateError
from meshnet.store.state import FileState
from meshnet.testing import MemoryJournal, MemoryState
from support import channel_writer, polling
from support.local_mesh import local_mesh
from support.matrix import deep_only
from support.tree import ROOT

PSK = bytes(32)
KILL_FOR_S = 12


def run(test: Callable[[], Awaitable[None]]) -> None:
    asyncio.run(asyncio.wait_for(test(), 60))


until = partial(polling.until, poll_s=0.005)


mesh = partial(local_mesh, psk=PSK)


class SlowJournal(MemoryJournal):
    """A journal whose appends block until the test releases them."""

    def __init__(self) -> None:
        super().__init__()
        self.released = threading.Event()
        self.append_called = threading.Event()

    def append(self, records: Sequence[bytes]) -> None:
        self.append_called.set()
        assert self.released.wait(20)
        super().append(records)


def test_updates_replicate_to_all_peers_and_notify_subscribers() -> None:
    async def test() -> None:
        async with mesh() as a, mesh(a) as b, mesh(a) as c:
            sets = [peer.channel("names", OrSet) for peer in (a, b, c)]
            subscription: Any = sets[2].changes()
            await sets[0].update(OrSet.add, "from a")
            await sets[1].update(OrSet.add, "from b")
            await until(lambda: all(set(one.value) == {"from a", "from b"} for one in sets))
            await sets[2].update(OrSet.remove, "from a")
            await until(lambda: all(set(one.value) == {"from b"} for one in sets))
            changes = [await anext(subscription) for _ in range(3)]
            assert changes[-1] == ElementChange("from a", False)
            assert {change.element for change in changes[:2]} == {"from a", "from b"}
            rows = [peer.report()["channels"] for peer in (a, b, c)]
            found = [row for row in rows[0] if row["name"] == "names"]
            # Two additions and the removal by c.
            assert [(row["type"], row["entries"]) for row in found] == [("or-set", 3)]
            await until(lambda: a.report()["channels"] == b.report()["channels"])

    run(test)


def test_the_largest_value_arrives() -> None:
    async def test() -> None:
        async with mesh() as a, mesh(a) as b:
            one, other = a.channel("large", LwwMap), b.channel("large", LwwMap)
            await a.wait_connected()
            await one.update(LwwMap.put, "k" * 254, bytes(MAX_VALUE_BYTES))
            await until(lambda: other.value.get("k" * 254) == bytes(MAX_VALUE_BYTES))
            with pytest.raises(ValueError, match=str(MAX_VALUE_BYTES)):
                await one.update(LwwMap.put, "k", bytes(MAX_VALUE_BYTES + 1))

    run(test)


def test_one_name_and_two_types_are_two_channels() -> None:
    async def test() -> None:
        async with mesh() as a, mesh(a) as b:
            await a.channel("same", OrSet).update(OrSet.add, "element")
            other = b.channel("same", Counter)
            await other.update(Counter.add, 7)
            await until(lambda: b.channel("same", OrSet).value.__contains__("element"))
            assert other.value.value == 7
            assert a.channel("same", OrSet) is a.channel("same", OrSet)
            with pytest.raises(ConfigError, match="'topology' is reserved"):
                a.channel("topology", OrSet)

    run(test)


def test_invalid_channel_or_type_name_is_rejected() -> None:
    class Named(Counter):
        name = "x" * 33

    async def test() -> None:
        async with mesh() as a:
            with pytest.raises(ConfigError, match="NoName has no name"):
                a.channel("c", type("NoName", (Lattice,), {}))
            with pytest.raises(ConfigError, match=r"Named\.name.*'x+'.* 32 bytes"):
                a.channel("c", Named)
            with pytest.raises(ConfigError, match=r"channel name.*'x+'.* 64 bytes"):
                a.channel("x" * 65, Counter)
            with pytest.raises(ConfigError, match="channel name is empty"):
                a.channel("", Counter)
            with pytest.raises(ConfigError, match=r"channel name.*\b5\b.* str"):
                a.channel(5, Counter)  # type: ignore[arg-type]

    run(test)


def test_mutator_of_another_type_is_rejected_and_changes_nothing() -> None:
    class Names(LwwMap):
        """A user-defined subclass, for which inherited mutators are valid too."""

        name = "names"

        def put(self, origin: Origin, key: str, value: bytes) -> Self:
            return super().put(origin, key.lower(), value)

    def put_two(value: LwwMap, origin: Origin, first: str, second: str) -> LwwMap:
        return value.put(origin, first, b"1").merge(value.put(origin, second, b"2"))

    async def test() -> None:
        async with mesh() as a:
            values, elements = a.channel("c", LwwMap), a.channel("c", OrSet)
            invalid: Any
            for invalid, mutator_name in ((OrMap.put, "put"), (OrSet.remove, "remove")):
                with pytest.raises(
                    TypeError, match=f"'c' is of type LwwMap: use LwwMap.{mutator_name}$"
                ):
                    await values.update(invalid, "k", b"v")
            invalid = OrMap.put
            with pytest.raises(TypeError, match="'c' is of type OrSet, without put"):
                await elements.update(invalid, "k", b"v")
            invalid = "put"
            with pytest.raises(TypeError, match=r"'put' .*mutator"):
                await values.update(invalid, "k", b"v")
            assert (dict(values.value.items()), set(elements.value)) == ({}, set())

            await values.update(put_two, "a", "b")
            assert dict(values.value.items()) == {"a": b"1", "b": b"2"}
            await elements.update(OrSet.add, "k")
            await elements.update(OrMap.remove, "k")  # the same function
            assert set(elements.value) == set()
            names = a.channel("c", Names)
            await names.update(Names.put, "A", b"")
            await names.update(LwwMap.put, "B", b"")
            assert [key for key, _ in names.value.items()] == ["a", "B"]

    run(test)


def test_peer_propagates_a_channel_that_it_has_not_opened() -> None:
    async def test() -> None:
        # A line topology: discovery is off, so only the middle peer links to both ends.
        async with (
            mesh(discovery=False) as a,
            mesh(a, discovery=False) as middle,
            mesh(middle, discovery=False) as c,
        ):
            one, other = a.channel("far", OrSet), c.channel("far", OrSet)
            await one.update(OrSet.add, "over the middle")
            await until(lambda: "over the middle" in other.value)
            await other.update(OrSet.add, "and back")
            await until(lambda: "and back" in one.value)
            links = a.report()["connections"]
            assert [row["path"] for row in links if row["peer"] == str(c.name)] != ["direct"]
            [row] = [row for row in middle.report()["channels"] if row["name"] == "far"]
            assert row["entries"] == 2

    run(test)


def test_update_returns_and_replicates_only_once_it_is_durable() -> None:
    async def test() -> None:
        state = MemoryState()
        state.journal = journal = SlowJournal()
        async with mesh(state=state) as a, mesh(a) as b:
            names, others = a.channel("names", OrSet), b.channel("names", OrSet)
            await a.wait_connected()
            update = asyncio.create_task(names.update(OrSet.add, "www"))
            await until(journal.append_called.is_set)
            assert "www" in names.value, "the update is visible locally before it is durable"
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(asyncio.shield(update), 0.2)
            assert "www" not in others.value, "the update was replicated before it was durable"
            assert journal.records() == []
            journal.released.set()
            await update
            assert journal.records()
            await until(lambda: "www" in others.value)

    run(test)


@pytest.mark.slow
def test_full_disk_rolls_back_pending_updates_and_later_ones_succeed() -> None:
    async def test() -> None:
        state = MemoryState()
        async with mesh(state=state) as a, mesh(a) as b:
            names, others = a.channel("names", OrSet), b.channel("names", OrSet)
            await names.update(OrSet.add, "kept")
            subscription: Any = names.changes()
            state.journal.disk_full = True
            for _ in range(3):
                errors = await asyncio.gather(
                    *(names.update(OrSet.add, f"lost {n}") for n in range(5)),
                    return_exceptions=True,
                )
                assert [type(error) for error in errors] == [StateError] * 5
                assert "No space left" in str(errors[0])
                assert set(names.value) == {"kept"}
            state.journal.disk_full = False
            await names.update(OrSet.add, "later")
            assert set(names.value) == {"kept", "later"}
            await until(lambda: set(others.value) == {"kept", "later"})
            changes = [await anext(subscription) for _ in range(31)]
            assert changes[-1] == ElementChange("later", True)
            assert sum(1 if change.present else -1 for change in changes) == 1

    run(test)


def test_parts_returns_the_contribution_of_each_peer() -> None:
    async def test() -> None:
        async with mesh() as a, mesh(a) as b:
            names, others = a.channel("names", OrSet), b.channel("names", OrSet)
            assert names.parts() == {}
            await names.update(OrSet.add, "by a")
            await others.update(OrSet.add, "by b")
            await until(lambda: set(names.value) == {"by a", "by b"})
            by_peer = {peer: list(part) for peer, part in names.parts().items()}
            assert by_peer == {a.name: ["by a"], b.name: ["by b"]}

    run(test)


@pytest.mark.parametrize("fault", ["disk-full", "sync-failure"])
def test_disk_trouble_clears_after_recovery_without_a_new_update(
    fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal_module, "RETRY_S", 0.02)

    async def test() -> None:
        state = MemoryState()
        async with mesh(state=state) as a:
            names = a.channel("names", OrSet)
            state.journal.disk_full = fault == "disk-full"
            if fault == "sync-failure":
                state.journal.fail_next_append()
            with pytest.raises(StateError):
                await names.update(OrSet.add, "lost")
            if fault == "disk-full":
                await asyncio.sleep(0.1)
                assert [each.id for each in a.troubles.current()] == ["disk"]
                state.journal.disk_full = False
            await until(lambda: not a.troubles.current())
            await names.update(OrSet.add, "later")
        async with mesh(state=state.next_life()) as a:
            assert set(a.channel("names", OrSet).value) == {"later"}

    run(test)


def test_acknowledged_updates_survive_a_restart() -> None:
    async def test() -> None:
        state = MemoryState()
        async with mesh(state=state) as a:
            names = a.channel("names", OrSet)
            await asyncio.gather(*(names.update(OrSet.add, f"{n}") for n in range(200)))
            await names.update(OrSet.remove, "7")
        async with mesh(state=state.next_life()) as a:
            assert set(a.channel("names", OrSet).value) == {f"{n}" for n in range(200)} - {"7"}

    run(test)


@pytest.mark.slow
def test_updates_wait_until_the_persisted_value_is_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channels_module, "OPEN_ENTRIES", 10)

    async def test() -> None:
        state = MemoryState()
        async with mesh(state=state) as a:
            names = a.channel("names", LwwMap)
            await asyncio.gather(*(names.update(LwwMap.put, f"{n}", b"old") for n in range(500)))
        state = state.next_life()
        async with mesh(state=state) as a:
            names = a.channel("names", LwwMap)
            assert len(dict(names.value.items())) < 500
            updates = [names.update(LwwMap.put, f"{n}", b"first") for n in range(500)]
            updates += [names.update(LwwMap.put, f"{n}", b"new") for n in range(500)]
            with pytest.raises(ValueError, match="bytes"):
                await names.update(LwwMap.put, "x" * 256, b"")
            await asyncio.gather(*updates)
            assert set(dict(names.value.items()).values()) == {b"new"}
        async with mesh(state=state.next_life()) as a:
            names = a.channel("names", LwwMap)
            update = asyncio.create_task(names.update(LwwMap.put, "too", b"late"))
            await asyncio.sleep(0)
        with pytest.raises(LocalProtocolError, match="stopped"):
            await update

    run(test)


def test_remote_updates_are_persisted_on_shutdown() -> None:
    async def test() -> None:
        state = MemoryState()
        async with mesh(state=state) as persistent, mesh(persistent) as writer:
            await writer.channel("names", OrSet).update(OrSet.add, "theirs")
            kept = persistent.channel("names", OrSet)
            await until(lambda: "theirs" in kept.value)
        async with mesh(state=state.next_life()) as alone:
            assert set(alone.channel("names", OrSet).value) == {"theirs"}

    run(test)


def test_lagging_subscriber_gets_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stream_module, "MAX_BEHIND", 10)

    async def test() -> None:
        async with mesh() as a:
            hits = a.channel("hits", Counter)
            slow, quick = hits.changes(), hits.changes()
            seen = []
            for _ in range(15):
                await hits.update(Counter.add, 1)
                seen.append((await anext(quick)).after)
            assert seen == list(range(1, 16))
            # The error comes first: a partial list of changes would look complete.
            with pytest.raises(LocalProtocolError, match="too far behind: read the value"):
                await anext(slow)

    run(test)


def test_stopped_mesh_ends_change_streams_and_rejects_updates() -> None:
    async def test() -> None:
        state = MemoryState()
        state.journal = journal = SlowJournal()
        async with mesh(state=state) as a:
            hits = a.channel("hits", Counter)
            changes = hits.changes()
            update = asyncio.create_task(hits.update(Counter.add, 1))
            await until(journal.append_called.is_set)
            journal.released.set()
        await update  # The in-flight update was written before the mesh stopped.
        assert [change.after async for change in changes] == [1]
        assert [change async for change in hits.changes()] == []
        with pytest.raises(LocalProtocolError, match="stopped"):
            await hits.update(Counter.add, 1)
        with pytest.raises(LocalProtocolError, match="not running"):
            a.channel("hits", Counter)

    run(test)


# Crash recovery.


def recover_elements(directory: Path) -> set[str]:
    """Start a mesh on ``directory`` and return the elements that it recovers."""
    elements: set[str] = set()

    async def test() -> None:
        state = FileState(directory)
        try:
            async with mesh(state=state) as a:
                channel = a.channel(channel_writer.CHANNEL, OrSet)
                await until(lambda: not channel.is_behind)
                elements.update(channel.value)
        finally:
            state.close()

    run(test)
    return elements


@deep_only
def test_acknowledged_updates_survive_sigkill_at_any_time(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, channel_writer.__file__, str(tmp_path / "state"), str(KILL_FOR_S), "1"],
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
        env={"PYTHONPATH": f"{ROOT}:{ROOT / 'tests'}"},
    )
    assert done.returncode == 0, done.stderr
    kills, acknowledged = map(int, done.stdout.split())
    assert kills >= 10
    assert acknowledged >= kills
    assert len(recover_elements(tmp_path / "state")) >= acknowledged


def test_torn_last_record_loses_only_the_last_update(tmp_path: Path) -> None:
    directory = tmp_path / "state"
    sizes: list[int] = []

    async def test() -> None:
        state = FileState(directory)
        async with mesh(state=state) as a:
            channel = a.channel(channel_writer.CHANNEL, OrSet)
            for number in range(20):
                await channel.update(OrSet.add, f"{number}")
                sizes.append((directory / "journal").stat().st_size)
        state.close()

    run(test)
    assert sizes == sorted(set(sizes)), "each update was on disk when it returned"
    # Simulate a crash during the last write.
    with (directory / "journal").open("r+b") as journal:
        journal.truncate(sizes[-1] - 5)
    assert recover_elements(directory) == {f"{number}" for number in range(19)}
