"""Reports overflows of the kernel's ARP and IPv6 neighbour tables as health warnings."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable

from meshnet.linux.routing.neighbours import NeighbourTable, read_neighbour_table
from meshnet.troubles import Trouble

# A table near its limit overflows in bursts, between which the warning must not clear.
HOLD_S = 300.0
# Both tables take 0.2 ms to read. While a warning is active, every check reads them, so that the
# remedy clears it immediately.
INTERVAL_S = 20.0
# Enough for 250 containers with 60 peers each. An entry takes about 500 bytes.
MIN_SUGGESTED_LIMIT = 16384
_ADVICE = (
    "All containers of a machine share this limit. Raise it on the machine itself, not in a "
    "container, and add the settings to a file in /etc/sysctl.d."
)


class NeighbourOverflowDetector:
    """Watches the kernel's counts of neighbour entries that it could not allocate."""

    def __init__(self, read: Callable[[int], NeighbourTable] = read_neighbour_table) -> None:
        self._read = read
        self._tables: dict[int, NeighbourTable] = {}
        self._overflowed_at: dict[int, float] = {}
        self._sampled_at = -math.inf

    def find_troubles(self, now: float) -> list[Trouble]:
        """Return a warning for each table that has recently overflowed at its current limit."""
        if self._overflowed_at or now - self._sampled_at >= INTERVAL_S:
            self._sampled_at = now
            for version in (4, 6):
                with contextlib.suppress(OSError):  # The kernel may lack IPv6.
                    self._sample(version, now)
        self._overflowed_at = {v: at for v, at in self._overflowed_at.items() if now - at < HOLD_S}
        return [_build_trouble(v, self._tables[v].limit) for v in self._overflowed_at]

    def _sample(self, version: int, now: float) -> None:
        table = self._read(version)
        previous, self._tables[version] = self._tables.get(version, table), table
        if table.limit > previous.limit:
            self._overflowed_at.pop(version, None)
        elif table.overflows > previous.overflows:
            self._overflowed_at[version] = now


def _build_trouble(version: int, limit: int) -> Trouble:
    text = (
        f"the kernel's IPv{version} neighbour table has overflowed its limit of {limit} entries, "
        "so this host and its containers drop packets to new neighbours"
    )
    sysctl, suggested = f"net.ipv{version}.neigh.default", max(MIN_SUGGESTED_LIMIT, 4 * limit)
    # Above gc_thresh2, the kernel evicts entries that are only 5 s old.
    command = f"sysctl -w {sysctl}.gc_thresh2={suggested // 2} {sysctl}.gc_thresh3={suggested}"
    return Trouble(
        "neighbour-table-full", text, about=f"IPv{version}", advice=_ADVICE, command=command
    )
