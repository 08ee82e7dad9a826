"""The ``meshnet lab`` commands, which run a mesh on one machine and inject faults into it."""

from __future__ import annotations

import itertools
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from types import FrameType
from typing import Any, NoReturn

import click
from rich.text import Text

from meshnet.cli import render
from meshnet.cli.group import CommandGroup
from meshnet.cli.lab.check import build_result_table, check_mesh
from meshnet.cli.lab.control import DIRECTIONS, HostStatus, LabServer, find_lab
from meshnet.cli.lab.hosts import MAX_HOSTS, OPEN_VSWITCH, LabError, Underlay, check_tools
from meshnet.cli.lab.impairments import Impairments
from meshnet.cli.lab.mesh import LabMesh
from meshnet.cli.lab.nat import DEFAULT_KIND, KINDS
from meshnet.cli.lab.topology import TOPOLOGIES
from meshnet.cli.options import Amount, json_option
from meshnet.cli.output import print_result, show
from meshnet.cli.render import Listing, add_row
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
    started_at = time.monotonic()

    def log(line: str) -> None:
        click.echo(f"[{time.monotonic() - started_at:5.1f} s] {line}")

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
    server = LabServer(mesh)
    for host in mesh.hosts:
        nat = f" behind NAT {Underlay.ipv4(host.number)}" if host.behind_nat else ""
        click.echo(
            f"{host.nickname}: overlay {host.overlay_ipv4} {host.overlay_ipv6}, "
            f"underlay {host.underlay_ipv4}{nat}\n"
            f"    enter:  {host.namespace.get_enter_command()}\n"
            f"    status: {sys.executable} -m meshnet status --api {host.api}\n"
            f"    log:    {host.log}"
        )
    command_names = ", ".join(command.name or "" for command in FAULT_COMMANDS)
    click.echo(f"lab {server.name} is ready; from another terminal, meshnet lab: {command_names}")
    click.echo("Press Ctrl-C to stop the lab")
    try:
        server.serve()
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


def _lab_options[F: Callable[..., Any]](command: F) -> F:
    command = click.option(
        "--lab",
        "name",
        metavar="NAME",
        help="The lab to use, if several are running; `meshnet lab run` prints its name.",
    )(command)
    return json_option(command)


@lab.command()
@_lab_options
def status(name: str | None, as_json: bool) -> None:
    """Show each lab host's node state, addresses and partitions.

    The namespaces are anonymous, so `ip netns` does not list them. To run a command on a host,
    prefix it with the host's ENTER column.

    Examples:
      $ meshnet lab status
      HOST  NODE     UNDERLAY   NAT  ENTER               PARTITIONED FROM
      h1    running  192.0.2.1  -    nsenter -t 4711 -n  -

    Manual:
      docs/guides/lab.md#inject-faults
    """
    response = find_lab(name).request("status")
    show(lambda: response if as_json else _build_table(response["hosts"]), as_json)


@lab.command()
@click.argument("first", metavar="HOST")
@click.argument("second", metavar="[HOST]", required=False)
@_lab_options
def cut(first: str, second: str | None, name: str | None, as_json: bool) -> None:
    """Partition HOST from all other hosts, or two hosts from each other.

    Underlay packets are dropped silently, without RST or ICMP. ARP is dropped too, so after a few
    seconds the kernels report "no route to host", as on a real Ethernet. Undo it with `meshnet lab
    heal`.

    Examples:
      $ meshnet lab cut h1 h2
      partitioned h1 from h2; to undo: meshnet lab heal h1 h2

    Manual:
      docs/guides/lab.md#inject-faults
    """
    hosts = _drop_none(first, second)
    response = find_lab(name).request("cut", *hosts)
    message = f"partitioned {first} from {second or 'all other hosts'}"
    print_result(response, as_json, f"{message}; to undo: meshnet lab heal {' '.join(hosts)}")


@lab.command("block-udp")
@click.argument("first", metavar="HOST")
@click.argument("second", metavar="[HOST]", required=False)
@click.option(
    "--direction",
    type=click.Choice(DIRECTIONS),
    default="both",
    show_default=True,
    help="Which packets of the first HOST to drop.",
)
@_lab_options
def block_udp(
    first: str, second: str | None, direction: str, name: str | None, as_json: bool
) -> None:
    """Drop UDP between HOST and all other hosts, or between two hosts.

    TCP still passes. Undo it with `meshnet lab heal`.

    Examples:
      $ meshnet lab block-udp h2
      blocked UDP between h2 and all other hosts; to undo: meshnet lab heal h2

    Manual:
      docs/guides/lab.md#inject-faults
    """
    hosts, other = _drop_none(first, second), second or "all other hosts"
    response = find_lab(name).request(f"block-udp {direction}", *hosts)
    path = {"in": f"from {other} to {first}", "out": f"from {first} to {other}"}
    message = "blocked UDP " + path.get(direction, f"between {first} and {other}")
    print_result(response, as_json, f"{message}; to undo: meshnet lab heal {' '.join(hosts)}")


@lab.command()
@click.argument("first", metavar="[HOST]", required=False)
@click.argument("second", metavar="[HOST]", required=False)
@_lab_options
def heal(first: str | None, second: str | None, name: str | None, as_json: bool) -> None:
    """Undo all partitions and UDP blocks, those of HOST, or those between two hosts.

    Examples:
      $ meshnet lab heal h1 h2
      connectivity restored between h1 and h2
      $ meshnet lab heal h2
      connectivity restored at h2

    Manual:
      docs/guides/lab.md#inject-faults
    """
    client = find_lab(name)
    before = client.request("status")
    hosts = _drop_none(first, second)
    response = client.request("heal", *hosts)
    print_result(response, as_json, describe_heal(hosts, before["hosts"], response["hosts"]))


@lab.command()
@click.argument("host")
@_lab_options
def kill(host: str, name: str | None, as_json: bool) -> None:
    """Kill the node of HOST with SIGKILL; the host stays up.

    The host's kernel then rejects packets for the node. To simulate a host that fails silently, use
    `meshnet lab cut`.

    Examples:
      $ meshnet lab kill h2
      killed the node of h2; to restart it: meshnet lab start h2

    Manual:
      docs/guides/lab.md#inject-faults
    """
    response = find_lab(name).request("kill", host)
    message = f"killed the node of {host}; to restart it: meshnet lab start {host}"
    print_result(response, as_json, message)


@lab.command()
@click.argument("host")
@_lab_options
def start(host: str, name: str | None, as_json: bool) -> None:
    """Restart the node of HOST with its previous identity and state.

    The command waits until the node responds.

    Examples:
      $ meshnet lab start h2
      the node of h2 is running

    Manual:
      docs/guides/lab.md#inject-faults
    """
    response = find_lab(name).request("start", host)
    print_result(response, as_json, f"the node of {host} is running")


@lab.command()
@click.argument("host")
@_lab_options
def rebind(host: str, name: str | None, as_json: bool) -> None:
    """Flush the mappings of HOST's NAT gateway, so that its external ports change.

    A reboot of the gateway has the same effect. The host's next packets come from a new port, and
    packets to the old port get no response. Only the kind `masquerade` reuses the old port if that
    is free.

    Examples:
      $ meshnet lab rebind h3
      flushed the NAT mappings of h3

    Manual:
      docs/guides/lab.md#inject-faults
    """
    response = find_lab(name).request("rebind", host)
    print_result(response, as_json, f"flushed the NAT mappings of {host}")


FAULT_COMMANDS = (status, cut, block_udp, heal, kill, start, rebind)
"""The commands that act on a lab that runs in another terminal."""


def _drop_none(*hosts: str | None) -> list[str]:
    return [host for host in hosts if host is not None]


def describe_heal(named: Sequence[str], before: list[HostStatus], after: list[HostStatus]) -> str:
    """Describe the effect of healing the ``named`` hosts, or all hosts if none is named."""
    where = ("", " at ", " between ")[len(named)] + " and ".join(named)
    if list(map(_list_faults, before)) == list(map(_list_faults, after)):
        message = f"there was no partition{where}"
    else:
        message = f"connectivity restored{where}"
    remaining = [row["host"] for row in after if _list_faults(row)]
    return f"{message}; still partitioned: {', '.join(remaining)}" if remaining else message


def _list_faults(row: HostStatus) -> list[str]:
    """Return the hosts that a host cannot reach at all, or over UDP."""
    return [*row["cut_off_from"], *(f"{host} (outbound UDP)" for host in row["udp_blocked_to"])]


def _build_table(hosts: list[HostStatus]) -> Listing:
    columns = ("HOST", "NODE", "UNDERLAY", "NAT", "ENTER", "PARTITIONED FROM")
    table = Listing(*columns, optional=("ENTER", "NAT"))
    for row in hosts:
        add_row(
            table,
            row["host"],
            Text(row["node"], "green" if row["node"] == "running" else "red"),
            row["underlay"],
            " ".join(filter(None, (row["nat"], row["nat_kind"]))) or "-",
            row["enter"],
            Text(", ".join(faults := _list_faults(row)) or "-", "red" if faults else ""),
        )
    return table
