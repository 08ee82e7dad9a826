"""Benchmark the control plane on simulated and real meshes, check its budgets, and draw a chart.

    python benchmarks/control_plane.py sim --peers 1000 --entries 1000
    python benchmarks/control_plane.py real                    # nodes in namespaces; needs root
    python benchmarks/control_plane.py alarms                  # failure detector false positives
    python benchmarks/control_plane.py gates                   # check the results against budgets
    python benchmarks/control_plane.py chart docs/images/convergence.svg

Results accumulate in one JSON file (`--results`), keyed by run, so runs can be done separately.
benchmarks/README.md describes each metric.
"""

import argparse
import gc
import json
import re
import sys
import time
from contextlib import nullcontext
from pathlib import Path
from typing import Any

# The benchmarks use the helpers in tests/support.
sys.path.insert(1, str(Path(__file__).parents[1] / "tests"))

from scale import alarms, chart, gates, real
from scale.simulate import DEFAULT_DEGREE, Options, OutOfTimeError, Simulation
from support.shared_work import shared_work

RESULTS = Path(__file__).parent / "results/control-plane.json"
PHASES = ("form", "fill", "idle", "disseminate", "partition", "restart", "die")
FORM_ALTERNATIVES = ("rush", "resume", "stand")
_INTERRUPTED = 130
# Matches a point of a curve in the JSON output, which is collapsed onto one line.
_POINT = re.compile(r"\[\s+([\d.e-]+),\s+([\d.e-]+)\s+\]")


def main() -> int:
    """Run a subcommand. Return 0 on success, 1 if a gate failed, and 130 if interrupted."""
    options = _parse_args()
    results = Results(options.results)
    try:
        match options.command:
            case "sim":
                return _simulate(options, results)
            case "real":
                real.measure(
                    options.peers,
                    results.put,
                    options.only,
                    settle_s=options.settle_s,
                    idle_s=options.idle_s,
                    busy=options.busy,
                )
            case "alarms":
                alarms.measure(
                    options.peers,
                    options.loss,
                    options.days,
                    options.mesh_hours,
                    options.seed,
                    results.put,
                )
            case "gates":
                return gates.check(results.values)
            case "chart":
                options.file.write_text(chart.draw(results.values), encoding="utf-8")
    except KeyboardInterrupt:
        sys.stderr.write("interrupted; partial results are saved\n")
        return _INTERRUPTED
    return 0


class Results:
    """Benchmark results, written to a JSON file after every update."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.values: dict[str, Any] = {}
        if path.exists():
            self.values = json.loads(path.read_text(encoding="utf-8"))

    def add(self, name: str, values: dict[str, Any]) -> None:
        """Merge ``values`` into the results that earlier runs recorded under ``name``."""
        self.put(name, self.values.get(name, {}) | values)

    def put(self, name: str, value: dict[str, Any]) -> None:
        self.values[name] = value
        text = json.dumps(self.values, indent=1, sort_keys=True)
        self._path.write_text(_POINT.sub(r"[\1, \2]", text) + "\n", encoding="utf-8")


def _simulate(options: argparse.Namespace, results: Results) -> int:
    entries = options.entries if options.entries is not None else options.peers
    simulation = Simulation(
        Options(
            peers=options.peers,
            entries=entries,
            degree=options.degree,
            snooping=options.snooping,
            seed=options.seed,
            idle_s=options.idle_s,
            budget_s=options.budget_s,
            changes=min(options.changes, options.peers),
        )
    )
    name = f"sim {options.peers} peers, {entries} entries"
    # Nearly all objects are long-lived, and garbage collection would take a third of the run time.
    gc.disable()
    with nullcontext() if options.alone else shared_work():
        try:
            for phase in options.phases:
                cpu_before = time.process_time()
                getattr(simulation, phase)()
                simulation.results[phase]["cpu_s"] = time.process_time() - cpu_before
                results.add(name, simulation.results)
        except OutOfTimeError as error:
            sys.stderr.write(f"{error}; partial results are saved\n")
        finally:
            simulation.results |= {
                "digest": simulation.cluster.trace.digest,
                "peers": options.peers,
                "shared_work": not options.alone,
            }
            results.add(name, simulation.results)
    sys.stdout.write(f"{name}\n{format_table(simulation.results)}")
    return 0


def format_table(results: dict[str, Any]) -> str:
    """Format simulation results as a table with one metric per line."""
    lines = []
    for phase, values in results.items():
        if not isinstance(values, dict):
            lines.append(f"  {phase:34} {_format_value(values)}\n")
            continue
        for name, value in values.items():
            if name != "curve":
                lines.append(f"  {phase + ' ' + name:34} {_format_value(value)}\n")
    return "".join(lines)


def _format_value(value: object) -> str:
    if value is None:
        return "timed out"
    return f"{value:.3f}" if isinstance(value, float) else str(value)


def _parse_args() -> argparse.Namespace:
    assert __doc__ is not None
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--results", type=Path, default=RESULTS, help="default: %(default)s")
    commands = parser.add_subparsers(dest="command", required=True)
    sim = commands.add_parser("sim", help="simulate a mesh in virtual time")
    sim.add_argument("--peers", type=int, default=100)
    sim.add_argument("--entries", type=int, help="replicated entries; default: one per peer")
    sim.add_argument("--degree", type=int, default=DEFAULT_DEGREE)
    sim.add_argument("--seed", type=int, default=1)
    sim.add_argument("--idle-s", type=float, default=60.0)
    sim.add_argument("--changes", type=int, default=5, help="number of updates to time")
    sim.add_argument("--budget-s", type=float, default=3600.0, help="wall-clock time limit")
    sim.add_argument("--snooping", action="store_true", help="enable multicast snooping")
    sim.add_argument("--alone", action="store_true", help="do not share computation between peers")
    sim.add_argument(
        "--phases",
        nargs="+",
        choices=(*PHASES, *FORM_ALTERNATIVES),
        default=PHASES,
        metavar="PHASE",
        help="default: %(default)s; `resume` or `stand` can replace `form`",
    )
    real_parser = commands.add_parser(
        "real", help="run real nodes in network namespaces; needs root"
    )
    real_parser.add_argument("--peers", type=int, nargs="+", default=[10, 40])
    real_parser.add_argument("--only", choices=real.SCENARIOS, nargs="+", default=real.SCENARIOS)
    real_parser.add_argument(
        "--settle-s",
        type=float,
        default=real.SETTLE_S,
        help="how long `mesh` waits between formation and the idle period; default: %(default)s",
    )
    real_parser.add_argument(
        "--idle-s",
        type=float,
        default=real.IDLE_S,
        help="how long `mesh` observes the idle nodes; default: %(default)s",
    )
    real_parser.add_argument(
        "--busy",
        type=int,
        default=0,
        metavar="N",
        help="run N CPU-bound processes per core during `mesh`",
    )
    alarms_parser = commands.add_parser(
        "alarms", help="count the failure detector's false positives"
    )
    alarms_parser.add_argument("--peers", type=int, default=20)
    alarms_parser.add_argument(
        "--loss", type=float, default=0.05, help="loss rate in each direction; default: %(default)s"
    )
    alarms_parser.add_argument(
        "--days",
        type=float,
        default=7.0,
        help="days to simulate the detector alone; default: %(default)s",
    )
    alarms_parser.add_argument(
        "--mesh-hours",
        type=float,
        default=0.0,
        help="hours to simulate full engines; default: %(default)s",
    )
    alarms_parser.add_argument("--seed", type=int, default=1)
    commands.add_parser("gates", help="check the recorded results against the budgets")
    chart_parser = commands.add_parser("chart", help="write the convergence curves as SVG")
    chart_parser.add_argument("file", type=Path)
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
