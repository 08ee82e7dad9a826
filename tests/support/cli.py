"""Runs the `meshnet` command to completion.

Starting an interpreter costs far more than most commands. Therefore a command that is only an API
client runs in this process, except under `make deep`. It then borrows the process's arguments and
standard streams, so do not run two commands concurrently.
"""

import asyncio
import os
import subprocess
import sys
from pathlib import Path
from unittest import mock

import click
import pytest
from click.testing import CliRunner

from meshnet.__main__ import main
from support.matrix import IS_DEEP
from support.node_process import environment

# These commands install no signal handler, execute no program and leave the host unchanged.
_API_CLIENTS = {
    *("connect", "connections", "diagnose", "dns", "explain", "forget", "ipam", "multicast"),
    *("peers", "ping", "policy", "ps", "reload", "report", "rmpeer", "service", "status"),
    *("evict", "invite", "lock", "members", "promote", "route", "targets"),
}


def run_cli(
    *arguments: str | Path, stdin: str = "", **variables: str
) -> subprocess.CompletedProcess[str]:
    """Run a command with ``variables`` as its only MESHNET_* variables, and capture its output."""
    words, wanted = [*map(str, arguments)], environment() | variables
    if IS_DEEP or words[0] not in _API_CLIENTS:
        return subprocess.run(
            [sys.executable, "-m", "meshnet", *words],
            input=stdin,
            capture_output=True,
            text=True,
            timeout=30,
            check=False,
            env=wanted,
        )
    changes = dict.fromkeys(os.environ.keys() - wanted.keys()) | variables
    with mock.patch.object(sys, "argv", ["meshnet", *words]):
        command = click.Command("meshnet", callback=main)
        result = CliRunner().invoke(command, input=stdin, env=changes, catch_exceptions=False)
    return subprocess.CompletedProcess(words, result.exit_code, result.stdout, result.stderr)


async def run_meshnet(api: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run a command against the node at ``api`` without blocking the event loop."""
    # Add the variable in this thread, which may be copying the environment for a helper process.
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MESHNET_API", str(api))
        return await asyncio.to_thread(run_cli, *arguments, MESHNET_API=str(api))
