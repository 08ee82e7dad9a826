"""Commands accept the names and argument forms that users of Docker and kubectl type."""

import pytest
from click.testing import CliRunner

from meshnet.__main__ import cli
from meshnet.client import Client


class RequestSentError(Exception):
    """Ends a command at its first request, which is the exception's arguments."""


@pytest.fixture
def run(monkeypatch, tmp_path):
    def call(_client, *request, **_options):
        raise RequestSentError(*request)

    monkeypatch.setattr(Client, "call", call)
    return lambda line: CliRunner().invoke(cli, [*line.split(), "--api", str(tmp_path / "none")])


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("policy ls", "policy show"),
        ("netpol describe db", "policy show db"),
        ("policy delete db", "policy rm db"),
        ("policy apply -f -", "policy apply -"),
        ("service inspect --json web", "service show web"),
        ("service ps web", "service show web"),
        ("svc get --json", "service ls"),
        ("svc get web", "service show web"),
        ("service remove web", "service rm web"),
        ("dns ls", "dns list"),
        ("dns rm web", "dns remove web"),
        ("dns show", "dns ls"),
        ("dns lookup db --network live", "dns lookup db --container-network live"),
        ("service ls --network live", "service ls --container-network live"),
        ("ipam ls", "ipam show"),
        ("ipam inspect one", "ipam lookup one"),
        ("policy test web db:53/udp", "policy test web db 53/udp"),
        ("policy test web [fd00::7]:80", "policy test web fd00::7 80"),
        ("diagnose web db 53/udp", "diagnose web db:53/udp"),
        ("diagnose web fd00::7 80", "diagnose web [fd00::7]:80"),
        ("diagnose web [fd00::7] 80", "diagnose web [fd00::7]:80"),
    ],
)
def test_both_spellings_send_the_same_request(run, typed, meant):
    first, second = run(typed).exception, run(meant).exception
    assert type(first) is type(second) is RequestSentError
    assert first.args == second.args


@pytest.mark.parametrize("destination", ["db", "db:", "fd00::7", "[fd00::7]"])
def test_policy_test_needs_a_port(run, destination):
    assert run(f"policy test web {destination}").exit_code == 2


@pytest.mark.parametrize(
    ("typed", "suggested"),
    [
        ("servce ls", "service"),
        ("service update web", "create"),
        ("policy edit", "apply"),
        ("join 192.0.2.1", "meshnet invite"),
        ("launch", "install"),
        ("restart", "install --restart"),
        ("down", "systemctl"),
        ("logs", "journalctl"),
        ("dns remvoe", "remove"),
        ("remove web", "dns rm"),
        ("verison", "version"),
        ("drain web", "service drain"),
        ("get services", "service get"),
    ],
)
def test_an_unknown_command_gets_a_suggestion(run, typed, suggested):
    result = run(typed)
    assert result.exit_code == 2
    assert suggested in result.output.splitlines()[-1]


@pytest.mark.parametrize(("typed", "destructive"), [("resets", "'reset'"), ("instal", "uninstall")])
def test_a_similar_command_is_never_a_destructive_one(run, typed, destructive):
    assert destructive not in run(typed).output


def test_a_mistyped_destructive_command_does_not_suggest_its_opposite(run):
    assert "install'" not in run("uninstal").output
