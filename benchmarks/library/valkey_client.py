"""Valkey: a hash, and publish-subscribe."""

import asyncio
import contextlib
import itertools
import json

import redis.asyncio
from redis.exceptions import BusyLoadingError

from library.client import PAYLOAD, Client, encode

_BATCH_KEYS = 10_000


class Valkey(Client):
    async def connect(self, address, _directory=None):
        self.valkey = redis.asyncio.Redis.from_url(f"redis://{address}", socket_timeout=None)
        return address

    async def open_map(self):
        while True:
            with contextlib.suppress(BusyLoadingError):
                await self.count()
                return
            await asyncio.sleep(0.005)

    async def put(self, key, value):
        await self.valkey.hset("bench", key, encode(value))

    async def put_all(self, items):
        for batch in itertools.batched(items.items(), _BATCH_KEYS, strict=False):
            await self.valkey.hset("bench", mapping={key: encode(value) for key, value in batch})

    async def get(self, key):
        return json.loads(await self.valkey.hget("bench", key))

    async def list_items(self):
        encoded = await self.valkey.hgetall("bench")
        return ((key.decode(), json.loads(value)) for key, value in encoded.items())

    async def count(self):
        return await self.valkey.hlen("bench")

    async def serve(self):
        subscription = self.valkey.pubsub()
        await subscription.subscribe("news")
        await subscription.get_message(timeout=None)  # The server confirms the subscription.

        async def read():
            async for _ in subscription.listen():
                self.received += 1

        self.reader = asyncio.create_task(read())

    async def publish(self):
        await self.valkey.publish("news", PAYLOAD)
