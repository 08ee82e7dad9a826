"""Records which configured peer addresses were forgotten, and whose peers have left the mesh."""

from __future__ import annotations

import json
from pathlib import Path

from msgspec import convert, to_builtins

from meshnet.ids import PeerName, split_host_port
from meshnet.store.files import read_file
from meshnet.store.record_file import parse_record_file, write_record_file
from meshnet.values import Value

TARGET_NOTES_FILE = "target-notes/snapshot"


class TargetNotes(Value):
    """A node's notes on its configured addresses, each of which is a ``HOST:PORT``."""

    peers: dict[str, PeerName]
    """The peer that last responded at each address."""
    left: frozenset[str]
    forgotten: frozenset[str]


NO_NOTES = TargetNotes({}, frozenset(), frozenset())


def parse_target_notes(data: bytes) -> TargetNotes:
    """Parse the content of the notes file. Raises ValueError if it is damaged."""
    stored = json.loads(parse_record_file(data))
    notes = convert(stored, TargetNotes, dec_hook=lambda _kind, text: PeerName.parse(text))
    if not all(split_host_port(address, 0)[0] for address in (*notes.peers, *notes.left)):
        raise ValueError("an address has no host")
    return notes


def read_target_notes(state_dir: Path) -> TargetNotes:
    """Return the recorded notes; none if the file is missing, unreadable or damaged."""
    try:
        return parse_target_notes(read_file(state_dir / TARGET_NOTES_FILE) or b"")
    except OSError, ValueError:
        return NO_NOTES


def write_target_notes(state_dir: Path, notes: TargetNotes) -> None:
    """Durably replace the recorded notes. Raises OSError."""
    content = to_builtins(notes, enc_hook=str, order="deterministic")
    write_record_file(state_dir / TARGET_NOTES_FILE, json.dumps(content).encode())
