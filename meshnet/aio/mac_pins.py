"""The MAC addresses that belong to one peer, whatever the peers announce (wire.md section 6.8)."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from meshnet.core.engine.engine import Engine
from meshnet.ids import PeerName


class MacPins:
    """The pins of a mesh. Those that precede its start apply from the first frame."""

    def __init__(self, get_engine: Callable[[], Engine | None], drain: Callable[[], None]) -> None:
        self.current: dict[bytes, PeerName] = {}
        """The peer of each pinned address. Callers must not modify it."""
        self._get_engine = get_engine
        self._drain = drain

    def update(self, pins: Mapping[bytes, PeerName | None]) -> None:
        """Pin addresses to peers, or for None release them."""
        for mac, peer in pins.items():
            if peer is None:
                self.current.pop(mac, None)
            else:
                self.current[mac] = peer
        if pins and (engine := self._get_engine()) is not None:
            engine.pin_macs(pins)
            self._drain()
