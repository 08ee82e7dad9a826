"""Detects a calling shell that reads its script from stdin, which is then not a piped secret."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path

_SHELLS = ("sh", "ash", "dash", "bash", "zsh")
# Only options, such as `-l -euo pipefail `, or else operands that follow the option `-s`.
_STDIN_SHELL_ARGUMENTS = re.compile(r"(-\w*o \w+ |-\S* )*(-\w*s\w* .*)?", re.DOTALL)


def is_stdin_a_script() -> bool:
    """Return True if a calling shell reads its commands from stdin, as in ``ssh HOST <<END``."""
    with contextlib.suppress(OSError):  # An ancestor has exited, or belongs to another user.
        pid = os.getpid()
        while pid := _read_parent(pid):
            name, arguments = _read_command(pid)
            is_shell = name.removeprefix("-") in _SHELLS
            reads_stdin = is_shell and _STDIN_SHELL_ARGUMENTS.fullmatch(" ".join(arguments))
            if reads_stdin and Path(f"/proc/{pid}/fd/0").samefile("/proc/self/fd/0"):
                return True
    return False


def _read_parent(pid: int) -> int:
    fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    return int(fields[1])


def _read_command(pid: int) -> tuple[str, list[str]]:
    program, *arguments = os.fsdecode(Path(f"/proc/{pid}/cmdline").read_bytes()).split("\0")
    return Path(program).name, arguments
