"""Opens the unnamed files in which the launcher's children return their results."""

from __future__ import annotations

import os
from typing import BinaryIO
lazy import tempfile


def open_anonymous_file(name: str) -> BinaryIO:
    """Return an empty file that disappears when it is closed. ``name`` appears only in /proc."""
    # A Python that was built for an old C library, as conda's is, lacks this function.
    if hasattr(os, "memfd_create"):
        return os.fdopen(os.memfd_create(name), "w+b")
    return tempfile.TemporaryFile(prefix=name)
