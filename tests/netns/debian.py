"""A lab host that boots a bare Debian with systemd, on which a test can install packages."""

import os
import shlex
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from meshnet.cli.lab.hosts import Namespace
from netns import systemd
from netns.systemd import SystemdHost
from netns.tools import assert_no_traceback, assert_succeeds, run_command
from support.tree import ROOT

SUITES = {12: "bookworm", 13: "trixie"}
APT = "DEBIAN_FRONTEND=noninteractive apt-get --quiet --yes"

_ROOTS = Path(sys.prefix, "engines", "debian").resolve()
_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"
_TIMEOUT_S = 600
# As in a container, systemd can change only the sysctls of its own network namespace.
_START = """
echo $$ > "$group/cgroup.procs"
mkdir -p "$1/upper" "$1/work" "$1/root"
mount -t overlay -o "lowerdir={layers},upperdir=$1/upper,workdir=$1/work" overlay "$1/root"
basename "$1" > "$1/root/etc/hostname"
echo ready
exec unshare --mount --cgroup --ipc --uts --pid --fork --kill-child \\
  {in_root} "$1/root" "$1/root/.lent-directories" sh -ec '
umount -l /sys/fs/cgroup
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mount --bind /proc/sys /proc/sys
mount --bind /proc/sys/net /proc/sys/net
mount -o remount,bind,ro /proc/sys
mount --make-rshared /
exec setpriv --bounding-set=-audit_control,-audit_read,-sys_boot,-sys_module,-sys_time \\
  env -i container=meshnet /lib/systemd/systemd --unit=multi-user.target </dev/null >/dev/null 2>&1
'
"""


def require_root(release: int) -> None:
    """Skip the test unless this machine can boot that Debian release."""
    if reason := systemd.find_cgroup_skip_reason():
        pytest.skip(f"not on this machine: {reason}")
    if not (_ROOTS / SUITES[release]).exists():
        pytest.skip(f"the root file system is missing: run tools/debian-root.sh {SUITES[release]}")


class DebianHost(SystemdHost):
    """A host whose changes to the root of tools/debian-root.sh persist in its ``directory``.

    ``layers`` are the directories of closed hosts, whose changes this host inherits.
    """

    setup_script = "set -e\n"
    boot_timeout_s = 120
    command_timeout_s = _TIMEOUT_S

    def __init__(
        self, network: Namespace, directory: Path, release: int, layers: Sequence[Path] = ()
    ) -> None:
        lower = [*(layer / "upper" for layer in layers), _ROOTS / SUITES[release]]
        in_root = shlex.quote(str(ROOT / "tools/in-root.sh"))
        self.start_script = _START.format(layers=":".join(map(str, lower)), in_root=in_root)
        super().__init__(network, directory)

    def reboot(self) -> None:
        """Kill all processes of the host, and boot it again with the same network namespace."""
        self.close()
        SystemdHost.__init__(self, self.network, self.directory)

    def _has_booted(self) -> bool:
        # Until systemd runs, the process may still have this machine's root directory.
        is_systemd = Path(f"/proc/{self._systemd}/comm").read_text() == "systemd\n"
        return is_systemd and super()._has_booted()

    def nsenter_prefix(self, network: str = "--net") -> list[str]:
        enter = ["nsenter", "-t", self._systemd, network, "-m", "-p", "-C", "-u", "-i", "--"]
        return [*enter, "/usr/bin/env", "-i", f"PATH={_PATH}", "HOME=/root", "LANG=C.UTF-8"]

    def download(self, line: str) -> str:
        """Run a command line on the host with this machine's network, to reach package indexes."""
        prefixes = ("pip_", "uv_", "ssl_cert", "http_proxy", "https_proxy", "no_proxy")
        lent = [f"{k}={v}" for k, v in os.environ.items() if k.lower().startswith(prefixes)]
        prefix = self.nsenter_prefix(f"--net=/proc/{os.getpid()}/ns/net")
        return assert_succeeds(run_command(*prefix, *lent, "sh", "-ec", line, timeout_s=_TIMEOUT_S))

    def locate(self, path: str) -> Path:
        """Return the path at which this process finds one of the host's files."""
        return Path(f"/proc/{self._systemd}/root{path}")

    def apt_install(self, *packages: str | Path) -> str:
        """Install packages by name or from a file. Only apt's downloads have network access."""
        files = [each for each in packages if isinstance(each, Path)]
        for file in files:
            shutil.copy(file, self.locate("/srv"))
        names = " ".join(f"./{each.name}" if each in files else str(each) for each in packages)
        install = f"cd /srv && {APT} install --allow-downgrades {names}"
        self.download(f"ls /var/lib/apt/lists/*Release || {APT} update; {install} --download-only")
        return self.check_output(f"{install} 2>&1")

    def attach(self, box: Namespace, name: str) -> str:
        """Attach a namespace as the container ``name``, and return its IPv4 address."""
        prefix = self.nsenter_prefix(f"--net=/proc/{box.pid}/ns/net")
        assert_succeeds(run_command(*prefix, "sh", "-c", f"ip netns attach {name} $$; exit $?"))
        return self.check_output(f"meshnet attach {name}").split()[0].partition("/")[0]

    def get_property(self, name: str) -> str:
        """Return a property of the node's unit."""
        return self.check_output(f"systemctl show --value --property {name} meshnet").strip()

    def read_log(self) -> str:
        """Return the node's log, and assert that it has no traceback."""
        log = self.check_output("journalctl --unit meshnet --output cat --no-pager")
        assert_no_traceback(log)
        return log
