"""A fake data path for testing `TreeBroadcaster`."""

from collections import Counter

from meshnet.core.counters import Counters
from meshnet.core.datapath.sender_keys import KeyName
from meshnet.core.local_health import LocalHealth
from meshnet.ids import PeerName
from meshnet.wire.datagram import PartType, parse_parts
from meshnet.wire.sender_key import parse_key_request


class FakeDataPath:
    """A fake data path with a session to each neighbour, which records sends and deliveries."""

    def __init__(self, *neighbours: PeerName) -> None:
        self.counters = Counters()
        self.local_health = LocalHealth()
        self.neighbours = self.by_peer = neighbours
        self.sent: list[tuple[PeerName, PartType, bytes]] = []
        self.delivered: list[tuple[PeerName, bytes]] = []
        self.within_rate_limit = True
        """The result of every rate-limit check."""

    def send_part(
        self, peer: PeerName, part: bytes, now: float, *, expects_response: bool = True
    ) -> bool:
        [(kind, body)] = parse_parts(part)
        self.sent.append((peer, PartType(kind), body))
        return peer in self.neighbours

    def may_relay(self, previous_hop: PeerName, size_bytes: int, now: float, load: float) -> bool:
        return self.within_rate_limit

    def may_flood(
        self, ingress: PeerName | None, copies: int, size_bytes: int, now: float, headers: bytes
    ) -> bool:
        return self.within_rate_limit

    def get_flood_load(self, peer: PeerName, headers: bytes) -> float:
        return 0.0

    def deliver(self, frame: bytes, source: PeerName, now: float) -> None:
        self.delivered.append((source, frame))

    def pop_sent(self, kind: PartType) -> list[tuple[PeerName, bytes]]:
        """Remove and return the sent parts of type ``kind``, each with its destination."""
        matching = [(peer, body) for peer, sent, body in self.sent if sent is kind]
        self.sent = [row for row in self.sent if row[1] is not kind]
        return matching

    def pop_key_requests(self) -> Counter[tuple[PeerName, KeyName]]:
        """Remove the sent key requests and count them by peer and key."""
        return Counter(
            (peer, parse_key_request(body)) for peer, body in self.pop_sent(PartType.KEY_WANT)
        )
