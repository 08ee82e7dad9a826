"""Finds a container's cgroups, and reads their CPU and memory accounting, on cgroup v1 and v2.

See cgroups(7), and admin-guide/cgroup-v2.rst and scheduler/sched-bwc.rst in Linux's documentation.
"""

from __future__ import annotations

import contextlib
import functools
import glob
import os
import re
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from meshnet.linux.containers.pseudo_files import HOST_CGROUP_DIR, find_number, read_file

_CONTROLLERS = ("cpuacct", "cpu", "memory")
_UNIFIED = ""
_PERIODS = re.compile(rb"nr_periods (\d+)\nnr_throttled (\d+)")
_PODMAN_POD = re.compile(r"[0-9a-f]{64}|.*libpod_pod_[0-9a-f]{64}\.slice")
# cgroup v1 reports the absence of a limit as the largest multiple of the page size.
_NO_MEMORY_LIMIT = 2**62
# Limits the work that a container can cause by creating cgroups.
_MAX_CHILDREN = 16
# A shorter id could be part of any cgroup's name.
_MIN_ID_CHARACTERS = 12
_NOT_VISIBLE = (
    "its usage is unknown, as the node cannot see its cgroup: "
    f"mount the host's /sys/fs/cgroup at {HOST_CGROUP_DIR} in the node's container"
)


class CgroupError(Exception):
    """A container's cgroup cannot be read. The message says why, and what to do."""


class _Cgroup(NamedTuple):
    """``hierarchy`` is the name of a cgroup v1 controller, or `_UNIFIED`."""

    hierarchy: str
    path: tuple[str, ...]


class _Mount(NamedTuple):
    hierarchies: Collection[str]
    root: tuple[str, ...]
    directory: str


class Directory(NamedTuple):
    """A cgroup's directory. ``is_v2`` is True in the unified hierarchy."""

    path: str
    is_v2: bool


class CpuCounters(NamedTuple):
    """The CPU time, and the numbers of all and of throttled CFS periods by cgroup directory."""

    usage_s: float | None
    periods: dict[str, tuple[int, int]]


class ContainerCgroups(NamedTuple):
    """The cgroups of a container or pod. Its methods raise OSError.

    A directory is None if the container has no cgroup of its own for that controller.
    """

    cpuacct: Directory | None
    cpu: Directory | None
    memory: Directory | None
    children: tuple[str, ...] = ()
    """The directories of a pod's containers below ``cpu``, which have CPU limits of their own."""
    read_file: Callable[[str], bytes] = read_file

    def read_cpu(self) -> CpuCounters:
        stats, periods = {}, {}
        for path in (self.cpu.path, *self.children) if self.cpu else ():
            try:
                stat = stats[path] = self.read_file(f"{path}/cpu.stat")
            except FileNotFoundError:  # A child has exited, or CFS bandwidth control is missing.
                continue
            if found := _PERIODS.search(stat):
                periods[path] = int(found[1]), int(found[2])
        if self.cpuacct is None:
            usage_s = None
        elif self.cpuacct.is_v2:
            stat = stats.get(self.cpuacct.path) or self._read(self.cpuacct, "cpu.stat")
            usage_s = find_number(stat, b"usage_usec") / 1e6
        else:
            usage_s = int(self._read(self.cpuacct, "cpuacct.usage")) / 1e9
        return CpuCounters(usage_s, periods)

    def read_cpu_limit(self) -> float:
        """Return the CFS quota in cores, or 0 if there is none."""
        if self.cpu is None:
            return 0.0
        with contextlib.suppress(FileNotFoundError):  # The controller is not enabled.
            if self.cpu.is_v2:
                quota, period = self._read(self.cpu, "cpu.max").split()
                return 0.0 if quota == b"max" else int(quota) / int(period)
            if (quota_us := int(self._read(self.cpu, "cpu.cfs_quota_us"))) > 0:
                return quota_us / int(self._read(self.cpu, "cpu.cfs_period_us"))
        return 0.0

    def read_memory(self) -> tuple[int | None, int]:
        """Return the working set, as the kubelet defines it, and the limit or 0, in bytes.

        The working set is None without the memory controller.
        """
        if self.memory is None:
            return None, 0
        try:
            stat = self._read(self.memory, "memory.stat")
        except FileNotFoundError:
            return None, 0
        if self.memory.is_v2:
            used = int(self._read(self.memory, "memory.current")) - find_number(
                stat, b"inactive_file"
            )
            limit = int(self._read(self.memory, "memory.max").replace(b"max", b"0"))
        else:
            used = int(self._read(self.memory, "memory.usage_in_bytes"))
            used -= find_number(stat, b"total_inactive_file")
            limit = int(self._read(self.memory, "memory.limit_in_bytes"))
        return max(0, used), limit if limit < _NO_MEMORY_LIMIT else 0

    def _read(self, directory: Directory, name: str) -> bytes:
        return self.read_file(f"{directory.path}/{name}")


class CgroupLocator:
    """Maps the contents of /proc/PID/cgroup to the directories that this process can read."""

    def __init__(self, mountinfo: str, read: Callable[[str], bytes] = read_file) -> None:
        """Use the cgroup file systems in ``mountinfo`` (proc_pid_mountinfo(5))."""
        self._read = read
        self._mounts = []
        for line in mountinfo.split("\n"):
            own, _, filesystem = (part.split(" ") for part in line.partition(" - "))
            if filesystem[0] in ("cgroup", "cgroup2") and _is_visible(_unescape(own[4]), own[2]):
                names = filesystem[2].split(",") if filesystem[0] == "cgroup" else [_UNIFIED]
                self._mounts.append(_Mount(names, _split(_unescape(own[3])), _unescape(own[4])))
        self._mounted = frozenset(name for each in self._mounts for name in each.hierarchies)
        self._host_sizes: Mapping[bytes, int] = {}
        self._subtree_sizes: Counter[_Cgroup] = Counter()

    def locate(
        self, members: Collection[bytes], host_sizes: Mapping[bytes, int], runtime_id: str
    ) -> ContainerCgroups:
        """Return the cgroups of the processes of one network namespace. Raises CgroupError.

        ``members`` has each one's /proc/PID/cgroup, and ``host_sizes`` counts these for the whole
        host. ``runtime_id`` is a container's id, a pod's UID, or "".
        """
        if not self._mounts:
            raise CgroupError(_NOT_VISIBLE)
        memberships = [_parse_membership(each, self._mounted) for each in dict.fromkeys(members)]
        by_controller = list(zip(*memberships, strict=True))
        directories: list[Directory | None] = []
        errors = []
        children: tuple[str, ...] = ()
        for controller, candidates in zip(_CONTROLLERS, by_controller, strict=True):
            try:
                cgroup = _find_named(candidates, runtime_id)
                cgroup = cgroup or self._find_exclusive(candidates, len(members), host_sizes)
                directory = self._find_directory(cgroup)
            except CgroupError as error:
                errors.append(error)
                directories.append(None)
                continue
            directories.append(directory)
            if controller == "cpu":
                names = _list_children(cgroup, candidates)
                children = tuple(f"{directory.path}/{name}" for name in names)
        cpuacct, cpu, memory = directories
        if cpuacct is None and memory is None:
            raise errors[0]
        return ContainerCgroups(cpuacct, cpu, memory, children, self._read)

    def _find_exclusive(
        self, cgroups: Sequence[_Cgroup], processes: int, host_sizes: Mapping[bytes, int]
    ) -> _Cgroup:
        """Return the common ancestor of ``cgroups``. Raises CgroupError if others are in it."""
        common = os.path.commonpath(["/".join(each.path) for each in cgroups])
        cgroup = cgroups[0]._replace(path=_split(common))
        if not cgroup.path or self._count(cgroup, host_sizes) > processes:
            raise CgroupError(
                "its usage is unknown, as it shares its cgroup with other processes: "
                "run it in a container, or with `systemd-run --scope -p CPUWeight=100`"
            )
        return cgroup

    def _count(self, cgroup: _Cgroup, host_sizes: Mapping[bytes, int]) -> int:
        """Return the number of processes in a cgroup and its descendants."""
        if host_sizes is not self._host_sizes:
            self._host_sizes, self._subtree_sizes = host_sizes, Counter()
            for text, size in host_sizes.items():
                for ancestor in _list_ancestors(text, self._mounted):
                    self._subtree_sizes[ancestor] += size
        return self._subtree_sizes[cgroup]

    def _find_directory(self, cgroup: _Cgroup) -> Directory:
        for mount in self._mounts:
            if cgroup.hierarchy in mount.hierarchies and (path := _resolve(mount, cgroup.path)):
                return Directory(path, cgroup.hierarchy == _UNIFIED)
        raise CgroupError(_NOT_VISIBLE)


def _is_visible(directory: str, device: str) -> bool:
    """Return False if a later mount hides the one that has this ``MAJOR:MINOR`` device."""
    with contextlib.suppress(OSError):
        return Path(directory).stat().st_dev == os.makedev(*map(int, device.split(":")))
    return False


def _resolve(mount: _Mount, path: tuple[str, ...]) -> str:
    """Return the directory of a cgroup below a mount, or ""."""
    # Both paths are relative to the reader's cgroup namespace, which hides its ancestors' names.
    hidden = mount.root.count("..") - path.count("..")
    if hidden > 0 and set(mount.root) == {".."}:
        names = ["*"] * hidden + [glob.escape(name) for name in path if name != ".."]
        found = list(Path(mount.directory).glob("/".join(names)))
        return str(found[0]) if len(found) == 1 else ""
    if hidden or path[: len(mount.root)] != mount.root:
        return ""
    directory = "/".join((mount.directory, *path[len(mount.root) :]))
    return directory if os.access(directory, os.X_OK) else ""


def _find_named(cgroups: Collection[_Cgroup], runtime_id: str) -> _Cgroup | None:
    """Return the outermost ancestor that a runtime has named after a container or pod.

    The cgroupfs drivers use ``ID``, ``libpod-ID`` and ``podUID``. The systemd drivers use
    ``docker-ID.scope``, ``libpod-ID.scope`` and ``kubepods-podUID.slice``, with ``_`` for ``-``.
    """
    for cgroup in cgroups if len(runtime_id) >= _MIN_ID_CHARACTERS else ():
        for depth, name in enumerate(cgroup.path):
            if runtime_id in name.replace("_", "-"):
                # The endpoint of a podman pod has the id of its infra container.
                is_infra = name.startswith("libpod-") and depth > 0
                is_infra = is_infra and bool(_PODMAN_POD.fullmatch(cgroup.path[depth - 1]))
                return cgroup._replace(path=cgroup.path[: depth if is_infra else depth + 1])
    return None


def _list_children(parent: _Cgroup, cgroups: Collection[_Cgroup]) -> list[str]:
    """Return the names of the children of ``parent`` that are, or contain, one of ``cgroups``."""
    depth = len(parent.path)
    below = (each.path[depth:] for each in cgroups if each.path[:depth] == parent.path)
    return sorted({path[0] for path in below if path})[:_MAX_CHILDREN]


@functools.lru_cache(2048)
def _parse_membership(text: bytes, mounted: frozenset[str]) -> tuple[_Cgroup, ...]:
    """Return a process's cgroup for each of `_CONTROLLERS`: in v1 if mounted, or else in v2."""
    paths: dict[str, str] = {}
    for line in os.fsdecode(text).split("\n"):
        names, _, path = line.partition(":")[2].partition(":")
        if path:
            paths |= dict.fromkeys(names.split(","), path)
    hierarchies = (name if name in paths and name in mounted else _UNIFIED for name in _CONTROLLERS)
    return tuple(_Cgroup(name, _split(paths.get(name, ""))) for name in hierarchies)


@functools.lru_cache(2048)
def _list_ancestors(text: bytes, mounted: frozenset[str]) -> tuple[_Cgroup, ...]:
    """Return a process's cgroups and their ancestors, except for the roots."""
    cgroups = set(_parse_membership(text, mounted))
    return tuple(_Cgroup(name, path[: n + 1]) for name, path in cgroups for n in range(len(path)))


def _split(path: str) -> tuple[str, ...]:
    return tuple(filter(None, path.split("/")))


def _unescape(field: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), field)
