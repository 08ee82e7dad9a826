"""Reads text files in the encodings that editors produce, and checks secret file permissions."""

from __future__ import annotations

import codecs
import contextlib
import errno
import io
import os
import re
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from meshnet.errors import ConfigError

_UTF_16_MARKS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
_LINE_ENDING = re.compile(r"\r\n?|\n")
# Marker files of Docker and podman. Kubernetes sets an environment variable instead.
_CONTAINER_MARKERS = (Path("/.dockerenv"), Path("/run/.containerenv"))
# Where Docker and podman mount secrets. Podman does not use a separate file system for them.
_SECRETS = Path("/run/secrets")
MAX_FILE_BYTES = 2**20
"""The size limit of a configuration or secret file, which ends a read from an endless device."""
_CHUNK_BYTES = 8192


class InvalidFileError(ValueError):
    """A file's content is invalid. ``line`` is 0 if the cause concerns the whole file."""

    def __init__(self, cause: str, line: int = 0) -> None:
        super().__init__(f"line {line}: {cause}" if line else cause)
        self.cause = cause
        self.line = line


def decode_text(
    content: bytes, max_bytes: int = MAX_FILE_BYTES, *, is_partial: bool = False
) -> str:
    """Decode a UTF-8 or UTF-16 file to text with LF line endings and no byte-order mark.

    With ``is_partial``, ``content`` may end within a character. Raises InvalidFileError.
    """
    if len(content) > max_bytes:
        limit = f"{max_bytes >> 10} KiB" if max_bytes % 2**20 else f"{max_bytes >> 20} MiB"
        raise InvalidFileError(f"the file is too large: the limit is {limit}")
    encoding = "utf-16" if content.startswith(_UTF_16_MARKS) else "utf-8-sig"
    try:
        decoder = codecs.getincrementaldecoder(encoding)()
        text = decoder.decode(content) if is_partial else content.decode(encoding)
    except UnicodeDecodeError as error:
        line = len(_LINE_ENDING.split(error.object[: error.start].decode(error.encoding)))
        name = encoding.removesuffix("-sig").upper()
        raise InvalidFileError(f"not {name} text; save it as UTF-8", line) from None
    return _LINE_ENDING.sub("\n", text)


def read_text(file: IO[bytes], max_bytes: int = MAX_FILE_BYTES) -> str:
    """Read and decode a whole file. Raises InvalidFileError or OSError."""
    return decode_text(file.read(max_bytes + 1), max_bytes)


def read_lines(file: io.BufferedIOBase) -> Iterator[str]:
    """Yield the lines of `read_text` as they arrive, because a terminal or pipe may send no EOF."""
    content, count = b"", 0
    while chunk := file.read1(min(_CHUNK_BYTES, MAX_FILE_BYTES + 1 - len(content))):
        content += chunk
        lines = decode_text(content, is_partial=True).split("\n")[:-1]
        yield from lines[count:]
        count = len(lines)
    yield decode_text(content).rpartition("\n")[2]


@contextlib.contextmanager
def name_errors(where: str) -> Iterator[None]:
    """Convert the errors of reading a file to a ConfigError that starts with ``where``.

    If the file is missing or unreadable, the error's cause is an OSError, which marks the failure
    as possibly transient.
    """
    try:
        yield
    except OSError as error:
        # This also affects root, if a container or service drops CAP_DAC_OVERRIDE.
        owner = "; the node's user must own the file" if error.errno == errno.EACCES else ""
        raise ConfigError(f"{where}: {error.strerror}{owner}") from error
    except InvalidFileError as error:
        raise ConfigError(f"{where}: {error}") from None


def check_permissions(where: str, path: Path, file: IO[bytes]) -> list[str]:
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
