"""One peer's Ethernet switch, whose ports are the local segment (the TAP) and every other peer.

A flooded frame reaches every peer from its source, so the switch never forwards a frame from one
peer to another. This split horizon rules out loops and duplicates among peers. Only external wiring
can form a loop, which shows up as a MAC address flapping between ports.

Signed announcements (`MacOwners`) locate addresses. All others are learned from frames.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping

from meshnet.core.switch.ethernet import HEADER_BYTES, MAC_BYTES, max_frame_bytes
from meshnet.core.switch.mac_owners import UNKNOWN_OWNER, MacOwners
from meshnet.ids import PeerName
from meshnet.wire.packets import PROBE_MAC, fits_min_ipv6_mtu

# The ageing time of Linux bridges (br_private.h).
MAC_AGE_S = 300.0
SWEEP_INTERVAL_S = 60.0
# Limits the memory that a peer can consume by inventing source addresses. A full table learns
# nothing new, so frames to those addresses are flooded, which is slower but correct.
MAX_MACS = 16384
# A migration moves a MAC address once, and failover and failback a few times. In a loop, it moves
# with every frame that circulates.
FLAPPING_MOVES = 10
FLAPPING_WINDOW_S = 10.0
_MAX_MOVE_HISTORY = 1024


class Verdict(enum.Enum):
    """The forwarding decision for a frame that is not sent to a single peer."""

    FLOOD = "flood"
    """Flood a local frame to every peer, or a peer's frame to the local segment."""
    LOCAL = "local"
    """The destination is known to be on the local segment."""
    RUNT = "runt"
    OVERSIZED = "oversized"
    BAD_SOURCE = "bad_source"
    GUARDED = "guarded"
    """The source MAC address is owned by another peer (source guard)."""


class Switch:
    """Learns MAC addresses and makes forwarding decisions. A location of None is local.

    ``owners`` is a live view of the announced addresses. If it is passed, ``unannounced`` collects
    the local addresses that this peer has yet to announce.

    ``moves`` counts moves between ports. The data path drains ``flapping``, the addresses that keep
    moving, and ``arrived``, the new local addresses whose first frame was not flooded.
    """

    def __init__(self, overlay_mtu: int, owners: MacOwners | None = None) -> None:
        self.owners = owners if owners is not None else MacOwners()
        self.epoch = self.owners.epoch
        self.unannounced: dict[bytes, None] = {}
        self.host_mac = b""
        """This host's MAC address if its frames can bypass the switch. It is always local."""
        self._announces = owners is not None
        self.overlay_mtu = overlay_mtu
        self.max_frame_bytes = max_frame_bytes(overlay_mtu)
        self.moves = 0
        self._changes = 0
        self.flapping: list[bytes] = []
        self.arrived: list[bytes] = []
        self._table: dict[bytes, tuple[PeerName | None, float]] = {}
        self._move_history: dict[bytes, tuple[int, float]] = {}

    def __len__(self) -> int:
        return len(self._table)

    @property
    def version(self) -> int:
        """A counter that increases when the switch learns, moves or removes a MAC address."""
        return self._changes + self.owners.version

    def from_local(self, frame: bytes, now: float) -> PeerName | Verdict:
        """Learn a local frame's source MAC; return its destination peer or a forwarding verdict."""
        if (rejection := self._check(frame)) is not None:
            return rejection
        sender = frame[MAC_BYTES : 2 * MAC_BYTES]
        new = self._learn(sender, None, now)
        if frame[0] & 1:
            return Verdict.FLOOD
        location = self.lookup(frame[:MAC_BYTES], now)
        if new and location is not Verdict.FLOOD:
            # The host may have moved here, and other peers may still send to its old location.
            self.arrived.append(sender)
        return location

    def from_peer(self, frame: bytes, peer: PeerName, now: float) -> Verdict:
        """Learn a peer frame's source MAC; return its verdict, where LOCAL and FLOOD deliver it."""
        if (rejection := self._check(frame)) is not None:
            return rejection
        sender = frame[MAC_BYTES : 2 * MAC_BYTES]
        if self.is_spoofed(sender, peer):
            return Verdict.GUARDED
        self._learn(sender, peer, now)
        is_local = self.lookup(frame[:MAC_BYTES], now) is Verdict.LOCAL
        return Verdict.LOCAL if is_local else Verdict.FLOOD

    def is_spoofed(self, mac: bytes, peer: PeerName) -> bool:
        """Return True if ``peer`` may not send from ``mac`` because another peer owns it.

        After a move, this holds until the new peer has announced the address. `PROBE_MAC` is always
        this peer's, because the address bindings let it send from any IP address.
        """
        return self.owners.get(mac, peer) != peer or mac == PROBE_MAC

    def lookup(self, mac: bytes, now: float) -> PeerName | Verdict:
        """Return the peer that has ``mac``, `LOCAL`, or `FLOOD` if the address is unknown."""
        if self.unannounced and mac in self.unannounced:
            return Verdict.LOCAL
        owner = self.owners.get(mac, UNKNOWN_OWNER)
        if owner is not UNKNOWN_OWNER:
            return owner if owner is not None else Verdict.LOCAL
        found = self._table.get(mac)
        if found is None or now - found[1] > MAC_AGE_S:
            return Verdict.FLOOD
        return Verdict.LOCAL if found[0] is None else found[0]

    def locations(self, now: float) -> dict[bytes, PeerName | None]:
        """Return the peer for each known MAC address, with None for local addresses."""
        learned = {
            mac: location for mac, (location, at) in self._table.items() if now - at <= MAC_AGE_S
        }
        return learned | dict(self.owners) | dict.fromkeys(self.unannounced)

    def is_local(self, mac: bytes, now: float) -> bool:
        """Return True if ``mac`` was last seen on the local segment and has not aged out."""
        found = self._table.get(mac)
        return mac == self.host_mac or (
            found is not None and found[0] is None and now - found[1] <= MAC_AGE_S
        )

    def has_learned(self, mac: bytes, peer: PeerName) -> bool:
        """Return True if the last frame from ``mac`` came from ``peer``."""
        found = self._table.get(mac)
        return found is not None and found[0] == peer

    def has_moved_repeatedly(self, mac: bytes, now: float) -> bool:
        """Return True if ``mac`` has recently moved more often than one migration explains."""
        found = self._move_history.get(mac)
        return found is not None and found[0] > 1 and now - found[1] <= FLAPPING_WINDOW_S

    def learn_locations(self, locations: Mapping[bytes, PeerName | None], now: float) -> None:
        """Learn the MAC address locations observed by workers or the kernel fast path."""
        for mac, location in locations.items():
            if location is None or not self.is_spoofed(mac, location):
                self._learn(mac, location, now)

    def forget_peer(self, peer: PeerName) -> None:
        """Flush the MAC addresses learned from ``peer``, which may reappear elsewhere."""
        self._table = {mac: entry for mac, entry in self._table.items() if entry[0] != peer}
        self._changes += 1
        self.epoch.advance()

    def sweep(self, now: float) -> None:
        """Remove aged-out MAC table entries. Call this every `SWEEP_INTERVAL_S`."""
        self._table = {
            mac: entry for mac, entry in self._table.items() if now - entry[1] <= MAC_AGE_S
        }
        self._changes += 1
        self.epoch.advance()

    def _check(self, frame: bytes) -> Verdict | None:
        if len(frame) < HEADER_BYTES:
            return Verdict.RUNT
        if frame[MAC_BYTES] & 1:
            # A group address is not a valid source (IEEE 802.3 section 3.2.3). Learning it would
            # let one frame capture all broadcast traffic.
            return Verdict.BAD_SOURCE
        if len(frame) > self.max_frame_bytes and not fits_min_ipv6_mtu(frame):
            return Verdict.OVERSIZED
        return None

    def _learn(self, mac: bytes, location: PeerName | None, now: float) -> bool:
        """Record the location of ``mac``. Return True if it is new or has changed."""
        if (
            location is None
            and self._announces
            and self.owners.get(mac, UNKNOWN_OWNER) is not None
            and mac not in self.unannounced
            and mac not in self.owners.pins
            and len(self.unannounced) < MAX_MACS
        ):
            self.unannounced[mac] = None
            self.epoch.advance()
        # The latest frame wins immediately, on any port, because that is how a move appears.
        old = self._table.get(mac)
        if old is None:
            if len(self._table) >= MAX_MACS:
                return False  # The table is full, so every later frame would also count as new.
            self._table[mac] = (location, now)
            self._changes += 1
            return True
        self._table[mac] = (location, now)
        if old[0] == location:
            return now - old[1] > MAC_AGE_S
        self._record_move(mac, now)
        return True

    def _record_move(self, mac: bytes, now: float) -> None:
        self.moves += 1
        self._changes += 1
        self.epoch.advance()
        moves, since = self._move_history.pop(mac, (0, now))
        if now - since > FLAPPING_WINDOW_S:
            moves, since = 0, now
        if len(self._move_history) >= _MAX_MOVE_HISTORY:
            del self._move_history[next(iter(self._move_history))]
        self._move_history[mac] = (moves + 1, since)
        if moves + 1 == FLAPPING_MOVES:
            self.flapping.append(mac)
