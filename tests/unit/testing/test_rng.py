"""`SeededRng` produces reproducible, independent random streams."""

import subprocess
import sys

import pytest

from meshnet.testing.rng import SeededRng


def test_bytes_are_determined_by_seed() -> None:
    assert SeededRng(1)(64) == SeededRng(1)(64)
    assert SeededRng(1)(64) != SeededRng(2)(64)
    assert len(SeededRng(1)(7)) == 7


def test_stream_is_independent_of_other_streams() -> None:
    quiet, busy = SeededRng(1), SeededRng(1)
    busy.stream("newcomer")(1000)
    busy(10)
    assert quiet.stream("host", 3)(16) == busy.stream("host", 3)(16)


def test_distinct_names_give_distinct_streams() -> None:
    rng = SeededRng(1)
    drawn = [
        rng.stream(*names)(16) for names in [("a", "b"), ("a/b",), ("b", "a"), (1,), ("1",), ()]
    ]
    assert len(set(drawn)) == len(drawn)
    assert rng.stream("a").stream("b")(16) == rng.stream("a", "b")(16)


@pytest.mark.slow
def test_stream_is_identical_across_processes() -> None:
    program = "from meshnet.testing.rng import SeededRng; print(SeededRng(5, 'x')(16).hex())"
    seen = {
        subprocess.run(
            [sys.executable, "-c", program],
            capture_output=True,
            text=True,
            check=True,
            env={"PYTHONHASHSEED": hashes, "PYTHONPATH": ":".join(sys.path)},
        ).stdout.strip()
        for hashes in ("1", "2")
    }
    assert seen == {SeededRng(5, "x")(16).hex()}


def test_chance_matches_probability() -> None:
    rng = SeededRng(1)
    assert 0.27 < sum(rng.chance(0.3) for _ in range(5000)) / 5000 < 0.33
    assert not any(rng.chance(0.0) for _ in range(100))
