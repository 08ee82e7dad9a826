"""What an operator reads in ``--help`` is complete."""

import re
import shlex
from collections.abc import Iterator

import click
import pytest
from click.testing import CliRunner

from meshnet.__main__ import cli
from support.docs_examples import COMMANDS, list_examples


def list_groups(group: click.Group, *path: str) -> Iterator[tuple[str, ...]]:
    yield path
    for name, command in group.commands.items():
        if isinstance(command, click.Group):
            yield from list_groups(command, *path, name)


def test_no_command_summary_is_truncated() -> None:
    for path in list_groups(cli):
        output = CliRunner().invoke(cli, [*path, "--help"], terminal_width=60).output
        assert "...\n" not in output.lower().split("commands:", 1)[1], path


def run(line: str) -> tuple[int, str]:
    result = CliRunner().invoke(cli, line.split())
    return result.exit_code, result.output


def list_rows(text: str) -> list[str]:
    return re.findall(r"(?m)^  ([\w-]+)", text)


def test_each_command_and_node_option_has_a_section() -> None:
    listed = run("--help")[1].split(" commands:\n", 1)[1].split("\n\nExamples:")[0]
    assert sorted(list_rows(listed)) == sorted(cli.commands)
    assert list_rows(listed.split("\n\n")[-1]) == ["help", "lab", "version"]
    assert list_rows(run("install --help-all")[1].split("\n\n")[-1]) == ["--take-over", "--feature"]


@pytest.mark.parametrize("command", ["", "install", "node", "svc list", "run"])
def test_help_command_equals_the_option(command: str) -> None:
    assert run(f"help {command}") == (0, run(f"{command} --help")[1])


@pytest.mark.parametrize("command", ["servce", "service nothing", "status more", "-- -x"])
def test_help_refuses_an_unknown_command(command: str) -> None:
    assert run(f"help {command}")[0] == 2


def test_version_command_equals_the_option() -> None:
    assert run("version") == run("--version")


def test_install_lists_the_node_options_that_it_accepts() -> None:
    lines = CliRunner().invoke(cli, ["install", "--help-all"]).output.splitlines()
    options = {line.split()[0] for line in lines if line.startswith("  --")}
    assert {"--restart", "--address", "--password-file", "--dns-domain"} <= options
    assert options.isdisjoint({"--state-dir", "--password"})


def test_install_help_is_short_and_has_the_common_node_options() -> None:
    status, text = run("install --help")
    assert status == 0
    assert len(text.splitlines()) < 60
    assert {"--address", "--password-file", "--help-all"} <= set(list_rows(text))


@pytest.mark.parametrize("name", COMMANDS)
def test_help_has_examples_and_fits_80_columns(name: str) -> None:
    text = CliRunner().invoke(cli, [*name.split(), "--help"], terminal_width=78).output
    assert f"meshnet {name}" in text.split("\nExamples:\n")[1]
    assert [line for line in text.splitlines() if len(line) > 80] == []


@pytest.mark.parametrize("name", COMMANDS)
def test_examples_have_valid_arguments(name: str) -> None:
    lines = "\n".join(example.command for example in list_examples(name))
    invocations = re.findall(r"\bmeshnet ([^|>\n]+)", lines)
    assert invocations
    for invocation in invocations:
        command, arguments = cli, shlex.split(invocation)
        while isinstance(command, click.Group):
            command = command.commands[arguments.pop(0)]
        ctx = command.make_context(command.name, arguments)
        if hasattr(command, "list_node_options"):  # click does not parse these.
            known = {each.opts[0] for each in command.list_node_options()}
            assert {each for each in ctx.params["arguments"] if each.startswith("-")} <= known
