"""Reports an unwritable state directory, and each damaged file that the node has set aside."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Container
from pathlib import Path

from meshnet.errors import StateError
from meshnet.store.damage import DAMAGED_SUFFIX, list_damaged
from meshnet.store.identity import IDENTITY_FILE, SPARE_FILE
from meshnet.store.pins import PINS_FILE
from meshnet.store.state import FileState
from meshnet.store.target_notes import TARGET_NOTES_FILE
from meshnet.troubles import Trouble

_FILE_LOSSES = {
    IDENTITY_FILE: "nothing was lost, as the key was restored from its spare copy",
    SPARE_FILE: (
        "the key was lost, so this node is a new peer, and its former addresses stay reserved "
        "until you remove the former peer with `meshnet rmpeer` or `meshnet evict`"
    ),
    "life.json": "only the count of starts was lost",
    "targets.json": "the addresses added with `meshnet connect` were lost",
    "absences.json": "the leases of unreachable peers have restarted",
    PINS_FILE: "only the underlay addresses that were in use at the start are still pinned",
    TARGET_NOTES_FILE: "configured peers that were forgotten, or have left, are dialled as usual",
}
_JOURNAL_LOSSES = {
    "": "other hosts resend the shared state, and added DNS names that none of them has were lost",
    "ipam": (
        "the host and its containers keep their addresses, but allocations made with "
        "`meshnet ipam` may have been lost; claim them again"
    ),
    "ipam-owners": "it is rebuilt from the shared state",
    "attach": (
        "running containers stay attached, but their published ports and static addresses may be "
        "lost until they are attached again"
    ),
    "overlay-mtu": "the node has adopted the overlay MTU from its peers again",
    "docker-networks": "it is rebuilt from Docker's networks",
    "view": "the live view has a new token, which `meshnet view --lasting` prints",
}
_ADVICE = "Check the disk. Then delete the damaged copy, which clears this trouble."


def find_disk_troubles(state: FileState) -> list[Trouble]:
    """Retry the write that failed at the start, and return a ``disk`` trouble if it fails again."""
    try:
        state.store_generation()
    except StateError as error:
        advice = "Free space on the disk of --state-dir, or make it writable."
        return [Trouble("disk", f"the node runs, but stores no changes: {error}", advice=advice)]
    return []


def find_damage_troubles(state_dir: Path) -> list[Trouble]:
    """Return a ``state-damaged`` trouble for each damaged file that the state directory keeps."""
    troubles = []
    with contextlib.suppress(OSError):  # The `disk` trouble covers an unreadable directory.
        names = list_damaged(state_dir)
        for name in names:
            text = f"the state file {name} was damaged: {_describe_loss(name, names)}"
            command = shlex.join(["rm", f"{state_dir.absolute() / name}{DAMAGED_SUFFIX}"])
            troubles.append(
                Trouble("state-damaged", text, about=name, advice=_ADVICE, command=command)
            )
    return troubles


def _describe_loss(name: str, damaged: Container[str]) -> str:
    if name == IDENTITY_FILE and SPARE_FILE in damaged:
        return "its spare copy was damaged too"
    if name in _FILE_LOSSES:
        return _FILE_LOSSES[name]
    feature = name.rpartition("/")[0]
    return _JOURNAL_LOSSES.get(feature, f"the feature {feature} may have lost records")
