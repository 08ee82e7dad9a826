"""Draws a bar chart of single-stream TCP throughput and CPU cost for the encrypted tunnels.

Unencrypted tunnels are omitted: they are several times faster and would compress the scale. So are
the previous release, because the docs show only the current one, and the floor (an instrument).
"""

from collections.abc import Sequence

from svg import COLOURS, build_document
from tunnels.command import Floor
from tunnels.gates import PREVIOUS_RELEASE
from tunnels.kernel import UNENCRYPTED
from tunnels.results import Results

ROW = "tcp1"
# Each metric's title, and whether higher is better. The best tunnel is drawn at the top.
PANELS = {
    "gbit_per_s": ("One TCP stream: Gb/s", True),
    "cpu_s_per_gb": ("CPU-seconds per GB, both ends", False),
}
WIDTH, PANEL_WIDTH = 920, 270
TOP, LEFT, GAP, LINE = 50, 140, 190, 26
OURS, OTHERS = COLOURS[3], COLOURS[0]


def draw(results: Results) -> str:
    """Return the tunnel chart as SVG. Raises ValueError if no encrypted tunnel has `tcp1`
    results."""
    medians = {
        tunnel: figures
        for tunnel, entry in results.tunnels(ROW).items()
        if (figures := results.medians(ROW, tunnel))
        and entry["sealed_by"] != [UNENCRYPTED]
        and tunnel not in (PREVIOUS_RELEASE, Floor.name)
    }
    if not medians:
        raise ValueError(f"cannot draw the chart: {ROW} has no results for an encrypted tunnel")
    parts = []
    for number, (figure, (title, more_is_better)) in enumerate(PANELS.items()):
        values = [(found[figure], tunnel) for tunnel, found in medians.items()]
        values.sort(reverse=more_is_better)
        parts += _draw_panel(LEFT + number * (PANEL_WIDTH + GAP), title, values)
    height = TOP + LINE * len(medians) + 10
    return build_document("Tunnel comparison: throughput and CPU cost", WIDTH, height, parts)


def _draw_panel(left: int, title: str, ranked: Sequence[tuple[float, str]]) -> list[str]:
    parts = [f'<text x="{left}" y="{TOP - 20}" font-size="14" font-weight="bold">{title}</text>']
    scale = PANEL_WIDTH / max(value for value, _ in ranked)
    for number, (value, tunnel) in enumerate(ranked):
        top, length = TOP + number * LINE, round(value * scale, 1)
        colour = OURS if tunnel.startswith("meshnet") else OTHERS
        parts.append(
            f'<text x="{left - 8}" y="{top + 13}" text-anchor="end">{tunnel}</text>'
            f'<rect x="{left}" y="{top}" width="{length}" height="{LINE - 8}" fill="{colour}"/>'
            f'<text x="{left + length + 5}" y="{top + 13}">{value:.2f}</text>'
        )
    return parts
