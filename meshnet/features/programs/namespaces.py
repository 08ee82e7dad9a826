"""Creates a program's private namespaces, and enters them for `meshnet run`."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import signal
import socket
import stat
import tempfile
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_network
from pathlib import Path

from meshnet.errors import TapError
from meshnet.linux.netlink import apply_batch, pack_u32
from meshnet.linux.netns import CURRENT_NETNS
from meshnet.linux.privileges import advise_on_namespaces, find_tun_problem, is_root_with
from meshnet.linux.routing import routes

DEVICE = "mesh0"
NAME_SERVERS = ("127.0.0.1", "127.0.0.53")
"""The default of a missing resolv.conf, and the address in that of systemd-resolved."""

# linux/mount.h, linux/prctl.h, net/tcp_states.h
_PR_SET_PDEATHSIG = 1
_MS_BIND, _MS_REC, _MS_SLAVE = 0x1000, 0x4000, 0x80000
_SYN_SENT, _LISTEN = "02", "0A"
_CAPABILITIES = ("NET_ADMIN", "SYS_ADMIN")
_GROUP_NETWORKS = {4: ("224.0.0.0/4", "255.255.255.255/32"), 6: ("ff00::/8",)}
_LIBC = ctypes.CDLL(None, use_errno=True)


def create_namespaces() -> list[int]:
    """Create a network namespace, and return the descriptors that `enter_namespaces` needs.

    The calling thread, which must be the only one, stays in the host's network namespace. Unless it
    is privileged, it becomes root of a new user namespace, so that `nft` inherits its capabilities.
    Raises TapError.
    """
    problems = [problem] if (problem := find_tun_problem()) else []
    # A new user namespace changes the UID, the capabilities and the sysctls that select the remedy.
    remedy = advise_on_namespaces(*_CAPABILITIES)
    is_confined_root = os.geteuid() == 0 and not is_root_with(*_CAPABILITIES)

    def create_netns() -> int:
        os.unshare(os.CLONE_NEWNET)
        return os.open(CURRENT_NETNS, os.O_RDONLY)

    fds = []
    try:
        if not is_root_with(*_CAPABILITIES):  # Root would lose files in a user namespace.
            _unshare_user(0, 0)
            fds.append(os.open("/proc/self/ns/user", os.O_RDONLY))
        with ThreadPoolExecutor(1) as thread:
            fds.append(thread.submit(create_netns).result())
    except OSError as error:
        if error.errno == errno.ENOSPC:
            limits = "raise the host's sysctls user.max_user_namespaces and user.max_net_namespaces"
            remedy = f"{remedy}; or {limits}" if is_confined_root else limits
        problems.append(f"cannot create a user and network namespace ({error.strerror}): {remedy}")
    if problems:
        raise TapError("; ".join(problems))
    return fds


def permit_unprivileged_sockets() -> None:
    """Let a command without capabilities bind low ports and ping, in this thread's namespace."""
    groups = f"{os.getegid()} {os.getegid()}"
    for name, value in ("ip_unprivileged_port_start", "0"), ("ping_group_range", groups):
        with contextlib.suppress(OSError):  # A container's /proc/sys is read-only.
            Path("/proc/sys/net/ipv4", name).write_text(value)


def route_multicast(version: int) -> None:
    """Route multicast and broadcast to the overlay, in this thread's namespace. Raises OSError."""
    next_hop = ((routes.RTA_OIF, pack_u32(socket.if_nametoindex(DEVICE))),)
    # The kernel puts an IPv6 multicast route for each device into the local table.
    table, scope = routes.MAIN if version == 4 else routes.LOCAL, routes.RT_SCOPE_LINK
    for network in map(ip_network, _GROUP_NETWORKS[version]):
        route = routes.Route(network, table=table, priority=1, next_hop=next_hop, scope=scope)
        apply_batch([routes.build_replace_request(route)])


def exit_with_parent() -> None:
    """Make the kernel kill this process when the thread that forked it exits."""
    _call_libc("prctl", _PR_SET_PDEATHSIG, signal.SIGKILL)


def has_unacknowledged_data() -> bool:
    """Return True if a TCP socket in this thread's namespace has yet to deliver data or a FIN."""
    tables = Path("/proc/thread-self/net").glob("tcp*")
    rows = (line.split() for table in tables for line in table.read_text().splitlines()[1:])
    return any(row[3] not in (_SYN_SENT, _LISTEN) and int(row[4][:8], 16) for row in rows)


def has_user_namespace(fds: Sequence[int]) -> bool:
    """Return True if the descriptors from `create_namespaces` include a user namespace."""
    return len(fds) > 1


def enter_namespaces(fds: Sequence[int], files: Mapping[Path, bytes], hostname: str) -> None:
    """Move this single-threaded process onto the overlay, with its own ids. Raises OSError.

    The process sees ``files`` instead of the host's. An empty ``hostname`` keeps the host's.
    """
    uid, gid = os.geteuid(), os.getegid()
    for fd in fds:
        os.setns(fd)
    os.unshare(os.CLONE_NEWNS)
    try:
        _call_libc("mount", None, b"/", None, _MS_REC | _MS_SLAVE, None)
    except PermissionError as error:  # Docker's AppArmor profile denies it despite CAP_SYS_ADMIN.
        remedy = "in a container, pass --security-opt apparmor=unconfined"
        raise OSError(error.errno, f"mount(2) is denied: {remedy}") from error
    for path, content in files.items():
        _replace_file(path, content)
    if hostname:
        os.unshare(os.CLONE_NEWUTS)
        socket.sethostname(hostname)
    if has_user_namespace(fds):  # A nested user namespace maps root back to the caller.
        _unshare_user(uid, gid)


def _replace_file(path: Path, content: bytes) -> None:
    """Bind-mount ``content`` over a file, if that exists."""
    if path.exists():
        with tempfile.NamedTemporaryFile(buffering=0) as file:
            file.write(content)
            os.fchmod(file.fileno(), 0o644 if path.stat().st_mode & stat.S_IROTH else 0o600)
            _call_libc("mount", os.fsencode(file.name), bytes(path), None, _MS_BIND, None)


def _unshare_user(uid: int, gid: int) -> None:
    """Enter a new user namespace in which this process has these ids (user_namespaces(7))."""
    maps = {"uid_map": f"{uid} {os.geteuid()} 1", "gid_map": f"{gid} {os.getegid()} 1"}
    os.unshare(os.CLONE_NEWUSER)
    for name, text in {"setgroups": "deny", **maps}.items():
        Path("/proc/self", name).write_text(text)


def _call_libc(name: str, *arguments: int | bytes | None) -> None:
    """Call a function that the module `os` lacks. Raises OSError."""
    words = (ctypes.c_long(each) if isinstance(each, int) else each for each in arguments)
    if getattr(_LIBC, name)(*words) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
