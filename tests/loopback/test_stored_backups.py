"""The spare key, ownership backup and target notes that commit 6168c48d wrote stay readable."""

import asyncio
import os
import shutil
from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest

from meshnet import FileState
from meshnet.features.ipam.addresses import Addresses
from meshnet.store.target_notes import read_target_notes
from meshnet.wire.identity import Identity
from support.local_mesh import local_mesh

STORED = Path(__file__).parent / "state_with_backups"


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    directory = shutil.copytree(STORED, tmp_path / "state")
    (directory / "identity").chmod(0o600)  # git does not preserve the original mode.
    return directory


def test_spare_key_restores_the_identity(directory: Path) -> None:
    os.truncate(directory / "identity", 0)
    with FileState(directory, repair=True) as state:
        assert str(Identity.of_seed(state.identity_seed).name) == "ce7d4e3ba556e7d7c3d82dfd92dd9d13"


def test_target_notes_list_the_forgotten_peer(directory: Path) -> None:
    assert read_target_notes(directory).forgotten == {"127.0.83.1:16783"}


def test_backup_restores_the_ownership_of_the_range(directory: Path) -> None:
    os.truncate(directory / "journal", 0)

    async def test(state: FileState) -> None:
        async with (
            local_mesh(state=state) as mesh,
            Addresses(mesh, "10.99.0.0/24") as addresses,
        ):
            assert await addresses.known_range() == ip_network("10.50.0.0/24")
            assert await addresses.allocate("db") == ip_address("10.50.0.19")

    with FileState(directory, repair=True) as state:
        asyncio.run(asyncio.wait_for(test(state), 30))
