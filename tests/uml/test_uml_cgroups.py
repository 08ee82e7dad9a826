"""Measuring a container on cgroup v2, whose controllers the host may have bound to v1."""

import subprocess
from pathlib import Path

import pytest

from netns.view.test_container_meter import (  # noqa: F401
    lab,
    test_usage_is_credited_only_while_the_cgroup_is_the_containers_own,
)


@pytest.fixture(autouse=True)
def _unified_hierarchy():
    subprocess.run(["mount", "-t", "cgroup2", "cgroup2", "/sys/fs/cgroup"], check=True)
    Path("/sys/fs/cgroup/cgroup.subtree_control").write_text("+cpu +memory")
    yield
    subprocess.run(["umount", "/sys/fs/cgroup"], check=True)
