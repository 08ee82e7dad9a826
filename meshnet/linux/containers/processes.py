"""Finds the processes of a network namespace, with their names and cgroups (proc_pid(5)).

None of the files that it reads needs CAP_SYS_PTRACE, and none holds a command line or environment.
"""

from __future__ import annotations

import contextlib
import os
import socket
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from meshnet.linux.containers.pseudo_files import HOST_PROC_DIR, read_file
from meshnet.linux.netlink import Flags, exchange, pack_attr, pack_u32, parse_attrs, parse_u32

# linux/rtnetlink.h, linux/net_namespace.h
_RTM_GETNSID = 90
_NETNSA_NSID, _NETNSA_PID, _NETNSA_FD = 1, 2, 3
_NSID_NOT_ASSIGNED = 0xFFFFFFFF
_HEADER = bytes((socket.AF_UNSPEC, 0, 0, 0))
# A runtime moves a process into its cgroups and namespaces just after the fork.
_SETTLE_S = 3.0


class Process(NamedTuple):
    """A process. ``inode`` tells it from a later one with the same pid."""

    pid: str
    inode: int
    netns: int
    """Identifies its network namespace, whose files in procfs have inodes of their own."""
    cgroups: bytes
    """The contents of /proc/PID/cgroup."""


class ProcessTable:
    """The host's processes as of the last `scan`, which reads only those that are new."""

    def __init__(self) -> None:
        self.root = HOST_PROC_DIR if Path(HOST_PROC_DIR, "1").exists() else "/proc"
        self.cgroup_sizes: Counter[bytes] = Counter()
        """The number of processes for each value of `Process.cgroups`. A change replaces it."""
        self._processes: dict[str, Process] = {}
        self._unsettled_since: dict[str, float] = {}
        self._netns_ids: dict[int, int] = {}
        self._by_netns_id: dict[int, list[Process]] = {}

    def scan(self) -> None:
        """Update the table. Raises OSError."""
        previous, now = self._processes, time.monotonic()
        self._processes, unsettled = {}, {}
        by_netns: dict[int, list[Process]] = {}
        surviving = set()
        for pid, inode in self._list_pids():
            process = previous.get(pid)
            is_known = process is not None and process.inode == inode
            if not is_known or pid in self._unsettled_since:
                since = self._unsettled_since[pid] if is_known else now
                if now - since < _SETTLE_S:
                    unsettled[pid] = since
                process = self._read_process(pid, inode)
            if process is not None:
                self._processes[pid] = process
                by_netns.setdefault(process.netns, []).append(process)
                if process == previous.get(pid):
                    surviving.add(process.netns)
        self._unsettled_since = unsettled
        sizes = Counter([each.cgroups for each in self._processes.values()])
        if sizes.items() != self.cgroup_sizes.items():
            self.cgroup_sizes = sizes
        # The kernel reuses both numbers of a namespace that has been destroyed.
        ids = {netns: id_ for netns, id_ in self._netns_ids.items() if netns in surviving}
        for netns in by_netns.keys() - ids.keys():
            if (id_ := self._query_netns_id(by_netns[netns])) is not None:
                ids[netns] = id_
        self._netns_ids = ids
        self._by_netns_id = {id_: by_netns[netns] for netns, id_ in ids.items()}

    def find(self, netns_id: int | None) -> list[Process]:
        """Return the processes of the namespace that has this `Link.peer_netns_id`."""
        return [] if netns_id is None else self._by_netns_id.get(netns_id, [])

    def read_name(self, process: Process) -> str | None:
        """Return the comm of a process, or None if it has exited."""
        try:
            return read_file(f"{self.root}/{process.pid}/comm")[:-1].decode(errors="replace")
        except OSError:
            return None

    def is_in_netns(self, process: Process) -> bool:
        """Return True if a process still runs in the network namespace in which it was found."""
        try:
            return self._identify_netns(process.pid) == process.netns
        except OSError:
            return False

    def _list_pids(self) -> list[tuple[str, int]]:
        with os.scandir(self.root) as entries:
            return [(each.name, each.inode()) for each in entries if each.name.isdecimal()]

    def _identify_netns(self, pid: str) -> int:
        return os.stat(f"{self.root}/{pid}/net/dev").st_ino  # noqa: PTH116  # `Path` is slower.

    def _read_process(self, pid: str, inode: int) -> Process | None:
        try:
            cgroups = read_file(f"{self.root}/{pid}/cgroup")
            return Process(pid, inode, self._identify_netns(pid), cgroups)
        except OSError:  # It has exited, or is a zombie.
            return None

    def _query_netns_id(self, processes: list[Process]) -> int | None:
        for process in processes:
            with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
                selector = pack_attr(_NETNSA_PID, pack_u32(int(process.pid)))
                if self.root == HOST_PROC_DIR:  # Its pids mean nothing in this PID namespace.
                    file = stack.enter_context(Path(self.root, process.pid, "ns/net").open("rb"))
                    selector = pack_attr(_NETNSA_FD, pack_u32(file.fileno()))
                [body] = exchange(_RTM_GETNSID, Flags.ACK, _HEADER + selector)
                id_ = parse_u32(dict(parse_attrs(body[len(_HEADER) :]))[_NETNSA_NSID])
                if self.is_in_netns(process):
                    return None if id_ == _NSID_NOT_ASSIGNED else id_
        return None
