"""The controls of a host over its data path: a gate for frames, and pinned MAC addresses."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from meshnet.aio import clock
from meshnet.core.engine.engine import Engine
from meshnet.ids import PeerName


class FrameGate:
    """Stops the delivery of frames on every path, while messages and relaying continue.

    A gate that is closed before its mesh starts applies from the first frame.
    """

    def __init__(self, get_engine: Callable[[], Engine | None], drain: Callable[[], None]) -> None:
        self.reason = ""
        """Why the gate is closed, or an empty string."""
        self._queues = False
        self._get_engine = get_engine
        self._drain = drain

    def close(self, reason: str, *, queues: bool = False) -> None:
        """Deliver no frame until `open`, which delivers the latest ones if the gate ``queues``."""
        self._set(reason, queues=queues)

    def open(self) -> None:
        self._set("", queues=False)

    def apply(self, engine: Engine) -> None:
        """Put the gate's state in force."""
        engine.data_path.set_gate(self.reason, clock.now(), queues=self._queues)

    def _set(self, reason: str, *, queues: bool) -> None:
        is_change, self.reason, self._queues = reason != self.reason, reason, queues
        if is_change and (engine := self._get_engine()) is not None:
            self.apply(engine)
            self._drain()


class MacPins:
    """The MAC addresses that belong to one peer, whatever is announced (wire.md section 6.8).

    Pins that precede the mesh's start apply from the first frame.
    """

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
