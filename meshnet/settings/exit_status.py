"""The exit statuses of a node, which its service manager interprets."""

from __future__ import annotations

import sys
from typing import NoReturn

from meshnet.errors import shorten

EXIT_FAILURE = 1
"""Exit status after a runtime failure, where a restart may succeed."""
EXIT_USAGE = 2
"""Exit status after invalid options or settings, where a restart cannot succeed."""
EXIT_REPLACED = 3
"""Exit status after a successor has taken over (``--take-over``), which a restart would undo."""


def fail(message: str, status: int = EXIT_FAILURE, *, program: str = "meshnet.node") -> NoReturn:
    """Write a one-line error message to stderr, and exit the node process with ``status``."""
    sys.stderr.write(f"{program}: {shorten(message)}\n")
    raise SystemExit(status)
