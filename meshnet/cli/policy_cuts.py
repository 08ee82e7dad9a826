"""Warns of the open connections that a change of the policies cuts, and asks for confirmation."""

from __future__ import annotations

import os
import sys
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import click

from meshnet.cli.output import print_warnings

# These limits keep the warnings and the question on one screen.
_MAX_SERVERS = 20
_MAX_NAMES = 4

yes_option = click.option(
    "--yes", "-y", is_flag=True, help="Do not ask before cutting connections that are in use."
)


def confirm_cuts(preview: Mapping[str, Any], *, yes: bool, as_json: bool) -> list[str]:
    """Warn of the cuts in a dry run's report, and ask at a terminal. Raises click.Abort.

    Returns the warnings. They precede the change, which may cut the operator's own session.
    """
    is_terminal = sys.stdin is not None and sys.stdin.isatty() and sys.stderr.isatty()
    must_ask = is_terminal and not yes and preview.get("cuts")
    warnings = describe_cuts(preview)
    if must_ask or not as_json:
        print_warnings(warnings)
    if must_ask:
        click.confirm("Change the policies, and cut these connections?", abort=True, err=True)
    return warnings


def describe_cuts(report: Mapping[str, Any]) -> list[str]:
    """Return a warning for each server and port that loses connections, and for unchecked hosts."""
    groups, cuts = defaultdict(list), report.get("cuts", ())
    # Workloads come first, because a crawler has thousands of outside servers.
    for cut in sorted(cuts, key=lambda cut: not cut["destination_name"]):
        server = cut["destination_name"] or cut["destination"]
        groups[f"{server} port {cut['port']}/{cut['protocol']}"].append(cut)
    warnings = [_describe_group(*each) for each in list(groups.items())[:_MAX_SERVERS]]
    if (more := len(groups) - len(warnings)) > 0:
        warnings.append(f"the change cuts connections to {more} more ports: see --dry-run --json")
    # sshd sets it to the client's address and port, and the server's address and port.
    session = os.environ.get("SSH_CONNECTION", "").split()
    del session[1:2]
    if any(session == [cut["source"], cut["destination"], str(cut["port"])] for cut in cuts):
        warnings.append("the change cuts your own SSH session")
    unchecked = defaultdict(list)
    for row in report.get("unchecked_hosts", ()):
        unchecked[row["detail"]].append(row["host"])
    return warnings + [
        f"the change may cut unlisted connections on {_join(hosts)}: {detail}"
        for detail, hosts in list(unchecked.items())[:_MAX_SERVERS]
    ]


def _describe_group(server: str, cuts: Sequence[Mapping[str, Any]]) -> str:
    count = sum(cut["connections"] for cut in cuts)
    named_first = sorted(cuts, key=lambda cut: not cut["source_name"])
    clients = dict.fromkeys(cut["source_name"] or cut["source"] for cut in named_first)
    policies = dict.fromkeys(f"[{name}]" for cut in cuts for name in cut["policies"])
    return (
        f"the change cuts {count} connection{'s' * (count != 1)} from {_join(clients)} "
        f"to {server}, which no rule in {_join(policies)} allows"
    )


def _join(names: Collection[str]) -> str:
    more = len(names) - _MAX_NAMES
    return ", ".join(list(names)[:_MAX_NAMES]) + f" and {more} more" * (more > 0)
