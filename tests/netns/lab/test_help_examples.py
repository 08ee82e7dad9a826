"""Runs the examples in the help of the lab's commands, which need a TAP device."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from meshnet.cli.lab.commands import FAULT_COMMANDS
from netns.fixtures.lab_command import LabCommand, lab_command
from netns.fixtures.tools import meshnet
from support.docs_examples import Example, first_words, list_examples_with_output

RUN_EXAMPLES = list_examples_with_output("lab run")
CONTROL_EXAMPLES = list_examples_with_output(*(f"lab {command.name}" for command in FAULT_COMMANDS))


@pytest.fixture(scope="module")
def lab() -> Iterator[LabCommand]:
    """Start one lab for all control examples, which together leave it unchanged."""
    with (
        tempfile.TemporaryDirectory(prefix="netns-") as directory,
        lab_command(Path(directory), "--nat", "h3") as running,
    ):
        yield running


@pytest.mark.parametrize("example", RUN_EXAMPLES, ids=lambda example: example.command)
def test_lab_run_example_matches_output(example: Example) -> None:
    result = meshnet(*example.command.split()[1:])
    assert result.returncode == 0, result.stderr
    assert_output_matches(example, result.stdout)


@pytest.mark.parametrize("example", CONTROL_EXAMPLES, ids=lambda example: example.command)
def test_lab_control_example_matches_output(lab: LabCommand, example: Example) -> None:
    result = lab.meshnet(*example.command.split()[1:])
    assert result.returncode == 0, result.stderr
    assert_output_matches(example, result.stdout)


def assert_output_matches(example: Example, output: str) -> None:
    documented = first_words(example.output)
    assert documented
    assert first_words(output.splitlines())[: len(documented)] == documented
