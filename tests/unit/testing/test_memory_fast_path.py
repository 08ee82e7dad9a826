"""`MemoryFastPath` conforms to the `FastPath` interface."""

from contextlib import closing

import pytest

from meshnet.errors import FastPathError
from meshnet.ids import Endpoint
from meshnet.ports import Flow, FlowDiff
from meshnet.testing import MemoryFastPath, check_fast_path
from support.samples import endpoint, mac


class Host:
    """A host whose containers send only through the fast path."""

    def __init__(self, wire: dict[Endpoint, MemoryFastPath], number: int) -> None:
        self.at, self.beat_mac = endpoint(number), mac(1000 + number)
        self.path = MemoryFastPath(wire, self.at, self.beat_mac, can_seal=True)

    def send(self, frame: bytes) -> None:
        self.path.send(frame)

    def receives(self, frame: bytes, within_s: float) -> bool:
        return frame in self.path.received


def test_conformance() -> None:
    wire: dict[Endpoint, MemoryFastPath] = {}
    check_fast_path(*(Host(wire, number) for number in (1, 2, 3)))
    assert wire == {}


def test_lost_path_has_no_flows_and_works_after_renewal() -> None:
    path = MemoryFastPath({}, endpoint(1), mac(1))
    diff = FlowDiff((), {mac(2): Flow(None, None)}, ())
    path.apply(diff)
    path.lose("a reason")
    assert (path.lost, dict(path.flows)) == ("a reason", {})
    path.fail_next_apply = "another"
    with pytest.raises(FastPathError, match="another"):
        path.apply(diff)
    assert path.lost == "another"
    path.renew()
    path.apply(diff)
    assert (path.lost, dict(path.flows)) == ("", diff.flows)
    path.close()


@pytest.mark.parametrize("first_octet", [0x02, 0x06, 0xFE])
def test_host_mac_is_a_local_unicast_address_other_than_the_heartbeat_mac(first_octet):
    heartbeat_mac = bytes([first_octet, 1, 2, 3, 4, 5])
    with closing(MemoryFastPath({}, endpoint(1), heartbeat_mac)) as kernel:
        assert kernel.host_mac != heartbeat_mac
        assert kernel.host_mac[0] & 0x03 == 0x02
