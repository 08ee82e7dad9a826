"""Records the usage, processes and listeners of this host and its containers."""

from __future__ import annotations

from collections.abc import Callable

from meshnet.feature import Node
from meshnet.features.view.record import Record


async def monitor_usage(node: Node, record: Record, is_watched: Callable[[], bool]) -> None:
    """Keep the usage, `MachineFact` and each `ContainerFact` of ``record`` up to date."""
