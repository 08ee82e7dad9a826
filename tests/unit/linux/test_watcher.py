"""The polling interval of `ChangeWatcher`."""

import asyncio
import time

from meshnet.linux import watcher


def test_late_poll_lengthens_the_interval_until_one_is_on_time(monkeypatch):
    intervals = []
    monkeypatch.setattr(watcher, "compute_poll_delay", lambda s: intervals.append(s) or 0.01)

    async def poll():
        with watcher.ChangeWatcher(lambda _changes: False) as changes:
            asyncio.get_running_loop().call_soon(time.sleep, watcher.MAX_LATENESS_S + 0.1)
            await changes.wait()
            monkeypatch.setattr(watcher, "MAX_LATENESS_S", 60.0)  # The machine may be busy.
            await changes.wait()
            await changes.wait()

    asyncio.run(poll())
    normal_s = watcher.POLL_INTERVAL_S
    assert intervals == [normal_s, watcher.STARVED_POLL_INTERVAL_S, normal_s]
