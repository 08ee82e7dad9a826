"""What the garbage collection of channels needs to know about the mesh."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import NamedTuple

from meshnet.ids import PeerName


class Departures(NamedTuple):
    """Says whose fragments a `Collector` may collect."""

    select: Callable[[Collection[PeerName]], Collection[PeerName]]
    """Given all writers of a channel, returns those whose fragments may be collected."""
    may_adopt: Callable[[], bool] = lambda: True
    """While this returns False, only fragments without any live value are collected."""
