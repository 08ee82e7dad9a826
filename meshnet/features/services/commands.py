"""``meshnet service``: create, list, inspect and remove services, and drain their backends."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import click

from meshnet.cli.options import node_options, reading_options, watch_option
from meshnet.cli.output import print_warnings, show
from meshnet.client import Client
from meshnet.features.services import rendering
from meshnet.wire.cursor import sanitise

_Command = Callable[..., Any]

_force_option = click.option(
    "--force", is_flag=True, help="Make the change even if this host has not synced with the mesh."
)


def _get_only_value(_context: object, option: click.Parameter, values: Sequence[str]) -> str | None:
    """Return an option's only value.

    Click would ignore all but the last value, and the API would treat an empty one as omitted.
    """
    if len(set(values)) > 1:
        raise click.BadParameter("it takes one value, but is repeated.", param=option)
    if values and not values[0].strip():
        raise click.BadParameter("it is empty; give it a value, or omit it.", param=option)
    return values[0] if values else None


def _single_option(name: str, metavar: str, text: str) -> Callable[[_Command], _Command]:
    return click.option(name, multiple=True, callback=_get_only_value, metavar=metavar, help=text)


def _scope_options(command: _Command) -> _Command:
    command = _single_option("--network", "NETWORK", "The service's container network.")(command)
    return _single_option("--project", "PROJECT", "The service's Compose project.")(command)


def _post(
    client: Client,
    action: str,
    options: dict[str, Any],
    as_json: bool,
    format_lines: Callable[[Any], Iterable[str]],
) -> None:
    """Call a route that changes the mesh, and print its report and warnings."""
    body = {key: value for key, value in options.items() if value is not None}
    report = client.call("POST", f"/v1/services/{action}", body)
    if as_json:
        show(lambda: report, as_json)
        return
    for line in format_lines(report):
        click.echo(sanitise(line))
    print_warnings(report["warnings"])


@click.group()
def service() -> None:
    """Manage services, which balance one address over healthy containers."""


@service.command()
@click.argument("name")
@click.option(
    "--port",
    "ports",
    multiple=True,
    required=True,
    metavar="PORT[:TARGET][/udp]",
    help="A port of the VIP, and the backends' port if it differs; repeatable.",
)
@click.option(
    "--select",
    multiple=True,
    metavar="KEY=VALUE",
    help="Select the containers that match all of these (default: those named NAME).",
)
@_single_option(
    "--check", "tcp|http:/PATH", "Connect to each backend's TCP ports, or GET PATH from the first."
)
@click.option("--affinity", is_flag=True, help="Send each client address to the same backend.")
@click.option("--prefer-local", is_flag=True, help="Prefer the backends on the client's host.")
@click.option(
    "--publish",
    multiple=True,
    metavar="[ADDRESS:]HOST_PORT:PORT[/udp]",
    help="Forward a port of every host to the service's PORT; repeatable.",
)
@_single_option("--address", "VIP|net:SUBNET", "The VIP, or the subnet to allocate it from.")
@_scope_options
@_force_option
@node_options
def create(client: Client, as_json: bool, **options: Any) -> None:
    """Create a service for the whole mesh, or replace its options.

    The VIP of an existing service stays. NAME is one DNS label, or NAME.PROJECT[.NETWORK],
    or NAME.NETWORK.
    """
    _post(client, "create", options, as_json, rendering.format_creation)


@service.command("ls")
@_scope_options
@watch_option
@reading_options
def list_services(client: Client, as_json: bool, watch_s: float | None, **scope: Any) -> None:
    """List the services, with their VIPs and the number of ready backends."""
    printed: set[str] = set()  # With --watch, each warning is printed once.

    def fetch() -> object:
        report = client.call("GET", "/v1/services", scope)
        print_warnings(each for each in report["warnings"] if each not in printed)
        printed.update(report["warnings"])
        rows = report["services"]
        return rows if as_json else rendering.render_services(rows, **scope)

    show(fetch, as_json, watch_s)


@service.command("show")
@click.argument("name")
@_scope_options
@watch_option
@reading_options
def show_service(client: Client, as_json: bool, watch_s: float | None, **query: Any) -> None:
    """Show a service's options, its backends, and why a container is left out.

    NAME may be qualified, as in web.shop, or a VIP.
    """

    def fetch() -> object:
        report = client.call("GET", "/v1/services/show", query)
        return report if as_json else rendering.render_detail(report)

    show(fetch, as_json, watch_s)


@service.command("rm")
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@_scope_options
@_force_option
@node_options
def remove(client: Client, as_json: bool, **options: Any) -> None:
    """Remove services from the whole mesh, and release their VIPs."""
    _post(client, "remove", options, as_json, rendering.format_removal)


@service.command()
@click.argument("container")
@click.option("--undo", is_flag=True, help="Let the container receive new connections again.")
@node_options
def drain(client: Client, as_json: bool, **options: Any) -> None:
    """Send no new connections to a container of this host.

    Open connections continue. The command returns when the reachable hosts have applied the change,
    so the container can then be stopped.
    """
    _post(client, "drain", options, as_json, rendering.format_drain)
