"""Runs host programs for tasks that have no simple kernel interface."""

from __future__ import annotations

import signal
import subprocess

from meshnet.errors import MeshError, TapError

_TIMEOUT_S = 10.0


def run_program(*command: str, stdin: str = "", raises: type[MeshError] = TapError) -> str:
    """Run a program with ``stdin`` and return its output. Raises ``raises`` or OSError."""
    try:
        result = subprocess.run(
            command,
            input=stdin,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            timeout=_TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise raises(f"{command[0]} timed out") from None
    if result.returncode < 0:
        names = {each.value: each.name for each in signal.Signals}
        name = names.get(-result.returncode, f"signal {-result.returncode}")
        raise raises(f"{command[0]} was killed by {name}")
    if result.returncode != 0:
        reason = result.stderr.strip().partition("\n")[0] or "no error output"
        raise raises(f"{command[0]} failed: {reason}")
    return result.stdout
