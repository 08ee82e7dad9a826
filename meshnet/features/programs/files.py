"""Builds the files that a command of `meshnet run` sees instead of the host's."""

from __future__ import annotations

import contextlib
import glob
import os
import pwd
import re
import shlex
import stat
from collections.abc import Iterator, Sequence
from pathlib import Path

from meshnet.features.dns import DEFAULT_DOMAIN
from meshnet.features.programs.namespaces import NAME_SERVERS
from meshnet.ids import Address
from meshnet.linux.resolv_conf import HOSTS, RESOLV_CONF, read_resolver

_NSSWITCH_CONF = Path("/etc/nsswitch.conf")
_NSCD_SOCKET = Path("/var/run/nscd/socket")
_HOSTNAME = Path("/etc/hostname")
_SSH_CONFIG = Path("/etc/ssh/ssh_config")


def build_resolver_files(*, has_egress: bool) -> dict[Path, bytes]:
    """Return the files that direct name resolution to the peer process. Raises OSError."""
    domains = DEFAULT_DOMAIN, *(read_resolver().search if has_egress else ())
    search = " ".join(dict.fromkeys(domains))
    files = {RESOLV_CONF: f"nameserver {NAME_SERVERS[0]}\nsearch {search}\n".encode()}
    # The host's resolver daemons are reachable through Unix sockets, and would answer first.
    with contextlib.suppress(FileNotFoundError):
        others = re.sub(rb"(?m)^\s*hosts\s*:.*", b"", _NSSWITCH_CONF.read_bytes())
        files[_NSSWITCH_CONF] = others + b"\nhosts: files dns\n"
    return files | {_NSCD_SOCKET: b""}


def build_hostname_files(hostname: str, addresses: Sequence[Address]) -> dict[Path, bytes]:
    """Return the files that state ``hostname``, and resolve it to ``addresses`` alone."""
    name = hostname.encode()
    lines = [f"{address} {hostname}\n".encode() for address in addresses]
    with contextlib.suppress(OSError):
        for line in HOSTS.read_bytes().splitlines():
            words = [w for w in line.partition(b"#")[0].split() if w.lower() != name.lower()]
            if len(words) > 1:
                lines.append(b" ".join(words) + b"\n")
    return {HOSTS: b"".join(lines), _HOSTNAME: name + b"\n"}


def copy_ssh_configs() -> dict[Path, bytes]:
    """Return the content of root's files in ssh's configuration.

    ssh accepts only the files of root and of its user, and a user namespace shows root's files as
    nobody's. A file that ssh refuses on the host is omitted, so that ssh still refuses it.
    """
    configs = [_SSH_CONFIG]
    with contextlib.suppress(KeyError):  # ssh finds this file without $HOME.
        configs.append(Path(pwd.getpwuid(os.getuid()).pw_dir, ".ssh/config"))
    return dict(each for path in configs for each in _read_ssh_config(path, path.parent, set()))


def _read_ssh_config(path: Path, base: Path, seen: set[Path]) -> Iterator[tuple[Path, bytes]]:
    """Yield root's files among ``path`` and its includes, which are relative to ``base``."""
    path = Path(os.path.realpath(path))
    with contextlib.suppress(OSError, ValueError):  # ssh reports an invalid file itself.
        if path in seen or not path.is_file():
            return
        seen.add(path)
        status, content = path.stat(), path.read_bytes()
        if status.st_uid == 0 and not status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
            yield path, content
        for line in re.findall(r"(?im)^[ \t]*include[ \t=]+(.*)", os.fsdecode(content)):
            for pattern in shlex.split(line, comments=True):
                for match in glob.glob(os.path.expanduser(pattern), root_dir=base):  # noqa: PTH111, PTH207
                    yield from _read_ssh_config(base / match, base, seen)
