"""`meshnet node` becomes the daemon."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from meshnet.__main__ import cli
from meshnet.client import Client
from meshnet.errors import ApiError
from meshnet.settings.options import EXIT_REPLACED
from support.node_process import environment, node_command
from support.polling import block_until

TIMEOUT_S = 60


@pytest.mark.slow
def test_node_takes_over_and_obeys_signals(tmp_path_factory):
    directory = tmp_path_factory.mktemp("n")
    # The script must not import from the working directory.
    (directory / "uvloop.py").write_text("raise SystemExit(9)")
    script = tmp_path_factory.mktemp("bin") / "meshnet"
    script.write_text("from meshnet.__main__ import main\nmain()\n")

    def is_serving(process, nickname):
        assert process.poll() is None
        with contextlib.suppress(ApiError):
            return Client(directory / "api.sock").report()["nickname"] == nickname

    def start(nickname):
        options = node_command(directory, "--take-over", "--nickname", nickname)[3:]
        command = [sys.executable, script, "node", *options]
        process = stack.enter_context(subprocess.Popen(command, env=environment(), cwd=directory))
        stack.callback(process.kill)
        block_until(lambda: is_serving(process, nickname), timeout_s=TIMEOUT_S)
        return process

    with contextlib.ExitStack() as stack:
        old, new = start("old"), start("new")
        assert old.wait(TIMEOUT_S) == EXIT_REPLACED
        assert "meshnet.node" in Path(f"/proc/{new.pid}/cmdline").read_text().split("\0")
        new.send_signal(signal.SIGHUP)
        new.terminate()
        assert new.wait(TIMEOUT_S) == 0


@pytest.fixture
def executed(monkeypatch):
    words = []
    monkeypatch.setattr(os, "execv", lambda _program, arguments: words.extend(arguments))
    return words


@pytest.mark.parametrize("arguments", [[], ["--password", "-h x", "--", "ls"], ["--version"]])
def test_arguments_reach_the_daemon_unchanged(executed, arguments):
    CliRunner().invoke(cli, ["node", *arguments])
    assert executed[executed.index("meshnet.node") + 1 :] == arguments


@pytest.mark.parametrize("line", ["node ls", "--feature custom node"])
def test_a_mistaken_command_starts_no_node(executed, monkeypatch, line):
    monkeypatch.setattr("meshnet.__main__._add_commands", lambda _features: None)
    assert (CliRunner().invoke(cli, line.split()).exit_code, executed) == (2, [])
