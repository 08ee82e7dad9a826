"""The recorded duration and CPU time of the parts, by which the scheduler orders and packs them."""

from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from runner.suites import Part

# A shorter part is not recorded, because its position in the queue does not matter.
_MIN_DURATION_S = 10
_DEFAULT_LOAD = 0.7
# Even a part that mostly waits has bursts, for example when its nodes start.
_MIN_LOAD = 0.2
# No process waits for these tiers' guests and pods, so the CPU time of a part omits theirs.
_FIXED_LOADS = {"kubernetes": 1.0, "uml": 1.0}


class Weight(NamedTuple):
    """How long a part runs, and how many cores it uses on average."""

    duration_s: float
    load: float


class Weights:
    """The file ``weights/SUITE.txt``, whose lines are ``PART SECONDS CPU_SECONDS``."""

    def __init__(self, suite: str) -> None:
        self._path = Path("tests/runner/weights", f"{suite}.txt")
        lines = self._path.read_text().splitlines() if self._path.exists() else ()
        self.times = {name: (int(a), int(b)) for name, a, b in map(str.split, lines)}

    def estimate(self, part: Part) -> Weight:
        duration_s, cpu_s = self.times.get(part.name, (1, _DEFAULT_LOAD))
        if not part.has_deadlines:  # Its recorded duration includes the wait for a core.
            return Weight(cpu_s, 1.0)
        return Weight(duration_s, _FIXED_LOADS.get(part.tier, max(cpu_s / duration_s, _MIN_LOAD)))

    def record(self, times: Mapping[str, tuple[float, float] | None]) -> None:
        """Write each part's duration and CPU time. A part without them keeps its line."""
        lines = []
        for name, measured in sorted(times.items()):
            duration_s, cpu_s = measured or self.times.get(name, (0, 0))
            if duration_s >= _MIN_DURATION_S:
                lines.append(f"{name} {duration_s:.0f} {cpu_s:.0f}\n")
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._path.write_text("".join(lines))
