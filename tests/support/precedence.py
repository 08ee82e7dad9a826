"""Scheduling priority for test processes on a machine with too few cores."""

import contextlib
import os
from pathlib import Path


def set_priority(pid: int, nice: int) -> None:
    """Set the nice value of a session leader and of its autogroup, if permitted.

    With autogroups, the scheduler first shares the CPU among sessions, and a process's nice value
    applies only within its session (sched(7)).
    """
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PGRP, pid, nice)
    with contextlib.suppress(OSError):
        Path(f"/proc/{pid}/autogroup").write_text(str(nice), encoding="ascii")
