"""Adds the failures that other features detect to the live view's record."""

from __future__ import annotations

from collections.abc import Callable

from meshnet.feature import Node
from meshnet.features.view.failure_log import FailureLog


async def follow_failures(node: Node, log: FailureLog, is_watched: Callable[[], bool]) -> None:
    """Add the DNS server's failed look-ups and the policy's refusals to ``log``."""
