"""Reads the resource usage of running processes."""

import contextlib
import os
import time
from pathlib import Path

_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
_CPUCLOCK_SCHED = 2  # linux/posix-timers_types.h
_LISTEN = "0A"  # The TCP state as encoded in /proc/net/tcp.


def cpu_s(pid: int) -> float:
    """Return the CPU time that a process has used, summed over its threads."""
    # The clock of clock_getcpuclockid(3) counts nanoseconds, whereas /proc counts ticks of 10 ms.
    return time.clock_gettime(~pid << 3 | _CPUCLOCK_SCHED)


def cpu_with_children_s(pid: int) -> float:
    """Return the CPU time of a process, including that of the children that it has reaped."""
    fields = _read(pid, "stat").rpartition(")")[2].split()
    return sum(map(int, fields[11:15])) / _TICKS_PER_S


def is_runnable(pid: int) -> bool:
    """Return True if a thread of the process is running, or waits for a core or for the disk."""
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(OSError):  # The thread has exited.
            if _read(pid, f"task/{thread.name}/stat").rpartition(")")[2].split()[0] in "RD":
                return True
    return False


def rss_mib(pid: int) -> float:
    [line] = [line for line in _read(pid, "status").splitlines() if line.startswith("VmRSS")]
    return int(line.split()[1]) / 1024


def anonymous_mib(pid: int) -> float:
    """Return the resident memory that no file backs, or 0 if the process has exited."""
    try:
        return int(_read(pid, "status").split("RssAnon:")[1].split()[0]) / 1024
    except OSError, IndexError:
        return 0.0


def sent_bytes(pid: int, interface: str) -> int:
    """Return the bytes sent on an interface of the process's network namespace."""
    return int(_read(pid, "net/dev").split(f" {interface}:")[1].split()[8])


def read_packet_counts(pid: int) -> dict[str, tuple[int, int]]:
    """Return the received and sent packets of each interface in the process's network namespace."""
    rows = (line.replace(":", " ").split() for line in _read(pid, "net/dev").splitlines()[2:])
    return {fields[0]: (int(fields[2]), int(fields[10])) for fields in rows}


def read_io_counters(pid: int) -> dict[str, int]:
    """Return the fields of /proc/PID/io."""
    rows = (line.split(": ") for line in _read(pid, "io").splitlines())
    return {name: int(value) for name, value in rows}


def list_process_tree(*pids: int) -> list[int]:
    """Return the PIDs of the processes and of all their descendants, each once."""
    parents = {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                stat = _read(int(entry.name), "stat")
            except OSError:  # The process has exited.
                continue
            parents[int(entry.name)] = int(stat.rpartition(")")[2].split()[1])
    family = list(pids)
    for member in family:
        children = (child for child, parent in parents.items() if parent == member)
        family += (child for child in children if child not in pids)
    return family


def measure_cpu_utilisation(seconds: float) -> float:
    """Sample the machine's total CPU utilisation for ``seconds``, and return it as 0 to 1."""
    before = _read_cpu_ticks()
    time.sleep(seconds)
    idle, total = (after - at for after, at in zip(_read_cpu_ticks(), before, strict=True))
    return 1 - idle / total


def _read_cpu_ticks() -> tuple[int, int]:
    """Return the machine's idle and total CPU ticks from /proc/stat."""
    [line, *_] = Path("/proc/stat").read_text(encoding="ascii").splitlines()
    ticks = [int(field) for field in line.split()[1:9]]
    return ticks[3] + ticks[4], sum(ticks)


def is_listening(pid: int, port: int) -> bool:
    """Return True if a TCP socket listens on ``port`` in the process's network namespace."""
    sockets = _read(pid, "net/tcp") + _read(pid, "net/tcp6")
    return any(
        fields[1].endswith(f":{port:04X}") and fields[3] == _LISTEN
        for fields in map(str.split, sockets.splitlines())
    )


def _read(pid: int, name: str) -> str:
    return Path(f"/proc/{pid}/{name}").read_text(encoding="ascii", errors="replace")
