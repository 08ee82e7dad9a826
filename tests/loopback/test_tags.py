"""Tags, `Mesh.peers` and `Mesh.publish`."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from meshnet import Mesh, MeshConfig
from meshnet.core.topology.records import MAX_TAGS_BYTES
from meshnet.errors import DeliveryError
from meshnet.events import PeerGone, PeerReachable, TagsChanged
from meshnet.types import Peer
from support.polling import until
from support.two_meshes import two


def run(test):
    asyncio.run(asyncio.wait_for(test(), 60))


def test_tags_select_peers_are_reported_and_end_with_their_peer():
    async def test():
        async with two(nickname="n") as (one, other):
            name, events = other.name, one.events(TagsChanged, PeerGone)
            assert one.peers() == [Peer(name, "n", {})]
            await one.set_tags(role="worker")
            for tags in ({"role": "web", "old": ""}, {"role": "worker", "zone": "a"}):
                await other.set_tags(**tags)
                assert await anext(events) == TagsChanged(name, "n", tags)
            assert one.peers(role="worker") == [Peer(name, "n", tags)]
            assert one.peers(role="worker", zone="b") == one.peers(old="") == []

            late = one.events(PeerReachable, TagsChanged)
            assert [type(await anext(late)) for _ in range(2)] == [PeerReachable, TagsChanged]
            await other.stop()
            assert await anext(events) == TagsChanged(name, "n", {})
            assert isinstance(await anext(events), PeerGone)
            assert one.peers() == []

    run(test)


def test_invalid_tags_and_messages_are_refused_and_change_nothing():
    async def test():
        async with two() as (one, other):
            await one.set_tags(role="web")
            with pytest.raises(ValueError, match=str(MAX_TAGS_BYTES)):
                await one.set_tags(**dict.fromkeys("abcde", "x" * 250))
            with pytest.raises(TypeError):
                await one.set_tags(port=80)
            with pytest.raises(TypeError):
                one.peers(port=80)
            with pytest.raises(ValueError, match="64512"):
                await one.publish("topic", bytes(63 * 1024 + 1), role="none")
            await until(lambda: other.peers(role="web"))

    run(test)


def test_publish_counts_the_readers_and_does_not_outwait_a_dead_peer():
    async def test():
        async with AsyncExitStack() as stack:

            async def start(role, *peers):
                mesh = Mesh(MeshConfig(listen="127.0.0.1:0", peers=peers))
                await stack.enter_async_context(mesh)
                await mesh.set_tags(role=role)
                return mesh

            sender = await start("worker")
            roles = "worker", "worker", "web", "worker"
            live, dead, web, without_reader = [await start(r, sender.address) for r in roles]
            inboxes = [await stack.enter_async_context(m.read("t")) for m in (live, dead, web)]
            await sender.wait_connected(4, timeout_s=30)
            await until(lambda: len(sender.peers(role="worker")) == 3)
            result = await sender.publish("t", b"first", role="worker", timeout_s=600)
            assert result == 2
            codes = {peer: error.code for peer, error in result.missed.items()}
            assert codes == {without_reader.name: DeliveryError.NO_HANDLER}

            dead._driver._readers.remove_reader(dead._running.udp.fileno())
            publishing = asyncio.create_task(sender.publish("t", b"second", timeout_s=600))
            assert (await anext(inboxes[2])).payload == b"second"
            await dead.stop()
            assert await publishing == 2
            assert [(await anext(inboxes[0])).payload for _ in range(2)] == [b"first", b"second"]

    run(test)
