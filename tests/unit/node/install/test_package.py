"""The Debian package takes over from a bundle, and a bundle knows where it was copied from."""

import os
import shutil
import sys
from pathlib import Path

import click
import pytest

from meshnet.client import Client
from meshnet.containers import plugin_launcher
from meshnet.node.install import bundle, paths
from meshnet.node.install.bundle import Package

SHIPPED = "[Service]\n"


@pytest.fixture(autouse=True)
def _host(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Create a host with a bundle and its enabled unit."""
    for name in ("BUNDLE_DIR", "PACKAGE_DIR", "PROGRAM", "UNIT", "ENABLED_UNIT"):
        monkeypatch.setattr(paths, name, tmp_path / name)
    for name in ("BUNDLE_DIR", "_STAGING_DIR", "_BACKUP_DIR"):
        monkeypatch.setattr(bundle, name, tmp_path / name)
    for program in (paths.BUNDLE_DIR, paths.PROGRAM):
        (program / "lib/python3.11/site-packages/meshnet").mkdir(parents=True)
    (paths.BUNDLE_DIR / "meshnet.service").write_text(SHIPPED)
    paths.ENABLED_UNIT.symlink_to(paths.UNIT)


@pytest.mark.parametrize("edit", ["", "Nice=5\n"])
def test_takeover_links_the_bundle_and_keeps_only_an_edited_unit(edit: str) -> None:
    paths.UNIT.write_text(SHIPPED + edit)
    assert not Package().is_installed
    Package().activate()
    assert Package().is_installed
    assert paths.BUNDLE_DIR.readlink() == paths.PROGRAM
    assert paths.UNIT.exists() == paths.ENABLED_UNIT.is_symlink() == bool(edit)

    assert bundle.remove()
    assert not paths.BUNDLE_DIR.is_symlink()
    assert any(paths.PROGRAM.iterdir())


def test_takeover_replaces_a_symlink_to_another_installation(tmp_path: Path) -> None:
    other = paths.BUNDLE_DIR.rename(tmp_path / "other")
    paths.BUNDLE_DIR.symlink_to(other)
    assert not Package().is_installed
    Package().activate()
    assert paths.BUNDLE_DIR.readlink() == paths.PROGRAM
    assert any(other.iterdir())


def test_takeover_leaves_a_foreign_directory_alone() -> None:
    shutil.rmtree(paths.BUNDLE_DIR / "lib")
    assert Package().is_installed


def test_bundle_names_the_command_of_another_build(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    command, source, copy = tmp_path / "meshnet", tmp_path / "source", tmp_path / "copy"
    command.touch()
    for directory in (source, copy):
        directory.mkdir()
        (directory / "version.py").write_text("1")
    assert bundle.find_original_invocation() is None
    monkeypatch.setattr(sys, "argv", [str(command), "install"])
    monkeypatch.setattr(bundle, "_PACKAGE", source)
    bundle.record_origin(paths.BUNDLE_DIR)

    monkeypatch.setattr(sys, "prefix", str(paths.BUNDLE_DIR))
    monkeypatch.setattr(bundle, "_PACKAGE", copy)
    assert bundle.find_original_invocation() == str(command)
    os.mkfifo(source / "pipe.py")
    assert bundle.find_other_build() is None
    (source / "version.py").write_text("2")
    assert bundle.find_other_build() == command
    command.unlink()
    assert bundle.find_other_build() is None
    paths.PACKAGE_DIR.mkdir()
    assert bundle.find_other_build() == paths.PACKAGE_COMMAND


@pytest.mark.parametrize(("command", "is_kept"), [("uninstall", False), ("reset", True)])
def test_uninstall_removes_a_launcher_of_the_package(
    command: str, is_kept: bool, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    python, script = paths.PROGRAM / "python", tmp_path / "meshnet-cni"
    python.touch()
    monkeypatch.setattr(plugin_launcher, "PACKAGE_DIR", paths.PROGRAM)
    monkeypatch.setattr(sys, "executable", str(python))
    script.write_text(plugin_launcher.build_launcher("plugin", Client(tmp_path / "api")))
    with click.Context(click.Command(command)), plugin_launcher.remove_if_uninstalled(script):
        pass
    assert script.exists() == is_kept
