"""Moves Ethernet frames between the protocol engine and its frame port, such as a TAP device."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from meshnet.aio import clock
from meshnet.core.datapath.forwarding import Delivery, expand_runs
from meshnet.errors import DropReason
from meshnet.ports import FramePort, Offload
from meshnet.wire.offload.bundles import Bundle

if TYPE_CHECKING:
    from meshnet.core.engine.engine import Engine
    from meshnet.core.workers.worker import Worker

# Limit each burst, so that control traffic is not starved. 64 frames take about 1 ms.
MAX_BURST_FRAMES = 64


class PortIO:
    """The base class for I/O on a TAP-like frame port, and the no-op for a peer without one."""

    def __init__(self, engine: Engine | Worker) -> None:
        self._engine = engine
        self.disabled_offloads: Mapping[Offload, str] = {}
        """Offloads that the port supports but that were disabled, with the reasons."""

    def read(self) -> bool:
        """Read and forward the host's Ethernet frames. Raises TapError if the device is gone.

        Returns False if every frame hit the forwarding cache, so that no deadline has changed.
        """
        return False

    def send_punted(self, frames: list[bytes], now: float) -> None:
        """Forward frames that a worker has read from its queue of the device."""
        self._engine.receive_frames(frames, now)

    def deliver(self, frames: Sequence[Delivery]) -> None:
        """Write Ethernet frames received from peers to the host's network device."""

    def write_bundle(self, bundle: Bundle) -> None:
        """Deliver the frames of one bundle."""
        self.deliver((bundle,))


class FrameIO(PortIO):
    """Reads and writes Ethernet frames one at a time, on a device without offloads."""

    def __init__(self, engine: Engine | Worker, port: FramePort) -> None:
        super().__init__(engine)
        self._port = port

    def read(self) -> bool:
        self._engine.receive_frames(self._port.read_frames(MAX_BURST_FRAMES), clock.now())
        return True

    def deliver(self, frames: Sequence[Delivery]) -> None:
        if dropped := self._port.write_frames(expand_runs(frames)):
            self._engine.counters.drops[DropReason.TAP_WRITE_FAILED] += dropped
