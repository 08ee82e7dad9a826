"""Behaviour that differs between builds of Python, checked on any of them.

This module must not import ``annotations`` from ``__future__``, as a user's module need not.
"""

import asyncio
import os
import select
import signal
import socket
import subprocess

import pytest

from meshnet import Mesh, MeshConfig
from meshnet.containers.run_states import RunStates
from meshnet.features.docker import standby, standby_launcher
from meshnet.values import Mutable, Value


def test_fields_are_found_without_postponed_annotations() -> None:
    class Point(Value):
        x: int
        y: int = 2

    class Cell(Mutable):
        value: int

    assert (Point(1).x, Point(1).y, Cell(3).value) == (1, 2, 3)


def test_pidfds_work_without_the_functions_of_the_standard_library(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    from meshnet.aio.process.pidfd import open_pidfd, send_signal

    monkeypatch.delattr(os, "pidfd_open", raising=False)
    monkeypatch.delattr(signal, "pidfd_send_signal", raising=False)
    with subprocess.Popen(["sleep", "60"]) as process:
        pidfd = open_pidfd(process.pid)
        send_signal(pidfd, signal.SIGTERM)
        assert select.select([pidfd], [], [], 30)[0]
    assert process.returncode == -signal.SIGTERM
    with pytest.raises(ProcessLookupError):
        send_signal(pidfd, signal.SIGTERM)
    os.close(pidfd)


def test_container_exit_is_noticed_without_pidfd_open(monkeypatch):
    monkeypatch.delattr(os, "pidfd_open", raising=False)

    async def watch(process):
        changed = asyncio.Event()
        states = RunStates(lambda _id: changed.set())
        states.describe("web", {"Id": "0" * 64, "State": {"Pid": process.pid}})
        states.watch_process("web")
        changed.clear()
        process.stdin.close()
        await asyncio.wait_for(changed.wait(), 30)
        assert states.get("web").stopping
        states.close()

    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        asyncio.run(watch(process))


def test_tcp_fallback_works_without_the_constant_for_unsent_bytes(monkeypatch):
    monkeypatch.delattr(socket, "TCP_NOTSENT_LOWAT", raising=False)

    async def ping():
        async with asyncio.timeout(30), Mesh(MeshConfig(listen="127.0.0.1:0")) as one:
            config = MeshConfig(listen="127.0.0.1:0", peers=[one.address], force_tcp=True)
            async with Mesh(config) as other:
                while await other.ping(one.name) is None:
                    await asyncio.sleep(0.05)
                assert one.report()["connections"][0]["path"] == "tcp"

    asyncio.run(ping())


def test_docker_standby_is_detached_if_posix_spawn_lacks_setsid(monkeypatch, tmp_path):
    posix_spawn, pids = os.posix_spawn, []

    def spawn(*arguments, setsid=False, **options):
        if setsid:
            raise NotImplementedError
        pids.append(posix_spawn(*arguments, **options))
        return pids[-1]

    script = tmp_path / "standby.py"
    script.write_text("import signal; signal.pause()")
    monkeypatch.setattr(standby, "__file__", str(script))
    monkeypatch.setattr(os, "posix_spawn", spawn)
    launcher = standby_launcher.TransientStandby()
    launcher.start()
    try:
        assert os.getpgid(pids[0]) == pids[0]
    finally:
        launcher.stop()
