"""Boots User-Mode Linux on the host's file system, for features that the host's kernel may lack.

Debian's user-mode-linux package has openvswitch, ESP and netem. To run a command in the guest:

    cd tests; python -m uml.machine ../.venv/bin/meshnet lab run --fastpath odp --check

The guest cannot modify the host's files: its root is a tmpfs overlay on the host's root.
"""

import contextlib
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from support.guests import SHARE_VARIABLE, Guest, stream_console
from support.precedence import set_priority

KERNEL = "linux.uml"
_MEMORY = "1536M"
_NICE = -10

# hostfs is the host's file system, mounted read-only. ipv6 is loaded up front: otherwise a driver
# that opens an IPv6 socket makes the kernel load it while holding a lock that loading needs.
_INIT = """#!/bin/bash
export PATH={path} HOME=/root LANG=C.UTF-8 {inside}={share}
mount_host() {{  # Since Linux 6.11 the path is a named option.
  mount -t hostfs none $1 -o hostfs=$2,$3 || mount -t hostfs none $1 -o $2,$3
}} 2> /dev/null
mount -t proc p /proc
modules={modules}/$(uname -r)
insmod $modules/kernel/fs/overlayfs/overlay.ko
mount -t tmpfs t /mnt
mkdir /mnt/upper /mnt/work /mnt/root
mount -t overlay -o lowerdir=/,upperdir=/mnt/upper,workdir=/mnt/work o /mnt/root
cd /mnt/root
mount -t proc p proc
mount -t sysfs s sys
mount -t devtmpfs d dev
mkdir -p dev/pts dev/shm dev/net lib/modules/$(uname -r) .{share}
mount -t devpts p dev/pts
mount -t tmpfs t dev/shm
mount -t tmpfs t run
[ -e dev/net/tun ] || mknod dev/net/tun c 10 200
mount_host lib/modules/$(uname -r) $modules ro
mount_host .{share} {share} rw
mkdir old
pivot_root . old  # The kernel looks for modprobe in the real root.
/bin/bash {share}/command
echo o > /proc/sysrq-trigger
while :; do :; done
"""
# esp4_offload hangs this kernel, whose stacks have no guard page and come within 1 KiB of
# overflowing. The vm tier tests the module, in the same takeovers too.
_COMMAND = """
mkdir -p /etc/modprobe.d
echo blacklist esp4_offload > /etc/modprobe.d/esp-offload.conf
modprobe ipv6
ip link set lo up
cd {directory}
{command}
echo $? > {share}/status
"""


def find_skip_reason() -> str:
    """Return the reason why User-Mode Linux cannot boot on this machine, or "" if it can."""
    if shutil.which(KERNEL) is None:
        return "User-Mode Linux is missing: install user-mode-linux"
    return "" if os.geteuid() == 0 else "booting User-Mode Linux on the host's root requires root"


@contextlib.contextmanager
def run_in_guest(command: Sequence[str]) -> Iterator[Guest]:
    """Boot a guest that runs ``command`` as root in the current directory.

    The guest is killed when the block exits.
    """
    with tempfile.TemporaryDirectory(prefix="meshnet-uml-") as name:
        share = Path(name)
        bins = [str(Path(shutil.which("python3") or "").parent), os.environ["PATH"], "/usr/sbin"]
        # Find the modules relative to the kernel binary, wherever it is installed.
        modules = Path(shutil.which(KERNEL) or "").resolve().parents[1] / "lib/uml/modules"
        init = _INIT.format(
            path=shlex.quote(":".join(bins)), inside=SHARE_VARIABLE, modules=modules, share=share
        )
        script = _COMMAND.format(
            directory=shlex.quote(str(Path.cwd())), command=shlex.join(command), share=share
        )
        (share / "command").write_text(script, encoding="utf-8")
        (share / "init").write_text(init, encoding="utf-8")
        (share / "init").chmod(0o755)
        with (share / "console").open("wb") as console:
            # The guest's clock advances while it is descheduled and its tests have deadlines, so it
            # gets a high priority. It is pinned to one core, as its many processes run one at a
            # time.
            process = subprocess.Popen(
                [
                    *("taskset", "--cpu-list", str(max(os.sched_getaffinity(0)))),
                    *("setpriv", "--pdeathsig", "KILL", KERNEL),
                    *(f"mem={_MEMORY}", "root=/dev/root", "rootfstype=hostfs", "rootflags=/", "ro"),
                    *("quiet", "con=null", "con0=null,fd:1", "ssl=null", f"init={share}/init"),
                    *(f"umid=meshnet{os.getpid()}", f"uml_dir={share}/uml"),
                ],
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        try:
            set_priority(process.pid, _NICE)
            yield Guest(process, share)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def main() -> int:
    """Run a command in the guest, stream its output, and return its exit status."""
    if len(sys.argv) < 2 or (reason := find_skip_reason()):
        sys.stderr.write(f"{reason if len(sys.argv) > 1 else __doc__}\n")
        return 2
    with run_in_guest(sys.argv[1:]) as guest:
        return stream_console(guest)


if __name__ == "__main__":
    sys.exit(main())
