"""Measures how long ``--take-over`` pauses the traffic of a host, for each data path.

The pause is the longest run of lost datagrams, sent every 2 ms in both directions. The target is
2 s in user space, and no loss with a fast path. The benchmark needs root; `odp` and ESP run only on
kernels that have them.
"""

import shutil
import statistics
from typing import Any

import pytest

from meshnet.cli.lab.mesh import LabMesh
from netns.fixtures.takeover import TIMEOUT_S, NumberedStream, take_over
from netns.fixtures.tools import find_skip_reason, pings, wait_until
from support.ovs_probe import has_datapath
from support.prerequisites import has_esp
from targets import check_target

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        bool(find_skip_reason()), reason=f"not on this machine: {find_skip_reason()}"
    ),
]

ROUNDS = 5
INTERVAL_S = 0.002
DATA_PATHS: dict[str, dict[str, Any]] = {
    "user-space": {"count": 3, "password": "a password of sufficient length"},
    "user-space-partial-mesh": {"count": 8, "options": ("--degree", "4")},
    "vxlan": {"count": 3, "fastpath": "vxlan"},
    "ovs": {"count": 2, "fastpath": "ovs"},
    "odp": {"count": 3, "fastpath": "odp"},
    "esp": {"count": 3, "fastpath": "vxlan", "sealed": True},
}


@pytest.mark.parametrize("name", DATA_PATHS)
def test_pause(name: str) -> None:
    if name == "odp" and not has_datapath():
        pytest.skip("not on this machine: the kernel has no Open vSwitch datapath")
    if name == "ovs" and shutil.which("ovs-vswitchd") is None:
        pytest.skip("not on this machine: Open vSwitch is not in the PATH")
    if name == "esp" and not has_esp():
        pytest.skip("not on this machine: the kernel has no ESP")
    with LabMesh(**DATA_PATHS[name]) as mesh:
        one, two = mesh.hosts[-2:]
        pauses_s = []
        for _ in range(ROUNDS):
            mesh.wait_full_mesh(TIMEOUT_S)
            wait_until(lambda: pings(one.namespace, two.overlay_ipv4), TIMEOUT_S, "a reply")
            if "fastpath" in DATA_PATHS[name]:
                mesh.wait_fast_paths(TIMEOUT_S)
            with (
                NumberedStream(one.namespace, two.namespace, two.overlay_ipv4, INTERVAL_S) as out,
                NumberedStream(two.namespace, one.namespace, one.overlay_ipv4, INTERVAL_S) as back,
            ):
                take_over(mesh, one)
                mesh.wait_full_mesh(TIMEOUT_S)
                pauses_s.append(max(out.measure_pause_s(), back.measure_pause_s()))
    label = f"{name}: median pause in s, with a maximum of {max(pauses_s):.3f}"
    check_target(label, statistics.median(pauses_s), 0 if "fastpath" in DATA_PATHS[name] else 2)
