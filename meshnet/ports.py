"""The I/O interfaces that the core and the drivers depend on, as `Protocol` classes.

`meshnet.testing` has an in-memory fake for each. A buffer returned by any of them is valid only
until the next call on the same object; copy it to keep it.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple, NoReturn, Protocol, runtime_checkable

from meshnet.ids import Endpoint, Network, PeerName
from meshnet.troubles import Trouble
from meshnet.values import Value

Rng = Callable[[int], bytes]
"""A source of randomness: ``rng(n)`` returns ``n`` bytes. Outside tests, it is ``os.urandom``."""


class Offload(enum.Enum):
    """A kernel offload that processes many packets in one operation, named as in ethtool."""

    TSO = "tso"
    """TCP segmentation offload: exchange a flow's TCP frames with the host as one super-frame."""
    USO = "uso"
    """UDP segmentation offload: exchange a flow's UDP frames with the host as one super-frame."""
    GSO = "gso"
    """Send equally sized datagrams to one peer with a single system call."""
    GRO = "gro"
    """Receive equally sized datagrams from one peer with a single system call."""


class FramePort(Protocol):
    """The source and sink of the host's Ethernet frames: a TAP device, or a fake.

    Frames have no frame check sequence and no virtio-net header.
    """

    @property
    def name(self) -> str:
        """The name of the network interface (TAP device) that carries the host's frames."""
        ...

    @property
    def overflowed(self) -> int:
        """The total number of the host's frames dropped because the TAP device's queue was full."""
        ...

    def fileno(self) -> int:
        """Return a descriptor that is readable while the host's Ethernet frames wait to be read."""
        ...

    def read_frames(self, limit: int) -> list[bytes]:
        """Return up to ``limit`` Ethernet frames from the host, possibly none, without blocking.

        Raises TapError if the device has been removed; the caller then stops reading.
        """
        ...

    def write_frames(self, frames: Iterable[bytes]) -> int:
        """Write frames to the host without blocking, and return the number that were dropped."""
        ...

    def close(self) -> None:
        """Release the TAP device that carries the host's Ethernet frames. This is idempotent."""
        ...


@runtime_checkable
class OffloadPort(FramePort, Protocol):
    """A frame port with checksum and segmentation offloads.

    Its own methods transfer packets: frames or super-frames with a virtio-net header
    (`meshnet.wire.offload.virtio`). `read_frames` and `write_frames` still transfer plain frames.
    """

    @property
    def offloads(self) -> Mapping[Offload, str]:
        """Maps each TAP device offload to the reason why it is disabled, or to "" if in use."""
        ...

    def stop_offloads(self, reason: str) -> None:
        """Disable the TAP device's offloads, so that it delivers frames one at a time."""
        ...

    def read_packets(self, limit: int) -> list[bytes]:
        """Return up to ``limit`` packets from the host, possibly none, without blocking.

        Raises TapError if the device has been removed.
        """
        ...

    def write_packets(self, packets: Iterable[bytes]) -> int:
        """Write packets to the host without blocking, and return the number that were dropped."""
        ...

    def read_pieces(self, targets: Sequence[memoryview]) -> int:
        """Scatter-read the next TAP frame into ``targets``; return its size, or 0 if none waits.

        Never blocks. Raises TapError if the device has been removed.
        """
        ...

    def write_pieces(self, pieces: Sequence[bytes | memoryview]) -> bool:
        """Gather-write one frame to the TAP device. Return False if the host did not accept it."""
        ...


class DevicePins(Protocol):
    """The host's record of the underlay devices by which it has reached each trusted address."""

    def permits(self, remote: Endpoint) -> bool:
        """Return False if the route to ``remote`` is known to have left its pinned devices."""
        ...

    def pin(self, remote: Endpoint) -> bool:
        """Pin the route's devices if ``remote`` has no pins; return False if it has other ones."""
        ...


class PlaintextGuard(Protocol):
    """Confines the plaintext for each trusted address to the underlay devices that it pins."""

    def list_pins(self) -> dict[str, list[str]]:
        """Return the names of the pinned devices of each address, the oldest address first."""
        ...

    def restore_pins(self, pins: Mapping[str, Iterable[str]]) -> None:
        """Add an earlier run's pins, which take effect with `set_subnets`. Raises ValueError."""
        ...

    def set_subnets(self, subnets: Iterable[Network]) -> None:
        """Replace the trusted subnets, and release the pins of all addresses outside them."""
        ...

    def permits(self, host: str) -> bool:
        """Return False if the route to ``host`` is known to have left its pinned devices."""
        ...

    def pin(self, host: str, source: str) -> bool:
        """Pin the route's devices if ``host`` has no pins; return False if it has other ones.

        ``source`` is the local address, or "" for the route's. The pin is in force on return,
        unless `find_troubles` reports otherwise.
        """
        ...

    async def run(
        self, list_hosts: Callable[[], Collection[str]], on_change: Callable[[], object]
    ) -> NoReturn:
        """Follow the routes to the hosts in use, and call ``on_change`` when `permits` changes."""
        ...

    def find_troubles(self) -> list[Trouble]:
        """Return a trouble if the kernel does not enforce the pins."""
        ...

    def close(self) -> None:
        """Remove the pins from the kernel, unless a route has left its pinned devices."""
        ...


@runtime_checkable
class GuardedPort(FramePort, Protocol):
    """A frame port of this host's kernel, which can also guard its frames on the underlay."""

    def open_plaintext_guard(self, peer: PeerName, *, vni: int, mark: int) -> PlaintextGuard:
        """Return the guard for ``peer``'s datagrams and VXLAN packets, which have this fwmark."""
        ...


class Flow(NamedTuple):
    """The fast path's forwarding rule for one MAC address.

    ``comes_by`` is the only tunnel that may deliver frames from the address, or None for none.
    ``goes_by`` is the tunnel for frames to it. If that is None, the node forwards them, unless the
    address is local (``is_here``).
    """

    comes_by: Endpoint | None
    goes_by: Endpoint | None
    is_here: bool = False


class EspKey(NamedTuple):
    """The SPI, and the 36 bytes of AES-256-GCM key and salt, of one ESP direction (RFC 4106)."""

    spi: int
    secret: bytes


class Seal(NamedTuple):
    """The ESP keys that protect the tunnel between two hosts, and exclude plaintext on it.

    ``outbound`` is None until the remote end has sent its key. ``port`` is its tunnel's UDP port.
    """

    inbound: EspKey
    outbound: EspKey | None
    port: int


class FlowDiff(Value):
    """A batch of changes that a fast path must apply without losing frames.

    Frames are accepted only from hosts that were ``opened`` and not ``closed`` since. ``flows`` is
    keyed by MAC address, and ``seals`` by IP address; a None value deletes the entry. ``is_last``
    is True if no further changes are pending.

    ``sources`` has the local address of every host's tunnel that must not use the route's source
    address. When an entry changes, ``flows`` repeats the flows of that tunnel.
    """

    opened: tuple[str, ...]
    flows: Mapping[bytes, Flow | None]
    closed: tuple[str, ...]
    seals: Mapping[str, Seal | None] = {}
    is_last: bool = True
    sources: Mapping[str, str] = {}


class FastPath(Protocol):
    """A kernel data path that tunnels unicast frames to other peers, bypassing the node.

    It is a port of the host's bridge, and handles only frames that match a flow. Multicast and
    unknown-unicast frames stay with the node.

    Calls may come from any thread, one at a time, except that `inject` and `misses` may overlap
    `apply`. `apply`, `renew` and `present` may block, so the driver runs them in a thread.
    """

    @property
    def driver(self) -> str:
        """The name of the kernel fast path's backend, as accepted by ``--fastpath``."""
        ...

    @property
    def port(self) -> int:
        """The UDP port on which the kernel fast path receives encapsulated frames."""
        ...

    @property
    def any_port(self) -> bool:
        """True if the fast path backend can send tunnel packets to UDP ports other than its own."""
        ...

    @property
    def in_kernel(self) -> bool:
        """True if the kernel, rather than a user-space switch, forwards the fast path's packets."""
        ...

    @property
    def can_seal(self) -> bool:
        """True if the fast path can encrypt tunnels with ESP. If not, it must be given no keys."""
        ...

    @property
    def host_mac(self) -> bytes:
        """The host's own MAC address, whose frames also take the fast path."""
        ...

    @property
    def lost(self) -> str:
        """The reason why the fast path's kernel configuration was lost, or "" if intact."""
        ...

    @property
    def refused(self) -> str:
        """The last sender that the fast path rejected (unknown tunnel or spoofed source), or "".

        The first word is the IP address of the sender's host. Add the source MAC address, as the
        node reports only a change of this text, and a peer's first heartbeat may be rejected.
        """
        ...

    def renew(self) -> None:
        """Recreate the fast path, without flows, after its kernel configuration was lost.

        The descriptors, the backend and its capabilities may change. Raises FastPathError, in which
        case the fast path remains `lost`.
        """
        ...

    def fileno(self) -> int:
        """Return a descriptor that is readable while the fast path holds frames for the node."""
        ...

    def news_fileno(self) -> int:
        """Return a descriptor that signals fast path events, such as a learned MAC address."""
        ...

    def apply(self, diff: FlowDiff) -> None:
        """Apply a batch of fast path flow changes. Raises FastPathError, which marks it as lost."""
        ...

    def inject(self, frame: bytes) -> None:
        """Send a frame into the fast path as if from the bridge. Never blocks; may drop it."""
        ...

    def misses(self) -> list[bytes]:
        """Return the frames that arrived through fast path tunnels for the node itself."""
        ...

    def arrivals(self) -> list[bytes]:
        """Return local MAC addresses that the fast path newly learned, and check it for failure."""
        ...

    def present(self) -> list[bytes]:
        """Return all MAC addresses on the local Ethernet segment, including the host's own."""
        ...

    def frames_sent(self) -> int:
        """Return the fast path's total of frames sent, and check it for failure. Polled often."""
        ...

    def stats(self) -> Mapping[str, int]:
        """Return the fast path's traffic and drop counters, which may reset at any time.

        The keys are ``frames_sent``, ``frames_received``, ``bytes_sent``, ``bytes_received``, and
        for drops ``untrusted`` (not from an open tunnel) and ``source_guard``.
        """
        ...

    def close(self) -> None:
        """Release all of the fast path's kernel resources. This is idempotent."""
        ...


@runtime_checkable
class InheritableFastPath(Protocol):
    """The optional capability of a `FastPath` to keep forwarding during a takeover."""

    def abandon(self) -> None:
        """Leave the kernel's state in place for a successor. Only `close` may be called later."""
        ...


class StatePort(Protocol):
    """The persistent state of a peer, which survives restarts."""

    @property
    def identity_seed(self) -> bytes:
        """The 32-byte Ed25519 seed of this peer's identity key, generated on first use."""
        ...

    @property
    def incarnation(self) -> int:
        """A random u64 that identifies this instance of the peer's on-disk state."""
        ...

    @property
    def generation(self) -> int:
        """The number of times that a node has started on this state, persisted before it is read.

        Monotonic counters (handshake counters, sequence numbers) are seeded from it, so each state
        object serves exactly one start.
        """
        ...

    @property
    def targets(self) -> tuple[str, ...]:
        """The persisted dial targets, as ``HOST:PORT``; initially empty."""
        ...

    def keep_targets(self, targets: Sequence[str]) -> None:
        """Durably replace the persisted dial targets. Raises StateError."""
        ...

    @property
    def absent_s(self) -> Mapping[str, float]:
        """The persisted number of seconds for which each peer, by hex name, was unreachable."""
        ...

    def keep_absent_s(self, absent_s: Mapping[str, float]) -> None:
        """Durably store how long each peer has been unreachable. Raises StateError."""
        ...

    @property
    def journal(self) -> JournalPort:
        """The journal of the peer's replicated state.

        The first access may block. Raises StateError if the journal cannot be read.
        """
        ...

    def journal_of(self, name: str) -> JournalPort:
        """Return the private journal of the feature ``name``, the same object on every call.

        The first call may block. Raises StateError if the journal cannot be read, and ConfigError
        unless ``name`` consists of up to 32 lower-case letters, digits and hyphens.
        """
        ...

    def close(self) -> None:
        """Close all journals, and release the lock on the peer's state. This is idempotent."""
        ...


@runtime_checkable
class OwnedState(Protocol):
    """An optional part of a `StatePort`, with which a locked peer stays locked after a restart."""

    @property
    def owner(self) -> bytes | None:
        """The public key of the mesh's owner, or None if the peer has never enforced a roster."""
        ...

    def keep_owner(self, owner: bytes) -> None:
        """Durably replace the owner. Raises StateError."""
        ...


MAX_JOURNAL_RECORD_BYTES = 2**24
"""The size limit of one record, 4096 pages. Larger data must be split across records."""


class JournalPort(Protocol):
    """A crash-safe, append-only log of opaque records.

    Calls may come from any thread, one at a time. Methods may block on the disk, so the driver runs
    them in a thread. A record larger than `MAX_JOURNAL_RECORD_BYTES`, or any call after `close`,
    raises LocalProtocolError.
    """

    @property
    def sequence(self) -> int:
        """The sequence number of the journal's last append or compaction, which never resets."""
        ...

    @property
    def recovered_bytes(self) -> int:
        """The size of the torn append, if any, that was discarded when the journal was opened."""
        ...

    @property
    def size_bytes(self) -> int:
        """The journal's size on disk, including the snapshot."""
        ...

    @property
    def wants_compaction(self) -> bool:
        """True if the journal has grown enough that its owner should compact it soon."""
        ...

    def records(self) -> list[bytes]:
        """Return the journal's records: those of the last compaction, then those appended since."""
        ...

    def append(self, records: Sequence[bytes]) -> None:
        """Append records to the journal atomically. On return they are durable and may be acked.

        Raises StateError, leaving the journal unchanged. After a failed fsync, appends are rejected
        until a `compact` succeeds or the peer restarts; a restart may still find the records.
        """
        ...

    def compact(self, records: Sequence[bytes]) -> None:
        """Atomically and durably replace the journal's contents with ``records``.

        After a crash or a StateError, the journal holds either the old or the new records.
        """
        ...

    def close(self) -> None:
        """Close the journal. This is idempotent."""
        ...


class Formation(NamedTuple):
    """A peer's view of the mesh's formation. The defaults describe a small, settled mesh."""

    is_forming: bool = False
    """True while this peer is discovering many others, or is waiting to."""
    is_newcomer: bool = False
    """True if it also depends on a better connected peer, which is a better coordinator."""
    neighbours: Collection[PeerName] | None = None
    """The linked peers, to which a request costs no new session; None in a full mesh."""
    response_s: float = 0.0
    """The time that a response may take in a partial mesh because of the local load."""
    is_congested: bool = False
    """True during a cold start of hosts that lack CPU time, when optional work should wait."""
