"""Tests that channels of every CRDT type converge despite partitions, restarts and disk faults.

Peers also lose their disks, roll them back (sometimes with the wall clock) and are cloned. In half
of the runs, every signature retires and compacts as much as possible, and batches have the minimum
size.

At the end, all digests and values must be equal, and must match a fold from scratch. Replaying the
change events must reproduce the value that each application sees.
"""

import copy
import random
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshnet.core.engine.engine import Engine
from meshnet.core.gossip.channels import manager, open_channel
from meshnet.core.gossip.channels.manager import OpenChannel
from meshnet.crdt import Counter, Lattice, LwwMap, LwwRegister, OrMap, OrSet, incarnations
from meshnet.errors import StateError
from meshnet.events import ChannelChanged
from meshnet.testing import Cluster, Host, MemoryState
from support.channels import ALL_TYPES, fold_from_scratch, get_visible_state, replay

KEYS = ["a", "b", "c", "d"]
# A peer whose fragment is repeatedly superseded backs off for up to 64 s before rewriting it.
CONVERGE_WITHIN_S = 300.0


class Run:
    """One randomised run: a cluster, its open channels, their replayed views and injected
    faults."""

    def __init__(self, peers: int, seed: int) -> None:
        self.rng = random.Random(seed)
        self.cluster = Cluster(seed=seed)
        self.opened: dict[Engine, dict[str, OpenChannel[Any]]] = {}
        self.views: dict[tuple[Engine, str], dict[Any, Any]] = {}
        self.replayed_events: dict[Engine, int] = {}
        self.hosts = [self.cluster.add(f"host{n}") for n in range(peers)]
        self.clones: list[Host] = []
        self.backups: dict[Host, MemoryState] = {}
        # In half of the runs disk faults are frequent, so that they overlap.
        self.bad_disks = self.rng.random() < 0.5
        for number, host in enumerate(self.hosts):
            self.open(host)
            if number:
                host.connect(self.rng.choice(self.hosts[:number]))

    def open(self, host: Host) -> None:
        """Open most channels at random.

        A peer must also propagate channels that it has not opened.
        """
        engine = host.engine
        self.opened[engine] = {}
        self.replayed_events[engine] = len(host.events)
        for kind in ALL_TYPES:
            if self.rng.random() < 0.85:
                opened = engine.open_channel("shared", kind, self.cluster.now)
                self.opened[engine][kind.name] = opened
                self.views[engine, kind.name] = get_visible_state(opened.value)
        host.drain()

    def replay_events(self, host: Host) -> None:
        """Replay the change events that the host has emitted since the last call."""
        engine = host.engine
        for event in host.events[self.replayed_events[engine] :]:
            if isinstance(event, ChannelChanged):
                for change in event.changes:
                    replay(self.views[engine, event.channel.type], change)
        self.replayed_events[engine] = len(host.events)

    def write(self, host: Host) -> None:
        opened = self.rng.choice([*self.opened[host.engine].values(), None])
        if opened is None:
            return
        engine, origin = host.engine, host.engine.channels.origin
        try:
            engine.update(opened, self.build_delta(opened.value, origin), self.cluster.now)
        except StateError:
            assert opened.is_undoing or opened.is_reading
        host.drain()

    def build_delta(self, value: Lattice[Any], origin: Any) -> Lattice[Any]:
        key, text = self.rng.choice(KEYS), self.rng.randbytes(2)
        if isinstance(value, LwwRegister):
            return value.put(origin, self.rng.choice((text, None)))
        if isinstance(value, Counter):
            return value.add(origin, self.rng.randint(-3, 3))
        if isinstance(value, OrSet):
            return value.remove(origin, key) if self.rng.random() < 0.3 else value.add(origin, key)
        assert isinstance(value, LwwMap | OrMap)
        if self.rng.random() < 0.3:
            return value.remove(origin, key)
        return value.put(origin, key, text)

    def step(self) -> None:
        rng, cluster = self.rng, self.cluster
        host = rng.choice([*self.hosts, *(clone for clone in self.clones if clone.up)])
        roll = rng.random()
        if self.bad_disks and rng.random() < 0.25:
            roll = rng.uniform(0.87, 1.0)
        if roll < 0.5:
            for _ in range(rng.choice((1, 1, 3))):
                self.write(host)
                cluster.run_for(rng.choice((0.0, 0.003)))
        elif roll < 0.7:
            cluster.run_for(rng.choice((0.001, 0.01, 0.1, 1.0, 15.0)))
        elif roll < 0.76:
            cluster.cut(*rng.sample(self.hosts, 2))
        elif roll < 0.80:
            cluster.reset(*rng.sample(self.hosts, 2))
        elif roll < 0.84:
            cluster.mend()
        elif roll < 0.87:
            host.disk.journal.disk_full = not host.disk.journal.disk_full
        elif roll < 0.91:
            self.backups[host] = copy.deepcopy(host.disk)
        else:
            self.restart(host, roll)

    def restart(self, host: Host, roll: float) -> None:
        self.replay_events(host)
        if roll < 0.94:
            host.restart()
        elif roll < 0.955:
            host.lose_disk()
            self.backups.pop(host, None)
        elif roll < 0.98:
            host.crash()
            host.disk = self.backups.pop(host, host.disk)
            host.start(started_ms=int(self.cluster.now * self.rng.choice((0, 1000))))
        elif not self.clones:
            # Start a clone from a copy of the disk while the original keeps running.
            self.clones.append(self.cluster.add(host.nickname))
            clone = self.clones[0]
            clone.crash()
            clone.disk = copy.deepcopy(host.disk)
            clone.start()
            clone.connect(self.rng.choice(self.hosts))
            host = clone
        elif self.clones[0].up:
            self.replay_events(self.clones[0])
            self.clones[0].crash()
            return
        self.open(host)

    def converge(self) -> None:
        for clone in self.clones:
            if clone.up:
                self.replay_events(clone)
                clone.crash()
        self.cluster.end_of_faults()
        for host in self.hosts:
            host.disk.journal.disk_full = False
            if host is not self.hosts[0]:
                host.connect(self.hosts[0])
        self.cluster.run_until(self.has_converged, within_s=CONVERGE_WITHIN_S, every_s=1.0)

    def has_converged(self) -> bool:
        engines = [host.engine for host in self.hosts]
        return (
            len({engine.gossip.replica.index.digest for engine in engines}) == 1
            and not any(engine.channels.can_flush for engine in engines)
            and not any(
                opened.is_behind for engine in engines for opened in self.opened[engine].values()
            )
        )

    def check(self) -> None:
        for host in self.hosts:
            self.replay_events(host)
            for kind in ALL_TYPES:
                opened = self.opened[host.engine].get(kind.name)
                if opened is not None:
                    replica = host.engine.gossip.replica
                    assert opened.value == fold_from_scratch(replica, opened.id, kind)
                    assert get_visible_state(opened.value) == self.views[host.engine, kind.name]
        for kind in ALL_TYPES:
            values = [
                opened.value
                for host in self.hosts
                if (opened := self.opened[host.engine].get(kind.name)) is not None
            ]
            assert all(value == values[0] for value in values)


@pytest.mark.slow
@settings(max_examples=40)
@given(st.integers(2, 4), st.integers(0, 2**32), st.booleans())
def test_all_peers_converge_to_equal_values(peers: int, seed: int, eager: bool) -> None:
    with (
        patch.object(
            incarnations,
            "RETAINED_INCARNATIONS",
            0 if eager else incarnations.RETAINED_INCARNATIONS,
        ),
        patch.object(
            open_channel,
            "COMPACTION_GROWTH_FACTOR",
            0 if eager else open_channel.COMPACTION_GROWTH_FACTOR,
        ),
        patch.object(
            open_channel,
            "COMPACTION_MIN_ENTRIES",
            0 if eager else open_channel.COMPACTION_MIN_ENTRIES,
        ),
        patch.object(manager, "OPEN_ENTRIES", 1 if eager else manager.OPEN_ENTRIES),
        patch.object(manager, "BATCH_ENTRIES", 1 if eager else manager.BATCH_ENTRIES),
    ):
        run = Run(peers, seed)
        for _ in range(run.rng.randrange(20, 120)):
            run.step()
        run.converge()
        run.check()
