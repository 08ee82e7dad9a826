"""Benchmark meshnet against other tunnels, in short alternating turns. Needs root.

    python benchmarks/compare.py               # all tunnels; prints a time estimate first
    python benchmarks/compare.py --only veth meshnet tinc --rows tcp1 rtt
    python benchmarks/compare.py --build before=../old --beside before --only meshnet before
    python benchmarks/compare.py --gate --build before=../old --build nebula-new=/opt/nebula
    python benchmarks/compare.py --rounds 0 --chart docs/images/tunnels.svg    # recorded results

`tools/engines.sh bench` unpacks Debian's builds of the other tunnels, and the clients and servers.
benchmarks/README.md describes each row and metric.
"""

import argparse
import sys
from collections.abc import Callable
from pathlib import Path

# The benchmarks use the helpers in tests/support.
sys.path.insert(1, str(Path(__file__).parents[1] / "tests"))

from meshnet.cli.lab.hosts import LabError, check_tools
from support.processes import measure_cpu_utilisation
from tunnels import chart, gates, table
from tunnels.catalogue import TUNNELS, build
from tunnels.command import CommandTunnel
from tunnels.meshnet_node import MeshnetNode
from tunnels.programs import add_engines_to_environment
from tunnels.results import Results
from tunnels.rounds import Plan, estimate_duration_s, measure
from tunnels.rows import (
    CONDITIONS,
    DEFAULT_ROWS,
    DEFAULT_TURN_S,
    DELAYED_TURN_S,
    FAN_OUT,
    ROWS,
    TRAFFIC,
)
from tunnels.tunnel import Tunnel

RESULTS = Path(__file__).parent / "results/tunnels.json"
_ROWS_HELP = (
    f"{FAN_OUT}, or one of {' '.join(TRAFFIC)} with an optional suffix: -{' -'.join(CONDITIONS)}"
)
_INTERRUPTED = 130
_MAX_BACKGROUND_LOAD = 0.1
_TOOLS = (
    ("iperf3", "iperf3"),
    ("ping", "iputils-ping"),
    ("ethtool", "ethtool"),
    ("nft", "nftables"),
)


def main() -> int:
    """Run the comparison. Return 0 on success, 1 on an error or failed gate, 130 if interrupted."""
    options = _parse_args()
    results = Results(options.results)
    interrupted = False
    try:
        if options.rounds:
            _run(options, results)
    except KeyboardInterrupt:
        sys.stderr.write("interrupted; partial results are saved\n")
        interrupted = True
    except LabError as error:
        sys.stderr.write(f"{error}\n")
        return 1
    sys.stdout.write(table.render(results, options.rows or ROWS, options.beside))
    passed = True
    if options.gate:
        verdicts, passed = gates.check(results)
        sys.stdout.write(f"\n{verdicts}")
    if options.chart is not None:
        try:
            options.chart.write_text(chart.draw(results), encoding="utf-8")
        except ValueError as error:
            sys.stderr.write(f"{error}\n")
            return 1
    if interrupted:
        return _INTERRUPTED
    return 0 if passed else 1


def _run(options: argparse.Namespace, results: Results) -> None:
    """Plan and run the measurements. Raises LabError if tools are missing or the plan is empty."""
    add_engines_to_environment()
    check_tools(*_TOOLS)
    plan = _build_plan(options)
    minutes = estimate_duration_s(plan, options.rounds, options.seconds) / 60
    warn_if_busy()
    sys.stderr.write(f"estimated time: {minutes:.0f} minutes; Ctrl-C saves partial results\n")
    measure(plan, options.rounds, options.seconds, results)


def warn_if_busy() -> None:
    """Sample the machine's load for a second, and report it if it would disturb a benchmark."""
    if (busy := measure_cpu_utilisation(1.0)) > _MAX_BACKGROUND_LOAD:
        sys.stderr.write(f"other processes use {busy:.0%} of the CPU: results will be noisy\n")


def _build_plan(options: argparse.Namespace) -> Plan:
    """Select the tunnels to measure in each row, and report and skip those that are unavailable."""
    tunnels: dict[str, Tunnel] = dict(TUNNELS)
    for name, path in options.build:
        tunnels |= build(name, Path(path))
    tunnels |= {name: CommandTunnel(name, command) for name, command in options.tunnel}
    if unknown := set(options.only or ()) - set(tunnels):
        raise LabError(
            f"unknown tunnel {' '.join(sorted(unknown))}; choose from: {' '.join(tunnels)}"
        )
    requested = (
        gates.get_required_tunnels()
        if options.gate
        else {row: list(tunnels) for row in options.rows or DEFAULT_ROWS}
    )
    if options.only:
        tunnels = {name: tunnels[name] for name in options.only}
    elif FAN_OUT in requested:
        # All variants together would keep 90 nodes up, whose idle load would disturb the turns.
        variants = {
            name
            for name, each in tunnels.items()
            if isinstance(each, MeshnetNode) and each.is_variant
        }
        requested[FAN_OUT] = [name for name in requested[FAN_OUT] if name not in variants]
    for name, tunnel in list(tunnels.items()):
        try:
            tunnel.check()
        except LabError as error:
            sys.stderr.write(f"skipping {name}: {error}\n")
            del tunnels[name]
    rows = {
        row: [
            tunnels[name]
            for name in names
            if name in tunnels and tunnels[name].supports(ROWS[row].condition)
        ]
        for row, names in requested.items()
    }
    rows = {
        row: selected
        for row, selected in rows.items()
        if selected and row in (options.rows or rows) and _has_tools(row)
    }
    if not rows:
        raise LabError("nothing to measure: no available tunnel supports the selected rows")
    return rows


def _has_tools(row: str) -> bool:
    """Return True if the row's clients and servers are installed; otherwise report the row."""
    try:
        check_tools(*ROWS[row].traffic.tools)
    except LabError as error:
        sys.stderr.write(f"skipping {row}: {error}, or run tools/engines.sh bench\n")
        return False
    return True


def build_assignment_parser(metavar: str) -> Callable[[str], tuple[str, str]]:
    def parse(text: str) -> tuple[str, str]:
        name, separator, value = text.partition("=")
        if not (name and separator and value):
            raise argparse.ArgumentTypeError(f"expected NAME={metavar}")
        return name, value

    return parse


def _parse_row(text: str) -> str:
    if text not in ROWS:
        raise argparse.ArgumentTypeError(f"unknown row {text}; choose from: {_ROWS_HELP}")
    return text


def build_int_parser(minimum: int) -> Callable[[str], int]:
    def parse(text: str) -> int:
        if (number := int(text)) < minimum:
            raise argparse.ArgumentTypeError(f"must be at least {minimum}")
        return number

    return parse


def _parse_args() -> argparse.Namespace:
    assert __doc__ is not None
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--gate", action="store_true", help="measure and check the budgets; exit with 1 on a miss"
    )
    parser.add_argument(
        "--only",
        nargs="+",
        metavar="TUNNEL",
        help=f"tunnels to measure: {' '.join(TUNNELS)}, or a name from --build or --tunnel",
    )
    parser.add_argument("--rows", nargs="+", type=_parse_row, metavar="ROW", help=_ROWS_HELP)
    parser.add_argument(
        "--rounds",
        type=build_int_parser(0),
        default=9,
        help="number of rounds; 0 only prints the recorded results; default: %(default)s",
    )
    parser.add_argument(
        "--seconds",
        type=build_int_parser(1),
        help=f"duration of a turn; default: {DEFAULT_TURN_S}, or {DELAYED_TURN_S} with an RTT",
    )
    parser.add_argument(
        "--build",
        type=build_assignment_parser("PATH"),
        action="append",
        default=[],
        metavar="NAME=PATH",
        help="add a meshnet checkout, or a nebula, wireguard-go, tincd or fastd executable",
    )
    parser.add_argument(
        "--tunnel",
        type=build_assignment_parser("COMMAND"),
        action="append",
        default=[],
        metavar="NAME=COMMAND",
        help="add a tunnel that a shell command starts; see benchmarks/README.md",
    )
    parser.add_argument(
        "--beside",
        default="veth",
        metavar="TUNNEL",
        help="baseline tunnel for the ratios; default: %(default)s",
    )
    parser.add_argument("--results", type=Path, default=RESULTS, help="default: %(default)s")
    parser.add_argument(
        "--chart", type=Path, metavar="SVG", help="write a chart of single-stream TCP throughput"
    )
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
