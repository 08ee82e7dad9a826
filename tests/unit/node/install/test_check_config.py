"""`meshnet check-config` validates the settings and reports the source of each."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from meshnet.errors import ConfigError
from meshnet.node.install import paths
from meshnet.node.install.check_config import check_config
from meshnet.node.install.commands import check_config as command
from support.permissions import deny_access


def write(path: Path, text: str) -> Path:
    path.touch(mode=0o600)
    path.write_text(text, encoding="utf-8")
    return path


@pytest.fixture(autouse=True)
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The path of the installed configuration file, which does not exist yet."""
    path = tmp_path / "installed.toml"
    monkeypatch.setattr(paths, "SETTINGS", path)
    return path


def run(*arguments: str) -> Result:
    return CliRunner(env={"MESHNET_API": None}).invoke(command, arguments)


def test_each_configured_setting_is_reported_with_its_source(tmp_path: Path) -> None:
    file = write(tmp_path / "a.toml", 'nickname = "a"\nmtu = 1300\npassword = "geheim"\n')
    environment = {"MESHNET_MTU": "1400", "MESHNET_LOGLEVEL": "info"}
    checked = check_config(file, ["host-2", "--no-tap"], environment)
    assert checked == {
        "settings": [
            {"name": "peers", "value": ["host-2"], "source": "command line"},
            {"name": "nickname", "value": "a", "source": str(file)},
            {"name": "password", "value": None, "source": str(file)},
            {"name": "no-tap", "value": True, "source": "command line"},
            {"name": "mtu", "value": 1400, "source": "MESHNET_MTU"},
        ],
        "warnings": [
            "ignoring unknown variable MESHNET_LOGLEVEL (did you mean MESHNET_LOG_LEVEL?)",
        ],
    }


def test_installed_file_is_the_default(tmp_path: Path, installed: Path) -> None:
    assert len(check_config(None, ["--open"], {})["settings"]) == 1
    write(installed, "open = true\n")
    other = str(write(tmp_path / "other.toml", "open = true\n"))
    for file, options, environment, source in (
        (None, [], {}, str(installed)),
        (Path(other), [], {}, other),
        (None, ["--config", other], {}, other),
        (None, [], {"MESHNET_CONFIG": other}, other),
    ):
        [setting] = check_config(file, options, environment)["settings"]
        assert setting["source"] == source


def test_inaccessible_installed_file_is_not_taken_for_a_missing_one(installed: Path) -> None:
    write(installed, "mtu = 1300\n")
    with deny_access(installed.parent), pytest.raises(ConfigError) as raised:
        check_config(None, [], {})
    assert str(installed) in str(raised.value)


def test_invalid_configuration_raises_config_error(tmp_path: Path) -> None:
    broken = write(tmp_path / "a.toml", "mtu = 1\n")
    for arguments, expected in (
        ([str(broken)], "mtu 1: "),
        ([str(tmp_path / "none.toml")], "No such file"),
        (["--", "--mtuu=1"], "did you mean --mtu?"),
        ([str(broken), "--", "--config=x"], "and --config"),
    ):
        result = run(*arguments)
        # `meshnet` prints it, with exit status 1.
        assert isinstance(result.exception, ConfigError)
        assert expected in str(result.exception)
        assert result.output == ""


def test_output_redacts_secrets(tmp_path: Path) -> None:
    file = write(tmp_path / "a.toml", 'password = "geheim "\n')
    output = run(str(file)).output
    assert "(secret)" in output
    assert "Warning: the password has trailing whitespace" in output
    as_json = run("--json", str(file)).output
    assert json.loads(as_json)["settings"][0]["value"] is None
    assert "geheim" not in output + as_json
