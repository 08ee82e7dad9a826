"""Chooses the values of ``bridge-nf-call-*`` for the process that loads br_netfilter first.

The module starts with all three enabled, which would subject every bridge on the host to the
firewall's FORWARD chain. They are reset to 0, unless something else on the host relies on them.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path

from meshnet.errors import TapError
from meshnet.linux.commands import run_program

NAMES = ("bridge-nf-call-iptables", "bridge-nf-call-ip6tables", "bridge-nf-call-arptables")

# sysctl.d(5) and sysctl(8), from the lowest precedence to the highest.
_DIRECTORIES = ("lib", "usr/lib", "usr/local/lib", "run", "etc")
# The kubelet's directory with kubeadm, k3s and RKE2, with k0s, and with MicroK8s.
_KUBELETS = ("var/lib/kubelet", "var/lib/k0s/kubelet", "var/snap/microk8s/common/var/lib/kubelet")
# Older versions of dockerd load the module at each start, and rely on its defaults. Newer ones
# enable the sysctls that they need (moby/moby pull requests 48492 and 48676).
_MIN_INDEPENDENT_DOCKER = (27, 3)


def choose_values(root: Path = Path("/")) -> dict[str, str]:
    """Return the values to write once the module is loaded, by the name of the sysctl.

    A configured value is written too, because systemd-sysctl skips the keys that do not exist at
    boot, and runs again for a module only if the administrator has added a udev rule.
    """
    keeps_defaults = any((root / path).exists() for path in _KUBELETS) or _awaits_old_docker(root)
    return dict.fromkeys(() if keeps_defaults else NAMES, "0") | _read_configured(root)


def _awaits_old_docker(root: Path) -> bool:
    """Return True if a dockerd that would load the module itself has yet to start."""
    if (root / "run/docker.pid").exists():
        return False
    with contextlib.suppress(TapError, OSError):
        if version := re.search(r"(\d+)\.(\d+)", run_program("dockerd", "--version")):
            return (int(version[1]), int(version[2])) < _MIN_INDEPENDENT_DOCKER
    return False


def _read_configured(root: Path) -> dict[str, str]:
    """Return the values that the host's sysctl configuration assigns. A key overrides a glob."""
    explicit: dict[str, str | None] = {}
    globbed: dict[str, str | None] = {}
    for line in _iter_lines(root):
        key, is_assignment, value = (part.strip() for part in line.partition("="))
        pattern = key.removeprefix("-").replace("/", ".").lstrip(".")
        for name in NAMES if is_assignment or key.startswith("-") else ():
            if pattern == f"net.bridge.{name}":
                explicit[name] = value or None  # "-KEY" excludes a key from the globs.
            elif pattern.count(".") == 2 and fnmatchcase(f"net.bridge.{name}", pattern):
                globbed[name] = value
    return {name: value for name, value in (globbed | explicit).items() if value}


def _iter_lines(root: Path) -> Iterator[str]:
    files = {
        path.name: path for each in _DIRECTORIES for path in root.glob(f"{each}/sysctl.d/*.conf")
    }
    for path in (*(files[name] for name in sorted(files)), root / "etc/sysctl.conf"):
        with contextlib.suppress(OSError):
            yield from path.read_text(encoding="utf-8-sig", errors="replace").splitlines()
