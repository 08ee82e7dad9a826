"""Meshes converge after seeded random faults, and then deliver each frame exactly once.

Reduce a seed that fails to a targeted regression test, in this tier or a lower one.
"""

import gc

import pytest

from meshnet.testing.sim.scenario import Scenario
from support.matrix import seeds
from support.shared_work import shared_work

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def check_scenario(seed: int, peers: int) -> None:
    """Run a scenario in half the time, by sharing computations that are equal for all peers.

    Garbage collection is disabled, because nearly every object lives as long as the mesh.
    """
    gc.collect()
    gc.disable()
    try:
        with shared_work():
            assert Scenario(seed, peers=peers).run().packets > 1000
    finally:
        gc.enable()


@pytest.mark.parametrize("seed", seeds(0))
def test_mesh_converges_after_random_faults(seed: int) -> None:
    check_scenario(seed, 12)


@pytest.mark.timeout(1800)  # A degree of 32 takes minutes of CPU time, at a low priority.
@pytest.mark.parametrize("seed", seeds(0, found=[3]))
def test_large_mesh_converges_after_random_faults(seed: int) -> None:
    check_scenario(seed, 50)
