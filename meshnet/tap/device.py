"""A TAP device that implements `OffloadPort`.

The device is not persistent: the kernel removes it with its last descriptor, even after kill -9.
"""

from __future__ import annotations

import contextlib
import enum
import errno
import fcntl
import os
import socket
import struct
from collections.abc import Iterable, Mapping, Sequence
from itertools import repeat
from pathlib import Path
from typing import Self

from meshnet.errors import TapError
from meshnet.ids import PeerName, mac_of
from meshnet.linux.privileges import (
    TUN,
    explain_denial,
    find_tun_problem,
    list_missing_capabilities,
)
from meshnet.ports import Offload, PlaintextGuard
from meshnet.tap.offload_probe import probe_offload
from meshnet.wire.offload.runs import MAX_SUPER_FRAME_BYTES
from meshnet.wire.offload.tx_buffer import TxBuffer
from meshnet.wire.offload.virtio import NO_OFFLOAD_HEADER, VIRTIO_HEADER_BYTES, complete_packet
lazy from meshnet.linux.plaintext_guard import NftablesGuard

try:
    import pytun
except ImportError:  # It is a dependency only where it has a wheel; see pyproject.toml.
    pytun = None

# linux/if_tun.h, linux/if.h, linux/if_arp.h, linux/sockios.h
_TUNSETIFF = 0x400454CA
_TUNGETIFF = 0x800454D2
_TUNSETOFFLOAD = 0x400454D0
_TUNSETQUEUE = 0x400454D9
_SIOCGIFFLAGS = 0x8913
_SIOCSIFFLAGS = 0x8914
_SIOCSIFMTU = 0x8922
_SIOCSIFHWADDR = 0x8924
_IFF_UP = 0x0001
_IFF_TAP = 0x0002
_IFF_NO_PI = 0x1000
_IFF_VNET_HDR = 0x4000
_IFF_TUN_EXCL = 0x8000
_IFF_MULTI_QUEUE = 0x0100
_IFF_ATTACH_QUEUE = 0x0200
_IFF_DETACH_QUEUE = 0x0400
_QUEUE_FLAGS = _IFF_TAP | _IFF_NO_PI | _IFF_VNET_HDR
_ARPHRD_ETHER = 1
# struct ifreq with ifr_flags, with ifr_mtu and with ifr_hwaddr.
_IFREQ = struct.Struct("16sH22x")
_IFREQ_MTU = struct.Struct("16si20x")
_IFREQ_HWADDR = struct.Struct("16sH6s16x")
_COUNTERS = Path("/proc/self/net/dev")
_SEND_DROPS = 11
"""The column of transmit drops in /proc/net/dev."""
# Linux's IFNAMSIZ, minus the terminating NUL.
_MAX_NAME_BYTES = 15
_READ_SIZES = repeat(VIRTIO_HEADER_BYTES + MAX_SUPER_FRAME_BYTES)


class _Flag(enum.IntFlag):
    """TAP offload flags (TUN_F_* in linux/if_tun.h). All others require CHECKSUM."""

    CHECKSUM = 0x01
    TCP4 = 0x02
    TCP6 = 0x04
    TCP_ECN = 0x08
    UDP4 = 0x20
    """UDP4 and UDP6 require Linux 6.2."""
    UDP6 = 0x40


_FLAGS = {
    Offload.TSO: _Flag.CHECKSUM | _Flag.TCP4 | _Flag.TCP6 | _Flag.TCP_ECN,
    Offload.USO: _Flag.CHECKSUM | _Flag.UDP4 | _Flag.UDP6,
}
NOT_ASKED_FOR = "disabled (--offload)"
"""The reason that `Tap.offloads` gives for an offload that the caller has disabled."""


class TapQueue:
    """One non-blocking queue of a TAP device. The kernel hashes flows across all queues."""

    def __init__(
        self, fd: int, name: str, overlay_mtu: int, offloads: Iterable[Offload] = tuple(_FLAGS)
    ) -> None:
        """Wrap a TAP queue's descriptor; ``offloads`` are those enabled on the device."""
        self._fd = fd
        self._name = name
        self._tx_buffer = TxBuffer(overlay_mtu)
        used = frozenset(offloads)
        self.offloads = {each: "" if each in used else NOT_ASKED_FOR for each in _FLAGS}

    @property
    def name(self) -> str:
        """The TAP device's current name, which an operator or a udev rule may have changed."""
        with contextlib.suppress(OSError):  # The queue is closed or the device deleted.
            packed: bytes = fcntl.ioctl(self._fd, _TUNGETIFF, bytes(_IFREQ.size))
            self._name = _IFREQ.unpack(packed)[0].rstrip(b"\0").decode(errors="replace")
        return self._name

    @property
    def overflowed(self) -> int:
        """The number of frames that the TAP device dropped on full queues (proc(5))."""
        device = self.name
        for line in _COUNTERS.read_text(encoding="ascii").splitlines():
            name, _, counters = line.partition(":")
            if name.strip() == device:
                return int(counters.split()[_SEND_DROPS])
        return 0

    def fileno(self) -> int:
        return self._fd

    def attach(self) -> None:
        """Attach this TAP queue, so that the kernel steers flows to it. Raises TapError."""
        try:
            fcntl.ioctl(self._fd, _TUNSETQUEUE, _IFREQ.pack(b"", _IFF_ATTACH_QUEUE))
        except OSError as error:
            reason = os.strerror(error.errno or 0)
            raise TapError(f"cannot attach another queue of TAP {self._name}: {reason}") from error

    def stop_offloads(self, reason: str) -> None:
        """Disable all offloads on the whole TAP device, and record ``reason``."""
        with contextlib.suppress(OSError):
            fcntl.ioctl(self._fd, _TUNSETOFFLOAD, 0)
        for offload, existing in self.offloads.items():
            self.offloads[offload] = existing or reason

    def read_packets(self, limit: int) -> list[bytes]:
        # No bytecode runs between the system calls. Spectre mitigations flush the branch predictor
        # in each, which makes the interpreter slower afterwards.
        packets: list[bytes] = []
        try:
            packets += map(os.read, repeat(self._fd, limit), _READ_SIZES)
        except OSError as error:
            if error.errno == errno.EBADFD:
                raise self._build_deleted_error() from error
        return packets

    def write_packets(self, packets: Iterable[bytes]) -> int:
        writes, dropped = map(os.write, repeat(self._fd), packets), 0
        while True:
            try:
                sum(writes)
            except OSError:
                dropped += 1  # The queue is full or the device is down.
            else:
                return dropped

    def read_pieces(self, targets: Sequence[memoryview]) -> int:
        try:
            return os.readv(self._fd, targets)
        except OSError as error:
            if error.errno == errno.EBADFD:
                raise self._build_deleted_error() from error
            return 0  # No frame is queued, or the device is down for now.

    def _build_deleted_error(self) -> TapError:
        return TapError(f"TAP {self._name} was deleted by another process; restart the node")

    def write_pieces(self, pieces: Sequence[bytes | memoryview]) -> bool:
        try:
            os.writev(self._fd, pieces)
        except OSError:
            return False  # The queue is full or the device is down.
        return True

    def read_frames(self, limit: int) -> list[bytes]:
        frames: list[bytes] = []
        while len(frames) < limit and (packets := self.read_packets(1)):
            parsed = self._tx_buffer.parse_packet(packets[0])
            if isinstance(parsed, bytes):
                frames.append(complete_packet(parsed))
            elif parsed is not None:
                frames += parsed.frames()
        return frames

    def write_frames(self, frames: Iterable[bytes]) -> int:
        return self.write_packets(NO_OFFLOAD_HEADER + frame for frame in frames)

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


class Tap(TapQueue):
    """An open TAP device that is up, with a MAC address derived from the peer's name."""

    def __init__(
        self,
        name: str,
        peer: PeerName,
        overlay_mtu: int,
        offloads: Iterable[Offload] = (),
        *,
        queues: bool = False,
    ) -> None:
        """Create the TAP device, multi-queue if ``queues`` is set. Raises TapError."""
        if not 0 < len(name.encode()) <= _MAX_NAME_BYTES:
            raise TapError(f"invalid TAP name {name!r}: use 1 to {_MAX_NAME_BYTES} bytes (--tap)")
        super().__init__(_create(name, _IFF_MULTI_QUEUE if queues else 0), name, overlay_mtu)
        try:
            _bring_up(self.name, mac_of(peer), overlay_mtu)
        except OSError as error:
            self.close()
            raise TapError(f"cannot set up TAP {name}: {error.strerror}") from error
        os.set_blocking(self._fd, False)
        self.offloads = dict.fromkeys(_FLAGS, NOT_ASKED_FOR)
        self._enable_offloads(offloads)

    @classmethod
    def inherit(cls, fd: int, name: str, overlay_mtu: int, offloads: Mapping[Offload, str]) -> Self:
        """Wrap the descriptor of another process's `Tap`, whose ``offloads`` remain in effect."""
        tap = cls.__new__(cls)
        TapQueue.__init__(tap, fd, name, overlay_mtu, offloads=())
        tap.offloads |= offloads
        return tap

    def open_queue(self) -> int:
        """Open another TAP queue and return its descriptor, which the caller owns.

        The queue stays detached until `TapQueue.attach`, because a worker takes over a second to
        start and the queue's flows would stall meanwhile. Raises TapError.
        """
        fd = -1
        try:
            fd = _open_by_ioctl(self.name, _QUEUE_FLAGS | _IFF_MULTI_QUEUE)
            fcntl.ioctl(fd, _TUNSETQUEUE, _IFREQ.pack(b"", _IFF_DETACH_QUEUE))
        except OSError as error:
            if fd >= 0:
                os.close(fd)
            reason = os.strerror(error.errno or 0)
            raise TapError(f"cannot open another queue of TAP {self._name}: {reason}") from error
        return fd

    def open_plaintext_guard(self, peer: PeerName, *, vni: int, mark: int) -> PlaintextGuard:
        return NftablesGuard(peer, vni=vni, mark=mark)

    def _enable_offloads(self, offloads: Iterable[Offload]) -> None:
        flags = _Flag(0)
        for offload in _FLAGS.keys() & set(offloads):
            self.offloads[offload] = self._try_offload(flags | _FLAGS[offload], offload)
            if not self.offloads[offload]:
                flags |= _FLAGS[offload]
        if any(self.offloads.values()):
            self._set_offload_flags(flags)

    def _try_offload(self, flags: _Flag, offload: Offload) -> str:
        """Enable and probe a TAP offload; return why it is unusable, or "" if it works."""
        try:
            self._set_offload_flags(flags)
        except OSError as error:
            return f"the kernel rejects it: {os.strerror(error.errno or 0)}"
        return probe_offload(self._fd, self._name, offload)

    def _set_offload_flags(self, flags: _Flag) -> None:
        fcntl.ioctl(self._fd, _TUNSETOFFLOAD, int(flags))


def _create(name: str, extra_flags: int) -> int:
    """Create a TAP device, and return its descriptor. Raises TapError."""
    # IFF_TUN_EXCL: never attach to a device that another process created.
    flags = _QUEUE_FLAGS | _IFF_TUN_EXCL | extra_flags
    try:
        if pytun:
            return _open_by_pytun(name, flags)
        return _open_by_ioctl(name, flags)
    except OSError as error:
        problems = []
        problem = find_tun_problem()
        if problem:
            problems.append(problem)
        if list_missing_capabilities("NET_ADMIN") or (
            isinstance(error, PermissionError) and not problem
        ):
            problems.append(explain_denial("NET_ADMIN"))
        remedies = problems and "; ".join([*problems, "or run the node with --no-tap"])
        advice = {
            errno.EBUSY: "the interface exists: choose another name with --tap",
            errno.EINVAL: "the interface exists or the name is not allowed: choose another (--tap)",
        }.get(error.args[0], error.args[-1])
        raise TapError(f"cannot open TAP {name}: {remedies or advice}") from error


def _open_by_pytun(name: str, flags: int) -> int:
    try:
        with contextlib.closing(pytun.TunTapDevice(name=name, flags=flags)) as device:
            return os.dup(device.fileno())
    except pytun.Error as error:
        raise OSError(*error.args) from error


def _open_by_ioctl(name: str, flags: int) -> int:
    fd = os.open(TUN, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        fcntl.ioctl(fd, _TUNSETIFF, _IFREQ.pack(name.encode(), flags))
    except OSError:
        os.close(fd)
        raise
    return fd


def _bring_up(name: str, mac: bytes, overlay_mtu: int) -> None:
    """Set a device's MAC address and MTU, and bring it up (netdevice(7)). Raises OSError."""
    device = name.encode()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
        fcntl.ioctl(control, _SIOCSIFHWADDR, _IFREQ_HWADDR.pack(device, _ARPHRD_ETHER, mac))
        fcntl.ioctl(control, _SIOCSIFMTU, _IFREQ_MTU.pack(device, overlay_mtu))
        _, flags = _IFREQ.unpack(fcntl.ioctl(control, _SIOCGIFFLAGS, _IFREQ.pack(device, 0)))
        fcntl.ioctl(control, _SIOCSIFFLAGS, _IFREQ.pack(device, flags | _IFF_UP))
