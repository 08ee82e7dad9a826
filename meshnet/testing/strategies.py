"""Hypothesis strategies for meshnet's types. Requires hypothesis, an optional dependency."""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Iterable

from hypothesis import strategies as st

from meshnet.ids import PEER_NAME_BYTES, Address, Endpoint, PeerName
from meshnet.testing.emulator import BurstLoss, Conditions
from meshnet.testing.sim.faults import Fault, FaultKind
from meshnet.wire.cursor import MAX_NICKNAME_BYTES, is_clean

Chunking = Callable[[bytes], Iterable[bytes]]
"""A function that splits a byte stream into chunks."""

_ETHERNET_MIN_PAYLOAD_BYTES = 46
_PROBABILITIES = st.floats(0.0, 1.0)


def peer_names() -> st.SearchStrategy[PeerName]:
    """Generate random peer names that correspond to no known key."""
    return st.binary(min_size=PEER_NAME_BYTES, max_size=PEER_NAME_BYTES).map(PeerName)


def ports() -> st.SearchStrategy[int]:
    """Generate valid, non-zero port numbers."""
    return st.integers(1, 65535)


def endpoints() -> st.SearchStrategy[Endpoint]:
    """Generate IPv4 and IPv6 socket addresses that a peer may announce."""
    return st.builds(
        lambda address, port: Endpoint.of(str(address), port),
        st.ip_addresses().filter(_is_valid_peer_address),
        ports(),
        # Filter again, because an IPv4-mapped IPv6 address is normalised to IPv4.
    ).filter(lambda endpoint: _is_valid_peer_address(ipaddress.ip_address(endpoint.host)))


def nicknames() -> st.SearchStrategy[str]:
    """Generate valid peer nicknames."""
    return st.text(st.characters(codec="utf-8"), max_size=MAX_NICKNAME_BYTES).filter(
        lambda text: is_clean(text) and len(text.encode()) <= MAX_NICKNAME_BYTES
    )


def macs() -> st.SearchStrategy[bytes]:
    """Generate locally administered unicast MAC addresses from a small pool, so some recur."""
    return st.integers(1, 40).map(lambda number: b"\x02" + number.to_bytes(5, "big"))


def frames(max_payload_bytes: int = 1376) -> st.SearchStrategy[bytes]:
    """Generate unicast or broadcast Ethernet frames of any EtherType, of at least minimum size."""
    return st.builds(
        lambda to, source, ethertype, payload: to + source + ethertype.to_bytes(2, "big") + payload,
        st.just(b"\xff" * 6) | macs(),
        macs(),
        st.integers(0x0600, 0xFFFF),
        st.binary(min_size=_ETHERNET_MIN_PAYLOAD_BYTES, max_size=max_payload_bytes),
    )


def chunkings() -> st.SearchStrategy[Chunking]:
    """Generate functions that split a stream into chunks, to test reassembly."""
    return st.lists(st.integers(1, 80), min_size=1, max_size=30).map(_build_chunker)


def conditions() -> st.SearchStrategy[Conditions]:
    """Generate network conditions, from a perfect path to all impairments combined."""
    return st.builds(
        Conditions,
        delay_s=st.floats(0.0, 0.5),
        jitter_s=st.floats(0.0, 0.5),
        loss=_PROBABILITIES,
        burst_loss=st.none()
        | st.builds(BurstLoss, enter=_PROBABILITIES, leave=st.floats(0.01, 1.0)),
        duplicate=_PROBABILITIES,
        reorder=_PROBABILITIES,
        rate_bytes_per_s=st.none() | st.floats(1e3, 1e9),
        queue_bytes=st.integers(0, 1_000_000),
        segment_bytes=st.none() | st.integers(1, 1500),
    )


def fault_schedules(
    *, hosts: int, duration_s: float, max_faults: int = 6
) -> st.SearchStrategy[list[Fault]]:
    """Generate fault schedules for ``hosts`` hosts, which shrink to the faults that matter."""
    number = st.integers(0, hosts - 1)
    times = st.floats(0.0, duration_s).map(lambda at_s: round(at_s, 3))
    pairs = st.tuples(number, number).filter(lambda pair: pair[0] != pair[1])
    between_two = [
        FaultKind.CUT,
        FaultKind.CUT_ONE_WAY,
        FaultKind.CUT_UDP,
        FaultKind.RESET,
    ]
    single_host = [
        FaultKind.CRASH,
        FaultKind.CRASH_SILENTLY,
        FaultKind.RESTART,
        FaultKind.LOSE_DISK,
        FaultKind.SET_BACK,
        FaultKind.LEAVE,
    ]
    faults = (
        st.builds(Fault, st.sampled_from(single_host), times, times, st.tuples(number))
        | st.builds(Fault, st.sampled_from(between_two), times, times, pairs)
        | st.builds(
            Fault,
            st.just(FaultKind.PARTITION),
            times,
            times,
            st.sets(number, min_size=1, max_size=max(1, hosts - 1)).map(lambda s: tuple(sorted(s))),
        )
        | st.builds(
            Fault,
            st.just(FaultKind.IMPAIR),
            times,
            times,
            pairs,
            st.fixed_dictionaries(
                {},
                optional={
                    "loss": st.floats(0.0, 0.5),
                    "delay_s": st.floats(0.0, 0.3),
                    "duplicate": _PROBABILITIES,
                    "reorder": _PROBABILITIES,
                    "segment_bytes": st.integers(1, 200),
                },
            ),
        )
    )
    return st.lists(faults, max_size=max_faults)


def _is_valid_peer_address(address: Address) -> bool:
    broadcast = ipaddress.IPv4Address("255.255.255.255")
    return not (address.is_multicast or address.is_unspecified or address == broadcast)


def _build_chunker(sizes: list[int]) -> Chunking:
    def chunks(data: bytes) -> Iterable[bytes]:
        at = 0
        while at < len(data):
            size = sizes[at % len(sizes)]
            yield data[at : at + size]
            at += size

    return chunks
