"""Reads the host name of a process's UTS namespace, which needs CAP_SYS_ADMIN."""

from __future__ import annotations

import contextlib
import os
import threading
from pathlib import Path


def read_hostname(pid: int) -> str:
    """Return a process's host name, or "" if it equals this host's or cannot be read."""
    found = [own := os.uname().nodename]

    def read(descriptor: int) -> None:
        with contextlib.suppress(OSError):
            os.setns(descriptor, os.CLONE_NEWUTS)
            found.append(os.uname().nodename)

    try:
        namespace = Path(f"/proc/{pid}/ns/uts").open("rb")  # noqa: SIM115
    except OSError:
        return ""
    with namespace:
        # Only the calling thread changes its namespace, and this one exits afterwards.
        thread = threading.Thread(target=read, args=(namespace.fileno(),))
        thread.start()
        thread.join()
    return "" if found[-1] == own else found[-1]
