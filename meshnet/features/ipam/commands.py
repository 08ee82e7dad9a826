"""``meshnet ipam``: inspect, allocate and release addresses manually."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import click
from rich.console import Group

from meshnet.cli.group import CommandGroup
from meshnet.cli.options import node_options, reading_options, watch_option
from meshnet.cli.output import print_addresses, show_report
from meshnet.cli.render import Listing, add_row
from meshnet.client import Client
from meshnet.report import span


@click.group(cls=CommandGroup)
def ipam() -> None:
    """Inspect, allocate and release mesh addresses.

    Examples:
      $ meshnet ipam allocate web
      $ meshnet ipam show

    Manual:
      docs/guides/ipam.md
    """


@ipam.command("show")
@watch_option
@reading_options
def show_all(client: Client, as_json: bool, watch_s: float | None) -> None:
    """Show how many addresses each host owns, and this host's allocations.

    Examples:
      $ meshnet ipam show
      Range 10.32.0.0/12

      HOST    ADDRESSES  REACHABLE
      host-1  1048576    yes

    Manual:
      docs/guides/ipam.md
    """
    show_report(lambda: client.call("GET", "/v1/ipam"), _render, as_json, watch_s)


def _render(response: Mapping[str, Any]) -> object:
    if not response["range"]:
        return "no addresses are allocated yet; `meshnet ipam allocate ID` allocates the first"
    owners = Listing("HOST", "ADDRESSES", "REACHABLE")
    for row in response["owners"]:
        reachable = "yes" if row["reachable"] else "no"
        add_row(owners, row["nickname"], str(row["addresses"]), reachable)
    uses = Listing("ADDRESS", "SINCE", "ID")
    for row in response["uses"]:
        since = "-" if row["since_s"] is None else span(row["since_s"])
        add_row(uses, row["address"], since, row["id"])
    return Group(f"Range {response['range']}", "", owners, "", uses)


@ipam.command()
@click.argument("id_", metavar="ID")
@click.option("--subnet", default="", metavar="CIDR", help="Subnet of the range to allocate from.")
@node_options
def allocate(id_: str, subnet: str, client: Client, as_json: bool) -> None:
    """Allocate an address to ID, or print the one it already has.

    Examples:
      $ meshnet ipam allocate web
      10.32.68.61

    Manual:
      docs/guides/ipam.md
    """
    body = {"id": id_, "subnet": subnet}
    print_addresses(client.call("POST", "/v1/ipam/allocate", body), as_json)


@ipam.command()
@click.argument("id_", metavar="ID")
@click.argument("address")
@node_options
def claim(id_: str, address: str, client: Client, as_json: bool) -> None:
    """Assign ADDRESS to ID, unless it is in use.

    The error names what uses the address. An ID that starts with `reserved/` reserves the address
    until it is released.

    Examples:
      $ meshnet ipam claim printer 10.32.0.9
      10.32.0.9

    Manual:
      docs/guides/ipam.md
    """
    print_addresses(client.call("POST", "/v1/ipam/claim", {"id": id_, "address": address}), as_json)


@ipam.command()
@click.argument("id_", metavar="ID")
@node_options
def release(id_: str, client: Client, as_json: bool) -> None:
    """Release the addresses of ID, if it has any.

    The command also succeeds if ID has none.

    Examples:
      $ meshnet ipam release web
      10.32.68.61

    Manual:
      docs/guides/ipam.md
    """
    print_addresses(client.call("POST", "/v1/ipam/release", {"id": id_}), as_json)


@ipam.command()
@click.argument("id_", metavar="ID")
@reading_options
def lookup(id_: str, client: Client, as_json: bool) -> None:
    """Print the addresses allocated to ID on this host.

    Examples:
      $ meshnet ipam lookup web
      10.32.68.61

    Manual:
      docs/guides/ipam.md
    """
    print_addresses(client.call("GET", "/v1/ipam/lookup", {"id": id_}), as_json)
