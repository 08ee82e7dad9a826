"""Quarantines frames whose source MAC address is owned by a peer other than their sender.

A host that has just moved looks like this until its new peer announces it. Its first frame may be
the only sign of the move, so the frame is queued briefly. Dropping it if no announcement follows
(wire.md section 6.8) blocks MAC spoofing. The announcement does not travel with the frame, because
broadcasts are relayed encrypted and would need their own format.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable

from meshnet.core.switch.ethernet import MAC_BYTES
from meshnet.ids import PeerName

# Longer than an announcement takes to reach every peer in a mesh of 1,000.
QUARANTINE_S = 1.0
MAX_FRAMES = 256
MAX_FRAMES_PER_PEER = 64
MAX_BYTES = 512 * 1024


class Quarantine:
    """FIFO of frames whose sender does not own the source MAC, bounded per peer and in total."""

    def __init__(self) -> None:
        self._waiting: deque[tuple[float, PeerName, bytes]] = deque()
        self._size_bytes = 0
        self._count_by_peer: Counter[PeerName] = Counter()

    def __len__(self) -> int:
        return len(self._waiting)

    def put(self, frame: bytes, peer: PeerName, now: float) -> bool:
        """Hold a peer's frame whose source MAC may be spoofed. Return False at a queue limit."""
        if (
            len(self._waiting) >= MAX_FRAMES
            or self._count_by_peer[peer] >= MAX_FRAMES_PER_PEER
            or self._size_bytes + len(frame) > MAX_BYTES
        ):
            return False
        self._waiting.append((now + QUARANTINE_S, peer, frame))
        self._size_bytes += len(frame)
        self._count_by_peer[peer] += 1
        return True

    def pop_cleared(
        self, is_blocked: Callable[[bytes, PeerName], bool]
    ) -> list[tuple[bytes, PeerName]]:
        """Pop the quarantined (frame, peer) pairs whose source MAC no longer looks spoofed."""
        waiting, self._waiting = self._waiting, deque()
        cleared = []
        for entry in waiting:
            _, peer, frame = entry
            if is_blocked(frame[MAC_BYTES : 2 * MAC_BYTES], peer):
                self._waiting.append(entry)
            else:
                cleared.append((frame, peer))
                self._release(peer, frame)
        return cleared

    def drop_expired(self, now: float) -> int:
        """Drop the frames that timed out in the MAC spoofing quarantine; return their number."""
        count = 0
        while self._waiting and self._waiting[0][0] <= now:
            self._release(*self._waiting.popleft()[1:])
            count += 1
        return count

    def _release(self, peer: PeerName, frame: bytes) -> None:
        self._size_bytes -= len(frame)
        self._count_by_peer[peer] -= 1
        if not self._count_by_peer[peer]:
            del self._count_by_peer[peer]

    def next_deadline(self) -> float | None:
        return self._waiting[0][0] if self._waiting else None
