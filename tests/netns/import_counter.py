"""A feature that reports the most modules that a ready node has imported without yielding."""

import asyncio
import contextlib
import sys
import threading

from meshnet.feature import Feature, Parts


@contextlib.asynccontextmanager
async def run(node):
    loop, bursts = asyncio.get_running_loop(), [[]]

    def count(event, arguments):
        if event == "import" and threading.current_thread() is threading.main_thread():
            if not bursts[-1]:
                loop.call_soon(bursts.append, [])
            bursts[-1].append(arguments[0])

    async def start_counting():
        sys.addaudithook(count)
        return ""

    yield Parts(ready=start_counting, report=lambda: sorted(bursts, key=len, reverse=True))


FEATURE = Feature("imports", run)
