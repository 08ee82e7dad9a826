"""`meshnet uninstall` removes or reports every file that may hold the mesh's secret."""

from pathlib import Path

import pytest

from meshnet.linux import attachments
from meshnet.node.install import paths, uninstaller


@pytest.fixture
def settings(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """The configuration file of an otherwise empty installation."""
    for name in (
        "SETTINGS_DIR",
        "STATE_DIR",
        "UNIT",
        "STANDBY_UNIT",
        "NETWORKD",
        "NETWORK_MANAGER",
        "DROP_INS",
        "API",
        "LINK",
        "PROGRAM",
    ):
        monkeypatch.setattr(paths, name, tmp_path / name / "x")
    directory = tmp_path / "etc"
    directory.mkdir()
    monkeypatch.setattr(paths, "SETTINGS_DIR", directory)
    monkeypatch.setattr(paths, "SETTINGS", directory / "meshnet.toml")
    monkeypatch.setattr(uninstaller, "_CONFIG_FILES", (directory / "password", paths.SETTINGS))
    monkeypatch.setattr(uninstaller, "LOCK_DIR", tmp_path / "locks")
    return paths.SETTINGS


def test_secret_files_are_removed_only_from_the_config_directory(
    settings: Path, tmp_path: Path
) -> None:
    new, before, others = settings.with_name("new"), settings.with_name("key"), tmp_path / "others"
    outside = settings.parent / ".." / "others"
    settings.write_text(f'Password_File = ["{new}", "{outside}"]\n')
    paths.get_backup_path(settings).write_text(f'key-file = "{before}"\n')
    for path in (new, before, others):
        path.touch()
    secrets = uninstaller.list_secret_files()
    assert secrets == [new, others, before]
    removed = set(uninstaller._remove_files(secrets, keep_state=False, purge=False))
    assert removed == {new, before, settings, paths.get_backup_path(settings)}
    assert others.exists()
    assert not settings.parent.exists()


def test_foreign_files_are_kept_and_reported(settings: Path, tmp_path: Path) -> None:
    foreign, outside, missing = settings.with_name("notes"), tmp_path / "secret", tmp_path / "gone"
    foreign.touch()
    outside.touch()
    assert list(uninstaller._list_remaining([outside, missing])) == [outside, foreign]
    paths.DROP_INS.mkdir(parents=True)
    assert list(uninstaller._list_remaining([])) == [foreign, paths.DROP_INS]


def test_keep_state_keeps_the_configuration(settings: Path) -> None:
    settings.write_text("")
    assert list(uninstaller._remove_files([], keep_state=True, purge=False)) == []
    assert settings.exists()


def test_targets_of_a_shared_namespace_that_has_exited_are_removed(
    settings: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    uninstaller.LOCK_DIR.mkdir()
    monkeypatch.setattr(attachments, "LOCK_DIR", uninstaller.LOCK_DIR)
    attachments.write_shared_targets("vethm1", ["web", "sidecar"])
    assert len(list(uninstaller._remove_files([], keep_state=True, purge=False))) == 1
    assert not any(uninstaller.LOCK_DIR.iterdir())
