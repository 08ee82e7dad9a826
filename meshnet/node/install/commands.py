"""The click commands `meshnet install`, `join-command`, `uninstall`, and the two checks."""

from __future__ import annotations

import json
import os
import shutil
import sys
from pathlib import Path

import click

from meshnet.cli.help_text import DocumentedCommand
from meshnet.cli.render import Listing, add_row, show
from meshnet.errors import ConfigError
from meshnet.node.command import NodeOptionsHelp
from meshnet.node.install.paths import IS_PACKAGED, PROGRAM
lazy from meshnet.node.install.bundle import find_original_invocation
lazy from meshnet.node.install.check_config import check_config as run_config_checks
lazy from meshnet.node.install.check_host import check_host as run_host_checks
lazy from meshnet.node.install.check_host import print_report
lazy from meshnet.node.install.disk import hold_install_lock
lazy from meshnet.node.install.installer import install as run_install
lazy from meshnet.node.install.installer import read_join_command
lazy from meshnet.node.install.uninstaller import uninstall as run_uninstall

_NODE_OPTIONS = f"{__name__}.options"
_COMMON_OPTIONS = {"Common node": "nickname address advertise password-file token-file docker"}


class _InstallCommand(NodeOptionsHelp):
    """A command whose help lists only the common node options."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        super().format_options(ctx, formatter)
        self.format_node_options(ctx, formatter, _COMMON_OPTIONS)


def _print_full_help(ctx: click.Context, _option: click.Parameter, is_set: bool) -> None:
    if is_set and not ctx.resilient_parsing:
        formatter = ctx.make_formatter()
        install.format_help(ctx, formatter)
        install.format_node_options(ctx, formatter)
        click.echo(formatter.getvalue(), nl=False)
        ctx.exit()


@click.command(
    cls=_InstallCommand,
    context_settings={"ignore_unknown_options": True},
    options_metavar="[NODE OPTIONS]",
)
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED, metavar="[PEER]...")
@click.option("--lock", is_flag=True, help="Create a locked mesh, and print its recovery key.")
@click.option("--delete-password", is_flag=True, help="Delete the password of a locked mesh.")
@click.option("--new-identity", is_flag=True, help="Join as a new peer, and keep the state aside.")
@click.option("--restart", is_flag=True, help="Restart the node even if nothing changed.")
@click.option("--quiet", is_flag=True, help="Never print the join command and its password.")
@click.option("--json", "as_json", is_flag=True, help="Print the output as JSON.")
@click.option(
    "--help-all",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_full_help,
    help="Show this message with all node options, and exit.",
)
def install(arguments: tuple[str, ...], as_json: bool, **flags: bool) -> None:
    """Install or reconfigure the node as a service. Requires root.

    On the first host, omit PEER. At a terminal, the command then prints the join command for the
    other hosts; a script calls `meshnet join-command`. The host gets an overlay address
    automatically. To join a locked mesh, pipe in the token from `meshnet invite`, or set
    MESHNET_TOKEN.

    Node options are saved in /etc/meshnet/meshnet.toml, which you may also edit. Run the command
    again to change settings or apply your edits. If meshnet is from the Debian package, apt
    upgrades the node; otherwise this command upgrades it to the invoked version.

    The exit status is 1 if the mesh refuses the host, or if a token has not admitted it. It is 0
    for any other running node, even if no peer is reachable yet.

    Examples:
      $ meshnet install
      $ meshnet install --lock
      $ meshnet install --password-file mesh-password 192.0.2.1
      $ meshnet install --docker --nickname web-1

    Manual:
      docs/guides/getting-started.md
      docs/reference/commands.md#installation-rules
      docs/reference/options.md
    """
    progress: list[str] = []
    echo = progress.append if as_json else click.echo
    try:
        with hold_install_lock():
            installed = run_install(arguments, _get_invocation(), echo, **flags)
    except BaseException:
        if flags["lock"] and progress:  # It may have the only copy of the recovery key.
            click.echo("\n".join(progress), err=True)
        raise
    if as_json:
        click.echo(json.dumps(installed, indent=2))


@click.command("join-command", cls=DocumentedCommand)
@click.option("--json", "as_json", is_flag=True, help="Print the output as JSON.")
def join_command(as_json: bool) -> None:
    """Print the command that adds another host.

    Requires root and a running, installed node. The output contains the mesh's password, or names
    the key file that you must copy to the new host. --json prints it as `next_host`. In a locked
    mesh, the command fails: use `meshnet invite`.

    Examples:
      $ meshnet join-command
      echo 0f5092f2b613b42e1896f108b1e92f32 | meshnet install 192.0.2.1

    Manual:
      docs/guides/getting-started.md#add-a-host
    """
    line = read_join_command(_get_invocation())
    click.echo(json.dumps({"next_host": line}, indent=2) if as_json else line)


@click.command(cls=DocumentedCommand)
@click.option(
    "--keep-state",
    is_flag=True,
    help="Keep the identity, configuration, password and Docker networks, so that the next "
    "`meshnet install` restores the same peer.",
)
@click.option(
    "--purge",
    is_flag=True,
    help="Also remove the files that you added in /etc/meshnet and /var/lib/meshnet, and the "
    "drop-ins of `systemctl edit meshnet`. It excludes --keep-state.",
)
@click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation.")
@click.option("--json", "as_json", is_flag=True, help="Print the output as JSON.")
def uninstall(keep_state: bool, purge: bool, yes: bool, as_json: bool) -> None:
    """Leave the mesh and undo `meshnet install`. Requires root.

    The command runs `meshnet reset`, and then removes whatever exists of the service, program,
    configuration, passwords and token, but no file of the Debian package. It starts a stopped
    locked or ephemeral node, so that the node can announce its departure.

    It removes the mesh's Docker networks, and lists the containers that it disconnects
    (`disconnected` in --json) and the files that remain. If ufw or firewalld is still open for
    meshnet, it prints the command that closes it (`firewall_commands`).

    It asks for confirmation if containers are attached, or if the host is the only reachable admin
    (`warnings`). Without a terminal, or with --json, it then changes nothing unless you pass --yes.

    If a Docker network of the mesh remains, because of --keep-state or because Docker is stopped,
    /opt/meshnet, the `meshnet` command and the Docker standby remain too. To remove them, run the
    command again while Docker is running.

    Examples:
      $ meshnet uninstall
      $ meshnet uninstall --keep-state --yes

    Manual:
      docs/guides/getting-started.md#stop-start-and-uninstall
      docs/guides/firewall.md#remove-the-rules-from-ufw
      docs/guides/docker.md#the-standby
    """
    if keep_state and purge:
        raise click.UsageError("--keep-state and --purge are mutually exclusive")

    def confirm() -> None:
        if yes:
            return
        if as_json or not sys.stdin.isatty():
            raise ConfigError(
                "this disconnects containers, or removes the only reachable admin; "
                "confirm with --yes"
            )
        if not click.confirm("Uninstall?", err=True):
            raise ConfigError("cancelled; nothing was changed")

    echo = _discard if as_json else click.echo
    with hold_install_lock():
        result = run_uninstall(keep_state=keep_state, purge=purge, echo=echo, confirm=confirm)
    if as_json:
        click.echo(json.dumps(result, indent=2))
        return
    for each in result["removed"]:
        click.echo(f"removed {each}")
    for each in result["left"]:
        click.echo(f"kept {each}; remove it manually if it is no longer needed")
    if not result["removed"]:
        click.echo("nothing to remove")
    for firewall, command in result["firewall_commands"].items():
        click.echo(f"{firewall} is still open for meshnet. To close it, run:\n  {command}")


class _NodeOptionsCommand(DocumentedCommand):
    """A command that hides the arguments after ``--`` from click, as they are node options."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        end = args.index("--") if "--" in args else len(args)
        ctx.meta[_NODE_OPTIONS] = args[end + 1 :]
        return super().parse_args(ctx, args[:end])


@click.command(cls=_NodeOptionsCommand, options_metavar="[OPTIONS]")
@click.argument("file", type=click.Path(path_type=Path), required=False, metavar="[FILE]")
@click.option("--json", "as_json", is_flag=True, help="Print the output as JSON.")
@click.pass_context
def check_config(ctx: click.Context, file: Path | None, as_json: bool) -> None:
    """Validate a node's configuration without starting a node.

    The command prints each configured setting with its source, followed by any warnings, and hides
    passwords. FILE defaults to /etc/meshnet/meshnet.toml. MESHNET_* environment variables apply as
    they do to a node. Node options may follow after `--`.

    Examples:
      $ meshnet check-config -- --listen 127.0.0.1 --mtu 1400
      SETTING  SOURCE        VALUE
      listen   command line  127.0.0.1
      mtu      command line  1400

    Manual:
      docs/reference/options.md
    """
    checked = run_config_checks(file, ctx.meta[_NODE_OPTIONS], os.environ)
    if as_json:
        click.echo(json.dumps(checked, indent=2))
        return
    if not checked["settings"]:
        click.echo("No settings are configured; the defaults apply.")
    else:
        table = Listing("SETTING", "SOURCE", "VALUE")
        for row in checked["settings"]:
            add_row(table, row["name"], row["source"], _format_value(row["value"]))
        show(table)
    for warning in checked["warnings"]:
        click.echo(f"Warning: {warning}.")
    click.echo("The configuration is valid.")


@click.command(cls=DocumentedCommand)
@click.option("--json", "as_json", is_flag=True, help="Print the output as JSON.")
def check_host(as_json: bool) -> None:
    """Report which kernel features this host has, and which data path a node will get.

    The report assumes the default options, has the remedy for each missing feature, and warns of a
    neighbour limit below 16,384. The command needs no node, and may also run beside one. The exit
    status is 1 if a node could not start.

    It leaves no device, rule, file or sysctl behind. However, the kernel loads the modules that its
    probes use, except br_netfilter, which would affect the host's bridges. The row `Autoloaded`
    lists them. Without root, the command uses a user namespace. A feature is `unknown` if its probe
    is not permitted, needs another feature that is missing, or cannot see the cgroups.

    --json has `features`, each with `id` and `available` (null if unknown), and `data_path` and
    `trusted_data_path`: the fast path driver without and with --trusted-subnets, or `user`.
    `overlay_mtu` is the MTU of a new mesh. `errors` lists why a node could not start, and
    `warnings` all other findings except missing features, such as an interface that is too small
    for the encrypted fast path.

    Examples:
      $ meshnet check-host
      Kernel       6.1.0-59-amd64 (x86_64)
      nft          1.0.6
      Data path    user space, encrypted; within --trusted-subnets, unencrypted …
      Overlay MTU  1376 for a new mesh

      FEATURE  STATE    NEEDED FOR
      tun      ok       every node without --no-tap
      esp      missing  the encrypted fast path

    Manual:
      docs/reference/requirements.md#kernel-features
      docs/reference/requirements.md#kernel-limits
      docs/reference/options.md#fast-path
    """
    report = run_host_checks()
    if as_json:
        click.echo(json.dumps(report, indent=2))
    else:
        print_report(report)
    if report["errors"]:
        raise ConfigError(f"a node cannot start on this host: {'; '.join(report['errors'])}")


def _format_value(value: str | int | bool | list[str] | None) -> str:
    if value is None:
        return "(secret)"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return ", ".join(value) if isinstance(value, list) else str(value)


def _discard(_line: str) -> None:
    """Discard a progress message, so that ``--json`` prints only the result."""


def _get_invocation() -> list[str]:
    """Return the command that invokes meshnet, for use in the join command."""
    if IS_PACKAGED:
        return ["meshnet"]
    if Path(sys.prefix) == PROGRAM:  # A joining host has no installed copy yet.
        return [find_original_invocation() or ".venv/bin/meshnet"]
    program = Path(sys.argv[0])
    if program.name != "meshnet":
        return [sys.executable, "-m", "meshnet"]
    return ["meshnet" if shutil.which("meshnet") == str(program) else str(program)]
