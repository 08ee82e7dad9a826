"""Tests that an RPC response arrives complete and correct, or fails, in any message order."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.core.rpc.chunks import Chunker, Reassembler
from meshnet.core.rpc.messages import (
    CHUNK_BYTES,
    MAX_REQUEST_BYTES,
    MAX_RUN_CHUNKS,
    RESPONSE_WINDOW_CHUNKS,
)
from meshnet.core.rpc.scheduler import MAX_WINDOW
from support.rpc_pair import RpcNetwork

SEEDS = st.integers(0, 2**32)
SIZES = st.one_of(
    st.integers(0, 3),
    st.integers(CHUNK_BYTES - 2, CHUNK_BYTES + 2),
    st.integers(0, 100 * CHUNK_BYTES),
)


def build_response(request: bytes) -> list[bytes]:
    """Build a response: parts of the sizes that the request lists, then the request itself."""
    sizes = request.split(b"\n", 1)[0].split()
    return [*(bytes([int(size) % 251]) * int(size) for size in sizes), request]


def build_request(sizes: list[int], length: int) -> bytes:
    head = b" ".join(b"%d" % size for size in sizes) + b"\n"
    return head + b"q" * min(length, MAX_REQUEST_BYTES - len(head))


@given(SEEDS, st.lists(st.tuples(st.lists(SIZES, max_size=3), SIZES), max_size=4))
def test_every_response_arrives_complete(seed: int, requests: list[tuple[list[int], int]]) -> None:
    rng = random.Random(seed)
    network = RpcNetwork(rng, build_response)
    one, other = network.names
    calls = []
    for sizes, length in requests:
        client, server = (one, other) if rng.random() < 0.7 else (other, one)
        payload = build_request(sizes, length)
        calls.append(
            (
                network.peers[client],
                network.peers[client].request(server, payload, network.now),
                payload,
            )
        )
    while network.step():
        pass
    for party, call, payload in calls:
        assert call.error == ""
        assert party.is_complete(call)
        assert party.responses[call] == b"".join(build_response(payload))
    assert network.max_in_flight <= 2 * MAX_WINDOW


@pytest.mark.slow
@given(SEEDS, st.floats(0, 0.02), st.floats(0, 0.01))
def test_loss_restart_and_cancellation_never_corrupt_a_response(
    seed: int, loss: float, restarts: float
) -> None:
    rng = random.Random(seed)
    network = RpcNetwork(rng, build_response, count=3)
    calls = []
    for _ in range(10):
        client, server = rng.sample(network.names, 2)
        payload = build_request([rng.randrange(50_000)], rng.randrange(5000))
        party = network.peers[client]
        calls.append((party, party.request(server, payload, network.now), payload))
    while network.step(loss=loss):
        if rng.random() < restarts:
            network.restart(rng.choice(network.names))
        if rng.random() < restarts:
            party, call, _ = rng.choice(calls)
            party.core.client.cancel(call)
            party.step(network.now)
    running = network.peers.values()
    for party, call, payload in calls:
        whole = b"".join(build_response(payload))
        assert whole.startswith(party.responses[call])
        if party.is_complete(call):
            assert party.responses[call] == whole
        elif party in running:
            assert call.error
    assert all(party.is_idle for party in running)


@pytest.mark.slow
@given(SEEDS)
def test_flow_control_stalls_a_response_that_is_not_read(seed: int) -> None:
    rng = random.Random(seed)
    network = RpcNetwork(rng, lambda _request: [bytes(CHUNK_BYTES)] * 4 * RESPONSE_WINDOW_CHUNKS)
    one, other = (network.peers[name] for name in network.names)
    one.reads_responses = False
    call = one.request(other.name, b"", network.now)
    for _ in range(20 * RESPONSE_WINDOW_CHUNKS):
        network.step()
    assert call.response.next_number == RESPONSE_WINDOW_CHUNKS
    one.reads_responses = True
    one.step(network.now)
    while network.step():
        pass
    assert one.responses[call] == bytes(CHUNK_BYTES) * 4 * RESPONSE_WINDOW_CHUNKS


@given(SEEDS, st.lists(SIZES, max_size=5))
def test_runs_and_their_repeated_chunks_reassemble_in_any_order(
    seed: int, sizes: list[int]
) -> None:
    rng = random.Random(seed)
    parts = [rng.randbytes(size) for size in sizes]
    chunker, runs = Chunker(), []
    for part in parts:
        chunker.add(part)
        if (run := chunker.next_chunk(max_chunks=rng.randint(1, MAX_RUN_CHUNKS))) is not None:
            runs.append(run)
    chunker.end()
    while (run := chunker.next_chunk(max_chunks=rng.randint(1, MAX_RUN_CHUNKS))) is not None:
        runs.append(run)
    arrivals = []
    for run in runs:
        arrivals += rng.choice([[run], [*run.split()], [run, *run.split()]])
    if rng.random() < 0.7:
        rng.shuffle(arrivals)
    reassembler = Reassembler()
    for chunk in arrivals:
        reassembler.add(chunk)
    assert reassembler.is_complete
    assert reassembler.take() == b"".join(parts)
