"""nftables transactions that the kernel rejects."""

import contextlib
import sys

import pytest

from meshnet.cli.lab.hosts import Namespace
from meshnet.linux.firewall import nftables
from netns.fixtures.tools import in_namespace

UNPRIVILEGED_TRANSACTION = """
import os
from meshnet.linux.firewall.nftables import ElementChange, TableId, change_elements
os.setuid(65534)
change_elements([ElementChange(TableId("ip", "t"), "s", {bytes(4): b""}, ())])
"""


@pytest.fixture
def host():
    with contextlib.closing(Namespace()) as host:
        yield host


def test_probing_a_supported_family_changes_nothing(host):
    generation = in_namespace(host, nftables.read_generation)
    assert not in_namespace(host, lambda: nftables.lacks_family("ip"))
    assert in_namespace(host, nftables.read_generation) == generation


def test_transaction_without_permission_fails_instead_of_blocking(host):
    assert "PermissionError" in host.run(sys.executable, "-c", UNPRIVILEGED_TRANSACTION).stderr
