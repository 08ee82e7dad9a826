"""Formats the results of the `meshnet policy` commands for a terminal."""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

from meshnet.cli.render import Listing, add_row
from meshnet.features.policy.native.toml_writer import format_entry
from meshnet.report import span
from meshnet.wire.cursor import sanitise

if TYPE_CHECKING:
    from meshnet.features.policy.native import reports

_CONSEQUENCES = {
    "unreachable": "; it applies the change when it returns",
    "too-old": "; its containers are unprotected",
    "pending": "; run the command again, or see `meshnet status` there",
}


def _join_lines(lines: Iterable[str]) -> str:
    return "".join(f"{sanitise(line)}\n" for line in lines)


def format_update(report: reports.UpdateReport, *, is_dry_run: bool) -> str:
    """Format the difference, what each selector matches, and where the update is in force."""
    from meshnet.features.policy.native.listing import format_matches

    matches = defaultdict(list)
    for row in report["selectors"]:
        line = f"    {row['key']} {row['selector']} matches {format_matches(row['matches'])}"
        matches[row["policy"] or row["key"]].append(line)
    lines = []
    for change in report["changes"]:
        lines += [f"{change['name']}: {change['action']}", *_format_difference(change)]
        lines += matches.pop(change["name"], ())
    for name, unchanged in matches.items():
        lines += [f"{name}: unchanged", *unchanged]
    counts = Counter(change["action"] for change in report["changes"])
    summary = ", ".join(f"{count} {action}" for action, count in counts.items()) or "no changes"
    if is_dry_run:
        return _join_lines([*lines, f"{summary}; this was a dry run, so nothing was stored"])
    in_force = sum(host["state"] == "in-force" for host in report["hosts"])
    return _join_lines(
        [*lines, f"{summary}; in force on {in_force} of {len(report['hosts'])} hosts"]
    )


def _format_difference(change: reports.ChangeReport) -> Iterator[str]:
    from difflib import SequenceMatcher

    if change["action"] == "unchanged":
        return
    before, after = (
        [] if value is None else format_entry(change["name"], value)[isinstance(value, dict) :]
        for value in (change["before"], change["after"])
    )
    for tag, i, j, k, m in SequenceMatcher(None, before, after, autojunk=False).get_opcodes():
        yield from (f"  {' ' if tag == 'equal' else '-'} {line}" for line in before[i:j])
        yield from (f"  + {line}" for line in after[k:m] if tag != "equal")


def describe_hosts(hosts: Sequence[reports.HostReport]) -> list[str]:
    """Return a warning for each host that needs attention."""
    return [
        f"host {host['host']}: {host['detail']}{_CONSEQUENCES.get(host['state'], '')}"
        for host in hosts
        if host["detail"]
    ]


def format_verdict(report: reports.VerdictReport) -> str:
    """Format each tested flow with the verdicts of both its ends."""
    lines, flows = [], report["flows"]
    if "service" in report:
        port = f"{report['port']}/{report['protocol']}"
        lines.append(f"The service {report['service']} forwards port {port} to its ready backends:")
    for flow in flows:
        source, destination = flow["source"], flow["destination"]
        lines += [
            f"{_describe_end(source)} -> {_describe_end(destination)} "
            f"port {flow['port']}/{report['protocol']}: {flow['verdict']}",
            f"  egress   {source['verdict']}: {source['detail']}",
            f"  ingress  {destination['verdict']}: {destination['detail']}",
        ]
    if len(flows) > 1:
        counts = Counter(flow["verdict"] for flow in flows)
        lines.append(f"{len(flows)} flows: " + ", ".join(f"{n} {v}" for v, n in counts.items()))
    if "service" in report and not all(flow["source"]["host"] for flow in flows):
        lines.append(
            "If this client connects to a published port of another host than the backend's, the "
            "backend sees that host instead: test from that host too."
        )
    return _join_lines(lines)


def _describe_end(end: reports.EndReport) -> str:
    return f"{end['name']} ({end['address']} on {end['host']})" if end["host"] else end["address"]


def render_refusals(flows: Sequence[reports.RefusalReport]) -> object:
    """Render refused and audited flows as a table, with one row for replicas of the same name."""
    if not flows:
        return "No refused or audited flows."
    columns = "FROM", "TO", "PORT", "IP", "ACTION", "DIRECTION", "HOST", "PACKETS", "LAST SEEN"
    listing = Listing(*columns, "POLICIES", optional=("PACKETS", "HOST", "DIRECTION"))
    groups = defaultdict(list)
    for flow in flows:
        cells = (
            flow["source_name"] or flow["source"],
            flow["destination_name"] or flow["destination"],
            f"{flow['port']}/{flow['protocol']}" if flow["port"] else flow["protocol"],
            "" if flow["action"] == "guard" else "v6" if ":" in flow["source"] else "v4",
            flow["action"],
            "" if flow["action"] == "guard" else flow["direction"],
            flow["host"],
        )
        groups[cells, ", ".join(flow["policies"])].append(flow)
    for (cells, policies), group in groups.items():
        packets = sum(flow["packets"] for flow in group)
        age_s = max(0.0, time.time() - max(flow["last_seen"] for flow in group))
        row = *cells, str(packets), f"{span(age_s)} ago", policies
        add_row(listing, *(sanitise(cell) or "-" for cell in row))
    return listing
