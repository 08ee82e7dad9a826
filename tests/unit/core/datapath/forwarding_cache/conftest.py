"""Fixtures for forwarding cache invalidation tests.

Each test first warms the cache until frames bypass the switch. It then changes one thing, and the
very next frame must be handled as if nothing were cached.
"""

import pytest

from support.cached_flows import Flow, FlowReceiver
from support.data_path_pair import DataPathEnd, create_data_path_pair
from support.samples import endpoint


@pytest.fixture(params=["small", "super"])
def form(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def ends() -> tuple[DataPathEnd, DataPathEnd]:
    return create_data_path_pair()


@pytest.fixture
def flow(ends: tuple[DataPathEnd, DataPathEnd], form: str) -> Flow:
    """Return a flow from Alice to Bob."""
    return Flow(ends[0].path, form)


@pytest.fixture
def arrival(ends: tuple[DataPathEnd, DataPathEnd], flow: Flow) -> FlowReceiver:
    return FlowReceiver(flow, ends[1].path, endpoint(1))
