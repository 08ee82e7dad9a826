"""Reduces the cost of running commands on lab hosts under User-Mode Linux.

For each new program, User-Mode Linux copies the parent's host process, which has a mapping for
nearly every page, and each page that the program touches faults under ptrace. Commands are
therefore spawned by a small process (starter.py), without the setpriv and nsenter wrappers.
"""

import contextlib
import marshal
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from meshnet.cli.lab.hosts import LabError, Namespace

_STARTER = (sys.executable, "-I", "-S", str(Path(__file__).with_name("starter.py")))


@contextlib.contextmanager
def use_starter() -> Iterator[None]:
    """Run the commands of every Namespace through the starter process for the duration of the
    block."""
    lock = threading.Lock()

    def run(
        namespace: Namespace, *arguments: str, timeout_s: float = 60.0, lines: str = ""
    ) -> subprocess.CompletedProcess[str]:
        assert starter.stdin is not None
        assert starter.stdout is not None
        with lock:
            starter.stdin.write(
                marshal.dumps((namespace.pid, arguments, lines.encode(), timeout_s))
            )
            starter.stdin.flush()
            status, output, errors = marshal.load(starter.stdout)
        if status is None:
            raise subprocess.TimeoutExpired(arguments, timeout_s, output, errors)
        return subprocess.CompletedProcess(arguments, status, output.decode(), errors.decode())

    def run_with_input(namespace: Namespace, arguments: Sequence[str], lines: str) -> None:
        result = run(namespace, *arguments, lines=lines)
        if result.returncode != 0:
            raise LabError(f"{arguments[0]}: {' '.join(result.stderr.split())}")

    with (
        subprocess.Popen(_STARTER, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as starter,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setattr(Namespace, "run", run)
        patch.setattr(Namespace, "_run_with_input", run_with_input)
        yield
