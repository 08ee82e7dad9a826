"""Tests each parser's invariant on its corpus and on mutations of the corpus."""

import hashlib
import json
import random
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from fuzz.harness import CORPUS, Harness, list_harnesses, load
from support.mutations import mutate

MUTATIONS = 600
"""Mutations per parser, seeded by its name and so deterministic. `make fuzz` explores further."""
MIN_BRANCH_COVERAGE = 0.90
MAX_CORPUS_BYTES = 2**20

TESTS = Path(__file__).parents[1]


@pytest.fixture(params=list_harnesses())
def harness(request: pytest.FixtureRequest) -> Harness:
    return load(request.param)


@pytest.fixture
def check(harness: Harness, tmp_path: Path) -> Callable[[bytes], None]:
    """Wrap the harness's check so that it saves a failing input to a file."""

    def checked(data: bytes) -> None:
        try:
            harness.check(data)
        except BaseException as error:
            path = tmp_path / harness.name
            path.write_bytes(data)
            error.add_note(f"{harness.name}: {harness.invariant}")
            error.add_note(f"input of {len(data)} bytes saved to {path}: {data[:64].hex()}...")
            raise

    return checked


def test_invariant_holds_for_the_corpus(harness: Harness, check: Callable[[bytes], None]) -> None:
    inputs = harness.inputs()
    assert inputs
    for data in [b"", *inputs]:
        check(data)


@pytest.mark.slow
def test_invariant_holds_for_mutated_inputs(
    harness: Harness, check: Callable[[bytes], None]
) -> None:
    inputs = harness.inputs()
    rng = random.Random(harness.name)
    for _ in range(MUTATIONS):
        check(mutate(rng.choice(inputs), inputs, rng))


def test_harness_states_its_invariant_in_one_line(harness: Harness) -> None:
    assert harness.invariant.endswith(".")


def test_corpus_is_small_and_belongs_to_known_parsers() -> None:
    directories = {directory.name for directory in CORPUS.iterdir()}
    assert directories <= set(list_harnesses())
    files = [path for path in CORPUS.rglob("*") if path.is_file()]
    assert sum(path.stat().st_size for path in files) < MAX_CORPUS_BYTES
    for path in files:
        assert path.name == hashlib.sha1(path.read_bytes()).hexdigest()


@pytest.mark.slow
def test_corpus_meets_the_branch_coverage_limit() -> None:
    measured = subprocess.run(
        [sys.executable, "-m", "fuzz.branch_coverage"],
        cwd=TESTS,
        capture_output=True,
        text=True,
        check=True,
    )
    coverage = json.loads(measured.stdout)
    assert sorted(coverage) == list_harnesses()
    bad = []
    for name, result in coverage.items():
        ratio = result["taken"] / result["branches"]
        print(f"{name:16} {result['taken']:3} of {result['branches']:3} branches, {ratio:4.0%}")
        if ratio < MIN_BRANCH_COVERAGE or result["never_entered"]:
            bad.append((name, result["never_entered"], result["not_taken"]))
    assert bad == []
