"""Edits a container's resolv.conf and hosts file for the mesh, and restores them afterwards.

The mesh's server must be the only one, because musl queries all servers concurrently and accepts
any NXDOMAIN. The original lines are kept as comments, so a file alone suffices to restore them.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import TextIO

from meshnet._util.hostnames import is_loopback_name, is_servable_name
from meshnet.containers.targets import NETNS_DIR, NETNS_ETC_DIR, Target, find_target
from meshnet.containers.veth import INTERFACE
from meshnet.errors import ConfigError, MeshError
from meshnet.linux.attachments import find_attachments, read_shared_targets, write_shared_targets
from meshnet.linux.links import find_link, list_links
from meshnet.linux.netns import NetworkNamespace
from meshnet.linux.resolv_conf import (
    MAX_RESOLV_CONF_BYTES,
    RESOLV_CONF,
    RESOLVED_UPSTREAM_CONF,
    parse_resolver,
    read_resolver,
    split_line,
)
from meshnet.linux.userns import open_unprivileged_userns, run_as_owner

# These markers persist in files, so later releases must recognise them.
_HEADER = "# The next two lines are by `meshnet attach`."
_DISABLED_PREFIX = "# before meshnet: "
_ADDED_SUFFIX = " # by `meshnet attach`\n"

_KEYWORDS = (["nameserver"], ["search"], ["domain"])
_HOST_FILES = (
    RESOLV_CONF,
    Path("/etc/hosts"),
    Path("/proc/1/root/etc/hosts"),
    Path("/proc/1/root/etc/resolv.conf"),
    RESOLVED_UPSTREAM_CONF,
    RESOLVED_UPSTREAM_CONF.with_name("stub-resolv.conf"),
)
_INIT_MOUNTS = Path("/proc/1/mountinfo")
# Docker's embedded DNS server and podman's search domain, which resolve names unknown to the mesh.
_DOCKER_SERVER, _PODMAN_DOMAIN = "127.0.0.11", "dns.podman"


def with_server(text: str, server: str, domain: str, search: tuple[str, ...] = ()) -> str:
    """Set the only nameserver and first search domain in resolv.conf; ``search`` is the default."""
    text = without_server(text)
    domains = dict.fromkeys((domain, *(parse_resolver(text).search or search)))
    original = (
        _DISABLED_PREFIX + line if split_line(line)[:1] in _KEYWORDS else line
        for line in text.splitlines(keepends=True)
    )
    return f"{_HEADER}\nnameserver {server}\nsearch {' '.join(domains)}\n" + "".join(original)


def without_server(text: str) -> str:
    """Return resolv.conf ``text`` with meshnet's edits undone, keeping any other changes."""
    lines = text.splitlines(keepends=True)
    at = next((at for at, line in enumerate(lines) if line.rstrip() == _HEADER), None)
    if at is not None:
        for keyword in ("#", "nameserver", "search"):
            if lines[at:] and lines[at].startswith(keyword):
                del lines[at]
    return "".join(line.removeprefix(_DISABLED_PREFIX) for line in lines)


def with_hostnames(text: str, hostnames: Sequence[str], addresses: Sequence[str]) -> str:
    """Map ``hostnames`` and their aliases to ``addresses`` alone in the hosts(5) file ``text``."""
    names: dict[str, list[str]] = {each.lower(): [] for each in hostnames}
    lines = []
    for line in without_hostnames(text).splitlines(keepends=True):
        address, *aliases = line.partition("#")[0].split() or [""]
        if not (matches := names.keys() & map(str.lower, aliases)):
            lines.append(line)
            continue
        loopback = [each for each in aliases if is_loopback_name(each) or each.startswith("ip6-")]
        for hostname in matches:
            names[hostname] += (each for each in aliases if each not in loopback)
        lines += [f"{address}\t{' '.join(loopback)}{_ADDED_SUFFIX}"] if loopback else []
        lines.append(_DISABLED_PREFIX + line)
    added = (
        f"{address}\t{' '.join(dict.fromkeys(own or (name, name.partition('.')[0])))}"
        for name, own in names.items()
        for address in addresses
    )
    return "".join([*(line + _ADDED_SUFFIX for line in added), *lines])


def without_hostnames(text: str) -> str:
    """Return the hosts file ``text`` with meshnet's edits undone, keeping any other changes."""
    lines = (line for line in text.splitlines(keepends=True) if not line.endswith(_ADDED_SUFFIX))
    return "".join(line.removeprefix(_DISABLED_PREFIX) for line in lines)


def set_own_addresses(
    target: Target, addresses: Sequence[str], sharers: Iterable[Target] = ()
) -> None:
    """Make a container's host name resolve to its mesh addresses, or as before if it has none.

    The same applies to those of ``sharers`` that use the same hosts file. Raises ConfigError, and
    then leaves the file unchanged.
    """
    users = (target, *(each for each in sharers if _is_same_file(each.hosts, target.hosts)))
    hostnames = sorted(filter(is_servable_name, {each.description.hostname for each in users}))
    if target.hosts is None or not hostnames:
        return
    ips = sorted((each.partition("/")[0] for each in addresses), key=lambda ip: ":" in ip)

    def edit(path: Path) -> None:
        with _open_file(path) as file:
            if file is not None:  # Otherwise the container resolves its host name by DNS.
                current = file.read(MAX_RESOLV_CONF_BYTES)
                text = without_hostnames(current)
                text = with_hostnames(text, hostnames, ips) if ips else text
                if text != current:
                    _rewrite(file, text)

    _access_file(target, target.hosts, edit)


def restore_files(target: Target, sharers: Sequence[Target] = ()) -> None:
    """Restore a container's resolv.conf and hosts file, unless one of ``sharers`` uses the file."""
    if not any(_is_same_file(each.resolv_conf, target.resolv_conf) for each in sharers):
        restore_resolv_conf(target)
    if not any(_is_same_file(each.hosts, target.hosts) for each in sharers):
        with contextlib.suppress(ConfigError):
            set_own_addresses(target, ())


def _is_same_file(one: Path | None, other: Path | None) -> bool:
    with contextlib.suppress(OSError):
        return one is not None and other is not None and one.samefile(other)
    return False


def find_edit_blocker(target: Target) -> str:
    """Return the reason to leave a container's resolv.conf alone, or "" if it may be edited."""
    if target.dns_servers:
        return "the container was started with its own DNS servers"
    try:
        return _access_resolv_conf(target, _check_runtime_dns)
    except ConfigError as error:
        return str(error)


def _check_runtime_dns(path: Path) -> str:
    with _open_file(path) as file:
        found = parse_resolver(file.read(MAX_RESOLV_CONF_BYTES) if file else "")
    uses_runtime_dns = _DOCKER_SERVER in found.servers or _PODMAN_DOMAIN in found.search
    return "the container uses its runtime's DNS server" if uses_runtime_dns else ""


def set_dns_server(target: Target, server: str, domain: str) -> None:
    """Set the DNS server in a container's resolv.conf. On ConfigError, the file is unchanged."""
    # A named namespace used the host's file until now.
    search = read_resolver().search if target.is_named else ()

    def edit(path: Path) -> None:
        with _open_file(path) as file:
            is_new = file is None
        if target.is_named:
            path.parent.mkdir(parents=True, exist_ok=True)
        with _open_file(path, create=True) as file:
            assert file is not None, "the file was created"
            try:
                text = file.read(MAX_RESOLV_CONF_BYTES)
                _rewrite(file, with_server(text, server, domain, search))
            except OSError:
                if is_new and target.is_named:  # An empty file would hide the host's.
                    _remove(path)
                raise

    _access_resolv_conf(target, edit)


def restore_resolv_conf(target: Target) -> None:
    """Restore a container's original resolv.conf, if meshnet has edited it."""

    def restore(path: Path) -> None:
        with _open_file(path) as file:
            current = file.read(MAX_RESOLV_CONF_BYTES) if file else ""
            if file is None or (text := without_server(current)) == current:
                return
            _rewrite(file, text)
        if target.is_named and not text:
            _remove(path)

    with contextlib.suppress(ConfigError):
        _access_resolv_conf(target, restore)


def restore_deleted_namespaces() -> None:
    """Restore the resolv.conf of deleted named namespaces, or a new namesake would inherit it."""
    for file in NETNS_ETC_DIR.glob("*/resolv.conf"):
        if not (NETNS_DIR / file.parent.name).exists():
            restore_resolv_conf(Target.named(file.parent.name))


@contextlib.contextmanager
def restore_dns_on_detach() -> Iterator[None]:
    """Restore the edited files of each container that loses its port within the block."""
    before = _list_attached()
    try:
        yield
    finally:
        for port in before.keys() - _list_attached().keys():
            for text in before[port]:
                with contextlib.suppress(MeshError, OSError):  # The container has exited.
                    restore_files(find_target(text))
            write_shared_targets(port, ())
        restore_deleted_namespaces()
        _restore_recreated_namespaces()


def _restore_recreated_namespaces() -> None:
    """Restore the resolv.conf that an unattached namespace inherited from a deleted namesake."""
    for file in NETNS_ETC_DIR.glob("*/resolv.conf"):
        target = Target.named(file.parent.name)
        # The host's ports do not suffice: a node in another namespace may have attached this one.
        with contextlib.suppress(OSError), NetworkNamespace(target.namespace) as namespace:
            with namespace.entered():
                is_attached = find_link(INTERFACE) is not None
            if not is_attached:
                restore_resolv_conf(target)


def _list_attached() -> dict[str, list[str]]:
    """Map each bridge port to its targets, for the containers of `meshnet attach`."""
    with contextlib.suppress(OSError):
        ports = find_attachments(list_links()).items()
        return {
            link.name: (read_shared_targets(link.name) if each.is_shared else []) or [each.target]
            for link, each in ports
            if each.target
        }
    return {}


def _rewrite(file: TextIO, text: str) -> None:
    """Overwrite a file in place, because container runtimes bind-mount its inode."""
    descriptor, data = file.fileno(), text.encode(errors="surrogateescape")
    before = os.pread(descriptor, MAX_RESOLV_CONF_BYTES, 0)
    if os.pwrite(descriptor, data, 0) < len(data):
        os.ftruncate(descriptor, os.pwrite(descriptor, before, 0))
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    os.ftruncate(descriptor, len(data))


def _remove(path: Path) -> None:
    """Delete a named namespace's resolv.conf, and any parent directories left empty."""
    with contextlib.suppress(OSError):
        path.unlink()
        path.parent.rmdir()
        NETNS_ETC_DIR.rmdir()


def _access_resolv_conf(target: Target, action: Callable[[Path], str | None]) -> str:
    if target.resolv_conf is None:
        raise ConfigError("a namespace specified by path has no resolv.conf")
    return _access_file(target, target.resolv_conf, action)


def _access_file(target: Target, path: Path, action: Callable[[Path], str | None]) -> str:
    """Call ``action`` with a safe path to a container's file, and return its text or "".

    If an unprivileged user owns the container's user namespace, ``action`` has only that user's
    privileges. Any OSError is raised as ConfigError.
    """
    name = _describe(path)
    with _translate_errors(f"its {name} cannot be changed"), contextlib.ExitStack() as stack:
        if not target.pid:  # Only root controls /etc/netns.
            return action(path) or ""
        process = os.open(f"/proc/{target.pid}", os.O_PATH)
        stack.callback(os.close, process)
        # Pin the root directory before the check, as the process can unshare(2) at any time.
        root = os.open("root", os.O_PATH, dir_fd=process)
        stack.callback(os.close, root)
        if path.is_relative_to(root_link := f"/proc/{target.pid}/root"):
            if _has_host_root(target.pid):
                raise ConfigError(f"the container shares the host's {name}")
            path = f"/proc/self/fd/{root}" / path.relative_to(root_link)
        userns = stack.enter_context(open_unprivileged_userns(process))
        if userns is None:
            return action(path) or ""

        def run_action() -> str:
            with _translate_errors(f"its owner, user {userns.owner_uid}, cannot edit {name}"):
                return action(path) or ""

        return run_as_owner(userns, run_action, root)


def _has_host_root(pid: int) -> bool:
    """Return True if a process has PID 1's root mount.

    `_HOST_FILES` misses that if this command has a private /etc, and may not read /proc/1/root.
    """

    def list_root_mounts(path: Path) -> list[bytes]:
        mounts = map(bytes.split, path.read_bytes().splitlines())
        return [fields[0] for fields in mounts if fields[4] == b"/"]

    with contextlib.suppress(OSError):
        own = list_root_mounts(Path(f"/proc/{pid}/mountinfo"))
        return bool(own) and own == list_root_mounts(_INIT_MOUNTS)
    return False


def _describe(path: Path) -> str:
    return "/etc/hosts" if path.name == "hosts" else "resolv.conf"


@contextlib.contextmanager
def _translate_errors(failure: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise ConfigError(f"{failure} ({error.strerror})") from error


@contextlib.contextmanager
def _open_file(path: Path, *, create: bool = False) -> Iterator[TextIO | None]:
    """Open a container's file, or yield None. Raises ConfigError or OSError."""
    descriptor = _open(path, create=create)
    if descriptor is None:
        yield None
        return
    with os.fdopen(
        descriptor, "r+", encoding="utf-8", errors="surrogateescape", newline=""
    ) as file:
        yield file


def _open(path: Path, *, create: bool) -> int | None:
    """Open a container-controlled file without following symlinks to the host's files."""
    with contextlib.ExitStack() as stack:
        try:
            directory = os.open(path.parent, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW)
        except FileNotFoundError:
            if create:
                raise
            return None
        stack.callback(os.close, directory)
        try:
            found = os.open(path.name, os.O_PATH | os.O_NOFOLLOW, dir_fd=directory)
        except FileNotFoundError:
            _reject_host_file(path, os.fstat(directory), [file.parent for file in _HOST_FILES])
            if not create:
                return None
            created = os.open(path.name, os.O_RDWR | os.O_CREAT | os.O_EXCL, dir_fd=directory)
            os.fchmod(created, 0o644)
            return created
        stack.callback(os.close, found)
        status = os.fstat(found)
        _reject_host_file(path, status, _HOST_FILES)
        if not stat.S_ISREG(status.st_mode) or status.st_size > MAX_RESOLV_CONF_BYTES:
            raise ConfigError(f"its {_describe(path)} is not a regular file, or is too large")
        # Without O_NONBLOCK, a lease on the file (fcntl(2)) would block the open for 45 s.
        return os.open(f"/proc/self/fd/{found}", os.O_RDWR | os.O_NONBLOCK)


def _reject_host_file(file: Path, status: os.stat_result, host_paths: Iterable[Path]) -> None:
    for path in host_paths:
        with contextlib.suppress(OSError):
            if os.path.samestat(status, path.lstat()) or os.path.samestat(status, path.stat()):
                raise ConfigError(f"the container shares the host's {_describe(file)}")
