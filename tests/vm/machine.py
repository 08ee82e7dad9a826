"""Boots Debian's own kernels under QEMU, on the host's file system. To run a command in a guest:

    cd tests; python -m vm.machine trixie ../.venv/bin/meshnet lab run --check

The guest reaches no network, and cannot modify the host's files: its root is a tmpfs overlay.
Without KVM it has a virtual clock, which advances by 1 ns per instruction, and in real time while
the guest is idle. The product's timeouts therefore hold however slow the emulation is.
"""

import contextlib
import os
import platform
import shlex
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from meshnet.cli.lab.hosts import Namespace
from support.guests import SHARE_VARIABLE, Guest, stream_console

PARTS = Path(sys.prefix, "engines/vm")
"""The directory in which tools/vm.sh prepares the kernels."""
_MEMORY = "2G"
# The emulator, its options and the serial console of each of Debian's architectures. The x86 CPU
# has AES-NI, because the nodes choose their cipher by it, but no AVX, which is slow to emulate.
_ARCHITECTURES = {
    "amd64": ("qemu-system-x86_64", ("-cpu", "Westmere"), "ttyS0"),
    "arm64": ("qemu-system-aarch64", ("-machine", "virt", "-cpu", "cortex-a72"), "ttyAMA0"),
}
# QEMU caches translated code by its address, so fixed addresses make a new process twice as fast.
_KERNEL_OPTIONS = "quiet panic=-1 mitigations=off nokaslr norandmaps no_timer_check"
_INHERITED = ("PATH", "PYTHONPATH", "LD_LIBRARY_PATH", "OVS_PKGDATADIR", "XTABLES_LIBDIR", "DEEP")

# The initramfs runs this script with busybox, after it has mounted the shared directory.
_INIT = """
set -e
mount_host() {{ mount -t 9p -o trans=virtio,version=9p2000.L,msize=512000,cache=loose,ro $1 $2; }}
mkdir /lower /changes /new
mount_host root /lower
mount -t tmpfs tmpfs /changes
mkdir /changes/upper /changes/work
tar -xf /share/preloaded.tar -C /changes/upper
mount -t overlay -o lowerdir=/lower,upperdir=/changes/upper,workdir=/changes/work overlay /new
cd /new
mount -t proc proc proc
mount -t sysfs sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t devtmpfs devtmpfs dev
mkdir -p dev/pts dev/shm dev/net usr/lib/modules .{share}
mount -t devpts devpts dev/pts
mount -t tmpfs tmpfs dev/shm
mount -t tmpfs tmpfs run
mount_host modules usr/lib/modules
mount --move /share .{share}
# As systemd does, create the device whose first use loads its module.
mknod -m 666 dev/net/tun c 10 200
ln -s /proc/self/fd dev/fd
ln -s fd/0 dev/stdin; ln -s fd/1 dev/stdout; ln -s fd/2 dev/stderr
cp /bin/busybox run/busybox
exec switch_root /new /bin/bash {share}/command
"""
_COMMAND = """
export HOME=/root LANG=C.UTF-8 {environment}
/run/busybox ip link set lo up
cd {directory}
{command} </dev/null >>{share}/console 2>&1
echo $? >{share}/status
/run/busybox poweroff -f
"""


class Machine(NamedTuple):
    """A guest: the release and the architecture of its kernel, and its root file system."""

    suite: str
    architecture: str = "amd64"
    root: Path = Path("/")
    nic_models: tuple[str, ...] = ()
    """The guest has two NICs of each of these QEMU devices, which are connected to each other."""
    cpu_model: str = ""
    """QEMU emulates this x86 CPU, with the virtual clock, even if it could use KVM."""

    @property
    def part(self) -> str:
        """The argument with which tools/vm.sh prepares the kernel."""
        return f"kernel-{self.suite}-{self.architecture}".removesuffix("-amd64")

    def find_skip_reason(self) -> str:
        """Return the reason why this guest cannot boot, or "" if it can."""
        emulator = _ARCHITECTURES[self.architecture][0]
        if self.root == Path("/") and platform.machine() != "x86_64":
            return "not on this machine: the guest would run this host's programs on x86-64"
        if shutil.which(emulator) is None:
            return f"{emulator} is missing: run tools/deps.sh deep"
        if not (PARTS / self.part).exists():
            return f"the guest's kernel is missing: run tools/vm.sh {self.part}"
        return "" if os.geteuid() == 0 else "booting a guest on the host's files requires root"


@contextlib.contextmanager
def run_in_guest(
    command: Sequence[str],
    machine: Machine,
    directory: Path | None = None,
    preloaded: Iterable[Path] = (),
) -> Iterator[Guest]:
    """Boot a guest that runs ``command`` as root, by default in the current ``directory``.

    The ``preloaded`` files of its root file system are copied into its memory at boot. It reads all
    others by 9p, which takes real time, and so stalls a node that imports a module. The kernel logs
    to the file ``kernel`` in the shared directory. The guest is killed when the block exits.
    """
    with tempfile.TemporaryDirectory(prefix="meshnet-vm-") as name, contextlib.ExitStack() as stack:
        share = Path(name)
        variables = {key: os.environ[key] for key in _INHERITED if key in os.environ}
        variables[SHARE_VARIABLE] = name
        script = _COMMAND.format(
            environment=shlex.join(f"{key}={value}" for key, value in variables.items()),
            directory=shlex.quote(str(directory or Path.cwd())),
            command=shlex.join(command),
            share=share,
        )
        (share / "command").write_text(script, encoding="utf-8")
        (share / "init").write_text(_INIT.format(share=share), encoding="utf-8")
        with tarfile.open(share / "preloaded.tar", "w", format=tarfile.GNU_FORMAT) as archive:
            archive.add(machine.root, ".", recursive=False)  # busybox rejects an empty archive.
            for path in sorted({each.resolve() for each in preloaded}):
                archive.add(path, path.relative_to(machine.root.resolve()))
        qemu = _build_qemu_command(machine, share)
        if machine.nic_models:
            namespace = stack.enter_context(contextlib.closing(Namespace()))
            qemu = namespace.command(*qemu, *_connect_nics(namespace, machine.nic_models))
        with (share / "console").open("ab") as console:
            process = subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL", *qemu],
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=subprocess.STDOUT,
            )
        try:
            yield Guest(process, share)
        finally:
            process.kill()
            process.wait()


def _build_qemu_command(machine: Machine, share: Path) -> list[str]:
    emulator, options, console = _ARCHITECTURES[machine.architecture]
    kernel = PARTS / machine.part
    if machine.cpu_model:
        options = ("-cpu", machine.cpu_model)
    if machine.architecture == "amd64" and not machine.cpu_model and _can_use_kvm():
        options = ("-accel", "kvm", "-cpu", "host", "-smp", "2")
    else:
        options += ("-accel", "tcg", "-icount", "shift=0")
    read_only = "security_model=none,readonly=on,multidevs=remap"
    return [
        *(emulator, *options, "-m", _MEMORY, "-nodefaults", "-nic", "none", "-display", "none"),
        *("-no-reboot", "-serial", f"file:{share}/kernel"),
        *("-kernel", f"{kernel}/vmlinuz", "-initrd", f"{kernel}/initramfs"),
        *("-append", f"console={console} {_KERNEL_OPTIONS}"),
        *("-virtfs", f"local,mount_tag=root,path={machine.root},{read_only}"),
        *("-virtfs", f"local,mount_tag=modules,path={kernel}/modules,{read_only}"),
        *("-virtfs", f"local,mount_tag=share,path={share},security_model=none"),
    ]


def _connect_nics(namespace: Namespace, models: Sequence[str]) -> Iterator[str]:
    """Bridge two TAP devices for each model, and yield the QEMU options for their NICs.

    With any other backend, QEMU's virtio device offers no offloads.
    """
    for number, model in enumerate(models):
        namespace.ip(f"link add wire{number} up type bridge mcast_snooping 0")
        for tap in (f"tap{number}a", f"tap{number}b"):
            namespace.ip(f"tuntap add {tap} mode tap", f"link set {tap} master wire{number} up")
            yield from ("-netdev", f"tap,id={tap},ifname={tap},script=no,downscript=no")
            yield from ("-device", f"{model},netdev={tap},romfile=")


def _can_use_kvm() -> bool:
    # Some virtual machines have /dev/kvm but no hardware virtualisation, and QEMU aborts there.
    flags = Path("/proc/cpuinfo").read_text(encoding="utf-8").split()
    return os.access("/dev/kvm", os.R_OK | os.W_OK) and not {"vmx", "svm"}.isdisjoint(flags)


def main() -> int:
    """Run a command in a guest, stream its output, and return its exit status."""
    if len(sys.argv) < 3 or (reason := Machine(sys.argv[1]).find_skip_reason()):
        sys.stderr.write(f"{reason if len(sys.argv) > 2 else __doc__}\n")
        return 2
    with run_in_guest(sys.argv[2:], Machine(sys.argv[1])) as guest:
        return stream_console(guest)


if __name__ == "__main__":
    sys.exit(main())
