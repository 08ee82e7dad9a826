"""Searches for faults with fresh seeds: `make search`."""

import itertools
import os
import random
import re
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from runner.results import format_rerun
from runner.scheduler import Scheduler
from runner.suites import Part, build_part, list_files, list_setups

_TIERS = ("unit", "property", "sim", "loopback")
_ROOT_TIERS = ("browser", "netns")
# Tests use the seeds below this one.
_MIN_SEED = 1_000_000
# The soak test has no seed, so a search runs it only once. Its limits are set for this duration.
_SOAK, _SOAK_MINUTES = "netns/scenarios/soak", 30
_SOAK_SETUPS = ("deep", "debian")


def list_search_parts() -> Iterator[Part]:
    """Yield a part for each file of randomised or soak tests that this user can run."""
    for tier in _TIERS + (_ROOT_TIERS if os.geteuid() == 0 else ()):
        tier_setups = ["system" if tier in _ROOT_TIERS else "test"]
        for name, path in list_files(tier):
            if re.search(r"\bseeds\(|\bsearch_only\b|^from hypothesis", path.read_text(), re.M):
                setups = _SOAK_SETUPS if name == _SOAK else tier_setups
                yield build_part(
                    name, [path], "--timeout 600", setups, {"HYPOTHESIS_PROFILE": "dev"}
                )


def search(scheduler: Scheduler, parts: list[Part], minutes: float) -> int:
    """Run the parts with one fresh seed after another; return the number of failed runs."""
    seeded = [part for part in parts if part.name != _SOAK]
    if minutes < _SOAK_MINUTES and seeded != parts:
        note = f"meshnet: omitting {_SOAK}, which needs MINUTES={_SOAK_MINUTES} or more"
        if not seeded:
            sys.exit(note)
        print(note)
        parts = seeded
    for setup, result in scheduler.run(list_setups(parts)):
        if result.outcome == "failed":
            sys.exit(f"meshnet: {setup.command} failed: see {result.log}")
    until, counter, failed_count = time.monotonic() + minutes * 60, itertools.count(1), 0
    soaks = [part for part in parts if part.name == _SOAK]
    while time.monotonic() < until and (soaks or seeded):
        chosen = [*soaks, *_draw_parts(seeded, 100 * scheduler.cores)]
        soaks = []
        for run, result in scheduler.run(map(_add_fresh_seed, chosen), until):
            print(f"meshnet: run {next(counter)}: {run.name}: {result.outcome}", flush=True)
            if result.outcome == "failed":
                failed_count += 1
                print(f"FAILED: {format_rerun(run, result)}", flush=True)
            else:
                Path(result.log).unlink()
    print(f"meshnet: {failed_count} of {next(counter) - 1} runs failed")
    return failed_count


def _draw_parts(parts: list[Part], count: int) -> Iterator[Part]:
    """Yield ``count`` runs to fill the cores. Each part has its turn before any is repeated."""
    return itertools.islice(itertools.cycle(random.sample(parts, len(parts))), count)


def _add_fresh_seed(part: Part) -> Part:
    seed = random.randrange(_MIN_SEED, 2**31)
    command = f"DEEP=1 SEED={seed} {part.command} --hypothesis-seed={seed}"
    return part._replace(name=f"{part.name}-{seed}", command=command, setups=())
