"""Real cgroups for the processes of a test, on cgroup v1 or v2."""

import contextlib
import os
from pathlib import Path

from netns.tools import wait_until

_ROOT = Path("/sys/fs/cgroup")
_PERIOD_US = 100_000


class Cgroup(contextlib.ExitStack):
    """A cgroup with the CPU and memory controllers. Its processes must exit before it closes."""

    def __init__(self, name):
        super().__init__()
        name = f"meshnet-test-{os.getpid()}-{name}"
        self._is_v2 = (_ROOT / "cgroup.controllers").exists()
        if self._is_v2:
            self._directories = dict.fromkeys(("cpu", "memory"), _ROOT / name)
        else:  # Below this process's cgroups, so that their limits apply.
            rows = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().split())
            own = {each: path[1:] for _, names, path in rows for each in names.split(",")}
            self._directories = {
                each: (_ROOT / each).resolve() / own[each] / name
                for each in ("cpu", "cpuacct", "memory")
            }
        for directory in set(self._directories.values()):
            directory.mkdir()
            self.callback(wait_until, lambda d=directory: _try_remove(d), 30, "an empty cgroup")

    def add(self, pid):
        for directory in set(self._directories.values()):
            (directory / "cgroup.procs").write_text(str(pid))

    def wrap(self, *command):
        """Return a command line that joins the cgroup first, so that its memory is charged."""
        joins = (f"echo $$ > {each}/cgroup.procs" for each in set(self._directories.values()))
        return "sh", "-ec", f'{"; ".join(joins)}; exec "$@"', "sh", *command

    def read_cpu_s(self):
        """Return the CPU time of all processes that have run in the cgroup."""
        if self._is_v2:
            return int((self._directories["cpu"] / "cpu.stat").read_text().split()[1]) / 1e6
        return int((self._directories["cpuacct"] / "cpuacct.usage").read_text()) / 1e9

    def limit(self, cores, memory_bytes):
        cpu, memory = self._directories["cpu"], self._directories["memory"]
        quota_us = str(round(cores * _PERIOD_US))
        (cpu / ("cpu.max" if self._is_v2 else "cpu.cfs_quota_us")).write_text(quota_us)
        name = "memory.max" if self._is_v2 else "memory.limit_in_bytes"
        (memory / name).write_text(str(memory_bytes))


def _try_remove(directory):
    with contextlib.suppress(OSError):
        directory.rmdir()
    return not directory.exists()
