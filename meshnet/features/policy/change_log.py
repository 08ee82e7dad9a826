"""Logs each change of the mesh's policies, so that an operator can date it after an incident."""

from __future__ import annotations

import logging
from collections.abc import Mapping

from meshnet.aio.mesh import Mesh
from meshnet.aio.record_store import RecordStore
from meshnet.features.policy.native.records import GUARDS_KEY

_log = logging.getLogger("meshnet")


async def log_changes(mesh: Mesh, store: RecordStore, *, had_channel: bool) -> None:
    """Log a line for each added, changed or removed policy, until the store closes.

    ``had_channel`` is True if the first records are those with which the node has started.
    """
    old: Mapping[str, bytes] = store.records if had_channel else {}
    if old:
        _log.info("policies loaded", extra={"text": " ".join(map(_format_name, sorted(old)))})
    async for new in store.changes():
        for name in sorted({name for name, _ in old.items() ^ new.items()}):
            fields = {"text": _format_name(name)}
            if (writer := store.find_writer(name)) is not None:
                fields["peer"] = writer.short
                fields["nickname"] = mesh.nicknames().get(writer, writer.short)
            if name not in old:
                _log.info("policy added", extra=fields)
            elif name in new:
                _log.info("policy changed", extra=fields)
            else:
                _log.info("policy removed", extra=fields)
        old = new


def _format_name(key: str) -> str:
    return "guards" if key == GUARDS_KEY else key
