"""Records the environment that a bundle was copied from, such as that of pipx or of a clone."""

from __future__ import annotations

import hashlib
import json
import shutil
import sys
from pathlib import Path

from meshnet.node.install import paths

_FILE_NAME = "origin.json"
_SOURCE = Path(__file__).parents[2]


def record_origin(bundle_dir: Path) -> None:
    """Record the running command and its code in a new bundle. Raises OSError."""
    command = Path(sys.argv[0])
    if command.name == paths.COMMAND.name and Path(sys.prefix) != paths.BUNDLE_DIR:
        origin = {
            "invocation": command.name if shutil.which("meshnet") == str(command) else str(command),
            "command": str(command.absolute()),
            "source": str(_SOURCE),
        }
        (bundle_dir / _FILE_NAME).write_text(json.dumps(origin), encoding="utf-8")


def find_original_invocation() -> str | None:
    """Return the command that installed the bundle, as the operator typed it; None if unknown."""
    return _read_origin().get("invocation")


def find_other_build() -> Path | None:
    """Return the command of another build that the operator may have meant, if a bundle runs.

    The bundle's command often precedes the others in PATH, so `meshnet install` would not upgrade.
    """
    if paths.IS_PACKAGED or Path(sys.prefix) != paths.BUNDLE_DIR:
        return None
    if paths.PACKAGE_DIR.is_dir():
        return paths.PACKAGE_COMMAND
    origin = _read_origin()
    if not origin or not Path(origin["command"]).exists():
        return None
    is_same = _hash_modules(Path(origin["source"])) == _hash_modules(_SOURCE)
    return None if is_same else Path(origin["command"])


def _read_origin() -> dict[str, str]:
    try:
        return dict(json.loads((paths.BUNDLE_DIR / _FILE_NAME).read_text(encoding="utf-8")))
    except OSError, ValueError:
        return {}


def _hash_modules(source: Path) -> bytes:
    """Hash the Python modules below ``source``. Return no bytes if one is unreadable."""
    digest = hashlib.blake2b()
    try:
        # A user may own the source, so root reads neither a FIFO nor a whole file at once.
        for path in filter(Path.is_file, sorted(source.rglob("*.py"))):
            with path.open("rb") as file:
                hashlib.file_digest(file, lambda: digest)
    except OSError:
        return b""
    return digest.digest()
