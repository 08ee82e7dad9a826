"""Probes for the kernel features whose absence causes no error that could name them."""

from __future__ import annotations

import contextlib
import socket
from pathlib import Path

from meshnet.linux import genetlink, kernel
from meshnet.linux.containers.pseudo_files import HOST_CGROUP_DIR

_PROC = Path("/proc")
_CGROUP_ROOTS = Path(HOST_CGROUP_DIR), Path("/sys/fs/cgroup")
_CONTROLLERS = {
    "cpu": kernel.CPU_CGROUP,
    "cpuacct": kernel.CPUACCT_CGROUP,
    "memory": kernel.MEMORY_CGROUP,
}


def has_multicast() -> bool:
    """Return False for a kernel without CONFIG_IP_MULTICAST, which sends no IGMP reports."""
    return (_PROC / "sys/net/ipv4/igmp_qrv").exists()


def has_packet_sockets() -> bool:
    """Return True if the kernel has packet sockets, even if this process may not open one."""
    listing = _PROC / "net/packet"
    if not listing.exists():
        with contextlib.suppress(OSError):  # The attempt loads the module.
            socket.socket(socket.AF_PACKET, socket.SOCK_RAW).close()
    return listing.exists()


def has_openvswitch() -> bool:
    """Return True if the kernel has the Open vSwitch datapath, whose module this call loads."""
    with contextlib.suppress(OSError):
        genetlink.resolve_family("ovs_datapath")
        return True
    return False


def probe_cgroup_controllers() -> dict[kernel.KernelFeature, bool]:
    """Return whether each cgroup controller is enabled, or nothing if that is not visible."""
    names: set[str] = set()
    with contextlib.suppress(OSError):
        # This file lists each cgroup v1 hierarchy, even where no mount of it is visible.
        for line in (_PROC / "self/cgroup").read_text("ascii", "replace").splitlines():
            names.update(line.partition(":")[2].partition(":")[0].split(","))
    for root in _CGROUP_ROOTS:
        with contextlib.suppress(OSError):
            names.update((root / "cgroup.controllers").read_text("ascii").split())
            names.add("cpuacct")  # cgroup v2 accounts for CPU time without a controller.
    if names.isdisjoint(_CONTROLLERS):
        return {}
    return {feature: name in names for name, feature in _CONTROLLERS.items()}
