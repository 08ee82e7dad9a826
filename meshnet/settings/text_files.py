"""Reads text files in the encodings that editors produce, and checks secret file permissions."""

from __future__ import annotations

import codecs
import contextlib
import errno
import io
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any, TextIO

from meshnet.errors import ConfigError

BYTE_ORDER_MARK = "\ufeff"
"""The byte-order mark, with which Windows editors start a file."""
QUOTES = ('""', "''", "``", "\u201c\u201d", "\u201e\u201c", "\u2018\u2019", "\u00ab\u00bb")
"""Pairs of opening and closing quotes, including typographic ones."""
_UTF_16 = {codecs.BOM_UTF16_LE: "utf-16-le", codecs.BOM_UTF16_BE: "utf-16-be"}
# Marker files of Docker and podman. Kubernetes sets an environment variable instead.
_CONTAINER_MARKERS = (Path("/.dockerenv"), Path("/run/.containerenv"))
# Where Docker and podman mount secrets. Podman does not use a separate file system for them.
_SECRETS = Path("/run/secrets")
MAX_FILE_BYTES = 2**20
"""The size limit of a configuration or secret file, which ends a read from an endless device."""


class _LimitedReader(io.RawIOBase):
    """A file that raises ConfigError once more than `MAX_FILE_BYTES` have been read from it."""

    def __init__(self, where: str, file: io.FileIO) -> None:
        self._where = where
        self._file = file
        self._read_bytes = 0

    def readable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._file.fileno()

    def readinto(self, buffer: Any) -> int:
        count = self._file.readinto(buffer) or 0
        self._read_bytes += count
        if self._read_bytes > MAX_FILE_BYTES:
            raise ConfigError(f"{self._where}: the file is too large: the limit is 1 MiB")
        return count


def find_nonprinting(text: str) -> str:
    """Return the first non-printing character in the form ``U+00A0``, or "" if there is none."""
    return next((f"U+{ord(each):04X}" for each in text if not each.isprintable()), "")


def decode_text(where: str, content: bytes) -> TextIO:
    """Return a file's ``content`` as `open_text` would. Raises ConfigError if it is not text."""
    try:
        return io.StringIO(content.decode(_UTF_16.get(content[:2], "utf-8")), newline=None)
    except UnicodeDecodeError:
        raise ConfigError(f"{where}: not UTF-8 text; save it as UTF-8") from None


@contextlib.contextmanager
def open_text(where: str, path: Path) -> Iterator[TextIO]:
    """Open a UTF-8 or UTF-16 file with universal newlines, keeping its byte-order mark.

    Raises ConfigError. If the file is missing or unreadable, the error's cause is an OSError, which
    marks the failure as possibly transient.
    """
    try:
        with io.FileIO(path) as raw, io.BufferedReader(_LimitedReader(where, raw)) as file:
            encoding = _UTF_16.get(file.peek(2)[:2], "utf-8")
            yield io.TextIOWrapper(file, encoding=encoding)
    except OSError as error:
        # This also affects root, if a container or service drops CAP_DAC_OVERRIDE.
        owner = "; the node's user must own the file" if error.errno == errno.EACCES else ""
        raise ConfigError(f"{where}: {error.strerror}{owner}") from error
    except UnicodeDecodeError:
        raise ConfigError(f"{where}: not UTF-8 text; save it as UTF-8") from None


def check_permissions(where: str, path: Path, file: IO[str]) -> list[str]:
    """Raise ConfigError if users other than its owner can access an open secret file.

    If the operator cannot change the mode, as with a container secret or a read-only file system,
    accept the file. Return a list of warnings.
    """
    status = os.fstat(file.fileno())
    # Other users cannot later open a non-regular file, such as a shell's pipe.
    if not stat.S_ISREG(status.st_mode) or not status.st_mode & 0o077:
        return []
    kind, is_immutable = _get_file_system(status.st_dev)
    if _is_in_container():
        mounted = os.fstatvfs(file.fileno()).f_flag & os.ST_RDONLY
        is_immutable = is_immutable or bool(mounted) or _SECRETS in path.parents
        if is_immutable and kind == "tmpfs":
            return []  # The mount is private to this container.
    # Outside containers, check the superblock: a systemd service sees every mount as read-only.
    if not is_immutable:
        raise ConfigError(f"{where} is accessible to other users; run: chmod 600 {path}")
    return [f"{where} is accessible to other users of this host; create it with mode 0400"]


def _get_file_system(device: int) -> tuple[str, bool]:
    """Return the type of a device's file system and its read-only flag (proc_pid_mountinfo(5))."""
    number = f"{os.major(device)}:{os.minor(device)}"
    with contextlib.suppress(OSError, ValueError):
        for line in Path("/proc/self/mountinfo").read_text(errors="replace").splitlines():
            fields = line.split()
            if fields[2] == number:
                kind, _source, options = fields[fields.index("-") + 1 :][:3]
                return kind, "ro" in options.split(",")
    return "", False


def _is_in_container() -> bool:
    return "KUBERNETES_SERVICE_HOST" in os.environ or any(m.exists() for m in _CONTAINER_MARKERS)
