"""Messaging through `Mesh.send` and `Mesh.read`: topics, backpressure and delivery errors."""

import asyncio

import pytest

from meshnet.aio.messaging import MAX_SENDERS, MAX_TOTAL_SENDERS, MAX_UNREAD
from meshnet.errors import ConfigError, DeliveryError, LocalProtocolError
from meshnet.ids import PeerName
from support.two_meshes import two


def test_messages_are_exchanged_by_topic() -> None:
    async def test() -> None:
        async with two() as (one, other), one.read("answers") as answers:
            async with other.read("questions") as questions:

                async def echo() -> None:
                    async for question in questions:
                        await other.send(question.peer, "answers", question.payload.upper())

                echoing = asyncio.create_task(echo())
                await one.send(other.name, "questions", b"is it there?")
                async for answer in answers:
                    assert (answer.peer, answer.payload) == (other.name, b"IS IT THERE?")
                    break
                echoing.cancel()
            with pytest.raises(DeliveryError, match=DeliveryError.NOBODY):
                await one.send(other.name, "questions", b"and now?")

    asyncio.run(asyncio.wait_for(test(), 30))


def test_topic_has_at_most_one_reader() -> None:
    async def test() -> None:
        async with two() as (one, _), one.read("topic"):
            with pytest.raises(ConfigError, match="has a reader"):
                async with one.read("topic"):
                    pass

    asyncio.run(asyncio.wait_for(test(), 30))


def test_reading_outside_the_context_manager_is_an_error() -> None:
    async def test() -> None:
        async with two() as (one, _):
            with pytest.raises(LocalProtocolError, match="`async with"):
                await anext(one.read("topic"))

    asyncio.run(asyncio.wait_for(test(), 30))


@pytest.mark.slow
def test_slow_reader_applies_backpressure_and_loses_nothing() -> None:
    async def test() -> None:
        async with two() as (one, other), other.read("topic") as messages:
            for number in range(MAX_UNREAD):
                await one.send(other.name, "topic", b"%d" % number)
            with pytest.raises(DeliveryError, match="too slow") as raised:
                await one.send(other.name, "topic", b"too much", timeout_s=0.5)
            assert raised.value.code == DeliveryError.OVERLOADED
            late = asyncio.create_task(one.send(other.name, "topic", b"late", timeout_s=20))
            got: list[bytes] = []
            async for message in messages:
                got.append(message.payload)
                if message.payload == b"late":
                    break
            await late
            assert got == [*(b"%d" % number for number in range(MAX_UNREAD)), b"late"]

    asyncio.run(asyncio.wait_for(test(), 30))


@pytest.mark.slow
def test_sends_over_the_limits_wait_and_arrive_once() -> None:
    payloads = [b"%d" % number for number in range(MAX_TOTAL_SENDERS + MAX_SENDERS)]

    async def test() -> None:
        async with two() as (one, other), other.read("topic") as messages:
            sends = (one.send(other.name, "topic", each, timeout_s=25) for each in payloads)
            sent = asyncio.gather(*sends)
            received = [(await anext(messages)).payload for _ in payloads]
            await sent
        assert sorted(received) == sorted(payloads)

    asyncio.run(asyncio.wait_for(test(), 30))


def test_unreachable_peer_overloads_only_the_sends_to_itself() -> None:
    async def test() -> None:
        async with two() as (one, other), other.read("topic"):
            absent = PeerName(bytes(16))
            oldest = asyncio.create_task(one.send(absent, "topic", b"", timeout_s=600))
            sends = (one.send(absent, "topic", b"", timeout_s=0.01) for _ in range(MAX_SENDERS))
            errors = await asyncio.gather(*sends, return_exceptions=True)
            codes = [error.code for error in errors]
            assert codes == [""] * (MAX_SENDERS - 1) + [DeliveryError.OVERLOADED]
            # The oldest message holds the window, so that it cannot be overtaken indefinitely.
            with pytest.raises(DeliveryError) as raised:
                await one.send(absent, "topic", b"", timeout_s=0.01)
            assert raised.value.code == DeliveryError.OVERLOADED
            await one.send(other.name, "topic", b"")
            oldest.cancel()

    asyncio.run(asyncio.wait_for(test(), 30))


def test_stopping_the_mesh_ends_readers_and_rejects_senders() -> None:
    async def test() -> None:
        async with two() as (one, other):
            reader = one.read("topic")
            await reader.__aenter__()
            ended = one
        assert [message async for message in reader] == []
        with pytest.raises(LocalProtocolError, match="not running"):
            await ended.send(other.name, "topic", b"")

    asyncio.run(asyncio.wait_for(test(), 30))
