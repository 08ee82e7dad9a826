"""A real TAP device opens with and without python-pytun, probes its offloads and counts drops."""

import json
import sys
from contextlib import closing
from importlib.util import find_spec

import pytest

from meshnet.cli.lab.hosts import Namespace
from meshnet.ids import PeerName, mac_of

SCRIPT = """
import json, socket
from meshnet.ids import PeerName
from meshnet.ports import Offload
from meshnet.tap import offload_probe
from meshnet.tap.device import Tap

{break_it}
tap = Tap("tap0", PeerName(bytes(16)), 1376, Offload)
with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0) as host:
    host.bind(("tap0", 0))
    before = tap.overflowed
    for _ in range(3000):
        host.send(b"\\xff" * 6 + bytes(60))
print(json.dumps([{{o.value: why for o, why in tap.offloads.items()}}, tap.overflowed - before]))
tap.close()
"""
CORRUPT_READS = """
read = offload_probe._read
offload_probe._read = lambda fd: read(fd)[:-1] + b"?"
"""


def probe_tap(break_it: str = "") -> tuple[dict[str, str], int]:
    """Open a TAP device; return its offload errors and how many of 3,000 unread frames it drops."""
    with closing(Namespace()) as host:
        result = host.run(sys.executable, "-c", SCRIPT.format(break_it=break_it))
        assert result.returncode == 0, result.stderr
        offloads, dropped = json.loads(result.stdout)
        return offloads, dropped


def test_offload_probe_passes_and_queue_overflow_is_counted() -> None:
    offloads, dropped = probe_tap()
    assert offloads == {"tso": "", "uso": ""}
    assert 0 < dropped < 3000


def test_offload_that_corrupts_frames_is_not_used() -> None:
    offloads, _ = probe_tap(CORRUPT_READS)
    assert set(offloads) == {"tso", "uso"}
    for reason in offloads.values():
        assert "from the host" in reason


# Each way of opening the device makes the other one unusable.
OPENERS = {
    "ioctl": "import sys; sys.modules['pytun'] = None",
    "pytun": "import meshnet.tap.device; del meshnet.tap.device._open_by_ioctl",
}
OPEN_TWICE = """
import json, os, subprocess
from meshnet.errors import TapError
from meshnet.ids import PeerName
from meshnet.ports import Offload
from meshnet.tap.device import Tap

def list_taps():
    return json.loads(subprocess.check_output("ip -d -j link show type tun".split()))

def find_error(name, mtu):
    before = os.listdir("/proc/self/fd")
    try:
        Tap(name, PeerName(bytes(16)), mtu, queues=True)
    except TapError as error:
        assert os.listdir("/proc/self/fd") == before
        return str(error)

tap = Tap("tap0", PeerName(bytes(range(16))), 1234, Offload, queues=True)
assert not os.get_inheritable(tap.fileno()) and not os.get_blocking(tap.fileno())
errors = find_error("tap0", 1234), find_error("tap1", 1)
opened = list_taps()
tap.close()
print(json.dumps([opened, list(tap.offloads.values()), errors, list_taps()]))
"""


@pytest.mark.parametrize("opener", OPENERS)
def test_device_is_configured_exclusive_and_removed_at_close(opener: str) -> None:
    if opener == "pytun" and find_spec("pytun") is None:
        pytest.skip("not on this machine: python-pytun has no wheel for it")
    with closing(Namespace()) as host:
        result = host.run(sys.executable, "-c", OPENERS[opener] + OPEN_TWICE)
    assert result.returncode == 0, result.stderr
    [link], offload_errors, (name_in_use, invalid_mtu), after_close = json.loads(result.stdout)
    assert (link["ifname"], link["mtu"]) == ("tap0", 1234)
    assert link["address"] == mac_of(PeerName(bytes(range(16)))).hex(":")
    assert {"UP", "BROADCAST", "MULTICAST"} <= set(link["flags"])
    assert link["linkinfo"]["info_data"]["multi_queue"]
    assert offload_errors == ["", ""]
    assert "Tap(name)" in name_in_use
    assert "tap1" in invalid_mtu
    assert after_close == []
