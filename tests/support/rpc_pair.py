"""A sans-IO harness for RPC tests, in which each peer runs an `RpcDispatcher`."""

import math
import random
from collections.abc import Callable, Sequence

import pytest

from meshnet.core.rpc import scheduler
from meshnet.core.rpc.client import ClientCall
from meshnet.core.rpc.dispatcher import RpcDispatcher
from meshnet.core.rpc.scheduler import AcceptsRuns, Outgoing
from meshnet.core.rpc.server import ServerCall
from meshnet.ids import PeerName

Handler = Callable[[bytes], Sequence[bytes]]
"""A request handler, which returns the parts of the response."""


class RpcPeer:
    """An RPC client and server. ``send`` transmits a message; call `step` after each input."""

    def __init__(
        self,
        name: PeerName,
        first_number: int,
        handler: Handler,
        send: Callable[[Outgoing], None],
        accepts_runs: AcceptsRuns,
    ) -> None:
        self.name = name
        self.core = RpcDispatcher(first_number, accepts_runs)
        self.responses: dict[ClientCall, bytearray] = {}
        """The response data received so far, by call."""
        self.requests_received: list[ServerCall] = []
        self.reads_responses = True
        """False to simulate a client that does not read its responses."""
        self._handler = handler
        self._send = send

    def request(self, peer: PeerName, payload: bytes, now: float) -> ClientCall:
        call = self.core.client.request(peer, "topic", payload, now)
        self.responses[call] = bytearray()
        self.step(now)
        return call

    def step(self, now: float) -> None:
        client, server = self.core.client, self.core.server
        if self.reads_responses:
            client.updated.clear()
            for call in self.responses:
                self.responses[call] += client.read(call)
        while server.requests:
            call = server.requests.popleft()
            self.requests_received.append(call)
            for part in self._handler(call.payload):
                server.add(call, part)
            server.end(call)
        server.updated.clear()
        while (message := self.core.next_message(now)) is not None:
            self._send(message)

    def is_complete(self, call: ClientCall) -> bool:
        return call.response.is_complete and not call.error

    @property
    def is_idle(self) -> bool:
        """True if no call is in progress."""
        return self.core.next_deadline() is None


class RpcNetwork:
    """Delivers messages between RPC peers in random order, like reliable peer messaging.

    A message is delivered once and then acknowledged. If the receiver restarts before the
    acknowledgement, its new incarnation receives the message again.
    """

    def __init__(self, rng: random.Random, handler: Handler, count: int = 2) -> None:
        self.rng = rng
        self.now = 0.0
        self.names = [PeerName(bytes((number,)) * 16) for number in range(count)]
        self._handler = handler
        self.peers: dict[PeerName, RpcPeer] = {}
        self._in_flight: list[tuple[RpcPeer, Outgoing, RpcPeer | None]] = []
        """Each message with its sender, and the incarnation that has received it, if any."""
        self.max_in_flight = 0
        for name in self.names:
            self.restart(name)

    def restart(self, name: PeerName) -> None:
        def send(message: Outgoing) -> None:
            self._in_flight.append((peer, message, None))
            self.max_in_flight = max(self.max_in_flight, len(self._in_flight))

        first_number = self.rng.getrandbits(64)
        peer = self.peers[name] = RpcPeer(name, first_number, self._handler, send, lambda *_: False)

    def step(self, *, loss: float = 0.0) -> bool:
        """Process one random event. Return False if no message is in flight and no timer is set.

        ``loss`` is the probability that a message times out, whether or not it was delivered.
        """
        if not self._in_flight or self.rng.random() < 0.001:
            return self._advance_to_next_deadline()
        self.now += self.rng.random() * 0.01
        at = self.rng.randrange(len(self._in_flight))
        sender, message, received_by = self._in_flight[at]
        receiver = self.peers[message.peer]
        is_lost = self.rng.random() < loss
        if received_by is not receiver and not is_lost:
            self._in_flight[at] = (sender, message, receiver)
            receiver.core.receive(sender.name, message.payload, self.now)
            receiver.step(self.now)
            return True
        del self._in_flight[at]
        if sender in self.peers.values():
            sender.core.handle_delivery(message.number, "no answer" if is_lost else "", self.now)
            sender.step(self.now)
        return True

    def _advance_to_next_deadline(self) -> bool:
        deadlines = [peer.core.next_deadline() for peer in self.peers.values()]
        known = [deadline for deadline in deadlines if deadline is not None]
        if not known:
            return bool(self._in_flight)
        self.now = max(self.now, min(known))
        for peer in self.peers.values():
            peer.core.handle_timer(self.now)
            peer.step(self.now)
        return True


def assume_fast_path(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a server send runs to every peer that accepts them, however busy this machine is."""
    monkeypatch.setattr(scheduler, "MAX_RUN_RTT_S", math.inf)
    monkeypatch.setattr(scheduler, "MIN_RUN_CHUNKS_PER_S", 0)
