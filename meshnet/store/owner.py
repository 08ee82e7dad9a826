"""Reads and writes the owner of a locked mesh, without which a peer could start as an open one."""

from __future__ import annotations

import contextlib
from pathlib import Path

from meshnet.errors import StateError
from meshnet.store.files import read_file
from meshnet.store.record_file import parse_record_file, write_record_file

OWNER_FILE = "owner/snapshot"
_OWNER_BYTES = 32


def read_owner(directory: Path) -> bytes | None:
    """Return the owner's public key, or None if there is none. Raises StateError or OSError.

    A damaged file is never set aside, because the peer would then stop enforcing the roster.
    """
    path = directory / OWNER_FILE
    if (content := read_file(path)) is None:
        return None
    with contextlib.suppress(ValueError):
        if len(owner := parse_record_file(content)) == _OWNER_BYTES:
            return owner
    remedy = "restore it, or remove it and set --owner as `meshnet members` shows it elsewhere"
    raise StateError(f"{path} is damaged; {remedy}")


def write_owner(directory: Path, owner: bytes) -> None:
    """Durably replace the owner. Raises StateError."""
    path = directory / OWNER_FILE
    try:
        write_record_file(path, owner)
    except OSError as error:
        raise StateError(f"cannot write {path}: {error.strerror}") from error
