"""Renders the results of the ``/v1/services`` routes as tables and lines of text."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from rich.console import Group
from rich.table import Table
from rich.text import Text

from meshnet.cli.render import Listing, add_row
from meshnet.features.services import reports
from meshnet.features.services.reports import ContainerReport, ServiceReport
from meshnet.wire.cursor import sanitise


def render_services(
    rows: Sequence[ServiceReport], project: str | None = None, network: str | None = None
) -> Listing | str:
    """Render the `meshnet service ls` table of the services in a project and on a network."""
    if not rows:
        scope = f" in the project {project}" if project else ""
        scope += f" on the network {network}" if network else ""
        return sanitise(f"No services{scope}.")
    table = Listing("NAME", "VIP", "READY", "PORTS", "OPTIONS")
    for row in rows:
        ready = Text(f"{row['ready']}/{row['backends']}", "" if row["ready"] else "bold red")
        options = sanitise(" ".join(_iter_options(row))) or "-"
        add_row(
            table,
            sanitise(row["qualified_name"]),
            _get_vip(row),
            ready,
            ",".join(row["ports"]),
            options,
        )
    return table


def _get_vip(row: ServiceReport) -> str:
    return next(iter(row["addresses"]), "-")


def _iter_options(row: ServiceReport) -> Iterator[str]:
    if row["is_declared"]:
        yield "(from labels)"
    yield from (f"--select {each}" for each in row["select"])
    if row["check"]:
        yield f"--check {row['check']}"
    if row["affinity"]:
        yield "--affinity"
    if row["prefer_local"]:
        yield "--prefer-local"
    yield from (f"--publish {each}" for each in row["publish"])


def render_detail(report: reports.DetailReport) -> Group:
    """Render a service's options, followed by its backends and the containers left out."""
    service, table = report["service"], Table.grid(padding=(0, 2))
    balancing = ["by client address" if service["affinity"] else "random"]
    balancing += ["local backends first"] if service["prefer_local"] else []
    rows = {
        "Name": service["qualified_name"],
        "DNS name": report["dns_name"],
        "VIP": ", ".join(service["addresses"]) or "none; see `meshnet status`",
        "Ports": ", ".join(service["ports"]),
        "Published": ", ".join(service["publish"]),
        "Selects": _describe_selection(service),
        "Check": service["check"] or "none",
        "Balancing": ", ".join(balancing),
        "Backends": f"{service['ready']} of {service['backends']} ready",
    }
    for title, text in rows.items():
        if text:
            add_row(table, title, sanitise(text))
    if report["is_shadowed_by_docker"]:
        add_row(table, "Note", sanitise(_describe_shadowing(report)))
    for warning in report["warnings"]:
        add_row(table, "Warning", Text(sanitise(warning), "bold red"))
    containers = report["containers"]
    return Group(table, "", _render_containers(containers)) if containers else Group(table)


def _describe_shadowing(report: reports.DetailReport) -> str:
    service, dns_name = report["service"], report["dns_name"]
    return (
        f"On a host that has a backend, Docker resolves the short name {service['name']} to that "
        f"container, which bypasses the VIP. Use {dns_name}, or start the clients with "
        f"`--dns-search {report['domain']} --dns-opt ndots:1` (in Compose, dns_search and dns_opt)."
    )


def _describe_selection(service: ServiceReport) -> str:
    if service["is_declared"]:
        return "the containers whose labels declare it"
    selector = ",".join(service["select"])
    text = f"containers with {selector}" if selector else f"containers named {service['name']}"
    if service["project"]:
        text += f", in the project {service['project']}"
    elif not selector:
        text += ", outside Compose projects"
    return f"{text}, on the network {service['network']}" if service["network"] else text


def _render_containers(rows: Sequence[ContainerReport]) -> Listing:
    ports = ["PORTS"] if any(row["ports"] for row in rows) else []
    columns = "CONTAINER", "HOST", "ADDRESS", *ports, "STATE", "USED", "REASON"
    table = Listing(*columns, optional=(*ports, "ADDRESS"))
    for row in rows:
        cells = (
            *(row["name"], row["host"], next(iter(row["addresses"]), "")),
            *(",".join(row["ports"]) for _ in ports),
            *(row["state"], "yes" if row["is_used"] else "no", row["reason"]),
        )
        add_row(table, *(sanitise(cell) or "-" for cell in cells))
    return table


def format_creation(report: reports.CreationReport) -> list[str]:
    """Format a service's names and VIP, what has changed, and how many containers it selects."""
    service, count = report["service"], report["selected"]
    outcome = "created" if report["is_new"] else "changed" if report["changes"] else "unchanged"
    selected = f"{count} container{'' if count == 1 else 's'} selected"
    lines = [f"{service['qualified_name']} {_get_vip(service)} {outcome}; {selected}"]
    lines.append(f"  DNS name: {report['dns_name']}")
    for change in report["changes"]:
        if change["option"] == "is_declared":
            lines.append("  labels no longer define it")
        else:
            values = f"{_format_value(change['before'])} -> {_format_value(change['after'])}"
            lines.append(f"  {change['option'].replace('_', '-')}: {values}")
    return lines


def _format_value(value: object) -> str:
    if isinstance(value, bool):
        return "on" if value else "off"
    return (", ".join(value) if isinstance(value, list) else str(value)) or "none"


def format_removal(report: reports.RemovalReport) -> list[str]:
    """Format one line for each removed service."""
    return [f"{name}: removed" for name in report["removed"]]


def format_drain(report: reports.DrainReport) -> list[str]:
    """Format the result of draining a container, or of undoing that."""
    if report["is_draining"]:
        state = "already draining" if report["was_draining"] else "draining"
    else:
        state = "no longer draining" if report["was_draining"] else "was not draining"
    services = ", ".join(report["services"]) or "none"
    return [f"{report['container']}: {state}; its services: {services}"]
