"""Records which configured peer addresses were forgotten, and whose peers have left the mesh."""

from __future__ import annotations

import json
from pathlib import Path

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
    try:
        stored = json.loads(parse_record_file(data))
        peers = {address: PeerName.parse(name) for address, name in stored["peers"].items()}
        notes = TargetNotes(peers, frozenset(stored["left"]), frozenset(stored["forgotten"]))
        if not all(split_host_port(address, 0)[0] for address in (*peers, *notes.left)):
            raise ValueError("an address has no host")
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError(str(error)) from None
    return notes


def read_target_notes(state_dir: Path) -> TargetNotes:
    """Return the recorded notes; none if the file is missing, unreadable or damaged."""
    try:
        return parse_target_notes(read_file(state_dir / TARGET_NOTES_FILE) or b"")
    except OSError, ValueError:
        return NO_NOTES


def write_target_notes(state_dir: Path, notes: TargetNotes) -> None:
    """Durably replace the recorded notes. Raises OSError."""
    content = {
        "peers": {address: str(peer) for address, peer in notes.peers.items()},
        "left": sorted(notes.left),
        "forgotten": sorted(notes.forgotten),
    }
    write_record_file(state_dir / TARGET_NOTES_FILE, json.dumps(content).encode())
