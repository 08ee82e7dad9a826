"""``meshnet diagnose``: find out why a connection fails."""

from __future__ import annotations

import click

from meshnet.cli.completion import complete_ends
from meshnet.cli.help_text import DocumentedCommand
from meshnet.cli.options import WORKLOAD_HELP, Amount, reading_options
from meshnet.cli.output import show
from meshnet.client import Client
from meshnet.features.diagnose import MAX_TIMEOUT_S
from meshnet.wire.cursor import sanitise
lazy from meshnet.features.diagnose.model import NOT_REACHED, DiagnosisReport

# A node waits 10 s for the whole response to a proxied request.
_MAX_PROXIED_TIMEOUT_S = 8
_COLOURS = {"ok": "green", "failed": "red", "degraded": "yellow", "unknown": "yellow"}
_LIMITS = "This sent no packet to the application, and sees no firewall inside a container."


@click.command(cls=DocumentedCommand, epilog=WORKLOAD_HELP)
@click.argument("source", metavar="FROM", shell_complete=complete_ends)
@click.argument("destination", metavar="TO[:PORT]", shell_complete=complete_ends)
@click.argument("port", required=False, metavar="[PORT]")
@click.option(
    "--timeout",
    "timeout_s",
    type=Amount(0.1, MAX_TIMEOUT_S, "s"),
    metavar="SECONDS",
    help="Wait this long for each response of a host (default: 3.5).",
)
@reading_options
def diagnose(
    port: str | None, timeout_s: float | None, client: Client, as_json: bool, **ends: str
) -> None:
    """Find out why FROM cannot connect to TO.

    It checks the name, the endpoints, the path between their hosts, the MTU, the policy, the hosts'
    firewalls, the backends and the listener. It runs on any host, and FROM must be in the mesh. TO
    may also be a Kubernetes Service. Write UDP as PORT/udp, and IPv6 as '[ADDRESS]:PORT'. The
    exit status is 1 if a check fails.

    The checks of a host that does not respond within --timeout are `unknown`. A host's probes take
    up to 2 s of that time. The maximum is 45 s, or 8 s with --host, because the whole command fails
    after 60 s, or 10 s with --host.

    Examples:
      $ meshnet diagnose web db:8081
      name      ok        db resolves to 10.32.4.7
      …
      listener  failed    nothing listens on 8081/tcp in db on host-2; open ports: …

    Manual:
      docs/guides/troubleshooting.md#a-connection-fails
      docs/reference/commands.md#checks-of-diagnose
      docs/reference/commands.md#naming-a-workload
    """
    if client.host and (timeout_s or 0) > _MAX_PROXIED_TIMEOUT_S:
        raise click.UsageError(f"With --host, --timeout is at most {_MAX_PROXIED_TIMEOUT_S} s.")
    if port is not None:
        name = ends["destination"]
        is_bare_ipv6 = name.count(":") > 1 and not name.startswith("[")
        ends["destination"] = f"[{name}]:{port}" if is_bare_ipv6 else f"{name}:{port}"
    report: DiagnosisReport = client.call("GET", "/v1/diagnose", ends | {"timeout_s": timeout_s})
    if as_json:
        show(lambda: report, as_json)
    else:
        _print_checks(report)
        click.echo("\n".join(["", *map(sanitise, _conclude(report))]))
    if report["verdict"] == "failed":
        raise SystemExit(1)


def _print_checks(report: DiagnosisReport) -> None:
    """Print a line for each check, and one line for all that an earlier check has prevented."""
    prevented = [row["check"] for row in report["checks"] if row["detail"] == NOT_REACHED.detail]
    for row in report["checks"]:
        if row["check"] not in prevented:
            status = click.style(f"{row['status']:<8}", _COLOURS.get(row["status"]))
            click.echo(f"{row['check']:<8}  {status}  {sanitise(row['detail'])}")
    if prevented:
        click.echo(f"Not checked: {', '.join(prevented)}.")


def _conclude(report: DiagnosisReport) -> list[str]:
    """Return the first failure or else each degradation, with remedies, and the checks not made."""
    lines = []
    for row in report["checks"]:
        if row["status"] == report["verdict"] == "degraded" or (
            row["status"] == "failed" and row["check"] == report["first"]
        ):
            verb = "failed" if row["status"] == "failed" else "found a degradation"
            lines += [f"The {row['check']} check {verb}: {row['detail']}.", row["remedy"]]
    unknown = [row for row in report["checks"] if row["status"] == "unknown"]
    if report["verdict"] == "incomplete" and {row["cause"] for row in unknown} == {"external"}:
        lines.append("No check failed. The destination is outside the mesh, and was not inspected.")
        lines += dict.fromkeys(row["remedy"] for row in unknown)
    elif unknown and report["verdict"] != "failed":
        names = ", ".join(row["check"] for row in unknown)
        lines.append(f"No check failed, but these could not be made: {names}.")
        lines += dict.fromkeys(row["remedy"] for row in unknown)
    lines = list(filter(None, lines)) or ["All checks passed."]
    return lines if report["verdict"] == "failed" else [*lines, _LIMITS]
