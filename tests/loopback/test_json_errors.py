"""With --json, a failing command prints one JSON value: its result, or else the error."""

import asyncio
import json
import subprocess
import sys

import pytest

from meshnet import generate_recovery_key
from meshnet.client import Client
from meshnet.errors import ApiError
from support.cli import run_cli, run_meshnet
from support.node_process import environment
from support.served import served_mesh

FEATURE = """
import click
from meshnet.errors import ConfigError
from meshnet.feature import Feature

@click.command()
@click.option("--json", is_flag=True)
def partial(json):
    {statement}
    raise ConfigError("incomplete")

FEATURE = Feature("partial", lambda node: None, commands=lambda: [partial])
"""


@pytest.mark.parametrize(
    ("line", "status", "code"),
    [
        ("status", 1, "no_node"),
        ("route ls", 1, "no_node"),
        ("policy apply absent.toml", 1, "bad_request"),
        ("ping", 2, "bad_request"),
        ("status --unknown", 2, "bad_request"),
        pytest.param("check-config absent.toml", 1, "failed", marks=pytest.mark.slow),
    ],
)
def test_json_adds_only_the_error_object(tmp_path, line, status, code):
    api = str(tmp_path / "absent.sock")
    plain = run_cli(*line.split(), MESHNET_API=api)
    done = run_cli(*line.split(), "--json", MESHNET_API=api)
    assert (plain.returncode, plain.stdout) == (status, "")
    assert (done.returncode, done.stderr) == (status, plain.stderr)
    message = done.stderr.removeprefix("meshnet: ").removesuffix("\n")
    assert json.loads(done.stdout) == {"error": message, "code": code}


def test_error_object_is_that_of_the_api(tmp_path):
    async def run():
        async with served_mesh(api := tmp_path / "api.sock", ["host-1", "host-2"]):
            with pytest.raises(ApiError) as refused:
                await asyncio.to_thread(Client(api).explain, "nobody")
            done = await run_meshnet(api, "explain", "nobody", "--json")
            assert json.loads(done.stdout) == {"error": str(refused.value), "code": "unknown_peer"}
            done = await run_meshnet(api, "dns", "lookup", "nobody", "--json")
            assert json.loads(done.stdout)["code"] == "not_found"

    asyncio.run(run())


def test_error_object_omits_a_secret():
    key, _ = generate_recovery_key()
    done = run_cli("promote", "--json", key)
    assert json.loads(done.stdout)["code"] == "bad_request"
    assert key not in done.stdout


def test_json_as_an_operand_prints_no_error_object(tmp_path):
    done = run_cli("explain", "--", "--json", MESHNET_API=str(tmp_path / "absent.sock"))
    assert (done.returncode, done.stdout) == (1, "")


@pytest.mark.slow
@pytest.mark.parametrize("statement", ["click.echo('[1]')", "click.echo(b'[1]')", "print([1])"])
def test_failure_after_a_result_prints_no_second_value(tmp_path, statement):
    (feature := tmp_path / "partial.py").write_text(FEATURE.format(statement=statement))
    done = run_cli("partial", "--json", MESHNET_FEATURE=str(feature))
    assert (done.returncode, done.stderr) == (1, "meshnet: incomplete\n")
    assert json.loads(done.stdout) == [1]


@pytest.mark.slow
@pytest.mark.parametrize("redirection", [">/dev/full", ">&-"])
def test_unwritable_stdout_changes_neither_the_status_nor_the_message(redirection):
    command = ["sh", "-c", f'"$0" -m meshnet ping --json {redirection}', sys.executable]
    done = subprocess.run(command, capture_output=True, text=True, env=environment(), check=False)
    assert (done.returncode, done.stderr.count("\n")) == (2, 1)
