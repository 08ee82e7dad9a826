"""Crash test of the journal: kill a writer repeatedly and verify the state that it leaves.

Run with a state directory, a number of rounds and a seed. In each round a child process opens the
state, appends and compacts, and reports each acknowledged write through a pipe, until it receives
SIGKILL at a random time. The parent, which never writes records, then verifies the recovered state.

Records are consecutive numbers. A compaction keeps only the last record.
"""

import itertools
import os
import random
import signal
import struct
import sys
import time
from pathlib import Path

from meshnet.store.state import FileState

_PROGRESS = struct.Struct("=?QQQ")
_MAX_LIFETIME_S = 0.02
_COMPACT_EVERY = 7
_RECORD_BYTES = 40

Position = tuple[int, int, int]
"""(generation, sequence, last number)"""


def write_until_killed(directory: Path, pipe: int, rng: random.Random) -> None:
    """Append and compact forever, reporting the `Position` before and after each write."""

    def report_progress(durable: bool, ahead: int = 0) -> None:
        sequence = journal.sequence + (not durable)
        os.write(pipe, _PROGRESS.pack(durable, state.generation, sequence, number + ahead))

    state = FileState(directory)
    journal = state.journal
    number = decode_records(journal.records())[-1]
    report_progress(True)
    for step in itertools.count(rng.randrange(_COMPACT_EVERY)):
        if step % _COMPACT_EVERY == 0:
            report_progress(False)
            journal.compact([encode_record(number)])
        else:
            group = range(number + 1, number + 1 + rng.randint(1, 5))
            report_progress(False, ahead=len(group))
            journal.append([encode_record(one) for one in group])
            number = group[-1]
        report_progress(True)


def encode_record(number: int) -> bytes:
    return number.to_bytes(8, "big") * (_RECORD_BYTES // 8)


def decode_records(records: list[bytes]) -> list[int]:
    """Decode the records and assert that they are consecutive. Return [0] if there are none."""
    numbers = [int.from_bytes(record[:8], "big") for record in records]
    assert records == [encode_record(number) for number in numbers], "a record is corrupt"
    assert not numbers or numbers == list(range(numbers[0], numbers[-1] + 1)), numbers
    return numbers or [0]


def run_and_kill(directory: Path, rng: random.Random) -> list[tuple[bool, Position]]:
    """Fork a writer, kill it at a random time, and return the positions that it reported."""
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            write_until_killed(directory, writing, rng)
        finally:
            os._exit(1)
    os.close(writing)
    # Kill some writers during start-up, but most while they write, even on a slow machine.
    progress = os.read(reading, _PROGRESS.size) if rng.random() < 0.7 else b""
    time.sleep(rng.uniform(0, _MAX_LIFETIME_S))
    os.kill(child, signal.SIGKILL)
    _, status = os.waitpid(child, 0)
    with os.fdopen(reading, "rb") as pipe:
        progress += pipe.read()
    assert os.WIFSIGNALED(status), f"the writer exited with {os.waitstatus_to_exitcode(status)}"
    return [(durable, (a, b, c)) for durable, a, b, c in _PROGRESS.iter_unpack(progress)]


def main(directory: Path, rounds: int, seed: int) -> None:
    rng = random.Random(seed)
    acknowledged: Position = (0, 0, 0)
    kills_during_write = 0
    for _ in range(rounds):
        progress = run_and_kill(directory, random.Random(rng.random()))
        positions = [position for _, position in progress]
        assert positions == sorted(positions), "the position decreased within one run"
        if positions:
            assert positions[0][0] > acknowledged[0], "the generation did not increase"
            acknowledged = [position for durable, position in progress if durable][-1]
        in_flight = progress[-1][1] if progress else acknowledged
        state = FileState(directory)
        found = (
            state.generation,
            state.journal.sequence,
            decode_records(state.journal.records())[-1],
        )
        assert found[0] > acknowledged[0], "the generation did not increase"
        assert found[1:] in (acknowledged[1:], in_flight[1:]), (found, acknowledged, in_flight)
        state.close()
        kills_during_write += in_flight != acknowledged
        acknowledged = found
    print(f"{rounds} kills, {kills_during_write} of them during a journal write")


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]))
