"""Creates a program's private namespaces, and enters them for `meshnet run`."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import re
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from meshnet.errors import TapError
from meshnet.features.dns import DEFAULT_DOMAIN
from meshnet.linux.netns import CURRENT_NETNS
from meshnet.linux.resolv_conf import RESOLV_CONF

DEVICE = "mesh0"
NAME_SERVERS = ("127.0.0.1", "127.0.0.53")
"""The default of a missing resolv.conf, and the address in that of systemd-resolved."""

# linux/sched.h, linux/mount.h, linux/capability.h, net/tcp_states.h
_CLONE_NEWNS, _CLONE_NEWUSER, _CLONE_NEWNET = 0x20000, 0x10000000, 0x40000000
_MS_BIND, _MS_REC, _MS_SLAVE = 0x1000, 0x4000, 0x80000
_CAP_NET_AND_SYS_ADMIN = 1 << 12 | 1 << 21
_SYN_SENT, _LISTEN = "02", "0A"
_TUN = Path("/dev/net/tun")
_NSSWITCH_CONF = Path("/etc/nsswitch.conf")
_NSCD_SOCKET = Path("/var/run/nscd/socket")
# Each sysctl that can forbid user namespaces, the value that does so, and one that permits them.
_RESTRICTIONS = (
    ("kernel.apparmor_restrict_unprivileged_userns", "1", "0"),
    ("kernel.unprivileged_userns_clone", "0", "1"),
)


def create_namespaces() -> list[int]:
    """Create a network namespace, and return the descriptors that `enter_namespaces` needs.

    The calling thread, which must be the only one, stays in the host's network namespace. Unless it
    is privileged, it becomes root of a new user namespace, so that `nft` inherits its capabilities.
    Raises TapError.
    """
    if not os.access(_TUN, os.R_OK | os.W_OK):
        remedy = f"chmod 666 {_TUN}" if _TUN.exists() else "modprobe tun"
        raise TapError(
            f"cannot open {_TUN}: run `{remedy}` as root; in a container, pass --device {_TUN}"
        )

    def create_netns() -> int:
        _call_libc("unshare", _CLONE_NEWNET)
        return os.open(CURRENT_NETNS, os.O_RDONLY)

    fds = []
    try:
        if not _is_privileged():
            _unshare_user(0, 0)
            fds.append(os.open("/proc/self/ns/user", os.O_RDONLY))
        with ThreadPoolExecutor(1) as thread:
            return [*fds, thread.submit(create_netns).result()]
    except OSError as error:
        reason = f"cannot create a user and network namespace ({error.strerror})"
        raise TapError(f"{reason}: {_find_remedy(error)}") from error


def enter_netns(fd: int) -> None:
    """Move the calling thread into a network namespace. Raises OSError."""
    _call_libc("setns", fd, _CLONE_NEWNET)


def permit_unprivileged_sockets() -> None:
    """Let a command without capabilities bind low ports and ping, in this thread's namespace."""
    groups = f"{os.getegid()} {os.getegid()}"
    for name, value in ("ip_unprivileged_port_start", "0"), ("ping_group_range", groups):
        with contextlib.suppress(OSError):  # A container's /proc/sys is read-only.
            Path("/proc/sys/net/ipv4", name).write_text(value)


def has_unacknowledged_data() -> bool:
    """Return True if a TCP socket in this thread's namespace has yet to deliver data or a FIN."""
    tables = Path("/proc/thread-self/net").glob("tcp*")
    rows = (line.split() for table in tables for line in table.read_text().splitlines()[1:])
    return any(row[3] not in (_SYN_SENT, _LISTEN) and int(row[4][:8], 16) for row in rows)


def enter_namespaces(fds: Sequence[int]) -> None:
    """Move this single-threaded process onto the overlay, with its own ids. Raises OSError."""
    uid, gid = os.geteuid(), os.getegid()
    for fd in fds:
        _call_libc("setns", fd, 0)
    _call_libc("unshare", _CLONE_NEWNS)
    _call_libc("mount", None, b"/", None, _MS_REC | _MS_SLAVE, None)
    _replace_file(RESOLV_CONF, f"nameserver {NAME_SERVERS[0]}\nsearch {DEFAULT_DOMAIN}\n".encode())
    # The host's resolver daemons are reachable through Unix sockets, and would answer first.
    with contextlib.suppress(FileNotFoundError):
        others = re.sub(rb"(?m)^\s*hosts\s*:.*", b"", _NSSWITCH_CONF.read_bytes())
        _replace_file(_NSSWITCH_CONF, others + b"\nhosts: files dns\n")
    _replace_file(_NSCD_SOCKET, b"")
    if len(fds) > 1:  # A nested user namespace maps root back to the caller.
        _unshare_user(uid, gid)


def _replace_file(path: Path, content: bytes) -> None:
    """Bind-mount ``content`` over a file, if that exists."""
    if path.exists():
        with tempfile.NamedTemporaryFile(buffering=0) as file:
            file.write(content)
            os.fchmod(file.fileno(), 0o644)
            _call_libc("mount", os.fsencode(file.name), bytes(path), None, _MS_BIND, None)


def _is_privileged() -> bool:
    """Return True for root with its capabilities, which would lose files in a user namespace."""
    effective = Path("/proc/self/status").read_bytes().partition(b"CapEff:")[2].split()[0]
    return os.geteuid() == 0 and not _CAP_NET_AND_SYS_ADMIN & ~int(effective, 16)


def _unshare_user(uid: int, gid: int) -> None:
    """Enter a new user namespace in which this process has these ids (user_namespaces(7))."""
    maps = {"uid_map": f"{uid} {os.geteuid()} 1", "gid_map": f"{gid} {os.getegid()} 1"}
    _call_libc("unshare", _CLONE_NEWUSER)
    for name, text in {"setgroups": "deny", **maps}.items():
        Path("/proc/self", name).write_text(text)


def _find_remedy(error: OSError) -> str:
    if error.errno == errno.ENOSPC:  # A new user namespace hides the limits of its parent.
        return "raise the sysctls user.max_user_namespaces and user.max_net_namespaces as root"
    for name, forbidding, permitting in _RESTRICTIONS:
        with contextlib.suppress(OSError):
            if Path("/proc/sys", *name.split(".")).read_text().strip() == forbidding:
                return f"run `sysctl -w {name}={permitting}` as root"
    return "allow unshare(2); in Docker, pass --security-opt seccomp=unconfined"


def _call_libc(name: str, *arguments: int | bytes | None) -> None:
    """Call a function that the module `os` lacks before Python 3.12. Raises OSError."""
    words = (ctypes.c_long(each) if isinstance(each, int) else each for each in arguments)
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*words) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
