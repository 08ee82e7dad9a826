"""Reliable messages are delivered once and acknowledged, or fail with a reason."""

import pytest

from meshnet.aio.messaging import MAX_MESSAGE_BYTES, MAX_SENDERS
from meshnet.core.datapath import messaging
from meshnet.core.datapath.messaging import MAX_PAYLOAD_BYTES, MAX_UNACKED
from meshnet.core.discovery.cold_start import ColdStart
from meshnet.errors import DropReason, LocalProtocolError
from meshnet.events import MessageAnswered, MessageReceived
from meshnet.ids import PeerName
from meshnet.testing import Cluster, Host
from meshnet.wire.datagram import PartType, pack_part
from support.pages import page, section, tables

TOPIC = "tests"


def create_mesh(count: int = 2, **settings: float) -> list[Host]:
    cluster = Cluster(seed=3, **settings)  # type: ignore[arg-type]
    hosts = cluster.add_many(count)
    for host in hosts[1:]:
        host.connect(hosts[0])
    cluster.run_until(cluster.meshed, within_s=20)
    for host in hosts:
        host.engine.messaging.subscribed_topics.add(TOPIC)
    return hosts


def send(
    source: Host, to: Host, payload: bytes, *, topic: str = TOPIC, timeout_s: float = 5
) -> int:
    number = source.engine.messaging.send(
        to.name, topic, payload, timeout_s=timeout_s, now=source.cluster.now
    )
    source.drain()
    return number


def received(host: Host) -> list[tuple[PeerName, bytes]]:
    return [(event.peer, event.payload) for event in host.events_of(MessageReceived)]


def get_results(host: Host) -> dict[int, str]:
    return {event.number: event.reason for event in host.events_of(MessageAnswered)}


def test_a_message_arrives_and_is_acknowledged() -> None:
    one, other = create_mesh()
    number = send(one, other, b"hello")
    one.cluster.run_for(0.1)
    assert received(other) == [(one.name, b"hello")]
    assert get_results(one) == {number: ""}


def test_each_message_is_delivered_once_on_a_lossy_path() -> None:
    one, other = create_mesh()
    cluster = one.cluster
    cluster.impair(loss=0.4, duplicate=0.3, reorder=0.3, jitter_s=0.05)
    numbers = [send(one, other, b"%d" % n, timeout_s=60) for n in range(50)]
    cluster.run_for(70)
    assert sorted(received(other)) == sorted((one.name, b"%d" % n) for n in range(50))
    assert get_results(one) == dict.fromkeys(numbers, "")


def test_message_survives_a_failover_to_a_relayed_path() -> None:
    one, middle, other = create_mesh(3)
    cluster = one.cluster
    cluster.cut(one, other)
    number = send(one, other, b"around", timeout_s=60)
    cluster.run_for(60)
    assert received(other) == [(one.name, b"around")]
    assert get_results(one) == {number: ""}
    assert received(middle) == []


def test_topic_without_a_subscriber_is_rejected_immediately() -> None:
    one, other = create_mesh()
    number = send(one, other, b"hello", topic="nobody")
    one.cluster.run_for(0.1)
    assert received(other) == []
    assert get_results(one) == {number: "nobody there reads this topic"}


@pytest.mark.parametrize("has_reader", [True, False])
def test_retransmission_gets_the_verdict_of_the_first_copy(has_reader: bool) -> None:
    one, other = create_mesh()
    cluster, topics = one.cluster, other.engine.messaging.subscribed_topics
    if not has_reader:
        topics.clear()
    cluster.datagram_filter = lambda _source, to, _data: to != one.address
    number = send(one, other, b"hello")
    cluster.run_for(0.1)
    topics ^= {TOPIC}
    cluster.datagram_filter = lambda *_: True
    cluster.run_for(1)
    assert len(received(other)) == has_reader
    assert (get_results(one)[number] == "") == has_reader


def test_busy_subscriber_makes_the_sender_retransmit() -> None:
    one, other = create_mesh()
    other.engine.messaging.busy_topics.add(TOPIC)
    long_timeout, short_timeout = (
        send(one, other, b"patient", timeout_s=30),
        send(one, other, b"hasty"),
    )
    one.cluster.run_for(6)
    assert get_results(one).keys() == {short_timeout}
    assert "slow" in get_results(one)[short_timeout]
    other.engine.messaging.busy_topics.clear()
    one.cluster.run_for(6)
    assert received(other) == [(one.name, b"patient")]
    assert get_results(one)[long_timeout] == ""


@pytest.mark.parametrize(("timeout_s", "is_early"), [(30, False), (2, True)])
def test_cold_start_paces_retransmissions_unless_the_deadline_is_near(
    timeout_s, is_early, monkeypatch
):
    pace_s = 0.0
    monkeypatch.setattr(ColdStart, "get_pace_s", lambda _self, _now: pace_s)
    one, other = create_mesh()
    pace_s = 3.0
    other.engine.messaging.busy_topics.add(TOPIC)
    number = send(one, other, b"hello", timeout_s=timeout_s)
    one.cluster.run_for(0.1)
    other.engine.messaging.busy_topics.clear()
    one.cluster.run_for(2.5)
    assert bool(received(other)) == is_early
    one.cluster.run_for(1.0)
    assert get_results(one) == {number: ""}


def test_message_older_than_the_window_is_not_reported_as_delivered() -> None:
    one, other = create_mesh()
    other.engine.messaging.busy_topics.add(TOPIC)
    long_timeout = send(one, other, b"patient", timeout_s=60)
    one.cluster.run_for(1)
    other.engine.messaging.busy_topics.clear()
    # Skip message numbers: only the newest one advances the window.
    one.engine.messaging._next_number += 20_000
    last = send(one, other, b"last")
    one.cluster.run_for(5)
    assert received(other) == [(one.name, b"last")]
    assert get_results(one) == {
        last: "",
        long_timeout: messaging._REJECTION_REASONS[messaging.AckStatus.TOO_LATE],
    }


def test_unacknowledged_message_times_out() -> None:
    one, other = create_mesh()
    other.crash(silent=True)
    number = send(one, other, b"hello", timeout_s=2)
    one.cluster.run_for(1.9)
    assert get_results(one) == {}
    one.cluster.run_for(0.2)
    assert get_results(one) == {number: "no answer"}


def test_message_numbers_restart_with_the_process() -> None:
    one, other = create_mesh()
    send(one, other, b"first run")
    one.cluster.run_for(1)
    one.restart()
    one.cluster.run_until(one.cluster.meshed, within_s=20)
    number = send(one, other, b"second run")
    one.cluster.run_for(1)
    assert received(other) == [(one.name, b"first run"), (one.name, b"second run")]
    assert get_results(one) == {number: ""}


def test_message_is_retransmitted_in_the_next_session() -> None:
    one, other = create_mesh()
    other.crash()
    number = send(one, other, b"hello", timeout_s=30)
    one.cluster.run_for(2)
    other.start()
    other.engine.messaging.subscribed_topics.add(TOPIC)
    one.cluster.run_for(20)
    assert received(other) == [(one.name, b"hello")]
    assert get_results(one) == {number: ""}


def test_acks_from_another_peer_are_ignored() -> None:
    one, other, third = create_mesh(3)
    other.crash(silent=True)
    number = send(one, other, b"hello", timeout_s=3)
    life = one.engine.config.life
    for acked_id in (life, life ^ 1):
        body = acked_id.to_bytes(8, "big") + number.to_bytes(8, "big") + b"\0"
        third.engine.data_path.transmitter.send_part(
            one.name, pack_part(PartType.MESSAGE_ACK, body), third.cluster.now
        )
        third.drain()
    one.cluster.run_for(4)
    assert get_results(one) == {number: "no answer"}


def test_ack_for_another_instance_id_is_ignored() -> None:
    one, other = create_mesh()
    other.engine.messaging.subscribed_topics.clear()
    cluster = one.cluster
    cluster.cut(one, other, one_way=True)  # The message never arrives.
    number = send(one, other, b"hello", timeout_s=3)
    body = (one.engine.config.life ^ 1).to_bytes(8, "big") + number.to_bytes(8, "big") + b"\0"
    assert other.engine.data_path.transmitter.send_part(
        one.name, pack_part(PartType.MESSAGE_ACK, body), cluster.now
    )
    other.drain()
    cluster.run_for(4)
    assert get_results(one) == {number: "no answer"}


def test_only_the_most_recent_senders_windows_are_retained(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(messaging, "MAX_SENDERS", 2)
    one, *others = create_mesh(4)
    for other in others:
        send(other, one, b"hello")
        one.cluster.run_for(0.1)
    assert len(received(one)) == 3
    assert list(one.engine.messaging._windows) == [other.name for other in others[1:]]


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (PartType.MESSAGE, b""),
        (PartType.MESSAGE, bytes(15)),
        (PartType.MESSAGE, bytes(16) + b"\xff"),
        (PartType.MESSAGE, bytes(16) + b"\x01\xff"),
        (PartType.MESSAGE, bytes(17 + MAX_PAYLOAD_BYTES + 1)),
        (PartType.MESSAGE_ACK, bytes(16)),
        (PartType.MESSAGE_ACK, bytes(18)),
    ],
)
def test_malformed_part_does_not_affect_other_messages(kind: PartType, body: bytes) -> None:
    one, other = create_mesh()
    one.engine.data_path.transmitter.send_part(other.name, pack_part(kind, body), one.cluster.now)
    one.drain()
    number = send(one, other, b"fine")
    one.cluster.run_for(0.1)
    assert other.engine.counters.drops[DropReason.MALFORMED_PART] == 1
    assert get_results(one) == {number: ""}


def test_invalid_message_is_rejected_before_sending() -> None:
    one, other = create_mesh()
    with pytest.raises(ValueError, match="at most 1024"):
        send(one, other, bytes(MAX_PAYLOAD_BYTES + 1))
    with pytest.raises(ValueError, match="control"):
        send(one, other, b"", topic="a\n")
    with pytest.raises(LocalProtocolError, match="itself"):
        send(one, one, b"")
    assert send(one, other, bytes(MAX_PAYLOAD_BYTES))


@pytest.mark.slow
def test_unacknowledged_messages_are_limited() -> None:
    one, other = create_mesh()
    other.crash(silent=True)
    for _ in range(MAX_UNACKED):
        send(one, other, b"")
    with pytest.raises(LocalProtocolError, match=str(MAX_UNACKED)):
        send(one, other, b"")


def test_library_reference_documents_the_limits() -> None:
    [rows] = tables(section(page("guides/library.md"), "Messages"))
    assert {row[0]: int(row[1].split()[0]) for row in rows} == {
        "payload": MAX_MESSAGE_BYTES // 1024,
        "topic": messaging.MAX_TOPIC_BYTES,
        "unacknowledged messages": MAX_SENDERS,
    }
