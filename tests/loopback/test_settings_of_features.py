"""A setting that a feature declares is available from every source, with no further code."""

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from meshnet import features
from meshnet.errors import ConfigError
from meshnet.settings.command_line import build_parser
from meshnet.settings.core import MTU, TAP
from meshnet.settings.options import parse_options
from meshnet.settings.setting import Setting, Settings
from meshnet.settings.sources import collect_settings

TTL = Setting("ntp-ttl", 1, "TTL of a response in seconds", metavar="N")
NO_NTP = Setting("no-ntp", False, "disable the server")
ZONE = Setting("ntp-zone", "mesh.internal", "domain suffix")
SERVERS: Setting[tuple[str, ...]] = Setting("ntp-servers", (), "upstream server; repeatable")
TAGS: Setting[tuple[tuple[str, str], ...]] = Setting(
    "tag", (), "KEY=VALUE of this host", parse=lambda text: (parse_pair(text),)
)


def parse_pair(text: str) -> tuple[str, str]:
    key, found, value = text.partition("=")
    if not found:
        raise ValueError("write KEY=VALUE")
    return key, value


def check(settings: Settings) -> None:
    if settings[ZONE] == settings[TAP]:
        raise ConfigError(f"--ntp-zone {settings[ZONE]}: that is the TAP's name")


NTP = SimpleNamespace(
    name="ntp", settings=(TTL, NO_NTP, ZONE, SERVERS, TAGS), check=check, commands=None
)


def load(names: Sequence[str]) -> list[Any]:
    """Load the built-in features, the fake NTP feature, and the named custom ones."""
    others = {"mine.py": SimpleNamespace(name="mine", settings=(MINE,), check=None)}
    return [*features.load(), NTP, *(others[name] for name in names)]


MINE = Setting("mine-size", 1, "size")


def parse_settings(*arguments: str, **variables: str) -> Settings:
    environment = {f"MESHNET_{name}": value for name, value in variables.items()}
    return parse_options(arguments, environment, load).settings


def write_config(tmp_path: Path, text: str) -> str:
    path = tmp_path / "meshnet.toml"
    path.write_text(text, encoding="utf-8")
    return f"--config={path}"


def test_choices_ignore_case_and_parser_bugs_are_reported() -> None:
    speed = Setting("print-speed", "Fast", "how", choices=("Fast", "Slow"))
    ink = Setting("print-ink", 1, "which", parse={"red": 1}.__getitem__, kind=str)
    printer = SimpleNamespace(name="print", settings=(speed, ink), check=None)

    def read(**variables: str) -> Settings:
        return parse_options([], variables, lambda _names: [*features.load(), printer]).settings

    assert read(MESHNET_PRINT_SPEED="slow")[speed] == "Slow"
    assert read(MESHNET_PRINT_SPEED="Slow")[speed] == "Slow"
    with pytest.raises(ConfigError, match=r"_SPEED.*Fast, Slow$"):
        read(MESHNET_PRINT_SPEED="slowly")
    with pytest.raises(ConfigError, match=r"'blue': .*KeyError"):
        read(MESHNET_PRINT_INK="blue")


def test_every_source_sets_feature_settings(tmp_path: Path) -> None:
    text = 'ntp-ttl = 5\nno-ntp = true\nntp-servers = "a b"\ntag = ["site=ams", "rack=1"]\n'
    tags = (("site", "ams"), ("rack", "1"))
    for settings in (
        parse_settings(write_config(tmp_path, text)),
        parse_settings(NTP_TTL="5", NO_NTP="1", NTP_SERVERS="a,b", TAG="site=ams rack=1"),
        parse_settings(
            *("--ntp-ttl", "5", "--no-ntp", "--ntp-servers=a", "--ntp-servers=b"),
            *("--tag=site=ams", "--tag", "rack=1"),
        ),
    ):
        assert (settings[TTL], settings[NO_NTP], settings[SERVERS]) == (5, True, ("a", "b"))
        assert (settings[TAGS], settings[ZONE]) == (tags, "mesh.internal")


def test_feature_settings_may_be_in_a_section(tmp_path: Path) -> None:
    text = 'mtu = 1400\n[ntp]\nttl = 5\nZone = "office"\n'
    settings = parse_settings(write_config(tmp_path, text))
    assert (settings[MTU], settings[TTL], settings[ZONE]) == (1400, 5, "office")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[ntp]\ntll = 5\n", "'ntp-tll' (did you mean ntp-ttl?)"),
        ("[ntp]\nmtu = 1400\n", "'mtu' in [ntp]; move it above"),
        ("ntp-ttl = 1\n[ntp]\nttl = 5\n", "duplicate key ntp-ttl"),
        ("[mtu]\nvalue = 1\n", "mtu = 1376 above"),
        ("[workers]\ncount = 2\n", "workers = 1 above"),
        ("[no-tap]\n", "no-tap = true above"),
        ("[metrics]\n", 'metrics = "127.0.0.1:6782" above'),
        ("[log]\nlevel = 'info'\n", "unknown section 'log'"),
        ("ntp-ttl = 'x'\n", "ntp-ttl = 1"),
        ("tag = 'x'\n", "tag = 'x': write KEY=VALUE"),
        ("ntp-zone = 'mesh0'\n", "--ntp-zone mesh0: that is the TAP's name"),
    ],
)
def test_invalid_setting_error_shows_the_remedy(tmp_path: Path, text: str, expected: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_settings(write_config(tmp_path, text))
    assert expected in str(caught.value)


def test_help_lists_feature_settings_after_core_settings() -> None:
    text = build_parser(collect_settings([NTP])).format_help()
    assert "--ntp-ttl N " in text
    assert "TTL of a response in seconds (default: 1)" in " ".join(text.split())
    assert text.index("\n  --log-format") < text.index("\n  --ntp-ttl")


def test_custom_feature_is_loaded_before_its_settings_are_read(
    tmp_path: Path,
) -> None:
    named = write_config(tmp_path, 'feature = "mine.py"\nmine-size = 7\n')
    assert parse_settings(named)[MINE] == 7
    assert parse_settings(named, "--mine-size=8")[MINE] == 8
    assert parse_settings(FEATURE="mine.py", MINE_SIZE="7")[MINE] == 7
    assert parse_settings("--mine-size", "7", "--feature", "mine.py")[MINE] == 7
    with pytest.raises(SystemExit):
        parse_settings("--mine-size", "7")


def test_missing_file_is_reported_before_unknown_options(
    tmp_path: Path,
) -> None:
    """The error is then transient, so systemd restarts the node until the file is mounted."""
    with pytest.raises(ConfigError, match="No such file") as caught:
        parse_settings(f"--config={tmp_path}/none.toml", "--mine-size=7")
    assert isinstance(caught.value.__cause__, OSError)


def test_exception_in_a_feature_check_becomes_a_config_error() -> None:
    def failing_check(settings: Settings) -> None:
        raise KeyError("injected")

    odd = SimpleNamespace(name="odd", settings=(), check=failing_check)
    with pytest.raises(ConfigError, match=r"feature odd: .*KeyError: 'injected'"):
        parse_options([], {}, lambda _names: [odd])


def test_duplicate_setting_name_is_rejected() -> None:
    other = SimpleNamespace(name="other", settings=(Setting("mtu", 1, "x"),), check=None)
    with pytest.raises(ConfigError, match=r"feature other: .*'mtu'.*already"):
        collect_settings([other])


def test_importing_setting_loads_no_other_module() -> None:
    """CLI commands import features' declarations, and must not import the node."""
    code = "import sys, meshnet.settings.setting; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    ours = {name for name in done.stdout.split() if name.startswith("meshnet.")}
    assert ours == {"meshnet.settings", "meshnet.settings.setting"}


@pytest.mark.parametrize("text", ["nan", "inf", "true", pytest.param("9" * 400, id="huge")])
def test_non_finite_number_is_rejected_in_every_source(tmp_path: Path, text: str) -> None:
    wait = Setting("print-wait", 1.5, "seconds")
    printer = SimpleNamespace(name="print", settings=(wait,), check=None)

    def read(argument: str = "--", **variables: str) -> float:
        return parse_options([argument], variables, lambda _names: [printer]).settings[wait]

    assert read(write_config(tmp_path, "print-wait = 2")) == 2.0
    with pytest.raises(ConfigError, match="not a number"):
        read(write_config(tmp_path, f"print-wait = {text}"))
    with pytest.raises(ConfigError, match="not a number"):
        read(MESHNET_PRINT_WAIT=text)
