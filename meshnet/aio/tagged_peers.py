"""Finds live peers by their tags, and sends a message to all of them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence

from meshnet.aio import clock
from meshnet.aio.messaging import MAX_MESSAGE_BYTES, MessageRouter
from meshnet.core.datapath.messaging import pack_message
from meshnet.core.engine.engine import Engine
from meshnet.core.topology.records import pack_tags
from meshnet.errors import DeliveryError
from meshnet.ids import PeerName
from meshnet.values import Value

_log = logging.getLogger("meshnet")


class Peer(Value):
    """A live peer, as `Mesh.peers` lists it. Only ``name`` is authenticated."""

    name: PeerName
    nickname: str
    tags: dict[str, str]


class PublishResult(int):
    """The number of peers that have acknowledged a message of `Mesh.publish`."""

    missed: dict[PeerName, DeliveryError]
    """The error of each other recipient, as `Mesh.send` would raise it."""


def list_peers(engine: Engine, tags: Mapping[str, str]) -> list[Peer]:
    """Return the other live peers that have all ``tags``, sorted by name."""
    pack_tags(tags.items())  # An invalid tag would silently match no peer.
    now = clock.now()
    found = []
    for name, record in sorted(engine.parts.records.items()):
        if name == engine.name or not set(record.tags).issuperset(tags.items()):
            continue
        is_present = engine.membership.is_alive(name) or engine.views.is_connected(name)
        if is_present and not engine.views.is_gone(name, now):
            found.append(Peer(name, engine.parts.get_nickname(name), dict(record.tags)))
    return found


async def publish(
    router: MessageRouter, peers: Sequence[Peer], topic: str, payload: bytes, timeout_s: float
) -> PublishResult:
    """Send a message to all ``peers`` concurrently, and return how many have acknowledged it."""
    # An invalid message is an error even without a recipient.
    pack_message(topic, payload, MAX_MESSAGE_BYTES)

    async def send(peer: PeerName) -> DeliveryError | None:
        try:
            await router.send(peer, topic, payload, timeout_s, fail_fast=True, skip_stalled=True)
        except DeliveryError as error:
            # Peers routinely stop or read other topics. Few callers check for any other loss.
            is_routine = error.code in (DeliveryError.NO_HANDLER, DeliveryError.PEER_GONE)
            if not is_routine and router.warnings.take(peer, 1, clock.now()):
                fields = {"peer": peer.short, "topic": topic, "reason": str(error)}
                _log.warning("published message missed", extra=fields)
            return error
        return None

    sends = [send(peer.name) for peer in peers]
    # A task would add a tenth to the cost of a single message.
    errors = [await sends[0]] if len(sends) == 1 else await asyncio.gather(*sends)
    result = PublishResult(errors.count(None))
    result.missed = {peer.name: error for peer, error in zip(peers, errors, strict=True) if error}
    return result
