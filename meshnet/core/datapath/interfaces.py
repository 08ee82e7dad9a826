"""Protocols for the broadcast, worker and fast-path components that the data path calls."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from meshnet.errors import DropReason
from meshnet.events import FastPathChanged
from meshnet.ids import PeerName
from meshnet.wire.datagram import PartType


class Broadcaster(Protocol):
    """Distributes flooded frames in a mesh where a peer has sessions with only some peers."""

    def send(self, frames: Sequence[bytes], now: float) -> DropReason | None:
        """Send local frames, which fit one datagram, to all peers. Return any drop reason."""

    def receive(
        self, kind: PartType, body: bytes, previous_hop: PeerName, now: float
    ) -> DropReason | None:
        """Handle a peer's broadcast or broadcast-key message. Return the drop reason, if any."""


class PartHandler(Protocol):
    """Handles the in-session messages in which a peer describes its workers or kernel fast path."""

    def receive(self, peer: PeerName, body: bytes, now: float) -> DropReason | None:
        """Handle a peer's worker or fast-path control message. Return the drop reason, if any."""


class KernelPaths(PartHandler, Protocol):
    """Tracks the peers whose traffic is offloaded to the kernel fast path."""

    def is_up(self, peer: PeerName) -> bool: ...

    def get_down_reason(self, peer: PeerName) -> str:
        """Return the reason why the fast path to ``peer`` is down."""

    def get_fitting_mtus(self) -> dict[PeerName, int]:
        """Return the largest overlay MTU that fits, for each peer whose path MTU is too small."""

    def handle_gate(self, now: float) -> None:
        """Close all tunnels if the gate has closed, or else negotiate them."""

    def schedule_check(self, now: float) -> None:
        """Schedule a fast-path check, as a change of trusted subnets may require encryption."""

    def close_forbidden(self, permits: Callable[[PeerName], bool], now: float) -> None:
        """Close the tunnels of the peers that a locked mesh no longer permits."""

    def next_deadline(self) -> float: ...

    def handle_timer(self, now: float) -> None: ...

    def next_event(self) -> FastPathChanged | None: ...
