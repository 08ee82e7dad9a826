"""The ``meshnet lab`` commands, which run a mesh on one machine interactively or as a check."""

from __future__ import annotations

import itertools
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from types import FrameType
from typing import Any, NoReturn

import click

from meshnet.cli import render
from meshnet.cli.group import CommandGroup
from meshnet.cli.lab import fault_commands
from meshnet.cli.lab.check import build_result_table, check_mesh
from meshnet.cli.lab.control import LabServer
from meshnet.cli.lab.hosts import MAX_HOSTS, OPEN_VSWITCH, LabError, Underlay, check_tools
from meshnet.cli.lab.impairments import Impairments
from meshnet.cli.lab.mesh import LabMesh
from meshnet.cli.lab.nat import DEFAULT_KIND, KINDS
from meshnet.cli.lab.topology import TOPOLOGIES
from meshnet.cli.options import Amount
from meshnet.linux.privileges import advise_on_namespaces, find_tun_problem, is_root_with

_FULL_MESH_TIMEOUT_S = 30.0
_FAST_PATH_TIMEOUT_S = 10.0
# A handshake takes several round trips and times out after 5 s.
MAX_DELAY_MS = 500
_UNSHARE = ["unshare", "--user", "--map-root-user", "--net"]
_CAPABILITIES = ("NET_ADMIN", "SYS_ADMIN")


class _HostSelection(click.ParamType[str]):
    """A count of hosts, taken from the end, or host names: `2`, `h1,h3`."""

    name = "N|HOST[,HOST...]"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        if re.fullmatch(r"\d{1,3}|h\d{1,3}(,h\d{1,3})*", value) is None:
            self.fail(f"'{value}' is neither a host count nor a host list (h1,h3).", param, ctx)
        return str(value)


@click.group(cls=CommandGroup)
def lab() -> None:
    """Run a temporary test mesh in network namespaces.

    `meshnet lab run` starts a lab. The other commands inject and repair faults from another
    terminal, which needs the same TMPDIR. With --json, each of them prints the same output as
    `meshnet lab status --json`.

    Examples:
      $ meshnet lab run
      $ meshnet lab cut h1 h2

    Manual:
      docs/guides/lab.md
    """


for command in fault_commands.COMMANDS:
    lab.add_command(command)


@lab.command()
@click.option(
    "--hosts",
    type=click.IntRange(1, MAX_HOSTS),
    default=3,
    show_default=True,
    metavar="N",
    help="Number of hosts, which are named h1, h2 and so on.",
)
@click.option(
    "--topology",
    type=click.Choice(list(TOPOLOGIES)),
    default="full",
    show_default=True,
    help="Which hosts are directly connected on the underlay; other traffic is relayed.",
)
@click.option(
    "--loss",
    "loss_percent",
    type=Amount(0, 100, "%"),
    default=0.0,
    metavar="PERCENT",
    help="Packet loss between hosts, in each direction.",
)
@click.option(
    "--delay",
    "delay_ms",
    type=Amount(0, MAX_DELAY_MS, "ms"),
    default=0.0,
    metavar="MS",
    help="One-way delay added to each packet; the RTT grows by twice this value.",
)
@click.option(
    "--jitter",
    "jitter_ms",
    type=Amount(0, MAX_DELAY_MS, "ms"),
    default=0.0,
    metavar="MS",
    help="Maximum random delay added to each packet; packets are not reordered.",
)
@click.option(
    "--rate",
    "rate_mbit",
    type=Amount(0.01, 10_000, "mbit"),
    metavar="MBIT",
    help="Rate limit per host and direction, in Mbit/s, with a 50 ms queue.",
)
@click.option(
    "--nat",
    type=_HostSelection(),
    help="Put hosts behind their own NAT gateways: a count (the last hosts), or their names.",
)
@click.option(
    "--nat-kind",
    metavar="KIND[,KIND...]",
    help=f"The kind of all NAT gateways, or of each: {', '.join(KINDS)}. Default: {DEFAULT_KIND}.",
)
@click.option(
    "--block-udp",
    type=_HostSelection(),
    help="Drop all UDP packets of hosts: a count (the last hosts), or their names.",
)
@click.option(
    "--fastpath",
    type=click.Choice(["auto", "odp", "ovs", "vxlan"]),
    help="Offload forwarding to the kernel where possible, unencrypted unless --sealed. "
    "With `ovs`, each host runs Open vSwitch, which forwards in user space if the kernel lacks "
    "the module.",
)
@click.option(
    "--sealed",
    is_flag=True,
    help="Encrypt the fast path with ESP. Without ESP support, the nodes forward the frames.",
)
@click.option(
    "--check",
    is_flag=True,
    help="Ping all pairs, measure throughput, and exit, with status 1 if any pair failed.",
)
def run(
    hosts: int,
    topology: str,
    loss_percent: float,
    delay_ms: float,
    jitter_ms: float,
    rate_mbit: float | None,
    nat: str | None,
    nat_kind: str | None,
    block_udp: str | None,
    fastpath: str | None,
    sealed: bool,
    check: bool,
) -> None:
    """Start hosts with one node each, and wait for a full mesh. Ctrl-C stops the lab.

    Requires /dev/net/tun, and either user namespaces or root with CAP_NET_ADMIN and CAP_SYS_ADMIN.
    The nodes read the usual MESHNET_* variables.

    With --delay, --jitter or --rate, all packets pass through one process, which forwards at most
    200 Mbit/s.

    Hosts behind NAT need one host without NAT, and have no IPv6 on the underlay. The kind
    `masquerade` is a Linux gateway without a firewall. It is port-restricted, but an early inbound
    packet changes its mapping. It drops packets that arrive with a TTL of 1, which stands for a
    router between the gateways.

    Examples:
      $ meshnet lab run --hosts 2 --check
      [  0.0 s] starting 2 hosts (full), one node each
      $ meshnet lab run --nat 2 --loss 2 --delay 20
      $ MESHNET_DEGREE=4 meshnet lab run --hosts 12

    Manual:
      docs/guides/lab.md
      docs/guides/nat.md#kinds-of-nat
    """
    if sealed and fastpath is None:
        raise click.UsageError("--sealed needs --fastpath: it encrypts the kernel data path")
    behind_nat = _parse_hosts("--nat", nat, hosts)
    nat_kinds = _parse_nat_kinds(nat_kind, behind_nat)
    without_udp = _parse_hosts("--block-udp", block_udp, hosts)
    impairments = Impairments(
        loss_percent=loss_percent,
        delay_s=delay_ms / 1e3,
        jitter_s=jitter_ms / 1e3,
        rate_bits_per_s=(rate_mbit or 0.0) * 1e6,
    )
    check_tools(("ping", "iputils-ping"))
    if loss_percent or behind_nat or without_udp or fastpath is not None:
        check_tools(("nft", "nftables"))
    if fastpath == "ovs":
        check_tools(OPEN_VSWITCH)
    _acquire_privileges(*(["NET_RAW"] if check else []))  # ping opens a raw socket.
    # Clean up on every signal, and handle Ctrl-C even if the shell set it to be ignored.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, _exit_on_signal)
    start = time.monotonic()

    def log(line: str) -> None:
        click.echo(f"[{time.monotonic() - start:5.1f} s] {line}")

    log(f"starting {hosts} hosts ({topology}), one node each")
    with LabMesh(
        hosts,
        topology=topology,
        impairments=impairments,
        behind_nat=behind_nat,
        nat_kinds=nat_kinds,
        without_udp=without_udp,
        fastpath=fastpath,
        sealed=sealed,
    ) as mesh:
        try:
            mesh.wait_full_mesh(_FULL_MESH_TIMEOUT_S, log)
        except LabError as error:
            # A user who impairs the underlay wants to observe the effect.
            if check or impairments == Impairments():
                raise
            log(f"{error}; continuing, because the underlay is impaired on purpose")
        if fastpath is not None:
            try:
                mesh.wait_fast_paths(_FAST_PATH_TIMEOUT_S)
            except LabError as error:
                log(f"{error}; continuing")
            else:
                if not mesh.has_kernel_paths():
                    log("Open vSwitch forwards in user space here, which is slower than the node")
        if not check:
            _serve_until_interrupted(mesh)
            return
        results = check_mesh(mesh, log)
        render.show(build_result_table(results))
        failed = [result for result in results if not result.passed]
    log("removed the lab")
    if failed:
        raise LabError(f"{len(failed)} of {len(results)} pairs failed")


def _parse_hosts(option: str, value: str | None, hosts: int) -> list[int]:
    if value is None:
        return []
    if value.isdigit():
        numbers = list(range(hosts - int(value) + 1, hosts + 1))
    else:
        numbers = list(dict.fromkeys(int(name.removeprefix("h")) for name in value.split(",")))
    if not all(1 <= number <= hosts for number in numbers):
        raise click.UsageError(f"{option} {value}: there are {hosts} hosts, h1 to h{hosts}.")
    return numbers


def _parse_nat_kinds(value: str | None, behind_nat: list[int]) -> dict[int, str]:
    if value is None:
        return {}
    kinds = value.split(",")
    if not set(kinds) <= set(KINDS):
        raise click.UsageError(f"--nat-kind {value}: the kinds are {', '.join(KINDS)}.")
    if not behind_nat:
        raise click.UsageError("--nat-kind needs --nat, which selects the hosts behind NAT.")
    if len(kinds) not in (1, len(behind_nat)):
        raise click.UsageError(f"--nat-kind {value}: give one kind, or one per host of --nat.")
    return dict(zip(behind_nat, itertools.cycle(kinds)))


def _exit_on_signal(number: int, _frame: FrameType | None) -> NoReturn:
    raise SystemExit(128 + number)


def _serve_until_interrupted(mesh: LabMesh) -> None:
    lab = LabServer(mesh)
    for host in mesh.hosts:
        nat = f" behind NAT {Underlay.ipv4(host.number)}" if host.behind_nat else ""
        click.echo(
            f"{host.nickname}: overlay {host.overlay_ipv4} {host.overlay_ipv6}, "
            f"underlay {host.underlay_ipv4}{nat}\n"
            f"    enter:  {host.namespace.get_enter_command()}\n"
            f"    status: {sys.executable} -m meshnet status --api {host.api}\n"
            f"    log:    {host.log}"
        )
    command_names = ", ".join(command.name or "" for command in fault_commands.COMMANDS)
    click.echo(f"lab {lab.name} is ready; from another terminal, meshnet lab: {command_names}")
    click.echo("Press Ctrl-C to stop the lab")
    try:
        lab.serve()
    except KeyboardInterrupt:
        click.echo("stopping")


def list_obstacles(*extra_capabilities: str) -> list[str]:
    """Return each missing device or privilege that prevents a lab, with its remedy."""
    needed = (*_CAPABILITIES, *extra_capabilities)
    obstacles = [problem] if (problem := find_tun_problem()) else []
    if not is_root_with(*needed) and shutil.which("unshare"):
        # AppArmor may permit a user namespace, and deny the use of its capabilities.
        command = [*_UNSHARE, "unshare", "--net", "true"]
        probe = subprocess.run(command, capture_output=True, text=True, check=False)
        if probe.returncode != 0:
            reason, remedy = " ".join(probe.stderr.split()), advise_on_namespaces(*needed)
            obstacles.append(f"cannot create a user and network namespace ({reason}): {remedy}")
    return obstacles


def _acquire_privileges(*extra_capabilities: str) -> None:
    """Return if the process is privileged; otherwise re-execute the command in a user namespace.

    Raises LabError that lists all obstacles, so that a container is recreated only once.
    """
    if obstacles := list_obstacles(*extra_capabilities):
        raise LabError("; ".join(obstacles))
    if not is_root_with(*_CAPABILITIES, *extra_capabilities):
        os.execvp(_UNSHARE[0], [*_UNSHARE, sys.executable, "-m", "meshnet", *sys.argv[1:]])
