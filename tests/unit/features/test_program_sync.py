"""A program waits for the state of a mesh of any size, but not for a peer that sends nothing."""

import asyncio

import pytest

from meshnet.features.programs.peer import wait_while_syncing


class SyncingMesh:
    """A mesh whose waits time out once for each of ``entry_counts``, and which has then synced."""

    def __init__(self, *entry_counts):
        self.entry_counts = list(entry_counts)

    async def wait_synced(self, *, timeout_s):
        if self.entry_counts:
            raise TimeoutError

    def report(self):
        return {"channels": [{"name": "endpoints", "entries": self.entry_counts.pop(0)}]}


def test_wait_lasts_while_entries_arrive():
    mesh = SyncingMesh(*range(100))
    asyncio.run(wait_while_syncing(mesh))
    assert not mesh.entry_counts


@pytest.mark.parametrize("entry_counts", [(0, 0), (1, 2, 3, 3)])
def test_wait_fails_once_entries_stop_arriving(entry_counts):
    with pytest.raises(TimeoutError):
        asyncio.run(wait_while_syncing(SyncingMesh(*entry_counts)))
