"""The loops that every system runs. Its subclass of `Client` supplies the single operations."""

import asyncio
import json
import statistics
import time

TIMEOUT_S = 120
PAYLOAD = bytes(100)
LARGE_REQUEST = b"large"
LARGE_RESPONSE = bytes(2**20)
_POLL_S = 0.001
# A prime, so that consecutive operations visit all keys, and not in their order.
_STRIDE = 7919


def build_key(number, keys):
    return f"key-{number * _STRIDE % keys}"


def build_value(number):
    return {"id": number, "zone": "eu-1", "up": True}


def encode(value):
    return json.dumps(value, separators=(",", ":")).encode()


def respond(request):
    return LARGE_RESPONSE if request == LARGE_REQUEST else request


def run_blocking(coroutine):
    """Run a coroutine that never suspends, so that blocking clients can share these loops."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("a blocking client has suspended")


class Client:
    """One process's use of a system. Each method is a command that the benchmark can time."""

    is_blocking = False

    def __init__(self):
        self.received = 0
        self.delays_s = []

    async def warm_up(self):
        """Load the code that the system loads on first use."""

    async def find_receivers(self, count):
        """Wait until ``count`` processes that have called `serve` can be addressed."""

    async def close(self):
        """Finish the writes to disk."""

    async def wait_until(self, condition):
        deadline = time.monotonic() + TIMEOUT_S
        while not condition():
            assert time.monotonic() < deadline
            if self.is_blocking:
                time.sleep(_POLL_S)  # noqa: ASYNC251
            else:
                await asyncio.sleep(_POLL_S)

    async def prepare_items(self, keys):
        self.items = {f"key-{number}": build_value(number) for number in range(keys)}

    async def put_items(self):
        await self.put_all(self.items)

    async def put_range(self, start, stop, keys):
        for number in range(start, stop):
            await self.put(build_key(number, keys), build_value(number))

    async def check_range(self, start, stop, keys):
        """Assert that this client reads the last values that `put_range` has written."""
        for number in range(max(start, stop - keys), stop):
            assert await self.get(build_key(number, keys)) == build_value(number)

    async def get_many(self, count, keys):
        for number in range(count):
            assert (await self.get(build_key(number, keys)))["up"]

    async def iterate(self):
        return sum(value["up"] for _, value in await self.list_items())

    async def count_repeatedly(self, duration_s):
        """Count the keys until ``duration_s`` has passed, and return the number of calls."""
        deadline = time.monotonic() + duration_s
        calls = 0
        while not calls or time.monotonic() < deadline:
            await self.count()
            calls += 1
        return calls

    async def put_timestamps(self, count, interval_s):
        for _ in range(count):
            await self.put("timestamp", time.monotonic())
            await asyncio.sleep(interval_s)

    async def record_delays(self):
        async def record():
            async for sent_at in self.watch("timestamp"):
                self.delays_s.append(time.monotonic() - sent_at)

        self.watcher = asyncio.create_task(record())

    async def take_median_delay(self):
        await self.wait_until(lambda: self.delays_s)
        delays_s, self.delays_s = self.delays_s, []
        return statistics.median(delays_s)

    async def ask_small(self):
        assert await self.ask(PAYLOAD) == PAYLOAD

    async def ask_large(self):
        assert len(await self.ask(LARGE_REQUEST)) == len(LARGE_RESPONSE)

    async def repeat(self, method, count, concurrency):
        call = getattr(self, method)

        async def run():
            for _ in range(count // concurrency):
                await call()

        await (run() if concurrency == 1 else asyncio.gather(*(run() for _ in range(concurrency))))

    async def wait_received(self, count):
        await self.wait_until(lambda: self.received >= count)
        self.received -= count
