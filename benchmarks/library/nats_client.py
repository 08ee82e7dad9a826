"""NATS: a JetStream key-value bucket, and core request-reply."""

import itertools
import json

import nats

from library.client import PAYLOAD, TIMEOUT_S, Client, encode, respond

# JetStream drops messages once a stream's inbound queue is full.
_MAX_UNACKNOWLEDGED = 5000


class Nats(Client):
    async def connect(self, address, directory=None):
        self.nats = await nats.connect(f"nats://{address}", pending_size=2**24)
        self.storage = "file" if directory else "memory"
        return address

    async def open_map(self):
        jetstream = self.nats.jetstream(timeout=TIMEOUT_S)
        self.map = await jetstream.create_key_value(bucket="bench", storage=self.storage)

    async def load(self):
        self.copy = {}
        watcher = await self.map.watchall()
        while entry := await watcher.updates(timeout=TIMEOUT_S):
            self.copy[entry.key] = entry.value
        await watcher.stop()

    async def put(self, key, value):
        await self.map.put(key, encode(value))

    async def put_all(self, items):
        """Pipeline the writes, because a bucket has no bulk write."""
        for *others, last in itertools.batched(items.items(), _MAX_UNACKNOWLEDGED, strict=False):
            for key, value in others:
                await self.nats.publish(f"$KV.bench.{key}", encode(value))
            await self.put(*last)

    async def get(self, key):
        return json.loads((await self.map.get(key)).value)

    async def count(self):
        return (await self.map.status()).values

    async def watch(self, key):
        watcher = await self.map.watch(key)
        while True:
            if entry := await watcher.updates(timeout=None):
                yield json.loads(entry.value)

    async def serve(self):
        async def answer(message):
            await message.respond(respond(message.data))

        async def acknowledge(message):
            self.received += 1
            await message.respond(b"")

        await self.nats.subscribe("rpc", cb=answer)
        await self.nats.subscribe("news", cb=acknowledge)
        await self.nats.flush()

    async def ask(self, request):
        return (await self.nats.request("rpc", request, timeout=TIMEOUT_S)).data

    async def send(self):
        """Send a request, which the receiver acknowledges like a message of meshnet."""
        await self.nats.request("news", PAYLOAD, timeout=TIMEOUT_S)
