"""Each system's monotonic clock that counts during suspend, and its clock for CPU budgets."""

from __future__ import annotations

import sys
import time
from functools import partial

if sys.platform == "linux":
    read_boot_time = partial(time.clock_gettime, time.CLOCK_BOOTTIME)
elif sys.platform == "win32":
    # This is QueryPerformanceCounter, which includes standby and hibernation ("Acquiring
    # high-resolution time stamps").
    read_boot_time = time.monotonic
else:
    # On macOS this clock includes sleep (clock_gettime(3)), unlike that of `time.monotonic`.
    read_boot_time = partial(time.clock_gettime, time.CLOCK_MONOTONIC)


def read_cpu_time() -> float:
    """Return the thread's CPU time, or real time on Windows, which counts it in steps of 16 ms."""
    return time.monotonic() if sys.platform == "win32" else time.thread_time()
