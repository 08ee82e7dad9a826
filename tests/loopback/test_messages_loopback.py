"""Messaging through `Mesh.send` and `Mesh.read`: topics, backpressure and delivery errors."""

import asyncio
import os

import pytest

from meshnet.aio import messaging
from meshnet.aio.messaging import MAX_SENDERS, MAX_TOTAL_SENDERS, MAX_UNREAD
from meshnet.errors import ConfigError, DeliveryError, LocalProtocolError
from meshnet.ids import PeerName
from support.two_meshes import two

LONGEST = 63 * 1024
SHORT_AND_LONG = pytest.mark.parametrize("size", [10, 2000])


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


def test_long_and_short_messages_arrive_once_and_in_order():
    payloads = [os.urandom(size) for size in (1025, 0, LONGEST, 1024, 20_000, 1)]
    topic = "t" * 64

    async def test():
        async with two() as (one, other):
            async with other.read(topic) as messages:
                for payload in payloads:
                    await one.send(other.name, topic, memoryview(payload), timeout_s=25)
            received = [(each.peer, each.topic, each.payload) async for each in messages]
            assert received == [(one.name, topic, payload) for payload in payloads]

    asyncio.run(asyncio.wait_for(test(), 30))


def test_long_message_takes_a_slot_for_each_kib():
    async def test():
        async with two() as (one, _):
            absent = PeerName(bytes(16))
            sizes = [LONGEST] * 4 + [3 * 1024]  # One of the 256 slots remains.
            sends = [one.send(absent, "topic", bytes(size), timeout_s=600) for size in sizes]
            pending = asyncio.gather(*sends, return_exceptions=True)
            probes = (one.send(absent, "topic", b"", timeout_s=0.05) for _ in range(2))
            errors = await asyncio.gather(*probes, return_exceptions=True)
            assert [error.code for error in errors] == ["", DeliveryError.OVERLOADED]
        await pending

    asyncio.run(asyncio.wait_for(test(), 30))


def test_long_message_fails_as_a_short_one_does():
    async def test():
        async with two() as (one, other):
            with pytest.raises(DeliveryError) as raised:
                await one.send(other.name, "unread", bytes(2000))
            assert raised.value.code == DeliveryError.NO_HANDLER
            with pytest.raises(DeliveryError, match="no answer") as raised:
                await one.send(PeerName(bytes(16)), "topic", bytes(2000), timeout_s=0.05)
            assert raised.value.code == ""
            with pytest.raises(LocalProtocolError, match="itself"):
                await one.send(one.name, "topic", bytes(2000))
            with pytest.raises(ValueError, match=str(LONGEST)):
                await one.send(other.name, "topic", bytes(LONGEST + 1))
            with pytest.raises(TypeError):
                await one.send(other.name, "topic", "x" * 2000)
            name = other.name
            await other.stop()
            with pytest.raises(DeliveryError) as raised:
                await one.send(name, "topic", bytes(2000), timeout_s=600, fail_fast=True)
            assert raised.value.code == DeliveryError.PEER_GONE

    asyncio.run(asyncio.wait_for(test(), 30))


@pytest.mark.parametrize("body", [b"", b"\x09t", b"\x01t" + bytes(LONGEST + 1)], ids=len)
def test_invalid_long_message_is_rejected(body, caplog):
    async def test():
        async with two() as (one, other):
            async with other.read("t") as messages:
                with pytest.raises(DeliveryError, match=r"malformed|exceeds"):
                    await one.ask(other.name, messaging.LONG_MESSAGE_TOPIC, body)
            assert [message async for message in messages] == []

    asyncio.run(asyncio.wait_for(test(), 30))
    assert not [record for record in caplog.records if record.exc_info]


@pytest.mark.slow
def test_unread_bytes_are_bounded_and_waiting_messages_neither_block_rpc_nor_get_lost():
    fitting = 8 * 1024 * 1024 // LONGEST + 1
    late = [os.urandom(size) for size in (10, *[2000] * 80, *[LONGEST] * 10, 10)]

    async def test():
        async with two() as (one, other), other.read("topic") as messages:
            for _ in range(fitting):
                await one.send(other.name, "topic", bytes(LONGEST), timeout_s=25)
            for size in (1, 2000):
                with pytest.raises(DeliveryError, match="too slow") as raised:
                    await one.send(other.name, "topic", bytes(size), timeout_s=1)
                assert raised.value.code == DeliveryError.OVERLOADED
            sent = asyncio.gather(*(one.send(other.name, "topic", p, timeout_s=90) for p in late))
            await asyncio.sleep(1)
            async with other.answer("echo", lambda request: request.payload):
                assert await one.ask(other.name, "echo", b"x") == b"x"
            assert not sent.done()
            received = [(await anext(messages)).payload for _ in range(fitting + len(late))]
            await sent
            assert sorted(received[fitting:]) == sorted(late)

    asyncio.run(asyncio.wait_for(test(), 100))


@pytest.mark.slow
@SHORT_AND_LONG
def test_publish_waits_for_a_full_reader_only_once(size, monkeypatch, caplog):
    monkeypatch.setattr(messaging, "MAX_UNREAD", 1)

    async def test():
        async with two() as (one, other), other.read("topic") as messages:

            async def publish(timeout_s):
                start = asyncio.get_running_loop().time()
                result = await one.publish("topic", bytes(size), timeout_s=timeout_s)
                return result, asyncio.get_running_loop().time() - start >= timeout_s

            async def check_backpressure(sending):
                task = asyncio.create_task(sending)
                await asyncio.sleep(0.1)
                assert not task.done()
                await anext(messages)
                return await task

            assert await publish(20) == (1, False)
            assert await publish(0.6) == (0, True)
            result, has_waited = await publish(0.6)
            assert (result, has_waited) == (0, False)
            assert result.missed[other.name].code == DeliveryError.OVERLOADED
            assert [each.peer for each in caplog.records if hasattr(each, "topic")] == [
                other.name.short
            ]
            # A longer timeout still waits, and its success restores the wait for a shorter one.
            assert await check_backpressure(publish(20)) == (1, False)
            assert await publish(0.6) == (0, True)
            await check_backpressure(one.send(other.name, "topic", bytes(size), timeout_s=0.6))

    asyncio.run(asyncio.wait_for(test(), 30))


@SHORT_AND_LONG
def test_stopping_the_mesh_fails_a_message_that_waits_for_a_reader(size, monkeypatch):
    monkeypatch.setattr(messaging, "MAX_UNREAD", 1)

    async def test():
        async with two() as (one, other), other.read("topic"):
            await one.send(other.name, "topic", b"")
            waiting = asyncio.create_task(one.send(other.name, "topic", bytes(size), timeout_s=600))
            await asyncio.sleep(0.1)
            await one.stop()
            with pytest.raises(DeliveryError, match="stopped"):
                await waiting

    asyncio.run(asyncio.wait_for(test(), 30))


def test_reader_that_is_entered_again_keeps_its_messages_and_its_limit(monkeypatch):
    monkeypatch.setattr(messaging, "MAX_UNREAD", 1)

    async def test():
        async with two() as (one, other):
            async with other.read("topic") as reader:
                await one.send(other.name, "topic", b"first")
            async with reader:
                with pytest.raises(DeliveryError):
                    await one.send(other.name, "topic", b"too much", timeout_s=0.2)
                assert (await anext(reader)).payload == b"first"
                reading = asyncio.ensure_future(anext(reader))
                await one.send(other.name, "topic", b"second")
                assert (await reading).payload == b"second"

    asyncio.run(asyncio.wait_for(test(), 30))
