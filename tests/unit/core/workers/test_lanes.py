"""Lane negotiation gives both ends matching keys and never reuses a key."""

import pytest

from meshnet.core.counters import Counters
from meshnet.core.datapath.datapath import DataPath
from meshnet.core.switch.switch import Switch
from meshnet.core.workers.lanes import (
    FALLBACK_OFFER_DELAY_S,
    MIN_OFFER_INTERVAL_S,
    LaneKeys,
    LaneManager,
)
from meshnet.errors import DropReason
from meshnet.ids import Endpoint
from meshnet.wire.ciphers import CipherId
from meshnet.wire.datagram import DatagramType
from meshnet.wire.key_lifetime import DEFAULT_KEY_LIFETIME
from meshnet.wire.lanes import LaneEnd
from support.samples import ALICE, BOB, endpoint, rng, session_pair

ALICES, BOBS = 6801, 6802
AT = {endpoint(1): "alice", endpoint(2): "bob"}
BOTH = tuple(CipherId)


class Nodes:
    """Alice and Bob with a session, whose datagrams are delivered only on request."""

    def __init__(self, *, alices: int = 1, bobs: int = 1) -> None:
        self.paths: dict[str, DataPath] = {}
        self.lanes: dict[str, LaneManager] = {}
        self.passed: list[bytes] = []
        for name, who, session, workers, port in (
            ("alice", ALICE, session_pair()[0], alices, ALICES),
            ("bob", BOB, session_pair()[1], bobs, BOBS),
        ):
            path = self.paths[name] = DataPath(who.name, Switch(1376), Counters())
            session.expires_at = 1e9  # Rekeying is not under test.
            path.add_session(session)
            path.use_session(session)
            lanes = LaneManager(who.name, path, BOTH, rng(name), DEFAULT_KEY_LIFETIME)
            self.lanes[name] = path.receiver.lanes = lanes
            for number in range(1, workers + 1):
                lanes.worker_up(number, port)

    def exchange(self, now: float, *, lose: bool = False) -> None:
        """Exchange datagrams until neither node has any left to send."""
        while sent := [
            (data, at, source)
            for source, name in ((endpoint(1), "alice"), (endpoint(2), "bob"))
            for data, at in self.paths[name].datagrams_to_send()
        ]:
            for data, at, source in sent:
                assert data[0] == DatagramType.DATA
                self.passed.append(data)
                if not lose:
                    self.paths[AT[at]].receive_datagrams([(data, source)], now)

    def poll(self, now: float, *, lose: bool = False) -> None:
        for lanes in self.lanes.values():
            lanes.poll(now)
        self.exchange(now, lose=lose)

    def agreed(self, name: str) -> list[LaneKeys]:
        """Drain the keys issued to a node's workers, and mark those lanes as up."""
        issued, self.lanes[name].agreed = self.lanes[name].agreed, []
        for number, keys in issued:
            self.lanes[name].lane_up(number, keys.peer)
        return [keys for _, keys in issued]


def keys_match(one: LaneKeys, other: LaneKeys) -> bool:
    """Return True if the two key sets are the ends of one lane."""
    ends = one.our_index, one.their_index, one.send_key, one.receive_key
    return ends == (other.their_index, other.our_index, other.receive_key, other.send_key)


def test_both_ends_get_the_same_keys_and_each_others_ports() -> None:
    nodes = Nodes()
    nodes.poll(1.0)
    nodes.poll(1.0 + FALLBACK_OFFER_DELAY_S)
    [at_alice], [at_bob] = nodes.agreed("alice"), nodes.agreed("bob")
    assert keys_match(at_alice, at_bob)
    assert at_alice.send_key != at_alice.receive_key
    assert at_alice.remote == Endpoint(endpoint(2).host, BOBS)
    assert at_bob.remote == Endpoint(endpoint(1).host, ALICES)
    assert nodes.lanes["alice"].count(1) == nodes.lanes["bob"].count(1) == 1


def test_lost_offer_is_retried_with_new_keys() -> None:
    nodes = Nodes()
    nodes.poll(1.0, lose=True)
    for step in range(1, 20):
        nodes.poll(1.0 + step * 0.25)
    [at_alice], [at_bob] = nodes.agreed("alice"), nodes.agreed("bob")
    assert keys_match(at_alice, at_bob)


def test_lost_answers_never_cause_key_reuse() -> None:
    nodes = Nodes()
    now, used = 1.0, set[bytes]()
    for step in range(12):
        now += 1.0
        for lanes in nodes.lanes.values():
            lanes.poll(now)
        offers = nodes.paths["alice"].datagrams_to_send()
        nodes.paths["bob"].receive_datagrams([(data, endpoint(1)) for data, _ in offers], now)
        answers = nodes.paths["bob"].datagrams_to_send()
        if step == 11:
            nodes.paths["alice"].receive_datagrams(
                [(data, endpoint(2)) for data, _ in answers], now
            )
        for name in nodes.lanes:
            for keys in nodes.agreed(name):
                assert keys.send_key not in used
                used.add(keys.send_key)
    assert len(used) > 2


def test_offers_to_missing_workers_back_off() -> None:
    nodes = Nodes(alices=3, bobs=1)
    for second in range(600):
        nodes.poll(float(second))
    assert {keys.remote.port for keys in nodes.agreed("alice")} == {BOBS}
    assert [nodes.lanes["alice"].count(number) for number in (1, 2, 3)] == [1, 0, 0]
    assert len(nodes.passed) < 60


def test_lanes_are_rekeyed_before_their_keys_expire() -> None:
    nodes = Nodes()
    created_at: list[float] = []
    for second in range(600):
        nodes.poll(float(second))
        created_at += [keys.created_at for keys in nodes.agreed("alice")]
        assert second < 3 or second - created_at[-1] < DEFAULT_KEY_LIFETIME.reject_after_s
    assert 4 <= len(created_at) <= 6


def test_worker_exit_is_announced_and_its_replacement_gets_new_keys() -> None:
    nodes = Nodes()
    nodes.poll(1.0)
    [before], _ = nodes.agreed("bob"), nodes.agreed("alice")
    nodes.lanes["bob"].worker_down(1, 5.0)
    nodes.exchange(5.0)
    assert nodes.lanes["alice"].closed == [(1, BOB.name)]
    assert nodes.lanes["alice"].count(1) == 0
    nodes.lanes["bob"].worker_up(1, BOBS)
    for step in range(10):
        nodes.poll(5.1 + step * 0.25)
    after = nodes.agreed("bob")
    assert after
    assert not {before.send_key, before.receive_key} & {keys.send_key for keys in after}


def test_unresponsive_lane_is_retried_with_backoff() -> None:
    """This models a firewall that admits only the nodes' own ports."""
    nodes = Nodes()
    issued = 0
    for second in range(600):
        nodes.poll(float(second))
        for name, other in (("alice", BOB), ("bob", ALICE)):
            lanes = nodes.lanes[name]
            issued += len(lanes.agreed)
            if lanes.agreed:
                lanes.agreed.clear()
                lanes.lane_down(1, other.name, float(second))
            assert lanes.count(1) == 0
    assert issued < 100


def test_withdrawal_of_an_unknown_lane_is_ignored() -> None:
    lanes = Nodes().lanes["alice"]
    end = LaneEnd(1, CipherId.AEGIS_128L, 0, 0, 0, bytes(32)).pack()
    for _ in range(100):
        assert lanes.receive(BOB.name, end, 1.0) is None
    assert lanes.closed == []


def test_failed_lane_is_replaced() -> None:
    nodes = Nodes()
    nodes.poll(1.0)
    nodes.agreed("alice")
    nodes.lanes["alice"].lane_down(1, BOB.name, 2.0)
    nodes.poll(2.4)
    assert len(nodes.agreed("alice")) == 1


def test_lanes_require_a_direct_encrypted_session() -> None:
    nodes = Nodes()
    nodes.poll(1.0)
    session = nodes.paths["alice"].sessions.by_peer.get(BOB.name)
    assert session is not None
    session.clear_with = session.remote  # type: ignore[assignment]
    nodes.poll(2.0)
    assert nodes.lanes["alice"].closed == [(1, BOB.name)]
    session.clear_with, session.remote = None, BOB.name
    nodes.agreed("alice")
    nodes.poll(500.0)
    assert nodes.agreed("alice") == []


def test_accepted_offers_are_rate_limited() -> None:
    nodes = Nodes()
    lanes = nodes.lanes["alice"]
    for number in range(1000):
        end = LaneEnd(1, CipherId.AEGIS_128L, number + 1, 0, BOBS, bytes(32))
        assert lanes.receive(BOB.name, end.pack(), 1.0 + number / 1000) is None
    assert len(nodes.agreed("alice")) <= 1.0 / MIN_OFFER_INTERVAL_S + 1


@pytest.mark.parametrize("body", [b"", bytes(44), bytes(45), b"\1\7" + bytes(42)])
def test_malformed_lane_part_is_dropped(body: bytes) -> None:
    lanes = Nodes().lanes["alice"]
    assert lanes.receive(BOB.name, body, 1.0) is DropReason.MALFORMED_PART


@pytest.mark.parametrize("is_withdrawn", [False, True])
def test_closing_a_lane_discards_the_keys_that_its_worker_has_not_received(is_withdrawn) -> None:
    """The driver passes closures on first, so these keys would outlive the peer's session."""
    nodes = Nodes()
    nodes.poll(1.0)
    nodes.poll(1.0 + FALLBACK_OFFER_DELAY_S)
    path, lanes = nodes.paths["alice"], nodes.lanes["alice"]
    assert lanes.agreed
    if is_withdrawn:
        nodes.lanes["bob"].worker_down(1, 3.0)
        nodes.exchange(3.0)
    path.remove_session(path.sessions.by_peer[BOB.name])
    lanes.poll(3.0)
    assert (lanes.agreed, lanes.closed) == ([], [(1, BOB.name)])
