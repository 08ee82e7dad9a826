"""Traffic, handshake and drop counters."""

from __future__ import annotations

from collections import Counter

import attrs

from meshnet.errors import DropReason


@attrs.define(eq=False, repr=False)
class Counters:
    """Monotonic counters of one peer's traffic, handshakes and drops."""

    frames_sent: int = 0
    frames_received: int = 0
    frames_held: int = 0
    frame_bytes_sent: int = 0
    frame_bytes_received: int = 0
    datagrams_sent: int = 0
    datagrams_received: int = 0
    datagrams_relayed: int = 0
    datagrams_tunnelled: int = 0
    trains_sent: int = 0
    broadcasts_sent: int = 0
    broadcasts_passed_on: int = 0
    broadcasts_repeated: int = 0
    multicast_forwarded: int = 0
    multicast_filtered: int = 0
    offload_fallbacks: int = 0
    handshakes_started: int = 0
    handshakes_answered: int = 0
    link_bytes_sent: int = 0
    link_bytes_received: int = 0
    drops: Counter[DropReason] = attrs.field(factory=Counter)
