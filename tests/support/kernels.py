"""Models of the offload behaviour of other Linux versions, derived from each version's source.

`KernelPort` emulates the TAP device of a kernel, and `build_socket_class` emulates its sockets. A
node runs on both unmodified.
"""

import errno
import os
import socket
import struct
from collections.abc import Sequence
from typing import Any, NamedTuple

from meshnet.ports import Offload
from meshnet.testing import MemoryOffloadPort
from meshnet.wire.offload.virtio import GSO_NONE, VIRTIO_HEADER, VIRTIO_HEADER_BYTES
from support.inner_frames import Tunnelled

SOL_UDP, UDP_SEGMENT, UDP_GRO = 17, 103, 104
VIRTIO_NET_HDR_GSO_UDP_L4 = 5


class Kernel(NamedTuple):
    """The offload capabilities of one kernel version.

    - ``has_gso``: sockets support UDP_SEGMENT (udp_send_skb in net/ipv4/udp.c).
    - ``oversize_errno``: the error for GSO segments that exceed the device MTU.
    - ``has_gro``: sockets support UDP_GRO (udp_lib_setsockopt in net/ipv4/udp.c).
    - ``max_uso_segments``: the maximum number of segments in a UDP super-frame that the TAP device
      accepts (virtio_net_hdr_to_skb in include/linux/virtio_net.h). 0 means that the device
      neither accepts nor produces them (set_offload in drivers/net/tun.c).
    - ``offloads_inner_checksum``: for a tunnelled packet, the reader of the TAP device must
      complete the checksum of the inner packet (tun_net_init in drivers/net/tun.c).
    """

    has_gso: bool
    oversize_errno: int
    has_gro: bool
    max_uso_segments: int
    offloads_inner_checksum: bool


KERNELS = {
    #              GSO    oversize errno  GRO   USO  inner checksum
    "4.15": Kernel(False, errno.EMSGSIZE, False, 0, False),
    "4.18": Kernel(True, errno.EINVAL, False, 0, False),
    "5.10": Kernel(True, errno.EINVAL, True, 0, False),
    "6.6": Kernel(True, errno.EINVAL, True, 64, False),
    "6.12": Kernel(True, errno.EINVAL, True, 128, False),
    "6.18": Kernel(True, errno.EMSGSIZE, True, 128, True),
}
NEWEST = KERNELS["6.18"]


class KernelPort(MemoryOffloadPort):
    """An emulated TAP device of ``kernel``.

    ``coalesced`` counts the super-frames written to it, and ``rejected`` those that it rejected.
    """

    def __init__(self, kernel: Kernel) -> None:
        super().__init__()
        self.kernel = kernel
        self.coalesced = self.rejected = 0
        if not kernel.max_uso_segments:
            self.offloads[Offload.USO] = "rejected by the kernel: Invalid argument"

    def send_tunnelled(self, frame: Tunnelled) -> None:
        """Send a frame that the host has encapsulated in a tunnel of its own."""
        self._host.send(
            frame.as_tap_read()
            if self.kernel.offloads_inner_checksum
            else bytes(10) + frame.complete
        )

    def write_pieces(self, pieces: Sequence[bytes | memoryview]) -> bool:
        _, kind, headers_bytes, segment_bytes, _, _ = VIRTIO_HEADER.unpack_from(pieces[0])
        self.coalesced += kind != GSO_NONE
        if kind == VIRTIO_NET_HDR_GSO_UDP_L4:
            payload_bytes = sum(map(len, pieces)) - VIRTIO_HEADER_BYTES - headers_bytes
            if payload_bytes > self.kernel.max_uso_segments * segment_bytes:
                self.rejected += 1
                return False
        return super().write_pieces(pieces)


def build_socket_class(kernel: Kernel) -> Any:
    """Return a subclass of ``socket.socket`` that behaves as on ``kernel``.

    The class attribute ``device_bytes`` is the maximum datagram size, ``gso_errno`` is the error of
    a route that does not support GSO, and ``calls`` counts the calls of ``sendmsg``.
    """

    class Socket(socket.socket):
        device_bytes = 65507
        gso_errno = 0
        calls = 0

        def setsockopt(self, level: int, option: int, *value: Any) -> None:
            if (level, option) == (SOL_UDP, UDP_GRO) and not kernel.has_gro:
                raise _error(errno.ENOPROTOOPT)
            super().setsockopt(level, option, *value)

        def sendmsg(self, buffers: Any, ancillary: Any = (), *more: Any) -> int:
            cls, size, known = type(self), sum(map(len, buffers)), list(ancillary)
            cls.calls += 1
            for level, option, value in ancillary:
                if (level, option) != (SOL_UDP, UDP_SEGMENT):
                    continue
                if not kernel.has_gso:
                    known.remove((level, option, value))  # The kernel ignores unknown options.
                    continue
                if min(size, *struct.unpack("=H", value)) > cls.device_bytes:
                    raise _error(kernel.oversize_errno)
                if cls.gso_errno:
                    raise _error(cls.gso_errno)
                return super().sendmsg(buffers, known, *more)
            if self.type == socket.SOCK_DGRAM and size > cls.device_bytes:
                raise _error(errno.EMSGSIZE)
            return super().sendmsg(buffers, known, *more)

    return Socket


def _error(number: int) -> OSError:
    return OSError(number, os.strerror(number))
