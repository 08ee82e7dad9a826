"""Tells which records of the channel `services` count in a locked mesh (wire.md section 8.6)."""

from __future__ import annotations

import contextlib
import json


def is_shared_record(name: str, record: bytes) -> bool:
    """Return True for a record of `SERVICES` that needs no admin: a VIP or a declared service."""
    if "@" in name:
        return True
    with contextlib.suppress(ValueError, RecursionError):
        if isinstance(fields := json.loads(record), dict):
            return fields.get("declared") is True and "publish" not in fields
    return False
