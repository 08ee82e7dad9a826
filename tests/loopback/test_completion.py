"""The shell completions complete file names, node options, and the names that a node knows."""

import asyncio
import os
import runpy
import socket
import subprocess
import sys

import pytest
from click.shell_completion import ZshComplete
from click.testing import CliRunner

from meshnet.__main__ import cli
from meshnet.cli import completion
from meshnet.client import Client
from support.cli import run_meshnet
from support.served import served_mesh
from support.tree import ROOT

COMPLETED = {
    "policy apply pol": "policy apply policy.toml",
    "install --password-file pol": "install --password-file policy.toml",
    "install --key-file=pol": "install --key-file=policy.toml",
    "install --ow": "install --owner",
    "install --lo": "install --lo",  # --lock and --log-level both match.
    "ping ho": "ping ho",
}


def complete_in_bash(tmp_path, lines, api):
    """Type each line and Tab into an interactive bash, and return the completed lines."""
    (program := tmp_path / "meshnet").touch(0o700)
    program.write_text(f"#!{sys.executable}\nfrom meshnet.__main__ import main\nmain()\n")
    # Ctrl-A moves to the start of the line, so that bash prints the line instead of running it.
    keys = "".join(f"meshnet {line}\t\x01echo \n" for line in lines)
    variables = {"PATH": f"{tmp_path}:{os.defpath}", "HISTFILE": "", "INPUTRC": os.devnull}
    result = subprocess.run(
        ["bash", "--norc", "-i"],
        input=f"source <(meshnet completion bash)\n{keys}",
        cwd=tmp_path,
        env=os.environ | variables | {"MESHNET_API": str(api)},
        start_new_session=True,  # An interactive shell would take over pytest's terminal.
        capture_output=True,
        text=True,
        timeout=100,
        check=True,
    )
    assert "Traceback" not in result.stderr
    return [line.removeprefix("meshnet ") for line in result.stdout.splitlines()]


@pytest.mark.slow
def test_bash_completes_files_and_node_options_without_a_node(tmp_path):
    (tmp_path / "policy.toml").touch()
    assert complete_in_bash(tmp_path, COMPLETED, tmp_path / "none") == list(COMPLETED.values())


@pytest.mark.slow
def test_bash_completes_the_names_of_a_running_node(tmp_path):
    completed = {
        "ping be": "ping berlin",
        "status --host be": "status --host berlin",
        "route add 192.0.2.0/24 --via be": "route add 192.0.2.0/24 --via berlin",
        "service show w": "service show web",
        "diagnose berlin w": "diagnose berlin web",
        "policy rm d": "policy rm db",
    }

    async def run():
        async with served_mesh(api := tmp_path / "api.sock", ["athens", "berlin"]):
            await run_meshnet(api, "service", "create", "web", "--port", "80")
            await run_meshnet(api, "policy", "apply", str(ROOT / "examples/policy.toml"))
            return await asyncio.to_thread(complete_in_bash, tmp_path, completed, api)

    assert asyncio.run(run()) == list(completed.values())


def test_package_has_the_scripts_that_the_command_prints(tmp_path):
    runpy.run_path(str(ROOT / "tools/command_docs.py"))["write_completions"](tmp_path)
    for shell in ("bash", "fish", "zsh"):
        [script] = tmp_path.glob(f"{shell}*/*/*")
        assert script.read_text() == CliRunner().invoke(cli, ["completion", shell]).stdout


def complete(line):
    return ZshComplete(cli, {}, "meshnet", "").get_completions(line.split(), "")


@pytest.mark.parametrize(
    "line",
    [
        "--feature",
        "policy apply",
        "report --bundle",
        "run --key-file",
        "install --token-file",
        "node --config",
        "netpol apply",
    ],
)
def test_shell_without_a_fallback_is_told_to_complete_files(line):
    assert [each.type for each in complete(line)] == ["file"]


def test_choices_of_a_node_option_are_completed():
    assert [each.value for each in complete("install --log-format")] == ["text", "json"]


def test_routes_are_completed_from_the_selected_node(monkeypatch):
    prefixes = ["192.0.2.0/24", "2001:db8::/64"]
    responses = {("selected.sock", "/v1/routes"): {"routes": [{"prefix": p} for p in prefixes]}}
    monkeypatch.setattr(
        Client, "call", lambda self, _, route, **kw: responses[self.path.name, route]
    )
    assert [each.value for each in complete("route rm --api selected.sock")] == prefixes


def test_name_that_a_shell_would_interpret_is_not_completed(monkeypatch):
    names = ["", "$(id)", "a;b", "a b", "*", "a\nb", "--force", "web-1"]
    report = {"peers": [{"nickname": name} for name in names]}
    monkeypatch.setattr(Client, "call", lambda *_, **kw: report)
    assert [each.value for each in complete("ping")] == ["web-1"]


def test_absent_or_hung_node_completes_nothing_silently(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(completion, "_TIMEOUT_S", 0.01)
    monkeypatch.chdir(tmp_path)
    with socket.socket(socket.AF_UNIX) as hung:
        hung.bind("hung.sock")
        hung.listen()
        assert complete("diagnose --api hung.sock") == []
    assert complete("diagnose --api absent.sock") == []
    assert capsys.readouterr() == ("", "")
