"""Runs parts concurrently, longest first, as far as their recorded loads fit the cores.

Parts with deadlines get most of the machine, but never more than it has. The others run at a lower
priority, and use the CPU time that remains.
"""

import contextlib
import math
import os
import shlex
import signal
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from runner.results import Result, judge
from runner.suites import Part
from runner.weights import Weight
from support.precedence import set_priority

# Another part starts while the load per core is below these limits.
_MAX_DEADLINE_LOAD = 0.75
_MAX_TOTAL_LOAD = 1.25
_BACKGROUND_NICE = 5


class Job:
    """A running part. It writes its output to ``log``, and pytest's outcomes beside that."""

    def __init__(self, part: Part, log: Path) -> None:
        self.part, self._log, self._outcomes = part, log, log.with_suffix(".outcomes")
        log.parent.mkdir(parents=True, exist_ok=True)
        self._outcomes.unlink(missing_ok=True)
        command = part.command
        if part.paths:
            options = "--color=no", "--durations=0", "--durations-min=2"
            options += "-p", "runner.outcomes", f"--outcomes={self._outcomes}"
            command = f"exec env {command} {shlex.join([*options, *part.paths])}"
        self._started = time.monotonic()
        with log.open("wb") as output:
            # SIGINT makes pytest remove its namespaces and guests, also if the runner is killed.
            self.process = subprocess.Popen(
                ["setpriv", "--pdeathsig", "INT", "bash", "-c", command],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        if not part.has_deadlines and part.tier != "setup":
            set_priority(self.process.pid, _BACKGROUND_NICE)

    def finish(self, wait_status: int, cpu_s: float) -> Result:
        """Return the result, after `os.wait4` has reaped the process."""
        self.process.returncode = os.waitstatus_to_exitcode(wait_status)
        with contextlib.suppress(ProcessLookupError):  # A killed pytest leaves its children.
            os.killpg(self.process.pid, signal.SIGKILL)
        result = judge(self.process.returncode, self._outcomes if self.part.paths else None)
        duration_s = time.monotonic() - self._started
        return result._replace(duration_s=duration_s, cpu_s=cpu_s, log=str(self._log))


class Scheduler(NamedTuple):
    """Runs parts on ``cores``, and writes their logs to ``directory``."""

    cores: int
    estimate: Callable[[Part], Weight]
    directory: Path

    def run(self, parts: Iterable[Part], until: float = math.inf) -> Iterator[tuple[Part, Result]]:
        """Yield each part with its result, as it finishes. No part starts after ``until``."""
        pending, jobs, finished = self.sort(parts), {}, {}
        try:
            while True:
                running = [job.part for job in jobs.values()]
                part = self.choose(pending, running, finished) if time.monotonic() < until else None
                if part is not None:
                    pending.remove(part)
                    if failed := [each for each in part.setups if not finished[each]]:
                        yield part, Result("failed", failures=[f"{failed[0]} failed"])
                    else:
                        job = Job(part, self.directory / f"{part.name}.log")
                        jobs[job.process.pid] = job
                elif jobs:
                    pid, wait_status, usage = os.wait4(-1, 0)
                    if job := jobs.pop(pid, None):
                        result = job.finish(wait_status, usage.ru_utime + usage.ru_stime)
                        finished[job.part.name] = result.outcome == "passed"
                        yield job.part, result
                else:
                    return
        finally:
            for job in jobs.values():
                os.killpg(job.process.pid, signal.SIGINT)
            for job in jobs.values():
                job.process.wait()

    def sort(self, parts: Iterable[Part]) -> list[Part]:
        """Return the set-ups, and then the longest parts first. A serial tier counts as one."""
        parts = list(parts)

        def rank(part: Part) -> tuple[float, ...]:
            if part.tier == "setup":
                return (math.inf,)
            chain = [each for each in parts if each.tier == part.tier] if part.is_serial else [part]
            total_s = sum(self.estimate(each).duration_s for each in chain)
            return total_s, self.estimate(part).duration_s

        return sorted(parts, key=rank, reverse=True)

    def choose(
        self, pending: list[Part], running: list[Part], finished: dict[str, bool]
    ) -> Part | None:
        """Return the first pending part that may start now, or None."""
        busy_tiers = {part.tier for part in running if part.is_serial}
        total_load = sum(self.estimate(part).load for part in running)
        deadline_load = sum(self.estimate(part).load for part in running if part.has_deadlines)
        is_reserved = False
        for part in pending:
            if part.tier in busy_tiers or not finished.keys() >= set(part.setups):
                continue
            if part.tier == "setup":
                has_room = True
            elif part.has_deadlines:
                fits = not deadline_load or deadline_load + self.estimate(part).load <= self.cores
                has_room = fits and deadline_load < _MAX_DEADLINE_LOAD * self.cores
                has_room &= not is_reserved
                is_reserved = True  # Smaller parts would otherwise overtake this one indefinitely.
            else:
                has_core = total_load - deadline_load < self.cores
                has_room = has_core and total_load < _MAX_TOTAL_LOAD * self.cores
            if has_room:
                return part
        return None
