"""A real dockerd on a lab host, with its rules and bridges confined to that namespace."""

import shutil
import subprocess
from pathlib import Path
from typing import Self

from meshnet.cli.lab.hosts import Namespace, terminate
from netns.tools import wait_until

UPDATE_LINKER_CACHE = 'PATH=$PATH:/sbin ldconfig -X $(echo "${LD_LIBRARY_PATH:-}" | tr : " ")'
"""Rebuilds the linker cache in a private /etc.

The runtimes are unpacked, not installed, and start their helpers without LD_LIBRARY_PATH.
"""
# The tmpfs and overlay mounts keep dockerd's writes off the machine's file system.
_COMMAND = f"""set -e
mount --make-rprivate /
mount -t tmpfs tmpfs /run
mountpoint -q /sys/fs/cgroup || mount -t cgroup2 cgroup2 /sys/fs/cgroup
for place in etc opt; do
  mkdir /run/$place /run/$place-work
  mount -t overlay -o lowerdir=/$place,upperdir=/run/$place,workdir=/run/$place-work overlay /$place
done
{UPDATE_LINKER_CACHE}
exec dockerd --data-root /run/data --exec-root /run/exec --storage-driver vfs "$@"
"""
_READY = "API listen on"


class Docker:
    """A context manager that runs dockerd on ``host``. As usual, its firewall rules outlive it."""

    def __init__(self, host: Namespace, directory: Path, *options: str) -> None:
        self._host = host
        self._log = directory / "dockerd.log"
        self._options = options
        self._process: subprocess.Popen[bytes] | None = None

    @staticmethod
    def is_available() -> bool:
        return all(map(shutil.which, ("dockerd", "containerd", "iptables")))

    def __enter__(self) -> Self:
        with self._log.open("wb") as log:
            command = ("unshare", "--mount", "sh", "-c", _COMMAND, "sh", *self._options)
            self._process = self._host.start(*command, stdout=log)
        wait_until(self._is_ready, 30, "dockerd")
        return self

    def __exit__(self, *_: object) -> None:
        assert self._process is not None
        terminate([self._process], timeout_s=15)

    def run(self, line: str) -> subprocess.CompletedProcess[str]:
        """Run a shell command line in dockerd's mount namespace, which contains its socket."""
        assert self._process is not None
        return self._host.run("nsenter", "-t", str(self._process.pid), "-m", "sh", "-c", line)

    def _is_ready(self) -> bool:
        assert self._process is not None
        log = self._log.read_text(errors="replace")
        assert self._process.poll() is None, log
        return _READY in log
