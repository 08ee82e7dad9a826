"""Which senders of rejected tunnel frames a mesh reports. The kernels are fakes."""

import asyncio
import time

import pytest

from meshnet.ids import Endpoint
from meshnet.testing import MemoryFastPath
from support.offloaded_pair import TIMEOUT_S, run_offloaded_pair, wait_until
from support.samples import ethernet, mac

PEER, STRANGER = "127.0.0.2", "127.0.0.9"


def list_logged_senders(caplog):
    return [record.sent_by for record in caplog.records if hasattr(record, "sent_by")]


def test_heartbeat_that_precedes_the_tunnel_is_only_counted(caplog) -> None:
    class SlowFastPath(MemoryFastPath):
        def apply(self, diff):
            deadline = time.monotonic() + TIMEOUT_S
            while PEER in diff.opened and not self.refused and time.monotonic() < deadline:
                time.sleep(0.01)
            super().apply(diff)

    async def scenario() -> None:
        async with run_offloaded_pair(SlowFastPath) as mesh:
            await wait_until(lambda: mesh.report()["fastpath"]["counters"].get("untrusted"))
            assert mesh.report()["fastpath"]["refused"] == ""

    asyncio.run(scenario())
    assert list_logged_senders(caplog) == []


def test_rejection_that_reading_the_counters_reveals_is_only_counted() -> None:
    """The datapath driver processes its pending upcalls whenever it reads its counters."""
    kernels = []

    class LateFastPath(MemoryFastPath):
        def __init__(self, *arguments):
            super().__init__(*arguments)
            self.pending_sender = ""
            kernels.append(self)

        def stats(self):
            self.refused = self.pending_sender or self.refused
            return super().stats()

    async def scenario() -> None:
        async with run_offloaded_pair(LateFastPath) as mesh:
            kernel = kernels[0]
            kernel.is_cut = True
            await wait_until(lambda: mesh.report()["connections"][0]["path"] != "fastpath")
            kernel.pending_sender = f"{PEER} as {mac(1).hex(':')}"
            reports = []

            def has_read_counters() -> bool:
                reports.append(mesh.report()["fastpath"]["refused"])
                return kernel.refused == kernel.pending_sender

            await wait_until(has_read_counters)
            assert set(reports) == {""}

    asyncio.run(scenario())


@pytest.mark.parametrize("sender", [PEER, STRANGER])
def test_forged_source_address_is_reported(caplog, sender) -> None:
    kernels = []

    class RecordedFastPath(MemoryFastPath):
        def __init__(self, *arguments):
            super().__init__(*arguments)
            kernels.append(self)

        def receive_forged(self, source_mac):
            self._receive(ethernet(mac(2), source_mac), Endpoint(sender, 6784), None)
            self.refused += f" as {source_mac.hex(':')}"  # As the kernel drivers do.

    async def scenario() -> None:
        async with run_offloaded_pair(RecordedFastPath) as mesh:
            kernel = kernels[0]
            kernel.arrive(mac(1))
            await wait_until(lambda: mac(1) in kernel.flows)
            kernel.receive_forged(mac(1))
            expected = f"{sender} as {mac(1).hex(':')}"
            await wait_until(lambda: list_logged_senders(caplog) == [expected])
            assert mesh.report()["fastpath"]["refused"] == expected

    asyncio.run(scenario())
