"""`Mesh.expiring_map`: lifetimes, removals beside touches, and peers whose clocks are wrong."""

import asyncio
import contextlib
import math
import random
import shutil
import time
from functools import partial
from pathlib import Path

import pytest

import meshnet.sync
from meshnet import TEXT, FileState, Mesh, MeshConfig
from meshnet.aio import clock, expiry
from meshnet.errors import ConfigError
from meshnet.testing import MemoryState, isolate
from support.polling import until

# Longer than any test. `pass_time` stands in for the wait.
TTL_S = 3600.0
STORED, STORED_AT = Path(__file__).parent / "state_with_expiry", 1799517843
"""What 07f07678 wrote at that Unix time, with TTLs of an hour and of a day."""


@pytest.fixture(autouse=True)
def pass_time(monkeypatch):
    """Return a function that advances the monotonic and the wall clock of all maps."""

    class Clocks:
        offset_s = 0.0

        def now(self):
            return clock.now() + self.offset_s

        def time(self):
            return time.time() + self.offset_s

    def advance(seconds):
        clocks.offset_s += seconds

    clocks = Clocks()
    monkeypatch.setattr(expiry, "clock", clocks)
    monkeypatch.setattr(expiry, "time", clocks)
    monkeypatch.setattr(expiry, "SWEEP_INTERVAL_S", 0.02)
    return advance


@contextlib.asynccontextmanager
async def replica(*others, state=None, skew_s=0.0):
    config = MeshConfig(listen="127.0.0.1:0", peers=[mesh.address for mesh in others])
    async with asyncio.timeout(60), Mesh(config, state=state) as mesh:
        sessions = await mesh.expiring_map("sessions", TEXT, ttl_s=TTL_S, timeout_s=30)
        read = sessions._expiry.read_wall_clock
        sessions._expiry.read_wall_clock = lambda: read() + skew_s
        if others:
            await others[0].wait_connected(timeout_s=30)
        yield mesh, sessions


async def settle(*meshes):
    """Let the peers exchange their writes, see them, and sweep."""
    for _ in range(2):
        for mesh in meshes:
            await mesh.wait_delivered(timeout_s=30)
        await asyncio.sleep(0.1)


def count_entries(sessions):
    return len(sessions._channel.value)


def test_a_key_lives_for_its_ttl_after_its_last_put_or_touch(pass_time):
    async def test():
        async with replica() as (a, here), replica(a) as (b, there):
            await here.put_all(dict.fromkeys(["idle", "touched", "rewritten"], "old"))
            await settle(a)
            pass_time(0.6 * TTL_S)
            assert await there.touch("touched")
            await there.put("rewritten", "new")
            await settle(b)
            assert len(here) == 3
            pass_time(0.6 * TTL_S)
            for each in here, there:  # Before any peer has swept.
                assert each.snapshot() == dict(each) == {"touched": "old", "rewritten": "new"}
                assert not await each.touch("idle")
            pass_time(0.6 * TTL_S)
            assert not here
            await until(lambda: count_entries(here) == count_entries(there) == 0)

    asyncio.run(test())


def test_len_equals_the_number_of_iterated_keys_before_and_after_a_sweep(pass_time):
    async def test():
        rng, lengths = random.Random(1), set()
        async with replica() as (a, here), replica(a) as (b, there):
            for _ in range(50):
                sessions, key = rng.choice([here, there]), str(rng.randrange(6))
                await rng.choice(
                    [partial(sessions.put, value=""), sessions.touch, sessions.remove]
                )(key)
                pass_time(rng.choice([0, 0, TTL_S / 3]))
                assert len(sessions) == len(list(sessions))
                lengths.add(len(sessions))
                if rng.random() < 0.2:
                    await settle(a, b)
        assert len(lengths) > 2

    asyncio.run(test())


def test_a_removal_beats_a_concurrent_touch_but_not_a_put(pass_time):
    async def test():
        async with replica() as (a, here), replica(a) as (b, there):
            await here.put_all({"touched": "old", "rewritten": "old"})
            await settle(a)
            with isolate(b):
                for key in list(here):
                    await here.remove(key)
                assert await there.touch("touched")
                await there.put("rewritten", "new")
            await until(lambda: dict(here) == dict(there) == {"rewritten": "new"})
            await settle(a, b)
            pass_time(TTL_S)
            await until(lambda: count_entries(here) == 0)

    asyncio.run(test())


@pytest.mark.parametrize("skew_s", [0, 10 * TTL_S], ids=["equal clocks", "fast clock"])
def test_the_later_of_two_concurrent_touches_counts(pass_time, skew_s):
    async def test():
        async with replica(skew_s=skew_s) as (a, here), replica(a) as (b, there):
            await here.put("user", "")
            await settle(a)
            with isolate(b):
                for _ in range(5):
                    await here.touch("user")
                await asyncio.sleep(0.05)
                pass_time(0.6 * TTL_S)
                await there.touch("user")
            await until(lambda: here._channel.value == there._channel.value)
            await settle(a, b)
            pass_time(0.6 * TTL_S)
            await settle(a, b)
            assert "user" in here
            assert "user" in there

    asyncio.run(test())


def test_touch_reports_a_removal_that_arrives_during_its_update():
    async def test():
        # Only an update that awaits a disk is certain to let another task run.
        async with replica(state=MemoryState()) as (_, sessions):
            await sessions.put("user", "")
            is_present, _ = await asyncio.gather(sessions.touch("user"), sessions.remove("user"))
            assert not is_present

    asyncio.run(test())


def test_watch_reports_an_expiry_once_and_no_touch(pass_time):
    async def test():
        async with replica() as (a, here), replica(a) as (b, there):
            changes = there.watch("user/")
            await here.put_all({"user/1": "ann", "other": ""})
            assert await anext(changes) == ("user/1", "ann")
            await here.touch("user/1")
            await settle(a)
            pass_time(TTL_S)
            change = await anext(changes)
            assert (change.key, change.is_removal) == ("user/1", True)
            await settle(a, b)
            await here.put("user/2", "bob")
            assert await anext(changes) == ("user/2", "bob")

    asyncio.run(test())


@pytest.mark.parametrize("skew_s", [-10 * TTL_S, 10 * TTL_S], ids=["slow", "fast"])
def test_a_wrong_clock_neither_shortens_nor_extends_a_lifetime(pass_time, skew_s):
    async def test():
        async with replica() as (a, here), replica(a, skew_s=skew_s) as (b, wrong):
            await here.put_all({"ours": "", "touched": ""})
            await settle(a)
            await wrong.put("theirs", "")
            assert await wrong.touch("touched")
            await settle(b)
            pass_time(0.9 * TTL_S)
            await settle(a, b)
            assert set(here) == set(wrong) == {"ours", "touched", "theirs"}
            pass_time(0.2 * TTL_S)
            await until(lambda: count_entries(here) == count_entries(wrong) == 0)

    asyncio.run(test())


def test_a_fast_clock_hides_a_stopped_writers_key_only_from_its_own_peer(pass_time, monkeypatch):
    async def test():
        async with replica() as (a, here):
            async with replica(a) as (writer, sessions):
                await sessions.put("user", "")
                await settle(writer)
            monkeypatch.setattr(expiry.time, "time", lambda: time.time() + 10 * TTL_S)
            async with replica(a) as (b, there):
                assert "user" not in there
                changes = there.watch()
                await settle(a, b)
                assert await here.touch("user")
                assert await anext(changes) == ("user", "")
                assert "user" in there

    asyncio.run(test())


def test_a_rolling_restart_extends_no_lifetime(pass_time):
    async def test():
        async with replica() as (first, restarted):
            async with replica() as (writer, sessions):
                await sessions.put("user", "")
                pass_time(0.6 * TTL_S)
                writer.connect(first.address)
                await until(lambda: "user" in restarted)
            await until(lambda: not first.peers())
            pass_time(0.6 * TTL_S)
            assert not await restarted.touch("user")

    asyncio.run(test())


def test_peers_that_restart_more_often_than_the_ttl_free_the_space(pass_time, tmp_path):
    async def test():
        for run in range(8):
            with FileState(tmp_path) as state:
                async with replica(state=state) as (_, sessions):
                    if not run:
                        await sessions.put("user", "")
                    assert ("user" in sessions) == (run < 3)
                    await asyncio.sleep(0.1)
                    pass_time(0.4 * TTL_S)
                    await asyncio.sleep(0.1)
                    counts.append(count_entries(sessions))

    counts = []
    asyncio.run(test())
    assert counts[:4] == [2] * 4
    assert counts[-1] == 0


def test_a_restart_revives_no_expired_key(pass_time, tmp_path):
    async def test():
        with FileState(tmp_path) as state:
            async with replica(state=state) as (_, sessions):
                await sessions.put("old", "")
                pass_time(0.6 * TTL_S)
                await sessions.put("recent", "")
        pass_time(0.6 * TTL_S)
        with FileState(tmp_path) as state:
            async with replica() as (a, running), replica(a, state=state) as (b, restarted):
                await settle(b)
                changes = running.watch()
                assert set(running) == set(restarted) == {"recent"}
                assert (await anext(changes)).key == "recent"
                pass_time(0.6 * TTL_S)
                assert (await anext(changes)).is_removal
                await settle(a, b)
                pass_time(0.6 * TTL_S)
                await until(lambda: count_entries(running) == 0)

    asyncio.run(test())


@pytest.mark.parametrize(
    ("age_s", "expected"), [(60, {"short": "ann", "long": "bob"}), (7200, {"long": "bob"})]
)
def test_stored_keys_keep_their_lifetimes(age_s, expected, tmp_path, monkeypatch):
    directory = shutil.copytree(STORED, tmp_path / "state")
    (directory / "identity").chmod(0o600)  # git does not preserve the original mode.
    monkeypatch.setattr(expiry.time, "time", lambda: STORED_AT + age_s)

    async def test():
        with FileState(directory) as state:
            async with replica(state=state) as (_, sessions):
                assert sessions.snapshot() == expected

    asyncio.run(test())


def test_expired_keys_free_their_space(pass_time):
    async def test():
        async with replica() as (a, sessions):
            for turn in range(3):
                await sessions.put_all({f"{turn}/{number}": "x" * 16000 for number in range(500)})
                await settle(a)
                pass_time(TTL_S)
                await until(lambda: count_entries(sessions) == 0)
            assert sum(sessions._channel.measure_fragments().values()) < 100_000

    asyncio.run(test())


def test_invalid_arguments_are_refused_and_a_plain_map_is_distinct():
    async def test():
        async with replica() as (mesh, sessions):
            for ttl_s in 0, -1, math.nan, math.inf, None, "60":
                with pytest.raises(ConfigError, match="ttl_s"):
                    await mesh.expiring_map("other", ttl_s=ttl_s)
            with pytest.raises(ValueError, match="254"):
                await sessions.put_all({"valid": "", "k" * 255: ""})
            await sessions.put_all({"k" * 254: "", "@k": "", "": ""})
            assert set(sessions) == {"k" * 254, "@k", ""}
            assert not await mesh.map("sessions")

    asyncio.run(test())


def test_the_blocking_api_expires_keys(pass_time):
    with meshnet.sync.Mesh(MeshConfig(listen="127.0.0.1:0")) as a:
        here = a.expiring_map("sessions", TEXT, ttl_s=TTL_S)
        with meshnet.sync.Mesh(MeshConfig(listen="127.0.0.1:0", peers=[a.address])) as b:
            there = b.expiring_map("sessions", TEXT, ttl_s=TTL_S, timeout_s=30)
            there["user"] = "ann"
            b.wait_delivered(timeout_s=30)
            assert here.touch("user")
            a.wait_delivered(timeout_s=30)
            assert there["user"] == "ann"
            pass_time(TTL_S)
            assert not there.touch("user")
