"""The floor: the least work that an encrypted TAP-to-UDP tunnel in pure Python has to do.

It bounds what tuning can gain for meshnet, and is not a usable tunnel. It shares meshnet's cipher,
header size, bundles of small frames, and runs of TCP segments. It has one peer on a connected
socket, and no handshake, MAC table, counters or path MTU discovery. It trusts the peer's virtio
headers, drops a reordered datagram as a replay, and drops a super-frame that arrives incomplete.

A datagram consists of `HEADER`, which is also the nonce, a ciphertext and a tag. The datagrams of
one system call (a burst) lie in consecutive slots of one size (the stride). The plaintext is:

    bundle   packets, each after its length in two bytes; a length of 0 starts the padding
    run      padding, the virtio and frame headers of a super-frame, and one segment of its payload

Each direction is a closure, so that a wake-up makes few calls and looks up no attribute. The script
reads the environment of `CommandTunnel`.
"""

import fcntl
import os
import select
import socket
import struct
import subprocess
import time
from array import array
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache
from itertools import repeat, starmap
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import nacl.bindings  # noqa: F401 - Calls sodium_init, which selects the AES instructions.
from nacl._sodium import ffi, lib

DEVICE, PORT = "floor0", 6783
# Missing from the standard library: linux/udp.h, asm-generic/socket.h, linux/if_tun.h.
UDP_SEGMENT, UDP_GRO = 103, 104
SO_SNDBUFFORCE, SO_RCVBUFFORCE = 32, 33
TUNSETIFF, TUNSETOFFLOAD = 0x400454CA, 0x400454D0
TAP_FLAGS = 0x5002  # IFF_TAP | IFF_NO_PI | IFF_VNET_HDR
TAP_OFFLOADS = 0x07  # TUN_F_CSUM | TUN_F_TSO4 | TUN_F_TSO6
# Offsets in struct virtio_net_hdr, and that of the data offset field in a TCP header.
GSO_TYPE_AT, GSO_SIZE_AT, CSUM_START_AT, TCP_DATA_OFFSET_AT = 1, 4, 6, 12

HEADER = struct.Struct("=HBBIQ")
"""The stride, or 0 for a single datagram; a run's header bytes, padding and segments; a counter."""
HEADER_BYTES, KEY_BYTES, TAG_BYTES, VIRTIO_BYTES, LENGTH_BYTES = HEADER.size, 16, 32, 10, 2
OVERHEAD_BYTES = HEADER_BYTES + TAG_BYTES
MAX_PLAINTEXT_BYTES = 1472 - OVERHEAD_BYTES  # The UDP payload at an IPv4 MTU of 1500.
MAX_BUNDLED_BYTES = MAX_PLAINTEXT_BYTES - LENGTH_BYTES
MAX_PACKET_BYTES = 65536 + VIRTIO_BYTES
# One send takes 44 full datagrams. A super-frame of this size has no more segments than that.
MAX_BURST_PACKETS, MAX_SUPER_FRAME_BYTES = 44, 57000
# A wake-up handles this many bursts or super-frames, so that neither direction starves the other.
MAX_BURSTS = 16
# As in meshnet: a packet after such a gap is usually alone, so a second read would only fail.
IDLE_GAP_S = 0.001
SOCKET_BUFFER_BYTES = 4 << 20  # As in meshnet.
# Slots start below 64 KiB, and the last one must fit as well.
SLOTS_END, BUFFER_BYTES = 1 << 16, 1 << 17

LENGTHS = [size.to_bytes(LENGTH_BYTES, "little") for size in range(MAX_PLAINTEXT_BYTES)]
READ_SIZES = repeat(MAX_PACKET_BYTES)
NULL = ffi.NULL
# The arguments: output, NULL, plaintext, its size, associated data, its size, NULL, nonce, key.
seal = lib.crypto_aead_aegis128l_encrypt
# The arguments: output, NULL, NULL, ciphertext, its size, associated data, its size, nonce, key.
# The result is 0 on success.
unseal = lib.crypto_aead_aegis128l_decrypt

Pointer = Any
Control = list[tuple[int, int, bytes]]


class RunLayout(NamedTuple):
    """The slots for the super-frames that have one header size and segment size."""

    iovecs: list[memoryview]
    """The targets that scatter a super-frame: the first slot's headers, then every payload."""
    headers_bytes: int
    segment_bytes: int
    padding_bytes: int
    """Aligns the stride to 8 bytes, so that a strided view writes all datagram headers at once."""
    stride: int
    headers: list[memoryview]
    seal_arguments: list[tuple[Any, ...]]
    control: Control


def create_transmit(tap: int, udp: socket.socket, key: Pointer) -> Callable[[], None]:
    """Return a function that encrypts and sends the packets that wait on the TAP device."""
    memory = bytearray(BUFFER_BYTES)
    view, base = memoryview(memory), ffi.from_buffer("unsigned char[]", memory)
    words, first_body, pack_header = view.cast("Q"), base + HEADER_BYTES, HEADER.pack_into
    send, sendmsg, read, readv, clock = udp.send, udp.sendmsg, os.read, os.readv, time.monotonic
    counter, read_at, was_alone = 0, 0.0, True
    predicted: RunLayout | None = None  # The last super-frame's layout, until another packet comes.

    @cache
    def lay_out_slots(stride: int) -> tuple[list[tuple[int, Pointer, Pointer]], Control]:
        """Return each slot's offset, header and body, and the control message for UDP GSO."""
        slots = [(at, base + at, base + at + HEADER_BYTES) for at in range(0, SLOTS_END, stride)]
        return slots, [(socket.SOL_UDP, UDP_SEGMENT, struct.pack("=H", stride))]

    @cache
    def lay_out_run(headers_bytes: int, segment_bytes: int) -> RunLayout:
        padding_bytes = -(headers_bytes + segment_bytes) % 8
        size = padding_bytes + headers_bytes + segment_bytes
        slots, control = lay_out_slots(stride := size + OVERHEAD_BYTES)
        starts = [at + HEADER_BYTES + padding_bytes for at, _, _ in slots]
        headers = [view[at : at + headers_bytes] for at in starts]
        iovecs = [headers[0], *(view[at + headers_bytes :][:segment_bytes] for at in starts)]
        arguments = [
            (body, NULL, body, size, header, HEADER_BYTES, NULL, header, key)
            for _, header, body in slots
        ]
        return RunLayout(
            iovecs, headers_bytes, segment_bytes, padding_bytes, stride, headers, arguments, control
        )

    def send_bundle(packets: Iterable[bytes]) -> None:
        """Send packets in as few datagrams as possible, padding all but the last to one size."""
        nonlocal counter
        full, last = [], b""
        for packet in packets:
            if len(last) + (size := len(packet)) > MAX_BUNDLED_BYTES:
                full.append(last)
                last = LENGTHS[size] + packet
            else:
                last += LENGTHS[size] + packet
        if not full:
            pack_header(memory, 0, 0, 0, 0, 0, counter := counter + 1)
            seal(first_body, NULL, last, size := len(last), base, HEADER_BYTES, NULL, base, key)
            send(view[: size + OVERHEAD_BYTES])
            return
        # Round up to a multiple of 64, so that both ends cache few layouts.
        size = min(MAX_PLAINTEXT_BYTES, max(len(last), *map(len, full)) + 63 & -64)
        slots, control = lay_out_slots(stride := size + OVERHEAD_BYTES)
        for (at, header, body), each in zip(slots, full):  # noqa: B905 - A keyword slows the call.
            pack_header(memory, at, stride, 0, 0, 0, counter := counter + 1)
            seal(body, NULL, each.ljust(size, b"\0"), size, header, HEADER_BYTES, NULL, header, key)
        at, header, body = slots[len(full)]
        pack_header(memory, at, stride, 0, 0, 0, counter := counter + 1)
        seal(body, NULL, last, size := len(last), header, HEADER_BYTES, NULL, header, key)
        sendmsg((view[: at + size + OVERHEAD_BYTES],), control)

    def send_run(layout: RunLayout, packet_bytes: int) -> None:
        """Encrypt in place and send the super-frame that lies in the slots of ``layout``."""
        nonlocal counter
        _, headers_bytes, segment_bytes, padding_bytes, stride, headers, arguments, control = layout
        count = -((headers_bytes - packet_bytes) // segment_bytes)
        missing_bytes = count * segment_bytes + headers_bytes - packet_bytes
        first = headers[0].tobytes()
        for each in headers[1:count]:
            each[:] = first
        pack_header(memory, 0, stride, headers_bytes, padding_bytes, count, 0)
        step = stride >> 3
        words[: count * step : step] = array("Q", (words[0],)) * count
        words[1 : count * step : step] = array("Q", range(counter + 1, counter + 1 + count))
        counter += count
        any(starmap(seal, arguments[: count - 1]))
        body, _, _, size, header, *_ = arguments[count - 1]
        seal(body, NULL, body, size - missing_bytes, header, HEADER_BYTES, NULL, header, key)
        sendmsg((view[: count * stride - missing_bytes],), control)

    def send_mixed(packets: Iterable[bytes]) -> None:
        """Send packets one by one, copying each super-frame into its slots."""
        nonlocal predicted
        for packet in packets:
            if not packet[GSO_TYPE_AT]:
                send_bundle((packet,))
                continue
            segment_bytes, tcp_offset = struct.unpack_from("=HH", packet, GSO_SIZE_AT)
            tcp_at = VIRTIO_BYTES + tcp_offset
            headers_bytes = tcp_at + (packet[tcp_at + TCP_DATA_OFFSET_AT] >> 4) * 4
            predicted, at = lay_out_run(headers_bytes, segment_bytes), 0
            for target in predicted.iovecs:
                chunk = packet[at : at + len(target)]
                target[: len(chunk)] = chunk
                at += len(target)
            send_run(predicted, len(packet))

    def transmit_predicted(layout: RunLayout) -> None:
        """Read super-frames directly into their slots, until a packet has another layout."""
        nonlocal predicted
        iovecs, headers_bytes, segment_bytes = layout[:3]
        first = iovecs[0]
        for _ in range(MAX_BURSTS):
            size = readv(tap, iovecs)
            if (
                first[GSO_TYPE_AT]
                and first[GSO_SIZE_AT] | first[GSO_SIZE_AT + 1] << 8 == segment_bytes
                and (at := VIRTIO_BYTES + first[CSUM_START_AT]) + TCP_DATA_OFFSET_AT < headers_bytes
                and at + (first[at + TCP_DATA_OFFSET_AT] >> 4) * 4 == headers_bytes
            ):
                send_run(layout, size)
            else:
                predicted = None
                # A packet within the MTU ends in the second slot at the latest.
                send_mixed((b"".join(iovecs if first[GSO_TYPE_AT] else iovecs[:3])[:size],))
                return

    def transmit() -> None:
        nonlocal read_at, was_alone
        try:
            if predicted:
                transmit_predicted(predicted)
                return
            now = clock()
            if was_alone and now - read_at > IDLE_GAP_S:
                packets = [read(tap, MAX_PACKET_BYTES)]
            else:
                packets = []
                try:  # noqa: SIM105 - `suppress` would add three calls to every wake-up.
                    packets += map(read, repeat(tap, MAX_BURST_PACKETS), READ_SIZES)
                except BlockingIOError:
                    pass
            if packets:
                read_at, was_alone = now, len(packets) == 1
                if max(map(len, packets)) > MAX_BUNDLED_BYTES:
                    send_mixed(packets)
                else:
                    send_bundle(packets)
        except BlockingIOError, ConnectionRefusedError:
            pass  # No packet waits, the socket is full, or the peer has not started yet.

    return transmit


def create_receive(tap: int, udp: socket.socket, key: Pointer) -> Callable[[], None]:
    """Return a function that decrypts the waiting datagrams and writes their packets."""
    memory = bytearray(BUFFER_BYTES)
    view, base = memoryview(memory), ffi.from_buffer("unsigned char[]", memory)
    words, first_body, unpack_header = view.cast("Q"), base + HEADER_BYTES, HEADER.unpack_from
    recv_into, write, writev, clock = udp.recv_into, os.write, os.writev, time.monotonic
    first_packet_at = HEADER_BYTES + LENGTH_BYTES
    newest, received_at = 0, 0.0

    @cache
    def lay_out_slots(stride: int, skipped_bytes: int) -> tuple[list[Any], list[memoryview]]:
        """Return each slot's arguments for `unseal`, and its plaintext after ``skipped_bytes``."""
        starts, size = range(0, SLOTS_END, stride), stride - HEADER_BYTES
        arguments = [
            (body, NULL, NULL, body, size, header, HEADER_BYTES, header, key)
            for header, body in ((base + at, base + at + HEADER_BYTES) for at in starts)
        ]
        return arguments, [
            view[at + HEADER_BYTES + skipped_bytes : at + stride - TAG_BYTES] for at in starts
        ]

    def receive() -> None:
        nonlocal newest, received_at
        for _ in range(MAX_BURSTS):
            try:
                size = recv_into(memory)
            except BlockingIOError, ConnectionRefusedError:
                return
            stride, headers_bytes, padding_bytes, segments, counter = unpack_header(memory)
            if counter <= newest or size <= OVERHEAD_BYTES:
                continue
            if not stride:
                body, sealed_bytes = first_body, size - HEADER_BYTES
                if unseal(body, NULL, NULL, body, sealed_bytes, base, HEADER_BYTES, base, key):
                    continue
                newest, stride = counter, size
            elif stride & 7 or stride <= OVERHEAD_BYTES:
                continue
            else:
                arguments, payloads = lay_out_slots(stride, padding_bytes + headers_bytes)
                last = (size - 1) // stride
                body, _, _, _, _, header, *_ = arguments[last]
                sealed_bytes = size - last * stride - HEADER_BYTES
                counters = array("Q", range(counter, counter + last + 1))
                if (
                    words[1 : size >> 3 : stride >> 3] != counters
                    or any(starmap(unseal, arguments[:last]))
                    or unseal(
                        body, NULL, NULL, body, sealed_bytes, header, HEADER_BYTES, header, key
                    )
                ):
                    continue
                newest = counter + last
                if segments:
                    if segments == last + 1:
                        end = (start := HEADER_BYTES + padding_bytes) + headers_bytes
                        tail = view[last * stride + end : size - TAG_BYTES]
                        with suppress(OSError):
                            writev(tap, [view[start:end], *payloads[:last], tail])
                    continue
            packets = []
            for at in range(first_packet_at, size, stride):
                end = min(at + stride - first_packet_at, size) - TAG_BYTES
                while at < end and (length := memory[at - 2] | memory[at - 1] << 8):
                    packets.append(view[at : at + length])
                    at += length + LENGTH_BYTES
            try:  # noqa: SIM105 - As in `transmit`.
                sum(map(write, repeat(tap), packets))  # No bytecode runs between the writes.
            except OSError:
                pass
            was_idle, received_at = (now := clock()) - received_at > IDLE_GAP_S, now
            if was_idle:
                return

    return receive


def open_tap(device: str) -> int:
    """Create a TAP device with checksum and TCP segmentation offload, and return its descriptor."""
    tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", device.encode(), TAP_FLAGS))
    fcntl.ioctl(tap, TUNSETOFFLOAD, TAP_OFFLOADS)
    return tap


def configure_device(device: str, mtu: str, cidr: str) -> None:
    """Bring a device up with an address. Raises CalledProcessError if `ip` fails."""
    commands = (
        f"link set {device} mtu {mtu} gso_max_size {MAX_SUPER_FRAME_BYTES} up\n"
        f"addr add {cidr} dev {device}\n"
    )
    subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)


def open_udp(our_ip: str, their_ip: str) -> socket.socket:
    """Return a connected, non-blocking IPv4 socket with UDP GRO."""
    udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    for option in (SO_SNDBUFFORCE, SO_RCVBUFFORCE):
        udp.setsockopt(socket.SOL_SOCKET, option, SOCKET_BUFFER_BYTES)
    udp.setsockopt(socket.SOL_UDP, UDP_GRO, 1)
    udp.bind((our_ip, PORT))
    udp.connect((their_ip, PORT))
    return udp


def exchange_keys(shared: Path, side: int) -> tuple[Pointer, Pointer]:
    """Return fresh keys to send and to receive, exchanged through a directory by sides 1 and 2."""
    draft = shared / f"draft{side}"
    draft.write_bytes(ours := os.urandom(KEY_BYTES))
    draft.rename(shared / f"key{side}")
    while not (theirs := shared / f"key{3 - side}").exists():
        time.sleep(0.01)
    return ffi.new("unsigned char[]", ours), ffi.new("unsigned char[]", theirs.read_bytes())


def main() -> NoReturn:
    """Set up one end of the tunnel, and forward packets until the process is killed."""
    environment = os.environ
    tap = open_tap(DEVICE)
    configure_device(DEVICE, environment["MTU"], environment["INNER"])
    udp = open_udp(environment["UNDERLAY"], environment["OTHER_UNDERLAY"])
    send_key, receive_key = exchange_keys(Path(environment["SHARED"]), int(environment["SIDE"]))
    transmit, receive = create_transmit(tap, udp, send_key), create_receive(tap, udp, receive_key)
    poller, udp_fd = select.epoll(), udp.fileno()
    for fd in (tap, udp_fd):
        poller.register(fd, select.EPOLLIN)
    poll = poller.poll
    while True:
        ready = poll(-1, 2)
        if ready[0][0] == udp_fd or len(ready) == 2:
            receive()
        transmit()  # The host often replies while a frame is being written to it.


if __name__ == "__main__":
    main()
