"""The transmit buffer, into which frames are read from the TAP device with zero copies.

The next super-frame of a flow usually has the same header and segment sizes as the last. `iovecs`
therefore scatters the read so that the payload lands where the outgoing datagrams need it. A
misprediction costs one copy.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import itemgetter
from typing import NamedTuple

from meshnet.wire.ciphers import LARGEST_TAG_BYTES
from meshnet.wire.offload.runs import (
    MAX_BATCHED_HEADERS_BYTES,
    MAX_SUPER_FRAME_BYTES,
    DatagramLimits,
    DatagramViews,
    RunGeometry,
    compute_geometry,
)
from meshnet.wire.offload.segmentation import (
    MAX_HEADERS_BYTES,
    TCP,
    TCP_CHECKSUM_OFFSET,
    TCP_LENGTH_OFFSET,
    Layout,
    build_run_headers,
    read_layout,
    read_nested_layout,
    segment_frames,
)
from meshnet.wire.offload.virtio import (
    GSO_NONE,
    GSO_TYPE_OFFSET,
    NEEDS_CHECKSUM,
    PREFIX_BYTES,
    VIRTIO_HEADER,
    VIRTIO_HEADER_BYTES,
)
from meshnet.wire.packets import compute_max_packet_bytes
from meshnet.wire.path_mtu import TYPICAL_DATAGRAM_BYTES

# Even with `MAX_BATCHED_HEADERS_BYTES`, relayed at the minimum MTU, a quarter of this is payload.
_BUFFER_BYTES = 4 * MAX_SUPER_FRAME_BYTES
_DEFAULT_LIMITS = DatagramLimits(TYPICAL_DATAGRAM_BYTES[False], LARGEST_TAG_BYTES)
# Number of geometries cached, so that this many flows can interleave without recomputation.
_MAX_GEOMETRIES = 64
# A scattered read saves a copy of a super-frame, but is slower for other frames. The prediction
# therefore ends after one such frame for this many bytes of the last super-frame.
_BYTES_PER_SINGLE_FRAME = 1024


class SuperFrame(NamedTuple):
    """A GSO packet whose payload stays in the transmit buffer until the next read."""

    headers: bytes
    views: DatagramViews
    payload_bytes: int
    segment_bytes: int
    layout: Layout
    buffer: TxBuffer

    @property
    def payload(self) -> bytes:
        """A contiguous copy of the GSO packet's TCP or UDP payload."""
        return b"".join(self.views.payloads)[: self.payload_bytes]

    def frames(self) -> list[bytes]:
        """Segment the GSO super-frame into complete Ethernet frames, for the slow path."""
        return list(segment_frames(self.headers, self.layout, self.payload, self.segment_bytes))

    def lay_out_for(self, limits: DatagramLimits) -> DatagramViews:
        """Lay out the GSO payload for the datagrams of a path; TCP segments may shrink."""
        if self.buffer.laid_out_for == limits:
            return self.views
        return self.buffer.relayout(self, limits)


class _Signature(NamedTuple):
    """The header values of a correctly predicted GSO super-frame, to recognise the next one.

    The virtio header's checksum fields imply the protocol and the length of the IP headers.
    """

    prefixes: tuple[bytes, bytes]
    """The first `PREFIX_BYTES` of a GSO packet, and of a packet with a single segment."""
    single_bytes: int
    """The size of a packet with one full TCP segment, such as a retransmit, or 0 for UDP.

    It travels like a super-frame, as datagrams of another size would break the receiver's bursts.
    """
    length_offset: int
    """The offset of the TCP header length field."""
    length: int
    headers: memoryview
    views: DatagramViews
    trailing_fields: tuple[int, Layout, TxBuffer]
    """The trailing fields of every matching `SuperFrame`."""


class TxBuffer:
    """The preallocated buffer for all reads from one TAP device."""

    def __init__(self, overlay_mtu: int) -> None:
        self._overlay_mtu = overlay_mtu
        self._memory = bytearray(_BUFFER_BYTES)
        self._read_buffer = bytearray(VIRTIO_HEADER_BYTES + MAX_SUPER_FRAME_BYTES)
        self._read_view = memoryview(self._read_buffer)
        self._views_by_geometry: dict[RunGeometry, DatagramViews] = {}
        self.laid_out_for = _DEFAULT_LIMITS
        """The limits of the datagrams last sent, which predict the next ones."""
        self._predicted: DatagramViews | None = None
        """The predicted layout for the next read, or None for a contiguous read."""
        self._predicted_segment_bytes = 0
        self._last: _Signature | None = None
        self._credit_bytes = 0
        self.is_predicting = False
        """True if the next read should use `iovecs` and `parse_read` rather than `parse_packet`."""
        self.iovecs: Sequence[memoryview] = (self._read_view,)
        """The scatter list for reading the next virtio header and frame."""

    @property
    def last_headers(self) -> bytes:
        """The virtio header and frame headers of the super-frame last read into `iovecs`."""
        return self._read_view[: VIRTIO_HEADER_BYTES + MAX_BATCHED_HEADERS_BYTES].tobytes()

    def stop_predicting(self) -> None:
        """Make the next read contiguous."""
        self._predict(None)

    def parse_read(self, size_bytes: int) -> bytes | SuperFrame | None:
        """Parse the packet just read into `iovecs`. The result is that of `parse_packet`."""
        read_buffer, last = self._read_buffer, self._last
        is_single = read_buffer[GSO_TYPE_OFFSET] == GSO_NONE
        self._credit_bytes = (
            self._credit_bytes - _BYTES_PER_SINGLE_FRAME if is_single else size_bytes
        )
        if (
            last is not None
            and read_buffer.startswith(last.prefixes)
            and read_buffer[last.length_offset] == last.length
            and (not is_single or (size_bytes == last.single_bytes and self._credit_bytes >= 0))
        ):
            headers = last.headers.tobytes()
            payload_bytes = size_bytes - VIRTIO_HEADER_BYTES - len(headers)
            return SuperFrame(headers, last.views, payload_bytes, *last.trailing_fields)
        if is_single:
            packet = self._gather(size_bytes)
            if self._credit_bytes < 0:
                self._predict(None)
            return packet
        segment_bytes = VIRTIO_HEADER.unpack_from(read_buffer)[3]
        if (
            views := self._predicted
        ) is not None and self._predicted_segment_bytes == segment_bytes:
            end = VIRTIO_HEADER_BYTES + views.geometry.headers_bytes
            headers = bytes(self._read_view[VIRTIO_HEADER_BYTES:end])
            layout = read_layout(headers)
            if (
                layout is not None
                and layout.payload_offset == len(headers)
                and _is_outer_gso(layout, read_buffer)
            ):
                segment_bytes = self._clamp_segment(segment_bytes, layout)
                self._last = self._build_signature(views, layout, segment_bytes)
                return SuperFrame(headers, views, size_bytes - end, segment_bytes, layout, self)
        return self.parse_packet(self._gather(size_bytes))

    def parse_packet(self, packet: bytes) -> bytes | SuperFrame | None:
        """Return a GSO packet as a super-frame or None if it is unsegmentable, others unchanged.

        The caller must consume a returned super-frame before the next read or call.
        """
        _, gso_type, _, segment_bytes, _, _ = VIRTIO_HEADER.unpack_from(packet)
        if gso_type == GSO_NONE:
            return packet
        self._credit_bytes, frame = len(packet), packet[VIRTIO_HEADER_BYTES:]
        layout = read_layout(frame) or read_nested_layout(frame)
        if (
            layout is None
            or not segment_bytes
            or layout.payload_offset > MAX_HEADERS_BYTES
            or not _is_outer_gso(layout, packet)
        ):
            return None
        headers, payload = frame[: layout.payload_offset], frame[layout.payload_offset :]
        allowed_bytes = self._clamp_segment(segment_bytes, layout)
        views = self._lay_out(payload, len(headers), allowed_bytes)
        self._predict(views if layout.nested_in is None else None, segment_bytes)
        return SuperFrame(headers, views, len(payload), allowed_bytes, layout, self)

    def _build_signature(
        self, views: DatagramViews, layout: Layout, segment_bytes: int
    ) -> _Signature:
        length_offset = PREFIX_BYTES - 1  # Redundant for UDP, whose header length is fixed.
        single_bytes = 0
        if layout.protocol == TCP:
            length_offset = VIRTIO_HEADER_BYTES + layout.transport_offset + TCP_LENGTH_OFFSET
            single_bytes = VIRTIO_HEADER_BYTES + layout.payload_offset + segment_bytes
        prefix = bytes(self._read_buffer[:PREFIX_BYTES])
        single = VIRTIO_HEADER.pack(
            NEEDS_CHECKSUM, GSO_NONE, 0, 0, layout.transport_offset, TCP_CHECKSUM_OFFSET
        )
        return _Signature(
            (prefix, single + prefix[VIRTIO_HEADER_BYTES:]),
            single_bytes,
            length_offset,
            self._read_buffer[length_offset],
            self._read_view[VIRTIO_HEADER_BYTES:][: layout.payload_offset],
            views,
            (segment_bytes, layout, self),
        )

    def coalesce(self, packets: Sequence[bytes]) -> SuperFrame | None:
        """Coalesce equally sized packets of one flow. Return None if they cannot be coalesced."""
        first = packets[0][VIRTIO_HEADER_BYTES:]
        layout = read_layout(first)
        if layout is None or layout.payload_offset == len(first):
            return None
        offset = layout.payload_offset
        payload = b"".join(map(itemgetter(slice(VIRTIO_HEADER_BYTES + offset, None)), packets))
        headers = build_run_headers(
            first[:offset], layout, len(payload), first=0, first_offset=0, is_last=True
        )
        views = self._lay_out(payload, offset, len(first) - offset)
        return SuperFrame(bytes(headers), views, len(payload), len(first) - offset, layout, self)

    def restore(self, super_frame: SuperFrame, payload: bytes) -> SuperFrame:
        """Write a super-frame's payload again after in-place encryption, for another recipient."""
        views = self._lay_out(payload, len(super_frame.headers), super_frame.segment_bytes)
        return super_frame._replace(views=views)

    def relayout(self, super_frame: SuperFrame, limits: DatagramLimits) -> DatagramViews:
        """Move a GSO payload into the buffer layout for other datagram limits."""
        self.laid_out_for = limits
        payload, segment_bytes = super_frame.payload, super_frame.segment_bytes
        views = self._lay_out(payload, len(super_frame.headers), segment_bytes)
        if super_frame.views is self._predicted:
            self._predict(views, self._predicted_segment_bytes)
        else:
            self._predict(None)  # The prediction still uses the previous datagram size.
        return views

    def _clamp_segment(self, segment_bytes: int, layout: Layout) -> int:
        """Clamp a TCP segment size to the overlay MTU, for hosts with a larger interface MTU.

        Oversized segments of other protocols are rejected later with an ICMP error.
        """
        if layout.protocol != TCP:
            return segment_bytes
        packet_bytes = compute_max_packet_bytes(self._overlay_mtu, layout.ip_offset)
        return min(segment_bytes, packet_bytes - layout.payload_offset + layout.ip_offset)

    def _gather(self, size_bytes: int) -> bytes:
        first = self.iovecs[0]
        if size_bytes <= len(first):
            return bytes(first[:size_bytes])
        others = -(-(size_bytes - len(first)) // len(self.iovecs[1]))
        return b"".join(self.iovecs[: 1 + others])[:size_bytes]

    def _lay_out(self, payload: bytes, headers_bytes: int, segment_bytes: int) -> DatagramViews:
        """Copy ``payload`` into the payload areas of the datagrams that will carry it."""
        is_batchable = headers_bytes <= MAX_BATCHED_HEADERS_BYTES
        limits = self.laid_out_for if is_batchable else _DEFAULT_LIMITS
        geometry = compute_geometry(headers_bytes, segment_bytes, limits)
        views = self._views_by_geometry.pop(geometry, None) or DatagramViews(self._memory, geometry)
        self._views_by_geometry[geometry] = views
        if len(self._views_by_geometry) > _MAX_GEOMETRIES:
            del self._views_by_geometry[next(iter(self._views_by_geometry))]
        run_bytes = geometry.run_bytes
        for view, offset in zip(views.payloads, range(0, len(payload), run_bytes), strict=False):
            chunk = payload[offset : offset + run_bytes]
            view[: len(chunk)] = chunk
        return views

    def _predict(self, views: DatagramViews | None, segment_bytes: int = 0) -> None:
        """Set up the next TAP read for the predicted datagram layout, or contiguously if None."""
        self._predicted, self._predicted_segment_bytes = views, segment_bytes
        self._last, self.is_predicting = None, views is not None
        if views is None:
            self.iovecs = (self._read_view,)
            return
        headers = self._read_view[: VIRTIO_HEADER_BYTES + views.geometry.headers_bytes]
        self.iovecs = (headers, *views.payloads)


def _is_outer_gso(layout: Layout, packet: bytes | bytearray) -> bool:
    """Return True if segmentation applies to the outer payload, not to a tunnelled packet.

    Linux segments tunnelled packets itself unless the reader enables TUN_F_UDP_TUNNEL_GSO
    (set_offload in drivers/net/tun.c, Linux 6.17). meshnet does not enable it, and the virtio
    header of such a packet would describe headers other than the parsed ones.
    """
    flags, _, _, _, start, _ = VIRTIO_HEADER.unpack_from(packet)
    return not flags & NEEDS_CHECKSUM or start == layout.transport_offset
