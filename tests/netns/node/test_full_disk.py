"""A full 1 MiB tmpfs causes a one-line error and leaves the existing state intact."""

import subprocess
import sys
from pathlib import Path

import pytest

DISK_BYTES = 2**20

_FILL_THE_JOURNAL = """
import os, sys
from pathlib import Path
from meshnet.errors import StateError
from meshnet.store.state import FileState

directory = Path(sys.argv[1])
others = directory / "others"
others.write_bytes(bytes(300_000))
state = FileState(directory / "state")
journal, acknowledged = state.journal, []

def get_error(call, records):
    try:
        call(records)
    except StateError as error:
        return str(error)

def record():
    return bytes((len(acknowledged) % 256,)) * 5000

while (line := get_error(journal.append, [record()])) is None:
    acknowledged.append(record())
assert f"{directory}/state/journal: No space left on device" in line, line
assert "free space" in line, line
assert "\\n" not in line
assert len(acknowledged) > 100, "the disk filled up too early"
assert journal.records() == acknowledged
line = get_error(journal.compact, acknowledged)
assert "No space left on device" in line, line
assert journal.records() == acknowledged
assert {path.name for path in (directory / "state").iterdir()} == {
    "identity", "life.json", "lock", "journal"
}
sequence = journal.sequence
journal.close()

from meshnet.store.journal import FileJournal
journal = FileJournal(directory / "state")
assert journal.records() == acknowledged, "the journal must open on a full disk"
assert journal.sequence == sequence
assert "No space left" in get_error(journal.append, [bytes(5000)])

others.unlink()
journal.append([b"recovered"])
journal.compact(acknowledged[:10])
journal.append([b"compacted"])
journal.close()
assert FileJournal(directory / "state").records() == [*acknowledged[:10], b"compacted"]
print("ok")
"""


@pytest.fixture
def disk(tmp_path: Path) -> Path:
    (tmp_path / "disk").mkdir()
    return tmp_path / "disk"


def build_tmpfs_wrapper(disk: Path, *commands: str) -> tuple[str, ...]:
    """Return a command prefix that mounts a private tmpfs on ``disk`` and runs ``commands``."""
    mount = f"mount -t tmpfs -o size={DISK_BYTES} none {disk}"
    return ("unshare", "--mount", "sh", "-ec", "; ".join([mount, *commands, 'exec "$@"']), "sh")


def test_journal_rejects_writes_on_a_full_disk_and_keeps_its_records(disk: Path) -> None:
    result = subprocess.run(
        [*build_tmpfs_wrapper(disk), sys.executable, "-c", _FILL_THE_JOURNAL, str(disk)],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    assert result.stdout == "ok\n"
