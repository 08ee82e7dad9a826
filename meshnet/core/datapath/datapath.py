"""The data path between TAP frames and encrypted datagrams (docs/internals/code-map.md).

It has four layers, each of which calls only those listed below it:

- `Receiver` decrypts datagrams from other peers.
- `Forwarder` forwards each frame to the local segment or to peers.
- `Transmitter` encrypts outgoing data.
- `SessionTable` holds the sessions.

Local frames enter at `Forwarder`, and remote ones at `Receiver`. This code runs per frame, so it
uses tuples and bytes and never raises: it drops what it cannot forward and counts a `DropReason`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from meshnet.core.counters import Counters
from meshnet.core.datapath.forwarding import Forwarder
from meshnet.core.datapath.interfaces import Broadcaster
from meshnet.core.datapath.relay import BatchRelay
from meshnet.core.datapath.rx import Receiver
from meshnet.core.datapath.rx_flows import RxForwardingCache
from meshnet.core.datapath.session_table import SessionTable
from meshnet.core.datapath.tx import DEFAULT_RELAY_MBPS, Datagram, SendTunnelled, Transmitter
from meshnet.core.datapath.tx_flows import TxForwardingCache
from meshnet.core.datapath.tx_trains import TrainSender
from meshnet.core.local_health import LocalHealth
from meshnet.core.multicast.snooper import Snooper
from meshnet.core.switch.switch import Switch
from meshnet.core.timers import earliest
from meshnet.events import Event
from meshnet.ids import PeerName
from meshnet.wire.session import Session

__all__ = ["DataPath", "Datagram"]

# A lost ARP request or SYN is repeated only after a second.
MAX_GATED_FRAMES = 256


class DataPath:
    """Connects one peer's switch to its sessions and coordinates the data path's layers.

    The keyword arguments are the control plane's components, which the layers document. The
    defaults describe a peer without links, tunnels, multicast snooping or a broadcast tree.
    """

    def __init__(
        self,
        our_name: PeerName,
        switch: Switch,
        counters: Counters,
        relay_mbps: int = DEFAULT_RELAY_MBPS,
        *,
        neighbours: Collection[PeerName] = (),
        tunnels: Collection[PeerName] = (),
        send_tunnelled: SendTunnelled = lambda *_: False,
        local_health: LocalHealth | None = None,
        snooper: Snooper | None = None,
        get_broadcaster: Callable[[], Broadcaster | None] = lambda: None,
        may_announce_to_all: Callable[[], bool] | None = None,
        is_snooping: bool = True,
    ) -> None:
        self.our_name = our_name
        self.switch = switch
        self.counters = counters
        self.sessions = sessions = SessionTable(switch.epoch, neighbours, tunnels)
        self.transmitter = transmitter = Transmitter(
            our_name, sessions, counters, relay_mbps, send_tunnelled
        )
        self.forwarder = forwarder = Forwarder(
            our_name,
            switch,
            transmitter,
            sessions,
            counters,
            local_health=local_health or LocalHealth(),
            snooper=snooper,
            get_broadcaster=get_broadcaster,
            may_announce_to_all=may_announce_to_all or (lambda: sessions.is_partial_mesh),
            is_snooping=is_snooping,
        )
        self.receiver = Receiver(our_name, forwarder, transmitter, sessions, counters)
        self.pmtud = transmitter.pmtud
        self.batch_relay = batch_relay = BatchRelay(our_name, transmitter)
        self.tx_flows = TxForwardingCache(forwarder, transmitter, batch_relay, sessions)
        self.tx_trains = TrainSender(self.tx_flows, forwarder, transmitter, batch_relay, sessions)
        self.rx_flows = RxForwardingCache(our_name, self.receiver, forwarder, batch_relay)
        # Bind the layers' methods directly, to save one call on the hot path.
        self.receive_frames = forwarder.receive_frames
        self.datagrams_to_send = transmitter.datagrams_to_send
        self.receive_datagrams = self.receiver.receive_datagrams
        self.frames_to_deliver = forwarder.frames_to_deliver
        self.runs_to_deliver = forwarder.runs_to_deliver

    def add_session(self, session: Session) -> None:
        """Start accepting datagrams that a peer encrypted with the keys of ``session``."""
        self.sessions.add(session)

    def remove_session(self, session: Session) -> None:
        self.sessions.remove(session)
        self.stop_using(session)
        self.pmtud.detach(session)
        # Cached flows reference the session, and would keep its keys in memory.
        self.switch.epoch.advance()

    def use_session(self, session: Session) -> None:
        """Make ``session`` the encrypted session on which datagrams are sent to its peer."""
        previous = self.sessions.use(session)
        self.pmtud.attach(session, previous)
        if previous is None:
            self.forwarder.peer_up(session)
        elif previous.remote == session.remote and session.accepts_trains:
            session.train_limit = previous.train_limit

    def stop_using(self, session: Session) -> None:
        """Stop sending datagrams on an encrypted peer session, but keep receiving on it."""
        if self.sessions.stop_using(session):
            self.forwarder.peer_down(session.peer)

    def set_gate(self, reason: str, now: float, *, queues: bool = False) -> None:
        """Deliver no frames while there is a ``reason``. If it ``queues``, keep the latest ones."""
        self.sessions.gate_reason = reason
        self.forwarder.reset_gate(MAX_GATED_FRAMES if queues else 0)
        self.switch.epoch.advance()
        if self.receiver.fast_paths is not None:
            self.receiver.fast_paths.handle_gate(now)

    def next_deadline(self) -> float | None:
        fast_paths = self.receiver.fast_paths
        return earliest(
            self.forwarder.next_deadline(),
            self.pmtud.next_deadline(),
            min(self.sessions.requested.values(), default=None),
            fast_paths.next_deadline() if fast_paths is not None else None,
        )

    def handle_timer(self, now: float) -> None:
        self.pmtud.handle_timer(now)
        if self.receiver.fast_paths is not None:
            self.receiver.fast_paths.handle_timer(now)
        self.forwarder.handle_timer(now)

    def next_event(self) -> Event | None:
        event, fast_paths = self.forwarder.next_event(), self.receiver.fast_paths
        return fast_paths.next_event() if event is None and fast_paths is not None else event
