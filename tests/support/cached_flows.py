"""Flows that use the forwarding cache, for testing that state changes invalidate cached entries."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from meshnet.core.cache_epoch import FORWARDING_CACHE_TTL_S
from meshnet.core.datapath.datapath import DataPath
from meshnet.core.datapath.forwarding import expand_runs
from meshnet.core.switch.ethernet import DEFAULT_OVERLAY_MTU
from meshnet.core.switch.switch import Switch, Verdict
from meshnet.errors import DropReason
from meshnet.ids import Endpoint, PeerName
from meshnet.wire.ciphers import CIPHERS, CipherId
from meshnet.wire.datagram import HEADER, DatagramType, PartType, pack_part
from meshnet.wire.identity import Identity
from meshnet.wire.offload.rx_buffer import Burst, RxBuffer
from meshnet.wire.offload.tx_buffer import SuperFrame, TxBuffer
from meshnet.wire.offload.virtio import NO_OFFLOAD_HEADER
from meshnet.wire.path_mtu import TYPICAL_DATAGRAM_BYTES
from meshnet.wire.session import Session
from support.data_path_pair import read_super_frame, receive_burst, split_burst
from support.inner_frames import FROM, TO, super_frame
from support.samples import endpoint, ethernet

CIPHER = CIPHERS[CipherId.AEGIS_128L]
SEGMENT_BYTES = 1200
PAYLOAD = bytes(range(250)) * 96
SMALL = [ethernet(TO, FROM, bytes([number]) * 120) for number in range(3)]
LARGE = [ethernet(TO, FROM, bytes(SEGMENT_BYTES))]
"""A frame that exceeds the MTU of some paths."""
WITHIN_TTL_S = FORWARDING_CACHE_TTL_S / 4


class Sent(NamedTuple):
    """Datagrams sent to one endpoint."""

    to: Endpoint
    datagrams: list[bytes]

    @property
    def max_bytes(self) -> int:
        return max(map(len, self.datagrams))

    @property
    def index(self) -> int:
        """The receiver index, which identifies the session that opens the datagrams."""
        return int(HEADER.unpack_from(self.datagrams[0])[3])


def send_small(path: DataPath, frames: Sequence[bytes], now: float = 1.0) -> Sent | None:
    """Send complete frames to one peer; return None if the cache leaves them to `Forwarder`."""
    datagrams = []
    for item in path.tx_flows.send_packets([NO_OFFLOAD_HEADER + frame for frame in frames], now):
        if isinstance(item, list):
            return None
        datagrams += split_burst(item)
    return Sent(item[2], datagrams)


class CallCounter:
    """Counts the calls of one method of a switch."""

    def __init__(self, switch: Switch, name: str) -> None:
        self.count = 0
        original: Callable[..., PeerName | Verdict] = getattr(switch, name)

        def counted(*arguments: object) -> PeerName | Verdict:
            self.count += 1
            return original(*arguments)

        setattr(switch, name, counted)


class Flow:
    """Repeated traffic from one local sender to one remote receiver."""

    def __init__(self, path: DataPath, form: str) -> None:
        self.path = path
        self.is_small = form == "small"
        self.frames = SMALL
        self._buffer = TxBuffer(DEFAULT_OVERLAY_MTU)
        self._calls = CallCounter(path.switch, "from_local")

    def send(self, now: float = 1.0) -> Sent | None:
        """Send the flow's frames; return None if the cache declines and leaves them to
        `Forwarder`."""
        if self.is_small:
            return send_small(self.path, self.frames, now)
        parsed = read_super_frame(self._buffer, super_frame(PAYLOAD), PAYLOAD, SEGMENT_BYTES)
        assert isinstance(parsed, SuperFrame)
        burst = self.path.tx_flows.send(parsed, now)
        return Sent(burst[2], split_burst(burst)) if burst is not None else None

    def warm_up(self, now: float = 1.0) -> Sent:
        """Send until the flow is cached, and assert that the next send bypasses the switch."""
        for _ in range(3):
            self.send(now)
        before, sent = self._calls.count, self.send(now)
        assert sent is not None
        assert self._calls.count == before, "a cached flow must bypass the switch"
        return sent


class FlowReceiver:
    """The receiving end of a `Flow`."""

    def __init__(self, flow: Flow, path: DataPath, source: Endpoint) -> None:
        self.flow, self.path, self.source = flow, path, source
        self.session = path.sessions.by_peer[flow.path.our_name]
        self._buffer = RxBuffer()
        self._calls = CallCounter(path.switch, "from_peer")

    def receive(self, now: float = 1.0) -> int:
        """Send the flow's frames and return how many the receiver delivers locally."""
        sent = self.flow.send(now)
        assert sent is not None
        return self.receive_sent(sent, now)

    def receive_sent(self, sent: Sent, now: float) -> int:
        bursts = [[each] for each in sent.datagrams] if self.flow.is_small else [sent.datagrams]
        received = [receive_burst(self.path, self.build_burst(each), now) for each in bursts]
        return sum(len(expand_runs(frames)) for frames in received)

    def build_burst(self, datagrams: Sequence[bytes]) -> Burst:
        data = b"".join(datagrams)
        self._buffer.view[: len(data)] = data
        return Burst(self._buffer, len(data), len(datagrams[0]), self.source)

    def warm_up(self, now: float = 1.0) -> int:
        for _ in range(3):
            self.receive(now)
        self.path.receiver.confirmed.clear()
        before, count = self._calls.count, self.receive(now)
        assert count
        assert self._calls.count == before, "a cached flow must bypass the switch"
        return count

    @property
    def drops(self) -> dict[DropReason, int]:
        return dict(self.path.counters.drops)


def add_peer_session(
    path: DataPath, peer: Identity, remote: Endpoint | PeerName, index: int, *, use: bool = True
) -> Session:
    """Add a session with ``peer`` to ``path`` and return the peer's end of it."""
    one, other = bytes((index,)) * CIPHER.key_bytes, bytes((index + 1,)) * CIPHER.key_bytes
    session = Session(peer.name, index, index + 1, CIPHER, one, other, remote, 0.0)
    path.add_session(session)
    if use:
        path.use_session(session)
        if session.path_mtu is not None:
            session.path_mtu.on_probe_ack(TYPICAL_DATAGRAM_BYTES[False], 0.0)
    return Session(path.our_name, index + 1, index, CIPHER, other, one, endpoint(99), 0.0)


def send_from_peer(
    path: DataPath, session: Session, frame: bytes, source: Endpoint, now: float = 1.0
) -> None:
    """Deliver one frame to ``path`` through the remote end of a session."""
    path.receive_datagrams([(session.seal(pack_part(PartType.FRAME, frame)), source)], now)
    path.frames_to_deliver()


def get_datagram_type(sent: Sent | None) -> DatagramType:
    assert sent is not None
    return DatagramType(sent.datagrams[0][0])
