"""The fast path's BPF filter for oversized packets, run by the kernel on a socket."""

import ctypes
import socket
import struct

import pytest

from meshnet.linux.fastpath.oversize_filter import build_program

MTU = 1376
# asm-generic/socket.h
SO_ATTACH_FILTER = 26
IPV4, IPV6, EXPERIMENTAL = b"\x08\x00", b"\x86\xdd", b"\x88\xb5"
TAG, SERVICE_TAG = b"\x81\x00\x00\x06", b"\x88\xa8\x00\x06"
DONT_FRAGMENT, FIRST_OF_MORE, LAST = 0x4000, 0x2000, 0x00B9


def matches(frame: bytes, *, ignore_df: bool) -> bool:
    program = build_program(MTU, ignore_df=ignore_df)
    instructions = ctypes.create_string_buffer(program, len(program))
    sender, receiver = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    with sender, receiver:
        # linux/filter.h: struct sock_fprog
        fprog = struct.pack("@HP", len(program) // 8, ctypes.addressof(instructions))
        receiver.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, fprog)
        receiver.setblocking(False)
        sender.send(frame)
        try:
            return bool(receiver.recv(65536))
        except BlockingIOError:
            return False


def build_frame(
    packet_bytes: int, *, kind: bytes = IPV4, tag: bytes = b"", flags: int = 0
) -> bytes:
    packet = b"\x45\0" + struct.pack(">HHH", packet_bytes, 0, flags)
    return bytes(12) + tag + kind + packet.ljust(packet_bytes, b"\0")


@pytest.mark.parametrize("tag", [b"", TAG, SERVICE_TAG], ids=["plain", "802.1Q", "802.1ad"])
@pytest.mark.parametrize("flags", [0, FIRST_OF_MORE, LAST])
def test_fragmentable_packet_matches_only_if_oversized(tag: bytes, flags: int) -> None:
    for ignore_df in (False, True):
        for size, is_oversized in ((MTU - len(tag), False), (MTU + 1, True), (60_000, True)):
            frame = build_frame(size, tag=tag, flags=flags)
            assert matches(frame, ignore_df=ignore_df) == is_oversized


@pytest.mark.parametrize("tag", [b"", TAG], ids=["plain", "802.1Q"])
def test_unfragmentable_packet_matches_only_with_ignore_df(tag: bytes) -> None:
    """Without ``ignore_df`` the packet stays in the kernel, even if it is a super-frame."""
    for size in (MTU + 1, 60_000):
        for frame in (
            build_frame(size, tag=tag, flags=DONT_FRAGMENT),
            build_frame(size, tag=tag, kind=IPV6),
        ):
            assert not matches(frame, ignore_df=False)
            assert matches(frame, ignore_df=True)


def test_non_ip_frame_never_matches() -> None:
    """This includes heartbeats, which have the maximum frame size."""
    for ignore_df in (False, True):
        frame = build_frame(MTU + 4, kind=EXPERIMENTAL)
        assert not matches(frame, ignore_df=ignore_df)
