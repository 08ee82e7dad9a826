"""Runs a scenario in a process of its own, so that a seed reproduces the run exactly.

The seed is also that process's PYTHONHASHSEED, and no earlier test has filled its caches.
"""

import asyncio
import gc
import inspect
import json
import logging
import os
import runpy
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

from meshnet.testing import SeededRng
from support.lifecycle.fleet import Fleet, Stalled, log
from support.lifecycle.host import current_host
from support.lifecycle.invariants import monitor
from support.lifecycle.kernel import install_fakes
from support.lifecycle.loop import VirtualLoop
from support.tree import ROOT

_GC_INTERVAL_S = 120.0


class Outcome(NamedTuple):
    """The violations of a run, the digest of its traffic, and what its scenario has returned."""

    violations: dict[str, str]
    digest: str
    result: Any


def simulate(scenario, seed: int = 1, *, source: Path = ROOT, **arguments) -> Outcome:
    """Run ``await scenario(fleet, **arguments)`` on the package in ``source``; log to stderr."""
    environment = {"PYTHONHASHSEED": str(seed), "PYTHONPATH": f"{source}:{ROOT / 'tests'}"}
    with tempfile.TemporaryDirectory(prefix="lifecycle-") as directory:
        request = json.dumps([inspect.getfile(scenario), scenario.__name__, seed, arguments])
        command = [sys.executable, "-m", __name__, request]
        output = subprocess.check_output(command, env=environment, cwd=directory)
    return Outcome(*json.loads(output))


class _FleetLog(logging.Handler):
    """Prints the logs of all live hosts with the virtual time, and reports their errors."""

    def __init__(self, fleet: Fleet) -> None:
        super().__init__()
        self._fleet = fleet

    def emit(self, record: logging.LogRecord) -> None:
        host = current_host.get(None)
        if host is not None and not host.nic.is_up:
            return
        text = f"{host or 'fleet'}: {self.format(record)}"
        sys.stderr.write(f"{self._fleet.now:9.3f} {text}\n")
        if record.levelno >= logging.ERROR:
            self._fleet.report("errors", text)


async def _collect_garbage() -> None:
    """Collect at fixed virtual times, because finalisers schedule callbacks."""
    gc.disable()
    gc.freeze()
    while True:
        await asyncio.sleep(_GC_INTERVAL_S)
        gc.collect()


async def _run_scenario(scenario, seed: int, arguments: dict) -> Outcome:
    fleet, result = Fleet(SeededRng(seed), Path.cwd()), None
    logging.basicConfig(level=logging.INFO, handlers=[_FleetLog(fleet)], format="%(message)s")
    log.info("%s with seed %d and %s", scenario.__name__, seed, arguments)
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(each) for each in (_collect_garbage(), monitor(fleet))]
        try:
            result = await scenario(fleet, **arguments)
        except Stalled:
            log.info("the scenario cannot continue")
        except Exception:  # An earlier violation is often the cause, and must be returned too.
            log.exception("the scenario failed")
        for task in tasks:
            task.cancel()
    return Outcome(fleet.violations, fleet.network.digest.hexdigest(), result)


def _main() -> None:
    path, name, seed, arguments = json.loads(sys.argv[1])
    scenario, loop = runpy.run_path(path)[name], VirtualLoop()
    install_fakes(loop, SeededRng(seed, "nodes"))
    # The process exits without finalising the nodes that still run.
    try:
        json.dump(loop.run_until_complete(_run_scenario(scenario, seed, arguments)), sys.stdout)
    except Exception:
        sys.excepthook(*sys.exc_info())
        os._exit(1)
    sys.stdout.flush()
    os._exit(0)


if __name__ == "__main__":
    _main()
