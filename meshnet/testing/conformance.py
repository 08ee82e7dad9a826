"""Conformance checks for implementations of the node's I/O interfaces, `meshnet.ports`.

Violations raise AssertionError.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import select
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Protocol

from meshnet.errors import ConfigError, LocalProtocolError, MeshError
from meshnet.ids import Endpoint
from meshnet.ports import (
    MAX_JOURNAL_RECORD_BYTES,
    EspKey,
    FastPath,
    Flow,
    FlowDiff,
    FramePort,
    JournalPort,
    Seal,
    StatePort,
)

_READABLE_WITHIN_S = 5.0
_TIMEOUT_S = 10.0
"""The timeout for an expected event, which is generous because the machine may be busy."""
_DROP_TIMEOUT_S = 0.3
"""A frame that has not arrived within this time is considered dropped."""
_BROADCAST = b"\xff" * 6 + b"\x02\x00\x00\x00\x00\x01" + b"\x88\xb5"


async def check_frame_port(
    port: FramePort,
    host_sends: Callable[[bytes], None],
    host_receives: Callable[[], Awaitable[bytes]],
) -> None:
    """Check that a TAP-like frame device conforms to `FramePort`, and close it.

    The two callbacks operate the host's end of the port. Unrelated frames, which a host sends on
    any device that is up, are recognised by their EtherType and ignored.
    """
    sent = [_BROADCAST + bytes((number,)) * 50 for number in range(8)]

    for frame in sent:
        host_sends(frame)
    seen: list[bytes] = []
    while len(seen) < len(sent):
        assert _is_readable(port), "the descriptor must be readable while frames are pending"
        burst = port.read_frames(3)
        assert 1 <= len(burst) <= 3, "a read must return from one frame up to the limit"
        seen += [frame for frame in burst if frame[12:14] == _BROADCAST[12:14]]
    assert seen == sent, "frames must be read unmodified and in order"

    bursts = iter(lambda: port.read_frames(64), [])
    assert len(list(itertools.islice(bursts, 1000))) < 1000, "an idle port must return no frames"

    assert port.write_frames(sent) == 0, "a small burst must be written without drops"
    for frame in sent:
        async with asyncio.timeout(_READABLE_WITHIN_S):
            while (got := await host_receives())[12:14] != _BROADCAST[12:14]:
                pass
        assert got == frame, "the host must receive frames unmodified and in order"

    assert port.name, "the port must have a name"
    port.close()
    port.close()


def check_state_port(open_state: Callable[[], StatePort]) -> None:
    """Check that a node state store conforms to `StatePort`. Each ``open_state`` is a restart."""
    starts: list[tuple[bytes, int, int]] = []
    targets: tuple[str, ...] = ()
    absences: dict[str, float] = {}
    for start in range(3):
        state = open_state()
        starts.append((state.identity_seed, state.incarnation, state.generation))
        assert state.targets == targets, "the last stored targets must survive a restart"
        targets = tuple(f"host-{number}:6783" for number in range(start + 1))
        state.keep_targets(targets)
        assert state.targets == targets, "stored targets must be visible immediately"
        assert state.absent_s == absences, "the last stored absences must survive a restart"
        absences = {"0f" * 16: 1.5 * start}
        state.keep_absent_s(absences)
        assert state.absent_s == absences, "stored absences must be visible immediately"
        journal, feature_journal = state.journal, state.journal_of("names")
        assert state.journal_of("names") is feature_journal, "a feature must have a single journal"
        assert feature_journal.records() == [b"%d" % n for n in range(start)], (
            "journals must persist"
        )
        assert journal.records() == [], "a feature must not write to the main journal"
        assert state.journal_of("other").records() == [], "features must not share a journal"
        feature_journal.append([b"%d" % start])
        for name in ("journal", "identity", "../names", "Names", ""):
            with _expect_rejection(f"the journal name {name!r} must be rejected", ConfigError):
                state.journal_of(name)
        state.close()
        state.close()
        for closed in (journal, feature_journal):
            with _expect_rejection("closing a state must close its journals"):
                closed.records()
        with _expect_rejection("a closed state must not open a journal"):
            state.journal_of("names")
    seeds, incarnations, generations = zip(*starts, strict=True)
    assert len(seeds[0]) == 32, "the identity seed must have 32 bytes"
    assert len(set(seeds)) == 1, "the identity must survive a restart"
    assert len(set(incarnations)) == 1, "the incarnation must survive a restart"
    assert list(generations) == sorted(set(generations)), "the generation must grow at each start"


def check_journal_port(open_journal: Callable[[], JournalPort]) -> None:
    """Check that an initially empty state journal conforms to `JournalPort`.

    Each ``open_journal`` call simulates a restart.
    """
    journal = open_journal()
    assert journal.records() == [], "a new journal must be empty"
    assert journal.recovered_bytes == 0, "a new journal must not report a torn append"
    sequences = [journal.sequence]
    size_bytes = journal.size_bytes
    expected: list[bytes] = []

    def check_restart() -> None:
        nonlocal journal
        assert journal.records() == expected, "records must be returned unmodified and in order"
        before = journal.sequence, journal.size_bytes
        journal.close()
        journal.close()
        journal = open_journal()
        assert journal.records() == expected, "acknowledged records must survive a restart"
        assert (journal.sequence, journal.size_bytes) == before, "sequence and size must persist"

    for group in ([b"one"], [b"two", b"", bytes(range(256))], [b"", b""], [b"two"]):
        journal.append(group)
        expected += group
        sequences.append(journal.sequence)
        assert journal.size_bytes > size_bytes, "an append must increase the size"
        size_bytes = journal.size_bytes
        check_restart()

    journal.append([])
    assert journal.sequence == sequences[-1], "an empty append must have no effect"
    with _expect_rejection("append must reject an oversized record"):
        journal.append([b"fits", bytes(MAX_JOURNAL_RECORD_BYTES + 1)])
    with _expect_rejection("compact must reject an oversized record"):
        journal.compact([bytes(MAX_JOURNAL_RECORD_BYTES + 1)])
    check_restart()

    for snapshot in ([b"kept", b"too"], [], [b"again"]):
        journal.compact(snapshot)
        sequences.append(journal.sequence)
        expected = list(snapshot)
        check_restart()
        journal.append([b"after"])
        sequences.append(journal.sequence)
        expected.append(b"after")
        check_restart()
    assert sequences == sorted(set(sequences)), "every write must increase the sequence number"

    requested = [journal.wants_compaction]
    while not requested[-1] and journal.size_bytes < 2**24:
        journal.append([bytes(2**16)] * 4)
        requested.append(journal.wants_compaction)
    assert len(requested) > 1, "a small journal must not request compaction"
    assert requested[-1], "a growing journal must eventually request compaction"
    journal.compact([])
    assert not journal.wants_compaction, "a compacted journal must not request compaction"
    expected = []
    check_restart()

    journal.close()
    for call in (journal.records, lambda: journal.append([b""]), lambda: journal.compact([])):
        with _expect_rejection("a closed journal must reject all calls"):
            call()


class FastPathHost(Protocol):
    """A fast-path test host, with VXLAN address ``at`` and heartbeat MAC ``beat_mac``."""

    at: Endpoint
    beat_mac: bytes

    @property
    def path(self) -> FastPath:
        """The fast path under test."""

    def send(self, frame: bytes) -> None:
        """Send an Ethernet frame from a container on this fast-path test host."""

    def receives(self, frame: bytes, within_s: float) -> bool:
        """Return True if a container on this host receives ``frame`` within the timeout."""


def check_fast_path(a: FastPathHost, b: FastPathHost, c: FastPathHost) -> None:
    """Check three connected hosts' kernel fast paths against `FastPath`, and close them."""
    mac_a, mac_b, mac_c, unknown = (b"\x02\xfa" + bytes((0, 0, 0, number)) for number in range(4))

    def frame(to: bytes, sender: bytes, size: int = 60) -> bytes:
        return (to + sender + _BROADCAST[12:14] + os.urandom(16)).ljust(size, b"\0")

    def flows(local: FastPathHost, *others: tuple[FastPathHost, bytes]) -> dict[bytes, Flow | None]:
        found: dict[bytes, Flow | None] = {}
        for other, mac in others:
            found[mac] = Flow(other.at, other.at)
            found[other.beat_mac] = Flow(other.at, other.at)
        return found | {{a: mac_a, b: mac_b, c: mac_c}[local]: Flow(None, None, is_here=True)}

    assert _is_dropped(a, b, frame(mac_b, mac_a)), "a frame without a flow must not be forwarded"
    a.path.apply(FlowDiff((b.at.host, c.at.host), flows(a, (b, mac_b), (c, mac_c)), ()))
    assert _is_dropped(a, b, frame(mac_b, mac_a)), "a frame from an unopened tunnel must be dropped"
    assert _counter_grows(b, "untrusted", 0, lambda: a.send(frame(mac_b, mac_a))), (
        "drops must be counted"
    )
    b.path.apply(FlowDiff((a.at.host, c.at.host), flows(b, (a, mac_a), (c, mac_c)), ()))
    c.path.apply(FlowDiff((a.at.host, b.at.host), flows(c, (a, mac_a), (b, mac_b)), ()))
    for sender, receiver in itertools.permutations((a, b, c), 2):
        assert _heartbeat_arrives(sender, receiver), "heartbeats must eventually arrive"
    for size in (60, 1390):
        assert _is_delivered(a, b, frame(mac_b, mac_a, size)), "frames must be forwarded unmodified"
        assert _is_delivered(b, a, frame(mac_a, mac_b, size)), "frames must pass in both directions"
    assert _is_delivered(c, b, frame(mac_b, unknown)), "frames from unannounced addresses must pass"
    for to in (unknown, _BROADCAST[:6]):
        assert _is_dropped(a, b, frame(to, mac_a)), (
            "a frame without a flow must be left to the node"
        )

    before = b.path.stats()["source_guard"]
    for source, requirement in (
        (mac_a, "a frame with another peer's source address must be dropped"),
        (mac_b, "a frame with one of the receiver's source addresses must be dropped"),
    ):
        forged = frame(mac_b, source)
        c.path.inject(forged)
        assert not b.receives(forged, _DROP_TIMEOUT_S), requirement
    assert _counter_grows(b, "source_guard", before, lambda: c.path.inject(forged)), (
        "drops must count"
    )
    assert not b.path.refused or c.at.host in b.path.refused, "`refused` must name the sender"

    beat = frame(b.beat_mac, a.beat_mac, 1390)
    sent = a.path.frames_sent()
    a.path.inject(beat)
    assert _is_readable(b.path), "the descriptor must be readable while frames wait for the node"
    assert beat in b.path.misses(), "frames for the node must arrive unmodified"
    assert a.path.frames_sent() > sent, "an injected frame must count as sent"

    if a.path.can_seal and b.path.can_seal:
        _check_encryption(a, b, partial(frame, mac_b, mac_a), partial(frame, mac_a, mac_b))

    # The MAC address of b's container moves to c.
    a.path.apply(FlowDiff((), {mac_b: Flow(c.at, c.at)}, ()))
    c.path.apply(FlowDiff((), {mac_b: Flow(None, None, is_here=True)}, ()))
    assert _eventually(lambda: not _is_dropped(a, c, frame(mac_b, mac_a))), (
        "frames must follow a MAC move"
    )
    assert _eventually(lambda: not _is_dropped(c, a, frame(mac_a, mac_b))), (
        "a moved MAC must be accepted"
    )
    before, late = a.path.stats()["source_guard"], frame(mac_a, mac_b)
    assert _counter_grows(a, "source_guard", before, lambda: b.path.inject(late)), (
        "drops must be counted"
    )
    b.path.inject(late)
    assert not a.receives(late, _DROP_TIMEOUT_S), "a frame from a MAC's former host must be dropped"

    a.path.apply(FlowDiff((), {mac_b: Flow(c.at, None)}, ()))
    assert _eventually(lambda: _is_dropped(a, c, frame(mac_b, mac_a))), (
        "sending must require `goes_by`"
    )
    assert _is_delivered(c, a, frame(mac_a, mac_b)), "receiving must not require `goes_by`"
    a.path.apply(FlowDiff((), {mac_b: None, mac_c: None, c.beat_mac: None}, (c.at.host,)))
    assert _eventually(lambda: _is_dropped(c, a, frame(mac_a, mac_b))), (
        "a closed tunnel must drop frames"
    )
    assert not a.path.lost
    for end in (a, b, c):
        end.path.close()
        end.path.close()


@contextlib.contextmanager
def _expect_rejection(
    requirement: str, error: type[MeshError] = LocalProtocolError
) -> Iterator[None]:
    try:
        yield
    except error:
        return
    raise AssertionError(requirement)


def _check_encryption(
    a: FastPathHost, b: FastPathHost, forward: Callable[[], bytes], reverse: Callable[[], bytes]
) -> None:
    """Check fast-path ESP encryption. ``forward`` builds a-to-b frames, ``reverse`` b-to-a."""
    first, second, third = (EspKey(0x1000 + n, os.urandom(36)) for n in range(3))

    def seal(local: FastPathHost, other: FastPathHost, inbound: EspKey, outbound: EspKey) -> None:
        tunnel = Seal(inbound, outbound, other.at.port)
        local.path.apply(FlowDiff((), {}, (), {other.at.host: tunnel}))

    seal(a, b, first, second)
    assert _is_dropped(b, a, reverse()), "plaintext must be dropped on an encrypted tunnel"
    assert _is_dropped(a, b, forward()), "a frame encrypted with an unknown key must be dropped"
    seal(b, a, second, first)
    assert _is_delivered(a, b, forward()), "frames must pass when both ends have the same keys"
    assert _is_delivered(b, a, reverse()), "encrypted frames must pass in both directions"
    seal(a, b, third, second)
    assert _is_delivered(b, a, reverse()), "the previous key must be accepted after a rekey"
    seal(b, a, second, third)
    assert _is_delivered(b, a, reverse()), "the new key must be accepted after a rekey"
    a.path.apply(FlowDiff((), {}, (), {b.at.host: None}))
    assert _is_dropped(a, b, forward()), "an end that still encrypts must drop plaintext"
    b.path.apply(FlowDiff((), {}, (), {a.at.host: None}))
    assert _is_delivered(a, b, forward()), "plaintext must pass once neither end encrypts"


def _is_delivered(sender: FastPathHost, receiver: FastPathHost, frame: bytes) -> bool:
    sender.send(frame)
    return receiver.receives(frame, _TIMEOUT_S)


def _is_dropped(sender: FastPathHost, receiver: FastPathHost, frame: bytes) -> bool:
    sender.send(frame)
    return not receiver.receives(frame, _DROP_TIMEOUT_S)


def _heartbeat_arrives(sender: FastPathHost, receiver: FastPathHost) -> bool:
    beat = (receiver.beat_mac + sender.beat_mac + _BROADCAST[12:14]).ljust(1390, b"\0")
    deadline = time.monotonic() + _TIMEOUT_S
    while beat not in receiver.path.misses():
        if time.monotonic() > deadline:
            return False
        sender.path.inject(beat)
        time.sleep(0.01)
    return True


def _eventually(condition: Callable[[], bool]) -> bool:
    """Poll ``condition`` until the timeout, because a switch may briefly use cached flows."""
    deadline = time.monotonic() + _TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            return False
    return True


def _counter_grows(
    host: FastPathHost, counter: str, before: int, cause: Callable[[], None]
) -> bool:
    """Repeat ``cause`` until a counter grows, because a switch may update its counters late."""
    deadline = time.monotonic() + _TIMEOUT_S
    while host.path.stats()[counter] <= before:
        if time.monotonic() > deadline:
            return False
        cause()
        time.sleep(0.01)
    return True


def _is_readable(port: FramePort | FastPath) -> bool:
    readable, _, _ = select.select([port.fileno()], [], [], _READABLE_WITHIN_S)
    return bool(readable)
