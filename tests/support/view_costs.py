"""Measures the live view's CPU time as the difference between nodes with and without the view.

The kernel accounts for each node in a cgroup, so no task, thread or helper process can be omitted.
The nodes run at the same time, so other load on the machine affects them alike.
"""

import contextlib
import itertools
import statistics
import subprocess
import time

from netns.fixtures.cgroups import Cgroup

ROUNDS = 5
# A benchmark-only feature that replaces the view with one that does nothing.
_WITHOUT_VIEW = """
import contextlib
from meshnet.feature import Feature, Parts
from meshnet.features.view import lifecycle

lifecycle.run_feature = do_nothing = lambda _node: contextlib.nullcontext(Parts())
FEATURE = Feature("without-view", do_nothing)
"""


def iter_variants(directory):
    """Yield the name, directory and options of the baseline, unwatched and watched node."""
    (file := directory / "without_view.py").write_text(_WITHOUT_VIEW)
    for name, options in (("off", ("--feature", str(file))), ("unwatched", ()), ("watched", ())):
        (directory / name).mkdir()
        yield name, directory / name, options


class CpuAccounts(contextlib.ExitStack):
    """The CPU time of process trees, by name. The processes must exit before it closes."""

    def __init__(self):
        super().__init__()
        self._cgroups = {}

    def add(self, name, pid):
        """Account for a process and its present and future descendants under ``name``."""
        if name not in self._cgroups:
            self._cgroups[name] = self.enter_context(Cgroup(f"account-{len(self._cgroups)}"))
        self._cgroups[name].add(pid)
        children = subprocess.run(["pgrep", "-P", str(pid)], capture_output=True, check=False)
        for child in children.stdout.split():
            with contextlib.suppress(ProcessLookupError):  # The node also runs short commands.
                self.add(name, int(child))

    def measure(self, interval_s):
        """Return each account's percentage of a core in `ROUNDS` consecutive intervals."""
        readings = [self._read()]
        for _ in range(ROUNDS):
            time.sleep(interval_s)
            readings.append(self._read())
        return {
            name: [
                100 * (after[name] - before[name]) / (ended_at - started_at)
                for (started_at, before), (ended_at, after) in itertools.pairwise(readings)
            ]
            for name in self._cgroups
        }

    def _read(self):
        return time.monotonic(), {name: each.read_cpu_s() for name, each in self._cgroups.items()}


def report_share(label, shares, baseline=(0.0,) * ROUNDS):
    """Print the percentages of a core above the baseline, and return their median."""
    excess = [share - base for share, base in zip(shares, baseline, strict=True)]
    median, intervals = statistics.median(excess), " ".join(f"{each:.2f}" for each in excess)
    print(f"\n{label}: {median:.2f} % of a core (intervals: {intervals})", end="")
    return median


def report_view_shares(label, shares):
    """Print and return the view's percentage of a core, unwatched and watched."""
    report_share(f"{label}, the node without the view", shares["off"])
    return [
        report_share(f"{label}, the view {name}", shares[name], shares["off"])
        for name in ("unwatched", "watched")
    ]
