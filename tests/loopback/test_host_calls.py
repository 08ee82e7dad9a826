"""Calls to many hosts: the local host, failures, timeouts and the JSON codec."""

import asyncio

import pytest

from meshnet.aio.host_calls import HostClient, call_hosts
from meshnet.aio.json_codec import pack_message
from meshnet.errors import DeliveryError
from meshnet.values import Value
from support.two_meshes import two


class Greeting(Value):
    text: str


def test_own_host_is_served_locally_and_responses_are_validated():
    async def serve_locally(_payload):
        return pack_message(Greeting("local"))

    async def test():
        async with two() as (one, other), other.answer("echo", lambda request: request.payload):
            client = HostClient(one, "echo", serve_locally)
            request = pack_message(Greeting("re\x1bmote"), later_field="ignored")
            assert await client.call(one.name, request, Greeting) == Greeting("local")
            assert await client.call(other.name, request, Greeting) == Greeting("re mote")
            for malformed in (b"{", b"[]", b'{"text": 1}'):
                with pytest.raises(DeliveryError):
                    await client.call(other.name, malformed, Greeting)
            with pytest.raises(DeliveryError):
                await HostClient(one, "echo").send(one.name, request)

    asyncio.run(test())


def test_a_failing_or_silent_host_does_not_affect_the_others():
    async def query(peer):
        if peer == "silent":
            await asyncio.Event().wait()
        if peer == "failing":
            raise DeliveryError("no handler")
        return "ok"

    peers = ["silent", "failing", "working"]
    results = asyncio.run(call_hosts(peers, query, lambda _peer, error: type(error), 0.01))
    assert list(results.items()) == [
        ("silent", TimeoutError),
        ("failing", DeliveryError),
        ("working", "ok"),
    ]
