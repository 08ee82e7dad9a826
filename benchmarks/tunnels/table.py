"""Formats the results as one table of medians per row, with ratios to a baseline tunnel."""

from collections.abc import Collection, Iterable, Sequence
from typing import Any

from tunnels.results import Ratio, Results
from tunnels.rows import METRICS, ROWS
from tunnels.traffic import Metrics

_OURS = "meshnet"


def render(results: Results, rows: Iterable[str], baseline: str) -> str:
    """Format the tables with ratios to the tunnel ``baseline``, omitting rows without results."""
    measured = filter(results.tunnels, rows)
    return "\n".join(render_row(results, row, ROWS[row].description, baseline) for row in measured)


def render_row(results: Results, row: str, description: str, baseline: str) -> str:
    """Format the table of one row, which must have results."""
    tunnels = results.tunnels(row)
    medians = {tunnel: results.medians(row, tunnel) for tunnel in tunnels}
    shown = [name for name in METRICS if any(name in found for found in medians.values())]
    ratios = {
        name: {
            tunnel: results.compare(row, name, tunnel, _select_baseline(tunnel, baseline, tunnels))
            for tunnel in tunnels
        }
        for name in shown
    }
    headers = [
        METRICS[name].title + (f" (x {baseline})" if any(ratios[name].values()) else "")
        for name in shown
    ]
    lines = [
        [
            tunnel,
            *(_format_cell(name, medians[tunnel], ratios[name][tunnel]) for name in shown),
            _format_remark(tunnels[tunnel]),
        ]
        for tunnel in tunnels
    ]
    rounds = max(len(entry["rounds"]) for entry in tunnels.values())
    title = f"{row}: {description}; medians of {rounds} x {results.rows[row]['seconds']} s"
    return "\n".join([title, *_align_columns([["", *headers, "cipher"], *lines]), ""])


def _select_baseline(tunnel: str, baseline: str, tunnels: Collection[str]) -> str:
    """Return a tunnel's baseline. For another meshnet build, that is the matching variant."""
    same = baseline + tunnel.removeprefix(_OURS)
    return same if tunnel.startswith(_OURS) and baseline != _OURS and same in tunnels else baseline


def _format_cell(name: str, medians: Metrics, ratio: Ratio | None) -> str:
    if name not in medians:
        return "-"
    shown = f"{medians[name]:.{METRICS[name].digits}f}"
    return shown if ratio is None else f"{shown} ({ratio.format()})"


def _format_remark(entry: dict[str, Any]) -> str:
    if "refused" in entry:
        return f"INVALID: {entry['refused']}"
    failed = f"; a round failed: {entry['failed']}" if "failed" in entry else ""
    return ", ".join(entry.get("sealed_by", ())) + failed


def _align_columns(lines: Sequence[Sequence[str]]) -> list[str]:
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return [
        "  ".join(
            [
                first.ljust(widths[0]),
                *(cell.rjust(width) for cell, width in zip(cells, widths[1:-1], strict=True)),
                last,
            ]
        ).rstrip()
        for first, *cells, last in lines
    ]
