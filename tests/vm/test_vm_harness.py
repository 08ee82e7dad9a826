"""The guest is the kind of host that the other tests of this tier assume."""

import platform
import signal
import subprocess
from pathlib import Path

import pytest

from meshnet.linux.flow_cache.cache import FlowCache
from support.flow_cache import find_unavailability

VERSIONS = {"bullseye": "5.10.", "bookworm": "6.1.", "trixie": "6.12."}


@pytest.mark.timeout(3)
def test_only_the_guest_enforces_a_tests_own_timeout(kernel):
    """As the module's first test, this one waits on the host for a boot, which takes longer."""
    remaining_s, _ = signal.getitimer(signal.ITIMER_REAL)
    assert 0 < remaining_s <= 3


def test_guest_has_debians_kernel_with_modules_and_cgroup_v2(kernel):
    assert platform.release().startswith(VERSIONS[kernel])
    assert "memory" in Path("/sys/fs/cgroup/cgroup.controllers").read_text().split()
    assert not Path("/sys/module/openvswitch").exists()
    subprocess.run(["modprobe", "openvswitch"], check=True)


def test_only_the_kernels_version_keeps_the_flow_cache_from_loading(kernel):
    reason = find_unavailability()
    assert reason == "" if kernel == "trixie" else "6.6" in reason, reason
    if not reason:
        FlowCache("none").close()
