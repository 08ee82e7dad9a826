"""Detects overload from the kernel's drop counters for the UDP socket and the frame port."""

from __future__ import annotations

from meshnet.aio import clock
from meshnet.aio.net.udp import UdpSocket
from meshnet.core.engine.engine import Engine
from meshnet.errors import DropReason
from meshnet.ports import FramePort
from meshnet.troubles import Trouble

# The drop ratio that indicates overload. TCP's congestion control causes less loss than this.
MAX_DROP_RATIO = 0.02
# In a shorter window, a single burst could exceed the ratio.
WINDOW_S = 4.0
_MIN_DURATION_S = 30.0


class OverloadDetector:
    """Tracks the fraction of incoming packets that the kernel drops before the node reads them."""

    def __init__(self, engine: Engine, udp: UdpSocket, port: FramePort | None) -> None:
        self._engine = engine
        self._udp = udp
        self._port = port
        self._sampled_at = clock.now()
        self._previous = (0, 0)
        self._drop_ratio = 0.0

    def troubles(self) -> list[Trouble]:
        """Return a ``too-slow`` health warning if the kernel drops too many incoming packets."""
        now = clock.now()
        if now - self._sampled_at >= WINDOW_S:
            self._sampled_at = now
            self._sample()
        if self._drop_ratio <= MAX_DROP_RATIO:
            return []
        text = f"the node is overloaded: it drops {self._drop_ratio:.0%} of incoming packets"
        advice = "Set --workers 2, or more if the host has more cores."
        return [Trouble("too-slow", text, advice=advice, lasts_s=_MIN_DURATION_S)]

    def _sample(self) -> None:
        counters = self._engine.counters
        self._udp.count_overflow(self._engine.data_path)
        dropped = counters.drops[DropReason.RECEIVE_BUFFER_FULL]
        dropped += self._port.overflowed if self._port is not None else 0
        handled = counters.datagrams_received + counters.frames_sent
        dropped_before, handled_before = self._previous
        self._previous = dropped, handled
        new_drops = dropped - dropped_before
        self._drop_ratio = new_drops / max(1, new_drops + handled - handled_before)
