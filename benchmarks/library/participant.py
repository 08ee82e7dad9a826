"""Runs one client as a process: ``python -m library.participant MODULE CLASS``.

Each line of stdin names a method of the client and its arguments in JSON, and a line of stdout has
the result.
"""

import asyncio
import importlib
import json
import sys

from library.client import run_blocking


async def execute(client, line):
    method, arguments = json.loads(line)
    print(json.dumps(await getattr(client, method)(*arguments)), flush=True)


async def serve(client):
    reader = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader)
    await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, sys.stdin)
    async for line in reader:
        await execute(client, line)


def main(module, name):
    client = getattr(importlib.import_module(f"library.{module}"), name)()
    if client.is_blocking:
        for line in sys.stdin:
            run_blocking(execute(client, line))
    else:
        asyncio.run(serve(client))


if __name__ == "__main__":
    main(*sys.argv[1:])
