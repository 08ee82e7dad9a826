"""Reads the small files of procfs and cgroupfs without the cost of Python's buffered files."""

from __future__ import annotations

import os

HOST_PROC_DIR, HOST_CGROUP_DIR = "/host/proc", "/host/sys/fs/cgroup"
"""Where a node that runs in a container finds the host's procfs and cgroups."""
MAX_BYTES = 16384


def read_file(path: str) -> bytes:
    """Return the first 16 kB of a file that the kernel generates in one read. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.read(descriptor, MAX_BYTES)
    finally:
        os.close(descriptor)


def find_number(text: bytes, key: bytes) -> int:
    """Return the number that follows ``key`` at the start of a line, or 0 if there is none."""
    _, found, rest = (b"\n" + text).partition(b"\n" + key + b" ")
    return int(rest.split(None, 1)[0]) if found else 0
