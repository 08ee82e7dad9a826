"""File I/O for the installer: its lock, atomic writes, backups and the command's symlink."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from meshnet.errors import ConfigError
from meshnet.linux.lock_file import hold_lock_file
from meshnet.node.install import paths
from meshnet.node.install.file_plan import PlannedFile
from meshnet.node.install.paths import LOCK
from meshnet.store.files import write_durably


@contextlib.contextmanager
def hold_install_lock() -> Iterator[None]:
    """Hold the installation lock. Raises ConfigError unless run as root and the lock is free."""
    if os.geteuid() != 0:
        raise ConfigError("this command modifies the host; run it as root or with sudo")
    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(hold_lock_file(LOCK))
        except BlockingIOError:
            raise ConfigError(
                "another `meshnet install` or `uninstall` is running; wait for it to finish"
            ) from None
        except OSError as error:
            raise ConfigError(f"cannot write {LOCK}: {error.strerror}") from None
        yield


def read(path: Path) -> str | None:
    """Return a file's text, or None if the file does not exist. Raises ConfigError."""
    try:
        return path.read_bytes().decode()  # Preserve the line endings.
    except FileNotFoundError:
        return None
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"cannot read {path}: {error}") from None


def replace(file: PlannedFile) -> None:
    """Write a file, keeping any previous contents in a backup next to it."""
    file.path.parent.mkdir(mode=0o755 if file.mode & 0o004 else 0o700, exist_ok=True)
    before = read(file.path)
    if before is not None and file.keeps_backup:
        write(PlannedFile(paths.get_backup_path(file.path), before, file.mode))
    write(file)


def write(file: PlannedFile) -> None:
    """Write a file atomically, never exposing it beyond what ``file.mode`` allows."""
    try:
        write_durably(file.path, file.text.encode())
        file.path.chmod(file.mode)
    except UnicodeEncodeError:
        raise ConfigError(f"{file.path}: not UTF-8 text; save it as UTF-8") from None
    except OSError as error:
        raise ConfigError(f"cannot write {file.path}: {error.strerror}") from error


def is_command_linked() -> bool:
    """Return True if the symlink in PATH is the one that `link_command` creates."""
    return paths.LINK.is_symlink() and paths.LINK.readlink() == paths.BUNDLE_DIR / "bin/meshnet"


def link_command() -> bool | None:
    """Symlink `meshnet` into PATH; return False if already linked, None if the name is taken."""
    if paths.IS_PACKAGED or is_command_linked():
        return False
    if os.path.lexists(paths.LINK):
        return None
    paths.LINK.parent.mkdir(parents=True, exist_ok=True)
    paths.LINK.symlink_to(paths.COMMAND)
    return True
