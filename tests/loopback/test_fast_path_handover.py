"""`Mesh.hand_over_fast_path` between two meshes whose kernels are fakes."""

import asyncio
from contextlib import closing
from unittest import mock

import pytest

from meshnet.ids import Endpoint
from meshnet.testing import MemoryFastPath, MemoryPort
from support.local_mesh import local_mesh
from support.offloaded_pair import TIMEOUT_S, run_offloaded_pair


def test_many_batches_without_a_change_need_no_further_wake_up() -> None:
    """A hold marks all of a peer's addresses as changed, although their flows stay the same."""

    async def scenario() -> None:
        async with run_offloaded_pair() as mesh:
            flows = mesh._running_engine.data_path.receiver.fast_paths.flows
            for number in range(50_000):
                flows.forget(number.to_bytes(6, "big"))
            async with asyncio.timeout(TIMEOUT_S):
                handover = await mesh.hand_over_fast_path()
            assert handover is not None
            assert len(handover.tunnels) == 1

    asyncio.run(scenario())


def test_custom_fast_path_without_abandon_is_not_handed_over() -> None:
    class CustomFastPath(MemoryFastPath):
        abandon = None

    async def scenario() -> None:
        async with run_offloaded_pair(CustomFastPath) as mesh:
            assert await mesh.hand_over_fast_path() is None

    asyncio.run(scenario())


@pytest.mark.parametrize("owns_port", [False, True])
def test_mesh_closes_only_a_fast_path_that_it_owns(owns_port: bool) -> None:
    async def scenario() -> None:
        with closing(MemoryPort()) as port:
            async with local_mesh(port=port) as mesh:
                mesh.use_fast_path(kernel, owns_port=owns_port)
                close.assert_not_called()

    kernel = MemoryFastPath({}, Endpoint("127.0.0.1", 6784), bytes(6))
    with closing(kernel), mock.patch.object(kernel, "close") as close:
        asyncio.run(scenario())
        assert close.call_count == owns_port
