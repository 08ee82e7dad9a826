"""A real systemd on a lab host, which runs the installed unit with all its sandboxing."""

import contextlib
import os
from functools import partial
from pathlib import Path

from meshnet.cli.lab.hosts import Namespace
from netns.bare_host import BareHost
from netns.tools import wait_until

_SYSTEMD = Path("/usr/lib/systemd/systemd")
_STARTED = ("running\n", "degraded\n")  # systemctl(1), is-system-running

# As in a container, systemd gets its own cgroup subtree and a minimal /dev. Its only initial units
# are the targets that order other units.
_START = """
echo $$ > "$group/cgroup.procs"
rm -rf /etc/systemd/system
mkdir -p /etc/systemd/system /run/targets /run/dev/net /run/dev/shm
cp /usr/lib/systemd/system/*.target /run/targets
for node in null zero full random urandom tty net/tun; do
  touch "/run/dev/$node"
  mount --bind "/dev/$node" "/run/dev/$node"
done
mount --rbind /run/dev /dev
exec unshare --cgroup --ipc --uts --pid --fork --kill-child sh -ec '
mount -t proc proc /proc
mount -t cgroup2 cgroup2 /sys/fs/cgroup
export container=meshnet SYSTEMD_LOG_TARGET=null
export SYSTEMD_UNIT_PATH=/etc/systemd/system:/run/targets
exec /usr/lib/systemd/systemd --system --unit=basic.target
'
"""


def find_skip_reason() -> str:
    """Return the reason to skip the systemd tests, or "" if they can run."""
    if not _SYSTEMD.exists():
        return "systemd is not installed"
    return find_cgroup_skip_reason()


def find_cgroup_skip_reason() -> str:
    """Return the reason why no systemd can get a cgroup, or "" if it can."""
    groups = _find_cgroup_root()
    is_writable = groups is not None and os.access(groups, os.W_OK)
    return "" if is_writable else "no writable cgroup2 mount"


def _find_cgroup_root() -> Path | None:
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    return next((Path(mount[1]) for mount in mounts if mount[2] == "cgroup2"), None)


class SystemdHost(BareHost):
    """A host that runs systemd as PID 1, so that its shell commands can use `systemctl`."""

    start_script = _START
    """The shell commands that join the cgroup $group, and run systemd as a child of `unshare`."""
    boot_timeout_s = 20

    def __init__(self, network: Namespace, directory: Path) -> None:
        groups = _find_cgroup_root()
        assert groups is not None
        self._group = groups / f"meshnet-{network.pid}"
        self._group.mkdir()
        self.init_command = f"group={self._group}{self.start_script}"
        super().__init__(network, directory)
        self._systemd = wait_until(self._find_systemd_pid, 10, "the systemd process")
        wait_until(self._has_booted, self.boot_timeout_s, "boot")

    def _has_booted(self) -> bool:
        return self.run("systemctl is-system-running").stdout in _STARTED

    def _find_systemd_pid(self) -> str:
        holder = Path("/proc", str(self._holder.pid))
        if (holder / "comm").read_text() != "unshare\n":
            return ""
        return Path(holder, "task", holder.name, "children").read_text().strip()

    def nsenter_prefix(self) -> list[str]:
        return ["nsenter", "-t", self._systemd, "-n", "-m", "-p", "-C", "--"]

    def close(self) -> None:
        super().close()
        groups = [self._group, *(path for path in self._group.rglob("*") if path.is_dir())]
        for group in sorted(groups, reverse=True):
            wait_until(partial(_try_remove, group), 10, f"removal of the cgroup {group}")


def _try_remove(group: Path) -> bool:
    with contextlib.suppress(OSError):  # The cgroup still contains exiting processes.
        group.rmdir()
    return not group.exists()
