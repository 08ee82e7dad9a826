"""The read-only HTTP routes of `--status-addr` (docs/reference/options.md)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from meshnet.aio.mesh import Mesh
from meshnet.features.status import build_health_routes
from meshnet.http.messages import Answer, Request, Routes, as_json
from meshnet.report import Report, describe_membership


def build_status_routes(
    mesh: Mesh,
    get_report: Callable[[], Report],
    is_ready: Callable[[], bool] = lambda: True,
    check: Callable[[Request], None] = lambda _: None,
) -> Routes:
    """Build the routes for the JSON report, the plain-text status and the readiness check.

    The first two call ``check``, which may raise Refused.
    """

    async def report(request: Request) -> Answer:
        check(request)
        return as_json(get_report())

    async def status(request: Request) -> Answer:
        check(request)
        return Answer(format_status(get_report()).encode())

    health = build_health_routes(mesh, is_ready)
    return {("GET", "/v1/report"): report, ("GET", "/"): status, **health}


def format_status(report: Report) -> str:
    """Format a node's status report as a one-screen plain-text summary."""
    states = Counter(row["state"] for row in report["connections"])
    access = f"password or key ({report['secrets']} accepted)"
    if report["open"]:
        access = "OPEN: anyone may join"
    if (membership := report.get("membership")) is not None and membership["locked"]:
        access = describe_membership(membership)
    rows = [
        ("name", f"{report['name']} ({report['nickname']})"),
        ("network", report["network"]),
        ("access", access),
        ("version", report["version"]),
        ("ready", "yes" if report["ready"] else "no"),
        ("listening", report["listen"]),
        ("tap", f"{report['tap'] or 'none'}, overlay MTU {report['mtu']}"),
        ("overlay", ", ".join(report.get("overlay_networks", [])) or "no address"),
        ("peers", f"{len(report['peers'])} known, including this node"),
        ("connections", ", ".join(f"{n} {state}" for state, n in sorted(states.items())) or "none"),
    ]
    rows += [("warning", warning) for warning in report.get("warnings", [])]
    for row in report["connections"]:
        label = row["nickname"] or row["peer"][:8] or row["address"]
        fields = (label, row["address"], row["state"], row["path"], row["cipher"], row["reason"])
        rows.append(("", " ".join(field for field in dict.fromkeys(fields) if field)))
    return "".join(f"{key + ':' if key else '':<13}{value}\n" for key, value in rows)
