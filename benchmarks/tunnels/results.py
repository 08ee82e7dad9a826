"""Stores the tunnel measurements in a JSON file, which is rewritten after every measurement.

    {"tcp1": {"seconds": 4, "tunnels": {"tinc": {"sealed_by": [...], "rounds": [{...}, ...]}}}}

Each item of ``rounds`` has the metrics of one turn, and the number of its ``round``. A run replaces
each row that it measures, because only results of the same run are comparable.
"""

import json
import os
import platform
import statistics
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from tunnels.traffic import Metrics


class Ratio(NamedTuple):
    """The median of the ratios of two tunnels' results, and their lower and upper quartiles."""

    median: float
    low: float
    high: float

    def format(self) -> str:
        """Format the median, and the quartiles if they differ."""
        digits = 2 if self.median < 10 else 0
        median, low, high = (f"{value:.{digits}f}" for value in self)
        return median if self.low == self.high else f"{median} [{low}-{high}]"


def summarise_ratios(ratios: Sequence[float]) -> Ratio | None:
    """Return the median and quartiles of ``ratios``, or None if there are none."""
    if len(ratios) < 2:
        return Ratio(ratios[0], ratios[0], ratios[0]) if ratios else None
    low, median, high = statistics.quantiles(ratios, method="inclusive")
    return Ratio(median, low, high)


class Results:
    """The measurements of a tunnel comparison. ``rows`` mirrors the JSON file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.rows: dict[str, Any] = {}
        self._pending: dict[str, Any] = {}
        if path.exists():
            self.rows = json.loads(path.read_text(encoding="utf-8"))

    def begin(self, rows: Mapping[str, Iterable[str]], seconds: float) -> None:
        """Start a new run of these rows. Each row keeps its old results until its first new one."""
        for row, tunnels in rows.items():
            self._pending[row] = {
                "at": time.strftime("%Y-%m-%d %H:%M"),
                "machine": f"{os.cpu_count()} cores, Linux {platform.release()}",
                "seconds": seconds,
                "tunnels": {tunnel: {"rounds": []} for tunnel in tunnels},
            }

    def add(self, row: str, tunnel: str, number: int, cipher: str, metrics: Metrics) -> None:
        """Record the metrics of a tunnel's turn in the round ``number``."""
        entry = self._entry(row, tunnel)
        # A single cipher, unless a node negotiated a different one in another round.
        entry["sealed_by"] = sorted({*entry.get("sealed_by", ()), cipher})
        rounded = {name: round(value, 4) for name, value in metrics.items()}
        entry["rounds"].append({"round": number, **rounded})
        self._write()

    def fail(self, row: str, tunnel: str, reason: str) -> None:
        """Record that one round failed. The other rounds remain valid."""
        self._entry(row, tunnel)["failed"] = reason
        self._write()

    def reject(self, row: str, tunnel: str, reason: str) -> None:
        """Invalidate all of a tunnel's results in a row, in every round."""
        self._entry(row, tunnel)["refused"] = reason
        self._write()

    def tunnels(self, row: str) -> dict[str, Any]:
        """Return each tunnel's entry in a row: ``rounds``, ``sealed_by`` and any failure reason."""
        found: dict[str, Any] = self.rows.get(row, {}).get("tunnels", {})
        return found

    def medians(self, row: str, tunnel: str) -> Metrics:
        """Return the median of each metric, or an empty dict if there are no valid results."""
        rounds = self._list_valid_turns(row, tunnel)
        names = {name for one in rounds for name in one} - {"round"}
        return {
            name: statistics.median(one[name] for one in rounds if name in one) for name in names
        }

    def compare(self, row: str, metric: str, tunnel: str, baseline: str) -> Ratio | None:
        """Return the ratio of two tunnels within the rounds that both completed, or None."""
        ours, theirs = (
            [turn for turn in self._list_valid_turns(row, name) if metric in turn]
            for name in (tunnel, baseline)
        )
        bases = {turn["round"]: turn[metric] for turn in theirs}
        pairs = [(turn[metric], bases.get(turn["round"])) for turn in ours]
        return summarise_ratios([value / base for value, base in pairs if base])

    def _list_valid_turns(self, row: str, tunnel: str) -> list[Metrics]:
        entry = self.tunnels(row).get(tunnel, {})
        return [] if "refused" in entry else entry.get("rounds", [])

    def _entry(self, row: str, tunnel: str) -> dict[str, Any]:
        if row in self._pending:
            self.rows[row] = self._pending.pop(row)
        entry: dict[str, Any] = self.rows[row]["tunnels"][tunnel]
        return entry

    def _write(self) -> None:
        # Replace the file atomically, so that a killed run leaves the previous version.
        new = self._path.with_suffix(".new")
        new.write_text(json.dumps(self.rows, indent=1) + "\n", encoding="utf-8")
        new.replace(self._path)
