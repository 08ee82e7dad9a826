"""Cgroup hierarchies that consist of plain directories."""

import os

from meshnet.linux.containers.cgroups import CgroupLocator


def build_locator(directory, hierarchies, paths, root="/"):
    """Create ``paths`` in each hierarchy, at ``directory``/fsNAME, and return their locator."""
    device = f"{os.major(directory.stat().st_dev)}:{os.minor(directory.stat().st_dev)}"
    lines = ["1 0 0:1 / /proc rw - proc proc rw"]
    for name in hierarchies:
        for path in paths:
            (directory / f"fs{name}" / path).mkdir(parents=True, exist_ok=True)
        filesystem = f"cgroup cgroup rw,{name}" if name else "cgroup2 cgroup2 rw"
        lines.append(f"2 1 {device} {root} {directory}/fs{name} ro shared:9 - {filesystem}")
    return CgroupLocator("\n".join([*lines, ""]))
