"""Builds TCP packets as a TAP device passes them, and sends them in trains."""

import asyncio
import struct
from random import Random

from meshnet.core.switch.ethernet import DEFAULT_OVERLAY_MTU
from meshnet.wire.datagram import HEADER_BYTES, TRAIN_FLAG
from meshnet.wire.offload.tx_buffer import TxBuffer
from meshnet.wire.offload.virtio import complete_packet
from meshnet.wire.trains import MAX_TRAIN_DATAGRAMS, bind_identifier
from support.data_path_pair import create_data_path_pair, split_burst
from support.inner_frames import TO, partial_frame, super_frame
from support.samples import ethernet


def build_packet(payload_bytes, segment_bytes=1200, *, ipv6=False, **options):
    """Return a packet with a partial checksum, as a super-frame if it exceeds one segment."""
    payload = Random(payload_bytes).randbytes(payload_bytes)
    frame = partial_frame(payload, ipv6=ipv6, **options)
    if payload_bytes <= segment_bytes:
        return frame.as_tap_read()
    offset = frame.checksum_offset - frame.start
    gso_type = 5 if offset == 6 else 4 if ipv6 else 1
    fields = gso_type, len(frame.data) - payload_bytes, segment_bytes, frame.start, offset
    return struct.pack("=BBHHHH", 1, *fields) + frame.data


def segment_packets(packets):
    """Return the complete frames of some packets, as the per-frame path gets them."""
    frames, buffer = [], TxBuffer(DEFAULT_OVERLAY_MTU)
    for parsed in map(buffer.parse_packet, packets):
        frames += [complete_packet(parsed)] if isinstance(parsed, bytes) else parsed.frames()
    return frames


def permit_trains(session, limit=MAX_TRAIN_DATAGRAMS):
    session.train_limit = limit


def create_train_pair(*arguments, **options):
    """Return `create_data_path_pair` with trains permitted, and with Alice's address learned."""
    alice, bob = create_data_path_pair(*arguments, **options)
    permit_trains(alice.session)
    [train] = send_trains(alice.path, [build_packet(0)], 0.5)
    announcements = [datagram for datagram, _ in alice.path.datagrams_to_send()]
    bob.receive(announcements + train, bob.session.remote, 0.5)
    bob.delivered.clear()
    return alice, bob


def send_trains(path, packets, now=1.0):
    """Return the datagrams of each train, and of each list of declined packets."""
    sent = []
    for item in path.tx_trains.send(packets, now):
        if isinstance(item, list):
            path.receive_frames(segment_packets(item), now)
            sent.append([datagram for datagram, _ in path.datagrams_to_send()])
        else:
            sent.append(split_burst(item))
    return sent


def is_train(datagrams):
    return bool(datagrams) and all(each[1] == TRAIN_FLAG for each in datagrams)


def seal_train(session, plaintext, slice_bytes):
    """Return the datagrams of a train with any plaintext, as a malicious peer may send."""
    length = -(-(len(plaintext) + session.cipher.tag_bytes) // slice_bytes)
    _, counter = session.take_counters(length)
    cipher, key = session.cipher, session.send_key
    train_id = bind_identifier(cipher, key, session.their_index)(counter, length)
    header = train_id[:HEADER_BYTES]
    sealed = cipher.seal(key, header[-cipher.nonce_bytes :], header, plaintext)
    starts = range(0, len(sealed), slice_bytes)
    return [train_id + bytes((n,)) + sealed[at : at + slice_bytes] for n, at in enumerate(starts)]


async def transfer(left, right, payload):
    """Send a super-frame from one offload port, and return the payload that reaches the other."""
    headers, received = super_frame(payload), b""
    left.send_joined(headers, payload, 1300)
    while len(received) < len(payload):
        if (frame := await right.receive()).startswith(headers[:14]):
            received += frame[len(headers) :]
    return received


async def start_trains(sender, left, right):
    """Send a stream from the mesh ``sender`` at the port ``left``, until it uses trains."""
    right.send(ethernet(b"\xff" * 6, TO))
    await left.receive()
    async with asyncio.timeout(60):
        while not sender.report()["data_path"]["counters"]["trains_sent"]:
            assert await transfer(left, right, bytes(20_000)) == bytes(20_000)
