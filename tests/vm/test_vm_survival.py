"""Established connections survive the documented operations that affect the encrypted fast path.

The `netns` tier runs the whole table, and test_vm_defaults.py two further rows.
"""

import pytest

from netns.fixtures.attaching import Site
from netns.fixtures.survival import SurvivalContract
from support.former_release import LAST_RELEASE
from support.matrix import deep_only
from vm.former_release import select_release

pytestmark = [deep_only, pytest.mark.usefixtures("kernel")]

RELEASES = (LAST_RELEASE,)
OPERATIONS = (
    "The backend's host is unreachable for 30 s",
    "The firewall is reloaded without `flush ruleset`",
    "The ruleset is flushed",
    "A node is upgraded",
    "The data path changes",  # This restarts the nodes.
)


class TestSurvival(SurvivalContract):
    path, other_path, other_options = "fastpath", "direct", ("--fastpath", "off")

    test_without_a_service = None

    @pytest.mark.parametrize("operation", OPERATIONS)
    def test_the_table(self, scene, operation, monkeypatch):
        monkeypatch.setattr(Site, "unpack_release", lambda _, commit: select_release(commit))
        scene.check(operation)
