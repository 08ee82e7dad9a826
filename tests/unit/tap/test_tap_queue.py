"""Tests for a TAP queue that is passed to a worker process."""

from meshnet.ports import Offload
from meshnet.tap.device import TapQueue


def test_queue_uses_only_the_offloads_of_its_device() -> None:
    """Otherwise a worker would write super-frames that the kernel does not accept."""
    queue = TapQueue(-1, "tap0", 1376, [Offload.TSO, Offload.GRO])
    assert queue.offloads.keys() == {Offload.TSO, Offload.USO}
    assert not queue.offloads[Offload.TSO]
    assert queue.offloads[Offload.USO]
