"""The commands that query and control a running node (docs/reference/commands.md)."""

from __future__ import annotations

import time

import click

from meshnet.cli import render
from meshnet.cli.genkey import genkey
from meshnet.cli.options import Amount, node_options, reading_options, watch_option
from meshnet.cli.output import show
from meshnet.cli.reset import reset
from meshnet.client import Client
from meshnet.report import Pong
from meshnet.version import __version__

_PING_INTERVAL_S = 1.0


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="meshnet")
def cli() -> None:
    """Inspect and control the meshnet node on this host.

    To start one, run `meshnet install` as root; `meshnet join-command` then prints the command for
    the other hosts. To run a node in the foreground, see `python -m meshnet.node --help`.

    Options go after the command: `--api PATH` (or MESHNET_API) selects the node's Unix socket, and
    `--json` prints machine-readable output.
    """


@cli.command()
@watch_option
@reading_options
def status(client: Client, as_json: bool, watch_s: float | None) -> None:
    """Show the node's identity, health and current troubles."""

    def fetch() -> object:
        report = client.report()
        return report if as_json else render.render_status(report)

    show(fetch, as_json, watch_s)


@cli.command()
@watch_option
@reading_options
def peers(client: Client, as_json: bool, watch_s: float | None) -> None:
    """List all known peers and their reachability."""

    def fetch() -> object:
        report = client.report()
        return report["peers"] if as_json else render.render_peers(report)

    show(fetch, as_json, watch_s)


@cli.command()
@watch_option
@reading_options
def connections(client: Client, as_json: bool, watch_s: float | None) -> None:
    """List connections with their state, path, cipher and RTT."""

    def fetch() -> object:
        report = client.report()
        return report["connections"] if as_json else render.render_connections(report)

    show(fetch, as_json, watch_s)


@cli.command()
@watch_option
@reading_options
def targets(client: Client, as_json: bool, watch_s: float | None) -> None:
    """List the addresses that the node dials.

    Shows configured addresses and discovered peers, each with its last result and next retry.
    """

    def fetch() -> object:
        targets = client.targets()
        return targets if as_json else render.render_targets(targets)

    show(fetch, as_json, watch_s)


@cli.command()
@watch_option
@reading_options
def multicast(client: Client, as_json: bool, watch_s: float | None) -> None:
    """List multicast groups and their subscribers."""

    def fetch() -> object:
        groups = client.multicast_groups()
        return groups if as_json else render.render_multicast(groups)

    show(fetch, as_json, watch_s)


@cli.command()
@reading_options
def report(client: Client, as_json: bool) -> None:  # noqa: ARG001  # Always JSON.
    """Print the node's full report as JSON."""
    show(client.report, as_json=True)


@cli.command()
@click.argument("peer")
@reading_options
def explain(peer: str, client: Client, as_json: bool) -> None:
    """Diagnose the connection to PEER.

    PEER is a nickname, a peer name, a name prefix of at least 8 digits, or a dialled address.
    """
    explanation = client.explain(peer)
    if as_json:
        show(lambda: explanation, as_json)
        return
    nicknames = {row["name"]: row["nickname"] for row in client.report()["peers"]}
    show(lambda: render.render_explanation(explanation, nicknames), as_json)


@cli.command()
@click.argument("addresses", nargs=-1, required=True, metavar="HOST[:PORT]...")
@node_options
def connect(addresses: tuple[str, ...], client: Client, as_json: bool) -> None:
    """Add peer addresses to connect to.

    An address that is already a target is retried immediately. The addresses persist across
    restarts until `meshnet forget` removes them.
    """
    connecting = client.connect(addresses)
    if as_json:
        show(lambda: {"connecting": connecting}, as_json)
    for address in () if as_json else connecting:
        click.echo(f"connecting to {address}; see `meshnet targets`")


@cli.command()
@click.argument("addresses", nargs=-1, required=True, metavar="HOST[:PORT]...")
@node_options
def forget(addresses: tuple[str, ...], client: Client, as_json: bool) -> None:
    """Stop dialling these addresses, and close unneeded links.

    This also holds after a restart, even for an address in the configuration, until `meshnet
    connect` adds the address again.
    """
    forgotten = client.forget(addresses)
    if as_json:
        show(lambda: {"forgotten": forgotten}, as_json)
    for address in () if as_json else forgotten:
        click.echo(f"forgotten: {address}")


@cli.command()
@click.argument("wanted", nargs=-1, required=True, metavar="PEER...")
@click.option(
    "--data",
    is_flag=True,
    help="Also remove their entries in application channels, but no policies or services.",
)
@node_options
def rmpeer(wanted: tuple[str, ...], data: bool, client: Client, as_json: bool) -> None:
    """Remove decommissioned peers from the whole mesh.

    PEER is a nickname, a peer name, or a name prefix of at least 8 digits.
    """
    removed = client.rmpeer(wanted, data=data)
    if as_json:
        show(lambda: {"removed": removed}, as_json)
    for row in () if as_json else removed:
        click.echo(render.format_removal(row))


@cli.command()
@click.argument("peer")
@click.option(
    "-c", "--count", type=click.IntRange(1), default=4, show_default=True, help="Number of probes."
)
@click.option(
    "--timeout",
    "timeout_s",
    type=Amount(0.01, 5.0),
    default=1.0,
    help="Seconds to wait for each reply.",
)
@node_options
def ping(peer: str, count: int, timeout_s: float, client: Client, as_json: bool) -> None:
    """Measure the RTT to PEER over the data session.

    PEER is a nickname, a peer name, or a name prefix of at least 8 digits.
    """
    pongs: list[Pong] = []
    for seq in range(1, count + 1):
        if seq > 1:
            time.sleep(_PING_INTERVAL_S)
        pongs.append(client.ping(peer, seq=seq, timeout_s=timeout_s))
        if not as_json:
            click.echo(render.format_pong(peer, pongs[-1]))
    if as_json:
        show(lambda: pongs, as_json)
    else:
        click.echo(render.format_ping_summary(pongs))
    if all(pong["rtt_ms"] is None for pong in pongs):
        raise SystemExit(1)


@cli.command()
@node_options
def reload(client: Client, as_json: bool) -> None:
    """Reload the node's settings, as SIGHUP does.

    Passwords, keys, peers and the log level take effect without a restart.
    """
    result = client.reload()
    if as_json:
        show(lambda: result, as_json)
    elif result["unchanged"]:
        names = ", ".join(result["unchanged"])
        click.echo(f"reloaded; restart required to apply: {names}")
    else:
        click.echo("reloaded")
    for warning in () if as_json else result["warnings"]:
        click.echo(f"warning: {warning}")


cli.add_command(genkey)
cli.add_command(reset)
