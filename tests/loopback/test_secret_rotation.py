"""`meshnet status` tells the steps of a password rotation apart, without a fingerprint."""

import base64
import json
from pathlib import Path

import pytest

from meshnet.cli.render import create_console, render_details
from meshnet.report import Report
from meshnet.settings.secret_files import read_secrets
from support.former_release import environment_of, run_node
from support.tree import ROOT


def render_access(report: Report) -> str:
    with (console := create_console()).capture() as capture:
        console.print(render_details(report), width=1000)
    return next(line for line in capture.get().splitlines() if line.startswith("Access")).strip()


@pytest.mark.slow
def test_status_names_the_offered_key_after_each_reload(tmp_path: Path) -> None:
    old, new, file = tmp_path / "old", tmp_path / "new", tmp_path / "meshnet.toml"
    for digit, path in enumerate((old, new)):
        path.touch(0o600)
        path.write_text(base64.b64encode(bytes([digit] * 32)).decode())

    def configure(*keys: Path) -> list[str]:
        file.write_text(
            f'no-tap = true\nlisten = "127.0.0.1:0"\nstate-dir = "{tmp_path}/state"\n'
            f'api = "{tmp_path}/api.sock"\nkey-file = {json.dumps(names := list(map(str, keys)))}'
        )
        return names

    configure(old)
    with run_node(environment_of(ROOT), tmp_path) as (client, first):
        shown = {render_access(first)}
        for keys in ((old, new), (new, old), (new,)):
            names = configure(*keys)
            client.reload()
            report = client.report()
            assert report["secret_sources"] == names
            shown.add(render_access(report))
    assert len(shown) == 4


@pytest.mark.parametrize("passwords", [("apple", "pear"), ("banana", "quince")])
def test_inline_passwords_are_told_apart_only_by_their_order(passwords: tuple[str, str]) -> None:
    def name(*inline: str) -> tuple[str, ...]:
        return read_secrets([("password", each) for each in inline]).sources

    assert name(*passwords) == name("a", "b") != name(*reversed(passwords))
