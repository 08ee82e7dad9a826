"""A file with a single record, stored as the snapshot of a feature journal.

`reset` deletes such a file, whatever it contains. Unlike opening a journal, reading it syncs
nothing.
"""

from __future__ import annotations

import os
from pathlib import Path

from meshnet.store import journal_format
from meshnet.store.files import create_directory, write_durably


def parse_record_file(content: bytes) -> bytes:
    """Return the record in a file's ``content``. Raises ValueError if the file is damaged."""
    [record] = journal_format.parse_snapshot(content).records
    return record


def write_record_file(path: Path, record: bytes) -> None:
    """Durably replace the file ``path``, creating its directory if necessary. Raises OSError."""
    create_directory(path.parent)
    header = journal_format.FileHeader(1, os.urandom(journal_format.MARKER_BYTES))
    group = journal_format.pack_group(header.marker, header.sequence, [record])
    write_durably(path, journal_format.pack_header(journal_format.SNAPSHOT_MAGIC, header) + group)
