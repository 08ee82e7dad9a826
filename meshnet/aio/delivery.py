"""Both ends of `Mesh.wait_delivered`: waits until reads at other peers see this peer's writes.

Gossip confirms only that a neighbour stores a fragment. A read needs it merged, and a reader need
not be a neighbour, so the writer asks each reader by RPC (wire.md section 6.3).
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress

from meshnet.aio.json_codec import load_message, read_message
from meshnet.aio.messaging import MessageRouter
from meshnet.aio.polling import MAX_POLL_S, poll_until
from meshnet.aio.rpc import Question
from meshnet.aio.tagged_peers import list_peers
from meshnet.core.engine.engine import Engine
from meshnet.core.topology.records import ADOPTS
from meshnet.errors import DeliveryError
from meshnet.ids import ChannelId, PeerName, is_application_channel
from meshnet.troubles import join_names
from meshnet.values import Value

TOPIC = "meshnet.delivered"


class _Version(Value):
    """A version of the client's fragment in the channel of this name and type."""

    name: str
    type: str
    sequence: int


class _Request(Value):
    versions: list[_Version]


async def serve(engine: Engine, request: Question) -> bytes:
    """Respond once the open channels' values include the client's versions."""
    for version in read_message(_Request, load_message(request.payload)).versions:
        await _wait_merged(engine, request.peer, version)
    return b""


async def _wait_merged(engine: Engine, writer: PeerName, version: _Version) -> None:
    channel = ChannelId(version.name, version.type)

    def is_stored() -> bool:
        fragment = engine.gossip.replica.get(channel, writer)
        return fragment is not None and fragment.head.sequence >= version.sequence

    await poll_until(is_stored)
    if (opened := engine.channels.get_open(channel)) is not None:
        await poll_until(opened.track_merge())


async def wait_delivered(
    get_engine: Callable[[], Engine],
    router: MessageRouter,
    commits: Iterable[Callable[[], Awaitable[None]]],
    tags: Mapping[str, str],
    timeout_s: float,
) -> None:
    """Wait for the ``commits``, and then for the live peers that have ``tags``."""
    pending = {
        peer.name: peer.nickname or peer.name.short for peer in list_peers(get_engine(), tags)
    }
    if old := [pending[p] for p in pending if not get_engine().views.announces(p, ADOPTS)]:
        raise DeliveryError(
            f"release 0.5 on {join_names(old)} cannot confirm a delivery: "
            "upgrade it, or select the other peers by a tag",
            code=DeliveryError.NO_HANDLER,
        )

    async def ask(peer: PeerName, payload: bytes) -> None:
        while True:
            with suppress(DeliveryError):  # The peer is overloaded, restarting or gone.
                await router.rpc.request(peer, TOPIC, payload, timeout_s, fail_fast=True)
                break
            if all(each.name != peer for each in list_peers(get_engine(), tags)):
                break
            await asyncio.sleep(MAX_POLL_S)
        del pending[peer]

    try:
        async with asyncio.timeout(timeout_s):
            for wait_committed in commits:
                await wait_committed()
            versions = [
                {"name": channel.name, "type": channel.type, "sequence": sequence}
                for channel, sequence in get_engine().gossip.get_own_sequences().items()
                if is_application_channel(channel)
            ]
            if versions:
                payload = json.dumps({"versions": versions}).encode()
                await asyncio.gather(*(ask(peer, payload) for peer in list(pending)))
    except TimeoutError:
        late = join_names(list(pending.values())) or "the disk"
        raise TimeoutError(f"{late} did not confirm the updates within {timeout_s:g} s") from None
