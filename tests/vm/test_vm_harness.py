"""The guest is the kind of host that the other tests of this tier assume."""

import platform
import subprocess
from pathlib import Path

RELEASES = {"bullseye": "5.10.", "bookworm": "6.1.", "trixie": "6.12."}


def test_guest_has_debians_kernel_with_modules_and_cgroup_v2(kernel):
    assert platform.release().startswith(RELEASES[kernel])
    assert "memory" in Path("/sys/fs/cgroup/cgroup.controllers").read_text().split()
    assert not Path("/sys/module/openvswitch").exists()
    subprocess.run(["modprobe", "openvswitch"], check=True)
