"""Runs asyncio code that uses `Mesh` on the hosts of a `Cluster`, under its virtual time."""

import asyncio
import selectors
from collections.abc import Callable, Coroutine
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from meshnet import Mesh, MeshConfig
from meshnet.aio import clock
from meshnet.aio.runtime import Runtime
from meshnet.testing import Cluster, Host

# The duration of a call in a thread, during which other tasks and hosts run.
_THREAD_CALL_S = 0.002


class _ClockSelector(selectors.SelectSelector):
    """Runs the cluster's next action whenever the event loop would block."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__()
        self._cluster = cluster
        self.meshes: list[SimulatedMesh] = []

    def select(self, timeout=None):
        if timeout != 0:
            assert timeout is not None, "all tasks wait for ever"
            self._cluster.clock.step(self._cluster.now + timeout)
        for mesh in self.meshes:
            mesh.dispatch()
        return []


class _VirtualLoop(asyncio.SelectorEventLoop):
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.selector = _ClockSelector(cluster)
        super().__init__(self.selector)

    def time(self) -> float:
        return self._cluster.now

    def run_in_executor(self, _executor, function, *arguments):
        future = self.create_future()
        try:
            settle, outcome = future.set_result, function(*arguments)
        except Exception as error:
            settle, outcome = future.set_exception, error
        self.call_later(_THREAD_CALL_S, lambda: future.done() or settle(outcome))
        return future


class SimulatedMesh(Mesh):
    """The real `Mesh` on the engine of a running `Host`, which replaces the socket driver."""

    def __init__(self, host: Host) -> None:
        config = MeshConfig(nickname=host.nickname, network=host.cluster.network_name)
        super().__init__(config, state=host.disk)
        self._host = host
        self.capabilities = host.engine.config.capabilities
        self._runtime = Runtime(host.engine, None, ("", 0), self.sync_timeout_s, self._on_event)
        self._runtime.driver = SimpleNamespace(
            drain=self._drain_host,
            drain_messages=self._drain_host,
            wait_idle=lambda: asyncio.sleep(0),
            failure=asyncio.Future(),
            fast_path_io=None,
        )
        self._selector = asyncio.get_running_loop().selector
        self._selector.meshes.append(self)

    def crash(self) -> None:
        """Kill the host's process. What its tasks do afterwards reaches neither disk nor peers."""
        self._host.crash()
        self._host.disk.close()
        self._selector.meshes.remove(self)
        self._runtime._finish(self._driver)
        self._changed.set()
        self.troubles.stop()

    def dispatch(self) -> None:
        while self._host.events:
            self._runtime.dispatch(self._host.events.pop(0))

    def _drain_host(self) -> None:
        self._host.drain()
        self.dispatch()

    def report(self):
        return {"peers": self._running_engine.reports.peers(clock.now())}


def run_simulated(cluster: Cluster, main: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Run ``main`` on an event loop whose clock is the cluster's."""
    with (
        patch.object(clock, "now", lambda: cluster.now),
        patch("time.time", lambda: 1.8e9 + cluster.now),
        asyncio.Runner(loop_factory=lambda: _VirtualLoop(cluster)) as runner,
    ):
        runner.run(main())
