"""Tests the switch and its storm control against reference models."""

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from meshnet.core.switch.storm import (
    FLOOD_BURST_BYTES,
    FLOOD_BURST_COPIES,
    FLOOD_BYTES_PER_S,
    FLOOD_COPIES_PER_S,
    StormControl,
)
from meshnet.core.switch.switch import MAC_AGE_S, Switch, Verdict
from meshnet.ids import PeerName
from support.samples import ALICE, BOB, BROADCAST, CAROL, ethernet, mac

OVERLAY_MTU = 1280
PEERS = st.sampled_from([ALICE.name, BOB.name, CAROL.name])
UNICAST = [mac(number) for number in range(4)]
GROUPS = [BROADCAST, bytes.fromhex("01005e000001")]
ADDRESSES = st.sampled_from([*UNICAST, *GROUPS])
SIZES = st.sampled_from([0, 13, 14, 60, 14 + 4 + OVERLAY_MTU, 14 + 4 + OVERLAY_MTU + 1])


def frame(destination: bytes, source: bytes, size: int) -> bytes:
    return ethernet(destination, source).ljust(size, b"\0")[:size]


class SwitchAgainstModel(RuleBasedStateMachine):
    """Checks `Switch` against a model that logs every source MAC and scans the log per lookup."""

    @initialize()
    def start(self) -> None:
        self.switch = Switch(OVERLAY_MTU)
        self.now = 0.0
        self.observations: list[tuple[bytes, PeerName | None, float]] = []
        self.moves = 0
        self.ports: dict[bytes, PeerName | None] = {}
        """The port of each address in the MAC table, including expired entries not yet swept."""

    def validate(self, source: bytes, size: int) -> Verdict | None:
        if size < 14:
            return Verdict.RUNT
        if source in GROUPS:
            return Verdict.BAD_SOURCE
        return Verdict.OVERSIZED if size > 14 + 4 + OVERLAY_MTU else None

    def lookup(self, address: bytes) -> PeerName | Verdict:
        for seen, port, at in reversed(self.observations):
            if seen == address:
                if self.now - at > MAC_AGE_S:
                    return Verdict.FLOOD
                return Verdict.LOCAL if port is None else port
        return Verdict.FLOOD

    def observe(self, source: bytes, port: PeerName | None) -> None:
        self.observations.append((source, port, self.now))
        self.moves += source in self.ports and self.ports[source] != port
        self.ports[source] = port

    @rule(destination=ADDRESSES, source=ADDRESSES, size=SIZES)
    def from_local(self, destination: bytes, source: bytes, size: int) -> None:
        expected: PeerName | Verdict | None = self.validate(source, size)
        arrived: list[bytes] = []
        if expected is None:
            was_local = self.lookup(source) is Verdict.LOCAL
            self.observe(source, None)
            expected = Verdict.FLOOD if destination in GROUPS else self.lookup(destination)
            if not was_local and expected is not Verdict.FLOOD:
                arrived = [source]
        assert self.switch.from_local(frame(destination, source, size), self.now) == expected
        assert self.switch.arrived == arrived
        self.switch.arrived.clear()

    @rule(destination=ADDRESSES, source=ADDRESSES, size=SIZES, peer=PEERS)
    def from_peer(self, destination: bytes, source: bytes, size: int, peer: PeerName) -> None:
        expected = self.validate(source, size)
        if expected is None:
            self.observe(source, peer)
            is_local = destination not in GROUPS and self.lookup(destination) is Verdict.LOCAL
            expected = Verdict.LOCAL if is_local else Verdict.FLOOD
        assert self.switch.from_peer(frame(destination, source, size), peer, self.now) is expected

    @rule(peer=PEERS)
    def forget_peer(self, peer: PeerName) -> None:
        self.switch.forget_peer(peer)
        for address in UNICAST:
            if self.ports.get(address) == peer:
                del self.ports[address]
                self.observations = [
                    observation for observation in self.observations if observation[0] != address
                ]

    @rule(elapsed_s=st.sampled_from([0.0, 1.0, MAC_AGE_S / 2, MAC_AGE_S, MAC_AGE_S + 1.0]))
    def wait(self, elapsed_s: float) -> None:
        self.now += elapsed_s

    @rule()
    def sweep(self) -> None:
        self.switch.sweep(self.now)
        for address in UNICAST:
            if self.lookup(address) is Verdict.FLOOD:
                self.ports.pop(address, None)
        assert len(self.switch) == sum(
            self.lookup(address) is not Verdict.FLOOD for address in UNICAST
        )

    @invariant()
    def holds_only_unicast_addresses(self) -> None:
        assert len(self.switch) <= len(UNICAST)

    @invariant()
    def counts_every_mac_move(self) -> None:
        assert self.switch.moves == self.moves


class StormAgainstModel(RuleBasedStateMachine):
    """Checks `StormControl` against a model that logs and re-sums all admitted traffic.

    Over any interval, a token bucket admits at most its burst plus its rate times the interval, and
    it rejects nothing that stays within this bound.
    """

    @initialize()
    def start(self) -> None:
        self.limit = StormControl()
        self.now = 0.0
        self.admitted: dict[PeerName | None, list[tuple[float, int, int]]] = {}

    def allows(self, port: PeerName | None, copies: int, size_bytes: int) -> bool:
        """Return True if the additional traffic fits within the bound of every interval ending
        now."""
        admitted = self.admitted.get(port, [])
        for since in {at for at, _, _ in admitted} | {self.now}:
            span_s = self.now - since
            later = [entry for entry in admitted if entry[0] >= since]
            total = copies + sum(entry[1] for entry in later)
            total_bytes = size_bytes + sum(entry[2] for entry in later)
            if total > FLOOD_BURST_COPIES + span_s * FLOOD_COPIES_PER_S + 0.01:
                return False
            if total_bytes > FLOOD_BURST_BYTES + span_s * FLOOD_BYTES_PER_S + 10.0:
                return False
        return True

    @rule(
        ingress=st.one_of(st.none(), PEERS),
        copies=st.sampled_from([1, 7, 1000, 4999]),
        size=st.sampled_from([14, 60, 1394, 9018]),
        times=st.integers(1, 5),
    )
    def flood(self, ingress: PeerName | None, copies: int, size: int, times: int) -> None:
        for _ in range(times):
            expected = self.allows(ingress, copies, copies * size)
            assert self.limit.take(ingress, copies, size, self.now) is expected
            if expected:
                self.admitted.setdefault(ingress, []).append((self.now, copies, copies * size))

    @rule(elapsed_s=st.sampled_from([0.125, 0.5, 1.0, 3.0]))
    def wait(self, elapsed_s: float) -> None:
        self.now += elapsed_s


TestSwitchAgainstModel = SwitchAgainstModel.TestCase
TestStormAgainstModel = StormAgainstModel.TestCase
