"""`HelperProcess` starts, restarts and stops real programs, and never leaves orphans."""

import asyncio
import logging
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import uvloop

from meshnet.aio.process import child, heartbeat, supervisor
from meshnet.aio.process.helper import HelperProcess
from meshnet.errors import ConfigError, LocalProtocolError
from support import polling

TIMEOUT_S = 20.0
Run = Callable[[Coroutine[Any, Any, None]], None]


@pytest.fixture(params=[asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest) -> Run:
    """Run a scenario on each supported loop, as they watch files and processes differently."""

    async def with_timeout(scenario: Coroutine[Any, Any, None]) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            await scenario

    return lambda scenario: request.param(with_timeout(scenario))


@pytest.fixture(autouse=True)
def _capture_info_logs(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "meshnet")


def shell(script: str, **more: Any) -> HelperProcess:
    return HelperProcess(["sh", "-c", script], name="tester", **more)


until = partial(polling.until, timeout_s=None, poll_s=0.005)


def get_output(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the helper output lines in the log."""
    return [vars(r)["text"] for r in caplog.records if r.msg == "helper process output"]


def get_exit_records(caplog: pytest.LogCaptureFixture) -> list[logging.LogRecord]:
    return [record for record in caplog.records if record.msg == "helper process ended"]


def is_running(pid: int) -> bool:
    """Return True if the process exists and is not a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


def test_killed_helper_is_restarted_until_the_context_exits(
    run: Run, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        async with HelperProcess(["sleep", "1000"], name="tester") as helper:
            first = helper.report()
            assert is_running(first["pid"])
            assert (first["starts"], first["reason"]) == (1, "")
            os.kill(first["pid"], signal.SIGKILL)
            await until(lambda: helper.report()["starts"] == 2)
            second = helper.report()["pid"]
            assert second != first["pid"]
            assert is_running(second)
        assert not is_running(second)
        with pytest.raises(LocalProtocolError, match="tester is not running"):
            helper.report()

    run(scenario())
    [record] = get_exit_records(caplog)
    assert (vars(record)["helper"], vars(record)["reason"]) == ("tester", "signal 9 (Killed)")


def test_helper_gets_sigterm_and_a_grace_period(run: Run, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        async with shell("trap 'sleep 0.1; echo done; exit' TERM; echo ready; while :; do :; done"):
            await until(lambda: get_output(caplog))

    run(scenario())
    assert get_output(caplog) == ["ready", "done"]
    assert get_exit_records(caplog) == []


def test_helper_that_ignores_sigterm_is_killed_with_its_children(
    run: Run, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervisor, "STOP_TIMEOUT_S", 0.1)

    async def scenario() -> None:
        async with shell("trap '' TERM; sleep 1000 & echo $!; wait") as helper:
            await until(lambda: get_output(caplog))
            pids = [helper.report()["pid"], int(get_output(caplog)[0])]
            assert all(map(is_running, pids))
        await until(lambda: not any(map(is_running, pids)))

    run(scenario())


def test_children_of_a_dead_helper_are_killed_on_restart(
    run: Run, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        async with shell("sleep 1000 & echo $!; wait") as helper:
            await until(lambda: get_output(caplog))
            os.kill(helper.report()["pid"], signal.SIGKILL)
            await until(lambda: not is_running(int(get_output(caplog)[0])))
            await until(lambda: len(get_output(caplog)) == 2)

    run(scenario())


def test_crash_looping_helper_is_restarted_with_exponential_backoff(
    run: Run, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        async with shell("echo port 53 is in use >&2; exit 7") as helper:
            assert helper.troubles() == []
            await until(lambda: len(get_exit_records(caplog)) == 4)
            report, [trouble] = helper.report(), helper.troubles()
        assert trouble.id == "process-ends"
        assert trouble.text.startswith("tester ")
        assert trouble.text.endswith(report["reason"])
        assert report["pid"] == 0
        assert report["reason"] == "exit status 7: port 53 is in use"

    run(scenario())
    backoffs = [vars(record)["wait_s"] for record in get_exit_records(caplog)]
    assert backoffs == [0.05, 0.1, 0.2, 0.4]


def test_helper_can_be_restarted_with_other_variables(
    run: Run, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MESHNET_PASSWORD", "secret")
    monkeypatch.setenv("LANGUAGE", "eo")
    script = "echo $LANGUAGE $MESHNET_PASSWORD $MESHNET_TTL; exec sleep 1000"

    async def scenario() -> None:
        async with shell(script, variables={"MESHNET_TTL": "1"}) as helper:
            await until(lambda: get_output(caplog) == ["eo 1"])
            await helper.restart({"MESHNET_TTL": "2"})
            await until(lambda: get_output(caplog) == ["eo 1", "eo 2"])
            await helper.restart()
            await until(lambda: get_output(caplog) == ["eo 1", "eo 2", "eo 2"])
            assert helper.report()["starts"] == 3

    run(scenario())
    assert get_exit_records(caplog) == []


def test_helper_inherits_the_given_descriptors(run: Run, caplog: pytest.LogCaptureFixture) -> None:
    code = """
import socket, sys, time
print(socket.socket(fileno=int(sys.argv[1])).getsockname()[1])
time.sleep(1000)
"""

    async def scenario() -> None:
        with socket.create_server(("127.0.0.1", 0)) as server:
            number, port = server.fileno(), server.getsockname()[1]
            command = [sys.executable, "-c", code, str(number)]
            async with HelperProcess(command, name="tester", fds=[number]):
                await until(lambda: get_output(caplog) == [str(port)])

    run(scenario())


def test_output_flood_is_truncated_and_dropped_lines_are_counted(
    run: Run, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(child, "BURST_LINES", 10)
    script = "printf '%05000d\\n' 0; yes | head -n 5000; sleep 0.3; echo end; exec sleep 1000"

    async def scenario() -> None:
        async with shell(script):
            await until(lambda: "end" in get_output(caplog))

    run(scenario())
    assert len(get_output(caplog)[0]) == child.MAX_LINE_BYTES
    assert len(get_output(caplog)) < 100
    dropped = sum(vars(record).get("lines_left_out", 0) for record in caplog.records)
    assert dropped > 4900


def test_output_flood_applies_backpressure_to_the_helper(run: Run) -> None:
    written = 0

    async def scenario() -> None:
        nonlocal written
        async with HelperProcess(["yes"], name="tester") as helper:
            await asyncio.sleep(0.5)
            counts = Path(f"/proc/{helper.report()['pid']}/io").read_text()  # noqa: ASYNC240
            written = int(counts.split("wchar: ")[1].split()[0])

    run(scenario())
    # Without throttling, the helper would write hundreds of megabytes.
    assert 0 < written < 2_000_000


def test_missing_program_fails_immediately(run: Run) -> None:
    async def scenario() -> None:
        with pytest.raises(ConfigError, match=r"tester: .*'no-such-program'"):
            async with HelperProcess(["no-such-program"], name="tester"):
                pass

    run(scenario())


PROGRAM = """
import asyncio, uvloop
from meshnet.aio.process.helper import HelperProcess
async def main():
    async with HelperProcess(["sleep", "1000"], name="tester") as helper:
        while open(f"/proc/{helper.report()['pid']}/comm").read() != "sleep\\n":
            await asyncio.sleep(0.01)
        print(helper.report()["pid"], flush=True)
        await asyncio.sleep(1000)
uvloop.run(main())
"""


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGINT, signal.SIGTERM])
def test_helper_exits_with_its_parent_on_any_signal(number: signal.Signals) -> None:
    command = [sys.executable, "-c", PROGRAM]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdout=pipe, stderr=subprocess.DEVNULL) as program:
        assert program.stdout is not None
        helper = int(program.stdout.readline())
        assert is_running(helper)
        program.send_signal(number)
    asyncio.run(asyncio.wait_for(until(lambda: not is_running(helper)), TIMEOUT_S))


PROGRAM_WITH_GRANDCHILD = """
import asyncio, os
from meshnet.aio.process.helper import HelperProcess
async def main():
    out = os.dup(1)
    script = f'if [ "$AGAIN" ]; then sleep 30 & echo $! >/dev/fd/{out}; fi; exec sleep 30'
    async with HelperProcess(["sh", "-c", script], name="tester", fds=[out]) as helper:
        await helper.restart({"AGAIN": "1"})
        print(flush=True)
        await asyncio.sleep(30)
asyncio.run(main())
"""


def test_children_of_the_helper_exit_when_its_parent_is_killed() -> None:
    command = [sys.executable, "-c", PROGRAM_WITH_GRANDCHILD]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as program:
        assert program.stdout is not None
        grandchild = int(program.stdout.readline() + program.stdout.readline())
        assert is_running(grandchild)
        program.kill()
    asyncio.run(asyncio.wait_for(until(lambda: not is_running(grandchild)), TIMEOUT_S))


def test_helper_runs_in_its_own_process_group(run: Run) -> None:
    async def scenario() -> None:
        async with HelperProcess(["sleep", "1000"], name="tester") as helper:
            assert os.getpgid(helper.report()["pid"]) != os.getpgrp()

    run(scenario())


def test_helper_is_replaced_and_reported_only_once_its_heartbeats_cease(
    run: Run, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(heartbeat, "INTERVAL_S", 0.1)
    beat = f"while echo {heartbeat.HEARTBEAT.decode()}; do echo up; sleep 0.05; done"

    async def scenario() -> None:
        async with shell(beat) as beating, shell("exec sleep 60") as silent:
            await until(lambda: get_output(caplog))
            time.sleep(0.6)  # noqa: ASYNC251 - a stall of the node is not the helper's fault
            await asyncio.sleep(0.05)
            assert beating.report()["starts"] == 1
            assert not beating.troubles()
            os.killpg(beating.report()["pid"], signal.SIGSTOP)
            await until(lambda: beating.report()["starts"] == 2)
            assert [each.id for each in beating.troubles()] == ["process-ends"]
            assert silent.report()["starts"] == 1
            assert set(get_output(caplog)) == {"up"}

    run(scenario())
