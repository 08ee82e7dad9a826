"""pycrdt, which has no transport: a newcomer reads the writer's update from a file."""

import json
from pathlib import Path

import pycrdt

from library.client import Client, encode


class Pycrdt(Client):
    is_blocking = True

    async def connect(self, address, _directory=None):
        self.document = pycrdt.Doc()
        self.address = address

    async def open_map(self):
        self.map = self.document.get("bench", type=pycrdt.Map)

    async def save(self, path):
        Path(path).write_bytes(self.document.get_update())  # noqa: ASYNC240

    async def load(self):
        self.document.apply_update(Path(self.address).read_bytes())  # noqa: ASYNC240

    async def put_all(self, items):
        with self.document.transaction():
            for key, value in items.items():
                self.map[key] = encode(value)

    async def get(self, key):
        return json.loads(self.map[key])

    async def count(self):
        return len(self.map)
