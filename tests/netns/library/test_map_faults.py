"""Five replicas of a map in a locked mesh keep the map's promise through random faults.

All replicas overwrite the hot keys, which none removes. A cold key is put once, and any replica may
remove it. A confirmed write has two holders, and a fault destroys the data of at most one replica,
so every confirmed write is owed. The only exception is an evicted replica's write that had not
reached the admin. The seed determines the faults, but not their timing relative to the writes.
"""

import contextlib
import errno
import json
import random
import shutil
import subprocess
import sys
import time
from collections import Counter, defaultdict
from itertools import product
from statistics import median

import attrs
import pytest

from meshnet.cli.lab.hosts import Underlay
from netns.fixtures import map_replica
from netns.fixtures.map_replica import VALUE_BYTES, read_clock
from netns.fixtures.tools import assert_no_traceback, assert_succeeds, run_command
from support.matrix import IS_DEEP, seeds
from support.polling import block_until, eventually

HOSTS = ADMIN, *MEMBERS = 1, 2, 3, 4, 5
STATELESS = 5
FAULTS = ["kill", "stop", "partition", "full_disk", "replace", "evict_stopped", "evict_running"]
FAULT_COUNT, LONG_PARTITION_COUNT = (100, 3) if IS_DEEP else (len(FAULTS), 0)
# A lost writer counts as departed after 30 s, and a collection starts at most 10 s later.
LONG_PARTITION_S = 43
DISK_BYTES = 32 * 2**20
# Garbage stays for 10 to 40 s, and the replicas write the size of the live data every 2 to 3 s.
MAX_STORED_PER_LIVE_BYTE, MAX_MEDIAN_STORED_PER_LIVE_BYTE = 8, 4
# A replica keeps an evicted writer's unsealed version for up to 60 s.
MAX_CONVERGENCE_S = 90


@attrs.define
class Write:
    id: int
    writer: str
    key: str
    is_removal: bool
    replaced: int | None
    """The put that the writer's map showed for the key."""
    ended: float = float("inf")


class Oracle:
    """Judges each fault by the replicas' logs, and by the maps before and after the fault."""

    def __init__(self):
        self.counts = Counter()
        self._map, self._writes, self._refused, self._removed_keys = {}, {}, set(), set()
        self._shown, self._adopted = defaultdict(set), set()
        self._begin_round()

    def _begin_round(self):
        self._round_began, self._watched = read_clock(), []
        self._confirmed, self.eviction = set(), None

    def read_log(self, process):
        for kind, id_, *details in process.read_log():
            self.counts[kind] += kind != "confirmed"
            if kind == "begun":
                self._writes[id_] = Write(id_, process.name, *details)
            elif kind == "written":
                self._writes[id_].ended = details[0]
                process.unconfirmed.append(id_)
            elif kind == "refused":
                assert process.host != STATELESS
                self._refused.add(id_)
            elif kind == "confirmed":
                self._confirmed |= {each for each in process.unconfirmed if each <= id_}
                process.unconfirmed = [each for each in process.unconfirmed if each > id_]
            elif kind == "watched":
                self._watched.append((process, id_, *details))

    def check(self, converged, fragments):
        """Check the events of the round that has ended with the map ``converged``."""
        ids = {id_ for id_ in self._writes if id_ > self._round_began} - self._refused
        writes = [self._writes[id_] for id_ in sorted(ids)]
        sealed, unsealed = self._split_evicted_writes(writes)
        owed = (self._confirmed & ids | sealed) - unsealed
        self.counts.update(confirmed=len(self._confirmed), sealed=len(sealed))
        self._adopted |= {i for i in converged.values() if self._writes[i].writer not in fragments}
        self.counts.update(unsealed=len(unsealed))
        self.counts["adopted"] = len(self._adopted)

        self._removed_keys |= {write.key for write in writes if write.is_removal}
        self._check_watches([self._writes[id_] for id_ in unsealed])
        by_key = defaultdict(list)
        for write in writes:
            by_key[write.key].append(write)
        for key in {*self._map, *converged, *by_key}:
            self._check_key(key, converged.get(key), by_key[key], owed, unsealed)
        self._removed_keys -= converged.keys()  # Those removals were lost, and excuse nothing.
        self._map = converged
        self._begin_round()

    def _split_evicted_writes(self, writes):
        """Return the evicted replica's writes that had reached the admin, and its other writes."""
        if self.eviction is None:
            return set(), set()
        victim, began = self.eviction
        seen = {(k, v) for by, at, k, v in self._watched if by.host == ADMIN and at < began}
        seen -= {(each.key, None) for each in writes if each.is_removal and each.writer != victim}
        own = [each for each in writes if each.writer == victim]
        reached = [w.id for w in own if (w.key, None if w.is_removal else w.id) in seen]
        # A writer's updates arrive in order, also those that the admin's map has never shown.
        sealed = {each.id for each in own if each.id <= max(reached, default=0)}
        return sealed, {each.id for each in own} - sealed

    def _check_watches(self, unsealed):
        may_vanish = self._removed_keys | {write.key for write in unsealed}
        may_return = {write.key for write in unsealed}
        for process, _, key, id_ in self._watched:
            if id_ is None:
                assert key in may_vanish, f"{process} reported a false removal of {key}"
                continue
            assert id_ not in self._refused, f"{process} reported the refused put {id_} of {key}"
            assert self._writes[id_].key == key
            has_returned = id_ in self._shown[process] and key not in may_return
            assert not has_returned, f"{process} reported the superseded put {id_} of {key} again"
            self._shown[process].add(id_)

    def _check_key(self, key, value, writes, owed, unsealed):
        # Each replica has had a write confirmed since, which covers the map that it builds on.
        owed_puts = [w.id for w in writes if w.id in owed and not w.is_removal]
        owed_puts += [self._map[key]] if key in self._map else []
        if value is None:
            # An unsealed put is undone, but the put that it has replaced may have been compacted.
            ends = [w.ended for w in writes if w.is_removal or (w.id in unsealed and w.replaced)]
            is_lost = owed_puts and max(owed_puts) > max(ends, default=0)
            assert not is_lost, f"the confirmed put {max(owed_puts)} of {key} is lost: {writes}"
            return
        is_current = value == self._map.get(key) or value in {write.id for write in writes}
        assert is_current, f"the removed or overwritten put {value} of {key} has returned"
        for write in (each for each in writes if each.id in owed):
            replaced = write.replaced
            while replaced is not None and replaced > value:
                replaced = self._writes[replaced].replaced
            assert replaced != value, f"the confirmed {write} is undone"


class Process:
    """One run of a replica. ``name`` is its peer name, once `wait_started` has returned."""

    def __init__(self, namespace, path, host, **settings):
        self.host, self.name, self.unconfirmed = host, None, []
        self._path, self._log_offset = path, 0
        settings = json.dumps({"host": host, "log_path": str(path), **settings})
        command = namespace.command(sys.executable, "-P", map_replica.__file__, settings)
        with path.with_suffix(".err").open("w") as errors:
            self._popen = subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL", *command],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                bufsize=0,
                start_new_session=True,  # As in `Namespace.start`, which has no stdin.
            )

    def __repr__(self):
        return self._path.stem

    def wait_started(self):
        self.name = self._receive()

    def call(self, *command):
        with contextlib.suppress(BrokenPipeError):  # `_receive` reports the cause.
            self._popen.stdin.write(json.dumps(command).encode() + b"\n")
        return self._receive()

    def _receive(self):
        line = self._popen.stdout.readline()
        assert line, f"{self} has exited: {self.read_errors()}"
        return json.loads(line)

    def wait_for(self, kind, since):
        """Wait until a write that has begun after ``since`` is "confirmed" or "refused"."""
        block_until(lambda: self.call("latest", kind) > since, f"a {kind} write of {self}")

    def read_log(self):
        """Return the new records. SIGKILL may have truncated the last one."""
        with self._path.open("rb") as log:
            log.seek(self._log_offset)
            lines = [line for line in log if line.endswith(b"\n")]
        self._log_offset += sum(map(len, lines))
        return map(json.loads, lines)

    def read_errors(self):
        return self._path.with_suffix(".err").read_text()

    def stop(self):
        self._popen.communicate(timeout=60)
        assert self._popen.returncode == 0, self.read_errors()

    def kill(self):
        with self._popen:
            self._popen.kill()


class Cluster(contextlib.ExitStack):
    """The replicas, their disks and their network. Each name in `FAULTS` is a method."""

    def __init__(self, directory, rng):
        super().__init__()
        self.oracle, self.convergence_s, self.ratios = Oracle(), [], []
        self._directory, self._rng = directory, rng
        self._running, self._processes, self._tokens = {}, [], {ADMIN: None}
        self._disks = {host: directory / f"disk{host}" for host in HOSTS if host != STATELESS}

    def start(self):
        self._underlay = self.enter_context(Underlay(len(HOSTS)))
        for disk in self._disks.values():
            disk.mkdir()
            options = f"size={DISK_BYTES},mode=700"
            assert_succeeds(run_command("mount", "-t", "tmpfs", "-o", options, "tmpfs", disk))
            self.callback(run_command, "umount", disk)
        self._start_replicas(HOSTS)

    def _start_replicas(self, hosts):
        """Start those of ``hosts`` that are down: first the members, and then new identities."""
        down = [host for host in hosts if host not in self._running]
        new = [host for host in down if host not in self._tokens]
        for group in [host for host in down if host not in new], new:
            for host in group:
                if host not in self._tokens:
                    self._tokens[host] = self._running[ADMIN].call("invite")
                self._running[host] = process = Process(
                    self._underlay.hosts[host - 1],
                    self._directory / f"host{host}-run{len(self._processes)}.log",
                    host,
                    seed=self._rng.random(),
                    peers=[Underlay.ipv4(each) for each in HOSTS],
                    token=self._tokens[host],
                    directory=str(self._disks[host] / "state") if host in self._disks else None,
                )
                self._processes.append(process)
                self.callback(process.kill)
            for host in group:
                self._running[host].wait_started()

    def _end(self, host, end, *, loses_state=False):
        end(self._running.pop(host))
        if loses_state or host == STATELESS:
            del self._tokens[host]
        if loses_state and host != STATELESS:
            shutil.rmtree(self._disks[host] / "state")

    def run_round(self, fault, partition_s):
        """Write through one fault and its repair. Only an eviction needs the admin's side."""
        rng, began = self._rng, read_clock()
        for process in self._running.values():
            process.call("write", True)
        for process in self._running.values():
            process.wait_for("confirmed", began)
        minority = rng.sample(MEMBERS if "evict" in fault else HOSTS, rng.choice([1, 2, 2]))
        for pair in product(minority, {*HOSTS} - {*minority}) if partition_s else ():
            self._underlay.cut(*pair)
        before_s = rng.uniform(0, partition_s)
        time.sleep(before_s)
        getattr(self, fault)(rng.choice([*minority, *minority, *MEMBERS]))
        time.sleep(rng.uniform(0, 0.3))
        if rng.random() < 0.5:  # A replica then writes to its stored map, within the partition.
            self._start_replicas(sorted(self._tokens))
        time.sleep(partition_s - before_s)
        self._underlay.heal()
        self._start_replicas(HOSTS)
        time.sleep(rng.uniform(0, 0.5))
        self.check()

    def partition(self, _):
        """Add no fault to the partition."""

    def kill(self, victim):
        for host in {victim, *self._rng.sample(HOSTS, self._rng.choice([0, 0, 1, 3, 5]))}:
            self._end(host, Process.kill)

    def stop(self, victim):
        self._end(victim, Process.stop)

    def full_disk(self, victim):
        victim = ADMIN if victim == STATELESS else victim
        ballast = self._disks[victim] / "ballast"
        with pytest.raises(OSError, check=lambda error: error.errno == errno.ENOSPC):
            ballast.write_bytes(bytes(DISK_BYTES))
        self._running[victim].wait_for("refused", read_clock())
        time.sleep(self._rng.uniform(0, 2))
        if self._rng.random() < 0.4:
            self._end(victim, Process.kill)
        ballast.unlink()

    def replace(self, victim):
        victim = STATELESS if victim == ADMIN else victim
        self._end(victim, self._rng.choice([Process.kill, Process.stop]), loses_state=True)

    def evict_stopped(self, victim):
        name = self._running[victim].name
        self.replace(victim)
        self.oracle.eviction = name, self._running[ADMIN].call("evict", name)

    def evict_running(self, victim):
        name = self._running[victim].name
        self.oracle.eviction = name, self._running[ADMIN].call("evict", name)
        time.sleep(self._rng.uniform(0, 1))
        self._end(victim, Process.kill, loses_state=True)

    def _read_converged(self):
        first, *others = states = [process.call("read") for process in self._running.values()]
        assert all(each["watch"] == each["map"] for each in states), "a watch differs from its map"
        assert all(each["map"] == first["map"] for each in others), "the maps differ"
        assert all(each["sizes"] == first["sizes"] for each in others), "the fragments differ"
        return first["map"], first["sizes"]

    def check(self):
        for process in self._running.values():
            process.call("write", False)
        began = time.monotonic()
        converged, sizes = eventually(self._read_converged, timeout_s=MAX_CONVERGENCE_S)
        self.convergence_s.append(time.monotonic() - began)
        for process in self._processes:
            self.oracle.read_log(process)
            assert_no_traceback(process.read_errors())
        self.oracle.check(converged, sizes)
        self.ratios.append(ratio := sum(sizes.values()) / (len(converged) * VALUE_BYTES))
        print(f"  converged in {self.convergence_s[-1]:.1f} s; {ratio:.1f} bytes per live byte")
        assert ratio <= MAX_STORED_PER_LIVE_BYTE, sizes


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("seed", seeds(1)[:1])  # Under `make deep`, one history is long enough.
def test_replicas_keep_confirmed_writes_through_random_faults(scratch, seed):
    rng = random.Random(seed)
    faults = (FAULTS * FAULT_COUNT)[:FAULT_COUNT]
    rng.shuffle(faults)
    long_rounds = rng.sample(range(FAULT_COUNT), LONG_PARTITION_COUNT)
    with Cluster(scratch, rng) as cluster:
        cluster.start()
        for number, fault in enumerate(faults):
            partition_s = rng.uniform(0.5, 3) if fault == "partition" or rng.random() < 0.3 else 0
            partition_s = LONG_PARTITION_S if number in long_rounds else partition_s
            print(f"seed {seed}, fault {number}: {fault}, partitioned for {partition_s:.1f} s")
            cluster.run_round(fault, partition_s)
        counts = cluster.oracle.counts
        deadline = time.monotonic() + 60
        while not counts["adopted"] and time.monotonic() < deadline:
            cluster.run_round("partition", 0)
    print(Counter(faults), counts, f"longest convergence: {max(cluster.convergence_s):.1f} s")
    assert median(cluster.ratios) <= MAX_MEDIAN_STORED_PER_LIVE_BYTE
    assert counts["compacted"], "no replica has compacted its fragment"
    assert counts["adopted"], "no live put has outlasted its writer's fragment"
