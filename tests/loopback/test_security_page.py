"""Tests that the limits, option names and file modes in docs/security.md match the code."""

import asyncio
import re
import stat
from ipaddress import ip_address
from pathlib import Path

import pytest
from click.testing import CliRunner

from meshnet import Mesh, MeshConfig
from meshnet.cli.commands import cli
from meshnet.crdt import Counter
from meshnet.errors import DropReason
from meshnet.node.api.server import bind_unix
from meshnet.store.pins import add_pin_records
from meshnet.store.state import FileState
from meshnet.store.target_notes import NO_NOTES, write_target_notes
from support.constants import is_value_of
from support.pages import section, tables
from support.settings import parse_options

ROOT = Path(__file__).parents[2]
PAGE_PATH = ROOT / "docs" / "security.md"
PAGE = PAGE_PATH.read_text(encoding="utf-8")
ROWS = [
    [cell.strip() for cell in line.strip().strip("|").split("|")]
    for line in PAGE.splitlines()
    if line.startswith("|")
]
LIMITS = [row for row in ROWS if len(row) == 4 and re.match(r"`(\w+\.)?[A-Z]", row[2])]


@pytest.mark.parametrize("row", LIMITS, ids=[row[2].replace("`", "") for row in LIMITS])
def test_documented_limits_match_the_code(row: list[str]) -> None:
    _, values, names, reason = row
    for value, name in zip(values.split(", "), names.split(", "), strict=True):
        assert is_value_of(value, name.strip("`"))
    if reason:
        assert reason.strip("`") in {reason.value for reason in DropReason}


def test_every_row_of_the_limit_tables_is_checked() -> None:
    limit_tables = tables(section(PAGE, "Resource limits"))
    assert LIMITS
    assert [row[0] for rows in limit_tables for row in rows] == [row[0] for row in LIMITS]


def test_documented_options_exist(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        parse_options(["--help"], {})
    known = set(re.findall(r"--[a-z][a-z-]*", capsys.readouterr().out))
    named = set(re.findall(r"`(--[a-z][a-z-]*)`", PAGE))
    assert named
    assert named <= known


def parse_documented_modes() -> dict[str, int]:
    files = [row for row in ROWS if len(row) == 3 and re.fullmatch(r"0\d{3}", row[1])]
    return {name.strip("` "): int(row[1], 8) for row in files for name in row[0].split(",")}


def test_files_have_the_documented_modes(tmp_path: Path) -> None:
    directory = tmp_path / "state"

    async def write_state_files() -> None:
        state = FileState(directory, repair=True)
        config = MeshConfig(listen="127.0.0.1:0", psk=bytes(32))
        async with Mesh(config, state=state) as mesh:
            channel = mesh.channel("clicks", Counter)
            await channel.update(Counter.add, 1)
        state.journal.compact([])
        state.keep_targets(["192.0.2.1:6783"])
        state.keep_absent_s({"0f" * 16: 1.0})
        add_pin_records(directory, {ip_address("10.32.0.53"): "DNS server"})
        write_target_notes(directory, NO_NOTES.replaced(forgotten=frozenset(["192.0.2.2:6783"])))
        state.close()

    asyncio.run(asyncio.wait_for(write_state_files(), 30))
    socket_path = tmp_path / "api" / "meshnet.sock"
    bind_unix(socket_path).close()
    found = {
        str(path.relative_to(directory)): path for path in directory.rglob("*") if path.is_file()
    }
    found |= {"state directory": directory, "API socket": socket_path}
    assert {
        name: stat.S_IMODE(path.stat().st_mode) for name, path in found.items()
    } == parse_documented_modes()
    assert stat.S_IMODE(socket_path.parent.stat().st_mode) == 0o755
    key = tmp_path / "key"
    assert CliRunner().invoke(cli, ["genkey", str(key)]).exit_code == 0
    assert stat.S_IMODE(key.stat().st_mode) == 0o600
