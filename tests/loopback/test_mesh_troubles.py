"""`Mesh.troubles`: troubles from features and applications appear in the report with their age."""

import asyncio
import sys
import threading

import pytest

from meshnet.aio import troubles as troubles_module
from meshnet.events import TroubleBegan, TroubleEnded
from meshnet.troubles import Trouble
from support.local_mesh import local_mesh
from support.two_meshes import two

PORT = Trouble("port-taken", "dnsmasq has port 53", "10.32.0.1:53", "Stop it.", "systemctl stop d")


def test_published_trouble_is_reported_until_it_is_withdrawn() -> None:
    async def test() -> None:
        async with local_mesh() as mesh:
            assert mesh.report()["troubles"] == []
            mesh.troubles.tell("names", [PORT])
            [row] = mesh.report()["troubles"]
            assert 0 <= row.pop("since_s") < 60
            assert row == {
                "id": "port-taken",
                "text": "dnsmasq has port 53",
                "about": "10.32.0.1:53",
                "advice": "Stop it.",
                "command": "systemctl stop d",
            }
            mesh.troubles.tell("names", [])
            assert mesh.report()["troubles"] == []

    asyncio.run(test())


def test_checks_run_on_each_report_and_a_failing_one_hides_nothing(
    caplog: pytest.LogCaptureFixture,
) -> None:
    found = [PORT]

    def broken() -> list[Trouble]:
        raise ZeroDivisionError

    async def test() -> None:
        async with local_mesh() as mesh:
            mesh.troubles.follow("broken", broken)
            mesh.troubles.follow("names", lambda: found)
            for _ in range(3):
                assert len(mesh.report()["troubles"]) == 1
            found.clear()
            assert not mesh.report()["troubles"]
            found.append(PORT)
            mesh.troubles.leave("names")
            assert not mesh.report()["troubles"]

    asyncio.run(test())
    assert [record.msg for record in caplog.records].count("troubles not found") == 1


def test_threaded_check_does_not_block_the_loop() -> None:
    released = threading.Event()

    def find() -> list[Trouble]:
        assert released.wait(10), "the check blocks the event loop"
        return [PORT]

    async def test() -> None:
        async with local_mesh() as mesh:
            mesh.troubles.follow("names", find, in_thread=True)
            refresh = asyncio.create_task(mesh.troubles.look_anew())
            await asyncio.sleep(0.01)
            assert mesh.report()["troubles"] == []
            released.set()
            await refresh
            assert len(mesh.report()["troubles"]) == 1

    asyncio.run(test())


def test_trouble_fixed_before_look_anew_is_not_reported_after_it() -> None:
    found, has_read, released = [PORT], threading.Event(), threading.Event()

    def find() -> list[Trouble]:
        now = list(found)
        has_read.set()
        assert released.wait(10)
        return now

    async def test() -> None:
        async with local_mesh() as mesh:
            mesh.troubles.follow("names", find, in_thread=True)
            before = asyncio.create_task(mesh.troubles.look_anew())
            await asyncio.to_thread(has_read.wait, 10)
            found.clear()
            after = [asyncio.create_task(mesh.troubles.look_anew()) for _ in range(3)]
            released.set()
            await asyncio.gather(before, *after)
            assert mesh.report()["troubles"] == []

    asyncio.run(test())


def test_hung_check_does_not_block_the_report(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(troubles_module, "CHECK_TIMEOUT_S", 0.1)
    released = threading.Event()

    def hang() -> list[Trouble]:
        released.wait(10)
        return []

    async def test() -> None:
        async with local_mesh() as mesh:
            mesh.troubles.follow("hanging", hang, in_thread=True)
            mesh.troubles.follow("names", lambda: [PORT], in_thread=True)
            for _ in range(3):
                await mesh.troubles.look_anew()
                assert [row["id"] for row in mesh.report()["troubles"]] == [PORT.id]
            released.set()

    asyncio.run(test())
    [record] = [each for each in caplog.records if each.msg == "troubles not found"]
    assert record.text == "hanging"


def test_explain_lists_only_the_troubles_of_that_peer() -> None:
    async def test() -> None:
        async with two() as (one, other):
            slow = Trouble("slow", "its disk is slow", str(other.name))
            one.troubles.tell("disks", [slow, PORT])
            explained = one.explain(other.name)
            assert [row["id"] for row in explained["troubles"]] == ["slow"]

    asyncio.run(test())


def test_trouble_events_are_emitted_without_a_report_request(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(troubles_module, "POLL_INTERVAL_S", 0.01)
    found: list[Trouble] = []

    async def test() -> None:
        async with local_mesh() as mesh, asyncio.timeout(10):
            events = mesh.events(TroubleBegan, TroubleEnded)
            mesh.troubles.follow("names", lambda: found)
            found.append(PORT)
            assert await anext(events) == TroubleBegan(PORT)
            found.clear()
            assert await anext(events) == TroubleEnded(PORT)

    asyncio.run(test())


def test_invalid_check_results_do_not_break_the_report() -> None:
    async def test() -> None:
        async with local_mesh() as mesh:
            of_peer = Trouble("slow", "its disk is slow", mesh.name)
            mesh.troubles.follow("peers", lambda: [of_peer])
            mesh.troubles.follow("texts", lambda: ["the disk is slow"])
            mesh.troubles.follow("exits", sys.exit)
            mesh.troubles.follow("names", lambda: [PORT])
            assert [row["id"] for row in mesh.report()["troubles"]] == [PORT.id]
            with pytest.raises(TypeError, match=r"trouble slow: .* str\(\)"):
                mesh.troubles.tell("disks", [of_peer])

    asyncio.run(test())
