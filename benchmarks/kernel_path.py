"""Benchmark the data path between containers against Flannel's, and check its budgets. Needs root.

    python benchmarks/kernel_path.py                       # all rows and budgets; 4 minutes
    python benchmarks/kernel_path.py --rows http-new --only flannel meshnet
    python benchmarks/kernel_path.py --build before=../old --beside before --only meshnet before

`tools/engines.sh bench` unpacks wrk, nginx and iptables. benchmarks/README.md describes the rows.
"""

import argparse
import contextlib
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

# The benchmarks use the helpers in tests/support.
sys.path.insert(1, str(Path(__file__).parents[1] / "tests"))

from compare import build_assignment_parser, build_int_parser, warn_if_busy
from meshnet.cli.lab.hosts import LabError, check_tools
from overlays.flannel import Flannel
from overlays.meshnet_networks import build_networks
from overlays.rows import GATES, MIN_ROUNDS, ROWS, measure_row
from overlays.testbed import Network, Testbed
from tunnels import gates, table
from tunnels.meshnet_node import THIS_CHECKOUT
from tunnels.programs import add_engines_to_environment
from tunnels.results import Results
from tunnels.tunnel import InvalidMeasurementError

_INTERRUPTED = 130
_TOOLS = (("iperf3", "iperf3"), ("nft", "nftables"))
_HTTP_TOOLS = (("wrk", "wrk"), ("nginx", "nginx"))
# A deployment mostly waits for its nodes.
_CONCURRENT_DEPLOYMENTS = 3


def main() -> int:
    """Run the comparison. Return 0 if all budgets of the selection are met, 130 if interrupted."""
    options = _parse_args()
    add_engines_to_environment()
    with tempfile.TemporaryDirectory() as directory:
        results = Results(options.results or Path(directory, "results.json"))
        try:
            has_http = any(ROWS[row].workload.connections for row in options.rows)
            check_tools(*_TOOLS, *(_HTTP_TOOLS if has_http else ()))
            _run(options, results)
        except KeyboardInterrupt:
            return _INTERRUPTED
        except (LabError, InvalidMeasurementError) as error:
            sys.stderr.write(f"{error}\n")
            return 1
    selected = [
        gate
        for gate in GATES
        if gate.metric.row in options.rows
        if not options.only or {gate.metric.tunnel, gate.baseline.tunnel} <= set(options.only)
    ]
    verdicts, passed = gates.check(results, selected)
    if selected and options.rounds < MIN_ROUNDS:
        verdicts, passed = f"{verdicts}inconclusive: fewer than {MIN_ROUNDS} rounds\n", False
    sys.stdout.write(verdicts)
    return 0 if passed else 1


def _run(options: argparse.Namespace, results: Results) -> None:
    plan = _build_plan(options)
    networks = list(dict.fromkeys(network for each in plan.values() for network in each))
    warn_if_busy()
    # The nodes die with the thread that has started them, so the pool lasts for the whole run.
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(_CONCURRENT_DEPLOYMENTS) as pool:
        testbeds = {network: stack.enter_context(Testbed()) for network in networks}
        list(pool.map(lambda network: network.deploy(testbeds[network]), networks))
        for row, selected in plan.items():
            deployed = {network: testbeds[network] for network in selected}
            measure_row(row, deployed, options.rounds, options.seconds, results)
            baseline = options.beside or ROWS[row].baseline
            print(table.render_row(results, row, ROWS[row].description, baseline), flush=True)


def _build_plan(options: argparse.Namespace) -> dict[str, list[Network]]:
    """Select the networks of each row, and report and skip those that are unavailable."""
    checkouts = {"meshnet": THIS_CHECKOUT} | {n: Path(path).absolute() for n, path in options.build}
    built = (each for name, path in checkouts.items() for each in build_networks(name, path))
    networks: dict[str, Network] = {each.name: each for each in (Flannel(), *built)}
    if unknown := set(options.only or ()) - set(networks):
        raise LabError(f"unknown network {min(unknown)}; choose from: {' '.join(networks)}")
    for name, network in list(networks.items()):
        try:
            if options.only and name not in options.only:
                del networks[name]
            else:
                network.check()
        except LabError as error:
            sys.stderr.write(f"skipping {name}: {error}\n")
            del networks[name]
    plan = {}
    for name, row in ROWS.items():
        names = [row.baseline, *(build + suffix for build in checkouts for suffix in row.variants)]
        selected = [networks[each] for each in dict.fromkeys(names) if each in networks]
        if selected and name in options.rows:
            plan[name] = selected
    if not plan:
        raise LabError("nothing to measure: the selected rows have none of the available networks")
    return plan


def _parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--rows", nargs="+", choices=ROWS, default=list(ROWS), metavar="ROW", help=" ".join(ROWS)
    )
    parser.add_argument("--only", nargs="+", metavar="NETWORK", help="the networks to measure")
    parser.add_argument(
        "--rounds", type=build_int_parser(1), default=40, help="default: %(default)s"
    )
    parser.add_argument(
        "--seconds", type=float, default=0.08, help="duration of each turn; default: %(default)s"
    )
    parser.add_argument(
        "--build",
        type=build_assignment_parser("PATH"),
        action="append",
        default=[],
        metavar="NAME=PATH",
        help="add another meshnet checkout",
    )
    parser.add_argument(
        "--beside", metavar="NETWORK", help="baseline for the tables; default: each row's own"
    )
    parser.add_argument("--results", type=Path, metavar="JSON", help="record every turn")
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
