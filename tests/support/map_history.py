"""A random history of one map on simulated hosts, checked against the operations that it issued.

Each round has one fault, and loses at most one replica for ever. One replica sleeps through all
rounds. A locked mesh evicts the replicas that it replaces, once the admin has their writes. Each
put has a unique value, whose first bytes are its number.
"""

import random
from collections import defaultdict
from itertools import combinations, count
from typing import NamedTuple

from meshnet.crdt import OrMap
from meshnet.crdt.puts import get_key, get_value
from meshnet.errors import StateError
from meshnet.events import ChannelChanged
from meshnet.testing import Cluster, MemoryJournal
from support.locked_cluster import add_host, add_members
from support.rosters import admit

HOT_KEYS = [f"hot{number}" for number in range(24)]
"""The keys that every replica overwrites, and that none removes."""
VALUE_BYTES = 600
FAULTS = ["loss", "stall", "partition", "partition", "crash", "crash_all", "kill", "kill", "stop"]
FAULTS += ["full_disk", "restore"]
MAX_STORED_PER_LIVE_BYTE = 4


class Write(NamedTuple):
    """An update that awaits its confirmation: the puts that it adds, and those that it replaces."""

    host: object
    engine: object
    added: set
    replaced: set
    versions: tuple


class Reader:
    """What one run of a replica has shown so far."""

    def __init__(self, value):
        self.view = dict(value)
        self.shown, self.gone = set(), set()


def list_puts(value, key=None):
    """Return the numbers of the live puts, including the concurrent ones that do not win."""
    puts = value._dots.live.values()
    return {int.from_bytes(get_value(put)[:4]) for put in puts if key in (None, get_key(put))}


class MapHistory:
    def __init__(self, seed, *, is_locked):
        self.violations = set()
        self._rng, self._numbers, self._is_locked = random.Random(seed), count(), is_locked
        self._cluster = Cluster(seed=seed, delay_s=self._rng.choice([0.001, 0.005, 0.03]))
        hosts = add_members(self._cluster, 5) if is_locked else self._cluster.add_many(5)
        *self._replicas, self._sleeper = hosts
        for host, other in combinations(hosts, 2):
            other.connect(host)
        self._readers, self._backups, self._keys_on_disk = {}, {}, {}
        self._puts_before_restore = {}
        self._puts_by_key, self._removed_keys, self._replaced = defaultdict(set), set(), set()
        self._unconfirmed, self._confirmed_puts, self._confirmed_removals = [], set(), set()
        self._cluster.run_for(2)
        for key in HOT_KEYS:
            self._write(hosts[0], key)
        self._work(1)
        self._settle(hosts)
        self._sleeper.stop()

    def run_round(self):
        """Write through one fault and its repair, and check the replicas once they agree."""
        cluster, rng, fault = self._cluster, self._rng, self._rng.choice(FAULTS)
        victim = rng.choice(self._replicas[1:])
        for host in self._replicas:
            if host not in self._backups or rng.random() < 0.3:
                self._backups[host] = host.disk.generation, host.disk.journal.records()
        if fault == "restore":
            self._restore(victim)
        self._impair(fault)
        victim.disk.journal.disk_full = fault == "full_disk"
        self._work(rng.uniform(0.3, 4))
        if fault == "stop":
            victim.stop()
        elif fault in ("crash", "crash_all", "kill"):
            for host in self._replicas if fault == "crash_all" else [victim]:
                host.crash(silent=rng.random() < 0.5)
        self._work(0.5)

        cluster.end_of_faults()
        victim.disk.journal.disk_full = False
        if is_replaced := fault in ("kill", "stop"):
            self._replicas.remove(victim)
            self._add_replica()
        for host in self._replicas:
            if not host.up:
                self._start(host)
        self._work(2)
        self._settle(self._replicas)
        if is_replaced and self._is_locked:
            self._replicas[0].evict(victim)
        cluster.run_for(rng.choice([0, 12]))

    def finish(self):
        """Wake the sleeper, and check the size of the state after some further writes."""
        self._start(self._sleeper)
        self._replicas.append(self._sleeper)
        for _ in range(3):
            self._cluster.run_for(16)
            self._work(0.2)
            self._settle(self._replicas)
        channel = self._open(self._sleeper)
        stored_bytes = sum(tree.size_bytes for tree in channel.trees.values())
        max_bytes = MAX_STORED_PER_LIVE_BYTE * len(channel.value) * (VALUE_BYTES + 100)
        self._check(stored_bytes <= max_bytes, "the state is too large")

    def _check(self, holds, violation):
        if not holds:
            self.violations.add(violation)

    # Faults.

    def _impair(self, fault):
        cluster, rng = self._cluster, self._rng
        for pair in combinations(self._replicas, 2):
            if fault == "loss":
                cluster.impair(*pair, loss=0.04)
            elif fault != "partition" and rng.random() < 0.3:
                cluster.cut(*pair)
        if fault == "partition":
            cluster.partition(rng.sample(self._replicas, rng.choice([1, 2])))
            cluster.run_for(rng.choice([0, 45, 45]))  # Each side then collects the other's data.

    def _restore(self, host):
        """Start a replica from an old copy of its disk, and write before it has any link."""
        # A link outlives the crash briefly, and its confirmations concern the discarded disk.
        for other in self._replicas:
            for link in other.engine.gossip._confirmations._neighbours.values():
                if link.peer == host.name:
                    self._puts_before_restore[link] = list_puts(self._open(host).value)
        host.crash()
        host.disk.generation, records = self._backups[host]
        host.disk.journal = MemoryJournal()
        host.disk.journal.append(records)
        host.was_set_back = True
        self._keys_on_disk.pop(host, None)
        self._start(host)
        self._write(host, self._rng.choice(HOT_KEYS))

    def _add_replica(self):
        label, admin = f"new{next(self._numbers)}", self._replicas[0]
        host = add_host(self._cluster, label) if self._is_locked else self._cluster.add(label)
        if self._is_locked:
            admin.publish(admit(admin.identity, host.name, label))
            host.publish(*admin.roster.records.values())
        for other in self._replicas:
            host.connect(other)
        self._replicas.append(host)

    def _start(self, host):
        host.start()
        keys = self._load_disk(host).keys() & HOT_KEYS
        self._check(self._keys_on_disk.get(host, keys) <= keys, "a key is absent from a disk")
        self._keys_on_disk[host] = keys
        while self._open(host).is_behind:
            host.engine.channels.work(self._cluster.now)

    # Writes.

    def _open(self, host):
        channel = host.channel("shared", OrMap)
        if host.engine not in self._readers:
            self._readers[host.engine] = Reader(channel.value)
        return channel

    def _work(self, duration_s):
        rng = self._rng
        for _ in range(int(duration_s / 0.02)):
            if up := [host for host in self._replicas if host.up]:
                host, dice = rng.choice(up), rng.random()
                cold_keys = sorted(self._open(host).value.keys() - HOT_KEYS)
                if dice < 0.76:
                    self._write(host, rng.choice(HOT_KEYS))
                elif dice < 0.88 or not cold_keys:
                    self._write(host, f"key{next(self._numbers)}")
                else:
                    self._write(host, rng.choice(cold_keys), is_removal=dice > 0.91)
            for _ in range(2):
                self._cluster.run_for(0.01)
                for host in up:
                    self._read(host)
            self._confirm()

    def _write(self, host, key, *, is_removal=False):
        channel = self._open(host)
        if channel.is_behind:
            return
        number = next(self._numbers)
        added = set() if is_removal else {number}
        live = list_puts(channel.value, key)
        value = number.to_bytes(4).ljust(VALUE_BYTES)
        try:
            host.update(channel, *((OrMap.remove, key) if is_removal else (OrMap.put, key, value)))
        except StateError:
            return
        self._replaced |= live
        self._puts_by_key[key] |= added
        if is_removal or (host.disk.journal.disk_full and not live):
            self._removed_keys.add(key)  # The rollback of a new key removes it too.
        self._read(host, is_committed=False)
        self._cluster.run_for(0.003)
        if host.disk.journal.disk_full or self._rng.random() > 0.2:
            return
        gossip = host.engine.gossip
        if channel.kept == channel.ticket:
            own = gossip.get_own_sequences()
            replaced = self._readers[host.engine].gone & self._puts_by_key[key] | live
            versions = own, gossip.get_other_sequences(own)
            self._unconfirmed.append(Write(host, host.engine, added, replaced, versions))

    def _confirm(self):
        """Do what `Mesh.wait_replicated` does, and check the disk of the confirming replica."""
        self._unconfirmed = [
            each for each in self._unconfirmed[-10:] if each.host.runs(each.engine)
        ]
        for write in list(self._unconfirmed):
            links = {each.peer: each for each in write.engine.gossip.confirm(*write.versions)}
            write.host.drain()
            holders = [host for host in self._replicas if host.up and host.name in links]
            if not (holders := [host for host in holders if not host.disk.journal.disk_full]):
                continue
            holder = self._rng.choice(holders)
            holder.engine.channels.persist_remote()
            holder.drain()
            stored = list_puts(self._load_disk(holder))
            stored = self._puts_before_restore.get(links[holder.name], stored)
            self._check(write.added - self._replaced <= stored, "a confirmed put is on no disk")
            self._check(write.replaced.isdisjoint(stored), "a confirmed removal is on no disk")
            self._confirmed_puts |= write.added
            self._confirmed_removals |= write.replaced
            self._unconfirmed.remove(write)

    # Reads.

    def _load_disk(self, host):
        value = OrMap()
        for (channel, writer), fragment in host.engine.channels._persister._persisted.items():
            if channel.name == "shared":
                value.apply(OrMap.from_entries(dict(fragment.tree), writer))
        return value

    def _read(self, host, *, is_committed=True):
        """Check the change events of one run of a replica, and that no replaced put returns."""
        channel = self._open(host)
        reader = self._readers[host.engine]
        for event in host.events_of(ChannelChanged):
            for change in event.changes:
                self._check(reader.view.get(change.key) == change.before, "an event is missing")
                reader.view[change.key] = change.after
                if change.after is None:
                    self._check(change.key in self._removed_keys, "a removal is false")
        host.events.clear()
        if is_committed and channel.kept == channel.ticket and not channel.is_undoing:
            live = list_puts(channel.value)
            self._check(reader.gone.isdisjoint(live), "a replaced put has returned")
            reader.gone |= reader.shown - live
            reader.shown |= live

    def _settle(self, hosts):
        def is_settled():
            for host in hosts:
                self._read(host)
            channels = [self._open(host) for host in hosts]
            digests = {host.engine.gossip.replica.digest(channels[0].id) for host in hosts}
            return len(digests) == 1 and not any(each.is_behind for each in channels)

        self._cluster.run_for(0.02)
        self._cluster.run_until(is_settled, within_s=120, every_s=0.02)
        value = self._open(hosts[0]).value
        live = list_puts(value)
        for host in hosts:
            view = {key: each for key, each in self._readers[host.engine].view.items() if each}
            self._check(self._open(host).value == value, "the values differ")
            self._check(view == value, "the events differ from the value")
        self._check(self._confirmed_puts - self._replaced <= live, "a confirmed put is lost")
        self._check(self._confirmed_removals.isdisjoint(live), "a confirmed removal is undone")
        self._check(value.keys() >= set(HOT_KEYS), "a key is absent")
