"""An upgrade from 0.5 gives `open` to a node without a secret, and to no other."""

from pathlib import Path
from unittest import mock

import pytest

from meshnet.errors import ApiError
from meshnet.node.install import keep_open, paths
from meshnet.node.install.config_editor import parse_settings
from meshnet.store.owner import write_owner

OTHER_COMMAND = "ExecStart=\nExecStart=python -m meshnet.node"


@pytest.fixture
def report(monkeypatch, tmp_path):
    """The mock of the node's report. The node is stopped, and has private directories."""
    for name, path in list(vars(paths).items()):
        if isinstance(path, Path):
            monkeypatch.setattr(paths, name, tmp_path / path.relative_to("/"))
    for directory in (paths.SETTINGS_DIR, paths.DROP_INS, paths.STATE_DIR / "owner"):
        directory.mkdir(parents=True)
    paths.UNIT.write_text((Path(keep_open.__file__).with_name("meshnet.service")).read_text())
    for name, text in {
        "plain.env": "# MESHNET_PASSWORD=\nMESHNET_MTU=1300",
        "secret.env": "MESHNET_KEY_FILE=/missing",
        "plain.toml": "mtu = 1300",
        "secret.toml": 'password = "a"',
    }.items():
        (paths.SETTINGS_DIR.parent / name).write_text(text)
    monkeypatch.setattr(keep_open, "Client", client := mock.Mock())
    client.return_value.report.side_effect = ApiError("no node")
    return client.return_value.report


def upgrade(settings="", drop_in=""):
    """Run postinst's step, and return where it has set `open`."""
    paths.SETTINGS.write_text(settings)
    (paths.DROP_INS / "override.conf").write_text(f"[Service]\n{drop_in}\n")
    keep_open.main()
    if "open" in parse_settings(paths.SETTINGS.read_text()):
        return "settings"
    assert paths.SETTINGS.read_text() == settings
    drop_ins = "".join(file.read_text() for file in paths.DROP_INS.iterdir())
    return "drop-in" if "MESHNET_OPEN=1" in drop_ins else None


@pytest.mark.parametrize(
    ("settings", "drop_in", "expected"),
    [
        ("", "", "settings"),
        ('# password = "a"\npassword-file = []\n[dns]\nttl = 5', "", "settings"),
        ("", "EnvironmentFile=%E/plain.env", "settings"),
        ("", OTHER_COMMAND, "drop-in"),
        ('password = "unused"', f"{OTHER_COMMAND} --config %E/plain.toml", "drop-in"),
        ('password_file = "/missing"', "", None),
        ('owner = "an owner"', "", None),
        ('token-file = "/missing"', "", None),
        ("", "Environment=MESHNET_PASSWORD=", None),
        ("", "ExecStart=\nExecStart=/usr/local/bin/start-meshnet.sh", None),
        (
            "",
            "ExecStart=\nExecStart=with-secrets python -m meshnet.node",
            None,
        ),
        ("", "EnvironmentFile=-%E/secret.env", None),
        ("", "EnvironmentFile=-%E/missing.env", None),
        ("", f"{OTHER_COMMAND} \\\n  --password-file %d/password", None),
        ("", f"{OTHER_COMMAND} \\\n  --config=%E/secret.toml", None),
        ("", f"{OTHER_COMMAND} --config=%E/missing.toml", None),
        ("", f"{OTHER_COMMAND}\nEnvironment=MESHNET_CONFIG=%E/secret.toml", None),
    ],
)
def test_stopped_node_is_open_only_if_nothing_names_a_secret(report, settings, drop_in, expected):
    assert upgrade(settings, drop_in) == expected


def test_stopped_member_of_a_locked_mesh_stays_closed(report):
    write_owner(paths.STATE_DIR, bytes(32))
    assert upgrade() is None


def test_unit_without_a_settings_file_gets_a_drop_in(report):
    paths.UNIT.write_text(f"[Service]\n{OTHER_COMMAND}\n")
    keep_open.main()
    assert "MESHNET_OPEN=1" in (paths.DROP_INS / "open.conf").read_text()
    assert not paths.SETTINGS.exists()


def test_unreadable_file_opens_nothing(report):
    with pytest.raises(SystemExit):
        upgrade("", "EnvironmentFile=%E")
    assert paths.SETTINGS.read_text() == ""


@pytest.mark.parametrize(
    ("is_open", "settings", "drop_in", "expected"),
    [
        (True, "", "Environment=MESHNET_PASSWORD=", "settings"),
        (True, 'password = "not yet reloaded"', "", None),
        (False, "", "", None),
    ],
)
def test_running_node_keeps_its_condition(report, is_open, settings, drop_in, expected):
    report.side_effect, report.return_value = None, {"open": is_open}
    assert upgrade(settings, drop_in) == expected
