"""Runs the detection of another firewall's drops, on hosts that have another firewall."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from typing import NoReturn

from meshnet.aio import clock
from meshnet.feature import Node
from meshnet.features.firewall.service import FirewallService
from meshnet.linux.firewall.inspection import has_foreign_rules
from meshnet.linux.firewall.interfaces import Interfaces
from meshnet.linux.firewall.isolation_rules import Policy
from meshnet.linux.firewall.tables import Ruleset
from meshnet.troubles import Trouble
lazy from meshnet.features.firewall.drop_detector import DropDetector
lazy from meshnet.http.messages import Request

_FEATURE = "firewall"
_SOURCE = "firewall.monitor"
# This lets the service finish writing, and batches the transactions of another firewall's reload.
_DEBOUNCE_S = 0.2
_START_TIMEOUT_S = 5.0


class FirewallMonitor:
    """Schedules a `DropDetector`. A host without other rules loads none, and gets no counters."""

    def __init__(self, node: Node, service: FirewallService) -> None:
        self._node = node
        self._service = service
        self._loop = asyncio.get_running_loop()
        self._changed = asyncio.Event()
        self._revision = 0
        self._lock = threading.Lock()
        self._detector: DropDetector | None = None
        self._troubles: list[Trouble] = []
        service.declare(_FEATURE, self._build_ruleset)

    async def run(self) -> NoReturn:
        """Run the firewall service, and check for drops after each ruleset change and report."""
        troubles = self._node.mesh.troubles
        troubles.follow(_SOURCE, self._find_troubles, in_thread=True)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._service.run())
            while True:
                await self._changed.wait()
                await asyncio.sleep(_DEBOUNCE_S)
                self._changed.clear()
                troubles.tell(_SOURCE, await asyncio.to_thread(self._find_troubles))
        raise AssertionError("the loop never ends")

    async def check(self, _request: Request) -> object:
        """Check the firewall for the host's current addresses; return once troubles are current."""
        deadline = clock.now() + _START_TIMEOUT_S
        await self._service.apply()
        # Just after a start, the service applies nothing until all features have declared rules.
        while self._service.interfaces is None and clock.now() < deadline:
            await asyncio.sleep(_DEBOUNCE_S)
            await self._service.apply()
        found = await asyncio.to_thread(self._find_troubles)
        self._node.mesh.troubles.tell(_SOURCE, found)
        # A trouble is reported only after it has lasted, which the next report verifies.
        await asyncio.sleep(max((trouble.lasts_s for trouble in found), default=0.0))
        return {}

    def _build_ruleset(self, host: Interfaces, policy: Policy) -> Ruleset:
        """Declare the counters. The service calls this in a thread after every relevant change."""
        if not has_foreign_rules():
            self._detector = None
            return Ruleset()
        self._detector = self._detector or DropDetector(self._node, self._service)
        # Writing the counters is a change too, so the service calls this again afterwards.
        before, self._revision = self._revision, self._service.read_revision()
        if self._revision != before:
            self._loop.call_soon_threadsafe(self._changed.set)
        return self._detector.build_ruleset(host, policy.exposed)

    def _find_troubles(self) -> list[Trouble]:
        with self._lock, contextlib.suppress(OSError):  # The last result stands until a retry.
            detector = self._detector
            self._troubles = detector.find_troubles() if detector is not None else []
        return self._troubles
