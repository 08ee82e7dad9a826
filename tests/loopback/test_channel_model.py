"""Real meshes follow a plain model, in every value and every change event that a reader sees.

An update sets or removes a whole *group* of keys. Only a peer that has seen a group's last update
writes the next one, so each group has a linear history, along which a reader must move forwards.
"""

import asyncio
import uuid

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule, run_state_machine_as_test

from meshnet import Mesh, MeshConfig
from meshnet.aio.polling import poll_until
from meshnet.core.gossip.channels import collector, open_channel
from meshnet.crdt import Batch, Counter, LwwRegister, OrSet
from meshnet.events import ChannelChanged
from meshnet.testing import MemoryState
from support.channels import ALL_TYPES, get_visible_state, replay
from support.matrix import IS_DEEP

GROUPS = (1, 60, 400)
"""The size of each group, which also names it. The last one needs a fetch and a draft."""
HUB, PEERS = 0, (0, 1, 2)
peers, groups = st.sampled_from(PEERS), st.sampled_from(GROUPS)


class Model:
    """The history of each group. A register is one group, and so is each bit of a counter."""

    def __init__(self, kind):
        self.kind, self.histories, self.version = kind, {}, 0

    def select_group(self, size):
        return {Counter: self.version, LwwRegister: 0}.get(self.kind, size)

    def build_batch(self, size, *, is_removal=False):
        kind, batch, group = self.kind, Batch(), self.select_group(size)
        self.version += 1
        content = None if is_removal else True if kind is OrSet else b"%64d" % self.version
        if kind is Counter:
            content = True
            for amount in (*[-1] * size, size + 2**group):
                batch.add(Counter.add, amount)
        elif kind is LwwRegister:
            for each in (*[b"intermediate"] * size, content):
                batch.add(LwwRegister.put, each)
        else:
            for key in (f"{size}/{number}" for number in range(size)):
                batch.add(kind.remove, key)
                if content is True:
                    batch.add(OrSet.add, key)
                elif content:
                    batch.add(kind.put, key, content)
        self.histories.setdefault(group, [None]).append(content)
        return batch

    def read(self, view, group):
        if self.kind is Counter:
            assert 0 <= view[""] < 2**self.version
            return bool(view[""] >> group & 1) or None
        if self.kind is LwwRegister:
            return view[""]
        contents = {view.get(f"{group}/{number}") for number in range(group)}
        assert len(contents) == 1, "a part of a batch is visible"
        return contents.pop()

    def advance(self, positions, view):
        for group, history in self.histories.items():
            content, start = self.read(view, group), positions.get(group, 0)
            assert content in history[start:], f"the group {group} has gone back"
            positions[group] = history.index(content, start)


class Peer:
    def __init__(self, model, network, state=None, address=None):
        config = MeshConfig(
            listen="127.0.0.1:0", network=network, discovery=False, peers=[address] * bool(address)
        )
        self.model, self.state, self.mesh = model, state, Mesh(config, state=state)

    async def start(self):
        await self.mesh.start()
        self.channel = self.mesh.channel("c", self.model.kind)
        await self.channel.wait_consistent()
        self.view = get_visible_state(self.channel.value)
        self.watcher = asyncio.create_task(self._watch(self.mesh.events(ChannelChanged)))
        return self

    async def _watch(self, events):
        by_events, by_value = {}, {}
        self.model.advance(by_events, self.view)
        async for event in events:
            for change in event.changes:
                replay(self.view, change)
            self.model.advance(by_events, self.view)
            self.model.advance(by_value, get_visible_state(self.channel.value))

    async def stop(self):
        await self.mesh.stop()
        await self.watcher


class Channels(RuleBasedStateMachine):
    """A star of three peers with state. A restart partitions a peer until the next `heal`."""

    def __init__(self, kind):
        super().__init__()
        self.runner, self.model, self.network = asyncio.Runner(), Model(kind), uuid.uuid4().hex
        self.peers = [self.start(MemoryState()) for _ in PEERS]
        self.linked, self.informed = {HUB}, {}
        self.heal()

    def run(self, coroutine):
        return self.runner.run(asyncio.wait_for(coroutine, 120))

    def start(self, state=None, address=None):
        return self.run(Peer(self.model, self.network, state, address).start())

    def settle(self):
        linked = [self.peers[number] for number in self.linked]

        def has_converged():
            for peer in linked:
                if peer.watcher.done():
                    peer.watcher.result()
            return all(
                peer.channel.is_consistent
                and peer.channel.value == linked[0].channel.value
                and peer.view == get_visible_state(peer.channel.value)
                for peer in linked
            )

        self.run(poll_until(has_converged))
        for group, informed in self.informed.items():
            if informed & self.linked:
                informed |= self.linked
                assert self.model.read(linked[0].view, group) == self.model.histories[group][-1]

    def claim(self, number, size):
        """Return True if a peer may write the next version of a group."""
        group = self.model.select_group(size)
        if may_write := number in self.informed.get(group, PEERS):
            self.informed[group] = {number}
        return may_write

    @rule(number=peers, size=groups, is_removal=st.sampled_from([False, False, True]))
    def write(self, number, size, is_removal):
        if self.claim(number, size):
            batch = self.model.build_batch(size, is_removal=is_removal)
            self.run(self.peers[number].channel.update(batch))
            self.settle()

    @rule(size=groups, is_removal=st.sampled_from([False, False, True]))
    def write_once_and_depart(self, size, is_removal):
        if self.claim(HUB, size):
            job = self.start(address=self.peers[HUB].mesh.address)
            self.run(job.mesh.wait_synced())
            self.run(job.channel.wait_consistent())
            self.run(job.channel.update(self.model.build_batch(size, is_removal=is_removal)))
            self.run(job.mesh.wait_replicated(timeout_s=120))
            self.run(job.stop())
            self.settle()

    @rule(number=peers)
    def restart(self, number):
        self.run(self.peers[number].stop())
        state = self.peers[number].state.next_life()
        state.keep_targets(())
        self.peers[number] = self.start(state)
        self.linked = {HUB} if number == HUB else self.linked - {number}

    @rule()
    def heal(self):
        async def connect():
            for number in set(PEERS) - self.linked:
                self.peers[number].mesh.connect(self.peers[HUB].mesh.address)
            await self.peers[HUB].mesh.wait_connected(2, timeout_s=120)

        self.run(connect())
        self.linked = set(PEERS)
        self.settle()

    def teardown(self):
        with self.runner:
            try:
                self.heal()
            finally:
                for peer in self.peers:
                    self.run(peer.mesh.stop())


@pytest.mark.slow
@pytest.mark.timeout(3600 if IS_DEEP else 600)
@pytest.mark.parametrize("kind", ALL_TYPES)
def test_readers_see_only_whole_updates_in_order(kind, monkeypatch):
    monkeypatch.setattr(open_channel, "REFOLD_INTERVAL_S", 0.02)
    monkeypatch.setattr(collector, "COLLECTION_INTERVAL_S", 0.02)
    options = settings(
        max_examples=30 if IS_DEEP else 3,
        stateful_step_count=30 if IS_DEEP else 15,
        deadline=None,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(lambda: Channels(kind), settings=options)
