"""Runs a node that, after SIGRTMIN, prints the elapsed time and the CPU time of each stall."""

import asyncio
import runpy
import signal
import time

TICK_S = 0.002
MIN_STALL_S = 0.005


def tick(previous_at: float, previous_cpu_s: float) -> None:
    now, cpu_s = time.monotonic(), time.thread_time()
    if now - previous_at > MIN_STALL_S:
        print(f"stall {previous_at} {now - previous_at} {cpu_s - previous_cpu_s}", flush=True)
    asyncio.get_running_loop().call_later(TICK_S, tick, now, cpu_s)


def start_ticking(*_: object) -> None:
    asyncio.get_running_loop().call_soon_threadsafe(tick, time.monotonic(), time.thread_time())


if __name__ == "__main__":
    signal.signal(signal.SIGRTMIN, start_ticking)
    runpy.run_module("meshnet.node", run_name="__main__")
