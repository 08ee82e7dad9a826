"""Tests that under any schedule keys expire, no nonce is reused and two peers reconnect."""

import contextlib
from collections.abc import Iterator
from unittest import mock

from hypothesis import example, given, settings
from hypothesis import strategies as st

from meshnet.testing import Cluster, Host
from meshnet.wire.key_lifetime import KeyLifetime
from meshnet.wire.session import Session
from support.samples import BROADCAST, ethernet, mac

KEY_LIFETIME = KeyLifetime(6.0)
HOSTS = st.integers(0, 1)
ACTIONS = st.one_of(
    st.tuples(st.just("send"), HOSTS),
    st.tuples(st.just("rekey"), HOSTS),
    st.tuples(st.just("rekey both"), HOSTS),
    st.tuples(st.just("restart"), HOSTS),
    st.tuples(st.just("leap"), st.integers(1, 30)),
    st.tuples(st.just("wait"), st.integers(0, 40)),
    st.tuples(st.just("lose"), st.integers(0, 9)),
)


@contextlib.contextmanager
def detect_nonce_reuse() -> Iterator[dict[bytes, Session]]:
    """Patch `Session.seal` to fail on nonce reuse, and yield a map of send keys to sessions."""
    used: set[tuple[bytes, int]] = set()
    owners: dict[bytes, Session] = {}
    seal = Session.seal

    def checked_seal(session: Session, payload: bytes) -> bytes:
        use = (session.send_key, session.send_counter)
        assert use not in used, "a counter was used twice under one key"
        used.add(use)
        assert owners.setdefault(session.send_key, session) is session, "two sessions share a key"
        return seal(session, payload)

    with mock.patch.object(Session, "seal", checked_seal):
        yield owners


def rekey(cluster: Cluster, host: Host, other: Host) -> None:
    manager = host.engine.parts.sessions
    pair = manager.get_state(other.name)
    if pair is not None:
        manager._rekeyer.rekey(pair, cluster.now)
        host.drain()


def check_ages(cluster: Cluster, hosts: list[Host]) -> None:
    """Assert that no session has outlived the maximum key lifetime."""
    for host, other in (hosts, hosts[::-1]):
        pair = host.engine.parts.sessions.get_state(other.name)
        for session in pair.sessions if pair is not None else ():
            assert cluster.now - session.created_at <= KEY_LIFETIME.reject_after_s


def check_handshake_counters(hosts: list[Host], accepted: dict[tuple[str, int], int]) -> None:
    """Assert that the last accepted handshake counter never decreases within an incarnation."""
    for host, other in (hosts, hosts[::-1]):
        pair = host.engine.parts.sessions.get_state(other.name)
        if pair is not None:
            key = (host.nickname, host.disk.generation)
            assert pair.last_stamp >= accepted.get(key, -1)
            accepted[key] = pair.last_stamp


@settings(max_examples=25)
# A link's keys expire during the last attempt to reconnect.
@example(65536, [("leap", 9), ("lose", 5), ("wait", 1), ("restart", 0), ("wait", 4)])
@given(st.integers(0, 2**16), st.lists(ACTIONS, max_size=40))
def test_session_invariants_hold_under_any_schedule(
    seed: int, actions: list[tuple[str, int]]
) -> None:
    with detect_nonce_reuse() as owners:
        cluster, counters = Cluster(seed=seed, jitter_s=0.02), dict[tuple[str, int], int]()
        hosts = [cluster.add(name, key_life=KEY_LIFETIME) for name in "ab"]
        hosts[1].connect(hosts[0])
        cluster.run_until(cluster.meshed, within_s=10.0)
        for action, value in actions:
            if action == "send":
                hosts[value].send(ethernet(BROADCAST, mac(value + 1)))
            elif action == "rekey":
                rekey(cluster, hosts[value], hosts[1 - value])
            elif action == "rekey both":
                for one, other in (hosts, hosts[::-1]):
                    rekey(cluster, one, other)
            elif action == "restart":
                hosts[value].restart()
            elif action == "leap":
                cluster.clock.leap(value)
            elif action == "lose":
                cluster.impair(loss=value / 10)
            else:
                cluster.run_for(value / 10)
                check_ages(cluster, hosts)
                check_handshake_counters(hosts, counters)
        cluster.impair(loss=0.0)
        # Wait out every backoff, so that links closed by a clock jump are redialled.
        cluster.run_for(40.0)
        cluster.run_until(cluster.meshed, within_s=10.0)
        for one, other in (hosts, hosts[::-1]):
            other.frames.clear()
            frame = ethernet(BROADCAST, mac(1), b"after all that")
            one.send(frame)
            cluster.run_for(0.2)
            assert other.frames == [frame]
        assert len(owners) >= 2
