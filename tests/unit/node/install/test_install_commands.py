"""`meshnet install` does not slow other commands down, and validates before it changes anything."""

import contextlib
import socket
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
from click.testing import CliRunner

import meshnet.__main__  # noqa: F401  # Registers all commands.
from meshnet import generate_recovery_key
from meshnet.cli.commands import cli
from meshnet.errors import ConfigError
from meshnet.node.install import commands, disk, installer, membership, paths
from meshnet.node.install.arguments import parse_node_options
from meshnet.node.install.bundle import Bundle
from meshnet.node.install.file_plan import PlannedFile

FEATURE = """
from meshnet.feature import Feature
from meshnet.settings.setting import Setting
FEATURE = Feature("mine", None, settings=[Setting("mine-size", 1, "size")])
"""


@pytest.mark.slow
def test_cli_does_not_import_the_node() -> None:
    code = "import sys, meshnet.__main__; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    loaded = {name for name in done.stdout.split() if name.startswith("meshnet.")}
    assert "meshnet.node.install.commands" in loaded
    assert not loaded & {"meshnet.node.run", "meshnet.node.__main__", "meshnet.node.api"}
    assert [name for name in loaded if name.startswith("meshnet.aio")] == []


def test_node_options_and_peers_become_settings() -> None:
    line = "--bridge meshbr0 host-1 --log-level=info --no-discovery host-2 --mtu 1300"
    assert parse_node_options(line.split()) == {
        "bridge": "meshbr0",
        "peers": ["host-1", "host-2"],
        "log-level": "info",
        "no-discovery": True,
        "mtu": 1300,
    }
    assert parse_node_options([]) == {}


def test_custom_feature_settings_are_recognised(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "mine.py").write_text(FEATURE, encoding="utf-8")
    monkeypatch.chdir(tmp_path)
    path = str(tmp_path / "mine.py")
    settings = parse_node_options(["--feature", "mine.py", "--mine-size=7"])
    assert settings == {"feature": [path], "mine-size": 7}
    # The existing configuration already names the feature.
    assert parse_node_options(["--mine-size=7"], [path]) == {"mine-size": 7}


def test_misspelt_option_is_a_usage_error(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        parse_node_options(["--brigde", "meshbr0"])
    assert caught.value.code == 2
    assert capsys.readouterr().err.count("\n") == 1


def test_root_is_required(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    for command in ("install", "uninstall"):
        done = CliRunner().invoke(cli, [command])
        assert isinstance(done.exception, ConfigError)
        assert "run it as root" in str(done.exception)


@pytest.mark.parametrize(
    ("options", "is_terminal", "typed", "proceeds"),
    [
        ([], False, "y\n", False),
        (["--json"], True, "y\n", False),
        ([], True, "", False),
        ([], True, "\n", False),
        ([], True, "y\n", True),
        (["--yes", "--json"], False, "", True),
    ],
)
def test_uninstall_needs_an_answer_or_yes(monkeypatch, options, is_terminal, typed, proceeds):
    def uninstall(confirm, **_options):
        sys.stdin.isatty = lambda: is_terminal
        confirm()
        return {"removed": [], "left": [], "firewall_commands": {}}

    monkeypatch.setattr(commands, "run_uninstall", uninstall)
    monkeypatch.setattr(commands, "hold_install_lock", contextlib.nullcontext)
    result = CliRunner().invoke(cli, ["uninstall", *options], input=typed)
    assert result.exit_code == (0 if proceeds else 1)
    assert result.exception is None or isinstance(result.exception, ConfigError | SystemExit)


def test_concurrent_runs_are_rejected(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr(disk, "LOCK", tmp_path / "lock")
    with disk.hold_install_lock():
        for command in ("install", "uninstall"):
            done = CliRunner().invoke(cli, [command])
            assert isinstance(done.exception, ConfigError)
            assert "is running" in str(done.exception)
    with disk.hold_install_lock():
        pass
    assert list(tmp_path.iterdir()) == []


def test_syntax_error_names_the_installed_file_and_line(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    settings = tmp_path / "meshnet.toml"
    settings.write_text("mtu = 1300\ntap = m1\n")
    monkeypatch.setattr(paths, "SETTINGS", settings)
    with pytest.raises(ConfigError) as caught:
        installer.install([], ["meshnet"], lambda _: None)
    assert str(settings) in str(caught.value)
    assert "meshnet.toml: line 2: invalid TOML" in str(caught.value)


class FakeService:
    """A fake `Service` that only tracks whether it is running."""

    boot_note = ""
    is_running = True

    def start(self) -> None:
        self.is_running = True

    def stop(self) -> None:
        self.is_running = False

    def remove(self) -> list[Path]:
        raise NotImplementedError


@pytest.mark.slow
def test_node_is_restarted_if_the_disk_is_full(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    stopped = []

    def fail_write(file: PlannedFile) -> None:
        stopped.append(not service.is_running)
        raise ConfigError(f"cannot write {file.path}: No space left on device")

    service = FakeService()
    monkeypatch.setattr(Bundle, "is_installed", True)
    monkeypatch.setattr(installer, "replace", fail_write)
    with pytest.raises(ConfigError, match="No space left"):
        installer._apply(service, [PlannedFile(tmp_path / "meshnet.toml", "")], lambda _: None)
    assert stopped == [True]
    assert service.is_running


def test_manually_started_node_is_not_mistaken_for_the_installed_one(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(paths, "API", tmp_path / "api")
    monkeypatch.setattr(Bundle, "is_installed", True)
    service = FakeService()
    service.is_running = False
    settings = PlannedFile(tmp_path / "meshnet.toml", "")
    with socket.socket(socket.AF_UNIX) as node:
        node.bind(str(paths.API))
        node.listen()
        with pytest.raises(ConfigError, match="not started by `meshnet install`"):
            installer._apply(service, [settings], lambda _: None)
    assert not settings.path.exists()
    assert not service.is_running


@pytest.mark.parametrize("failure", [ConfigError("the disk is full"), KeyboardInterrupt()])
def test_json_output_loses_no_recovery_key_if_a_later_step_fails(monkeypatch, failure) -> None:
    key, client = generate_recovery_key(), mock.Mock()
    client.call.return_value = {"members": []}

    def lock_and_fail(_arguments, _command, echo, **_flags):
        membership.lock_mesh(key, mock.Mock(), echo)
        raise failure

    monkeypatch.setattr(membership, "Client", lambda _path: client)
    monkeypatch.setattr(commands, "run_install", lock_and_fail)
    monkeypatch.setattr(commands, "hold_install_lock", contextlib.nullcontext)
    result = CliRunner().invoke(cli, ["install", "--lock", "--json"])
    assert (result.exit_code, result.stdout, key.secret in result.stderr) == (1, "", True)
