"""The commands that inject and repair faults in a lab that runs in another terminal."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import click
from rich.text import Text

from meshnet.cli.help_text import DocumentedCommand
from meshnet.cli.lab.control import DIRECTIONS, HostStatus, find_lab
from meshnet.cli.options import json_option
from meshnet.cli.output import print_result, show
from meshnet.cli.render import Listing, add_row


def _lab_options[F: Callable[..., Any]](command: F) -> F:
    command = click.option(
        "--lab",
        "name",
        metavar="NAME",
        help="The lab to use, if several are running; `meshnet lab run` prints its name.",
    )(command)
    return json_option(command)


@click.command(cls=DocumentedCommand)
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


@click.command(cls=DocumentedCommand)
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


@click.command("block-udp", cls=DocumentedCommand)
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


@click.command(cls=DocumentedCommand)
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
    lab = find_lab(name)
    before = lab.request("status")
    hosts = _drop_none(first, second)
    response = lab.request("heal", *hosts)
    print_result(response, as_json, describe_heal(hosts, before["hosts"], response["hosts"]))


@click.command(cls=DocumentedCommand)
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


@click.command(cls=DocumentedCommand)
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


@click.command(cls=DocumentedCommand)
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


COMMANDS: list[click.Command] = [status, cut, block_udp, heal, kill, start, rebind]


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
