"""The fast path's OpenFlow rules on a real Open vSwitch, without devices or privileges.

The tests use the dummy datapath and check each packet's verdict with `ofproto/trace`.
"""

import contextlib
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from meshnet.errors import FastPathError
from meshnet.ids import Endpoint
from meshnet.linux.fastpath.tunnels import FlowChange
from meshnet.ovs import ovsdb
from meshnet.ovs.switch import TUNNEL_PORT, SwitchTunnels
from meshnet.ports import Flow, FlowDiff
from support.matrix import deep_only
from support.prerequisites import require
from support.samples import ALICE, mac

VNI = 42
IPV4_PEER, IPV6_PEER, UNTRUSTED_HOST = (
    Endpoint("192.0.2.2", 6784),
    Endpoint("2001:db8::3", 6784),
    "192.0.2.9",
)
LOCAL_MAC, IPV4_PEER_MAC, IPV6_PEER_MAC, UNKNOWN_MAC = mac(1), mac(2), mac(3), mac(9)
FLOWS = {
    LOCAL_MAC: Flow(None, None, is_here=True),
    IPV4_PEER_MAC: Flow(IPV4_PEER, IPV4_PEER),
    IPV6_PEER_MAC: Flow(IPV6_PEER, None),
}


class DummySwitch:
    """An unprivileged Open vSwitch with a bridge ``br0`` that has meshnet's tunnel port."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._environment = os.environ | {"OVS_RUNDIR": str(directory)}
        database = directory / "conf.db"
        self.run("ovsdb-tool", "create", str(database))
        self._daemons = [
            self._start("ovsdb-server", str(database), f"--remote=punix:{directory}/db.sock"),
        ]
        self._wait(directory / "db.sock")
        self.run("ovs-vsctl", self.database, "--no-wait", "init")
        options = ("--enable-dummy=override", "--disable-system")
        self._daemons.append(self._start("ovs-vswitchd", self.database[5:], *options))
        self.run(
            *("ovs-vsctl", self.database, "add-br", "br0", "--", "set", "bridge", "br0"),
            *("datapath_type=dummy", "fail_mode=secure", "--", "add-port", "br0", "vx", "--"),
            *("set", "interface", "vx", "type=vxlan", f"ofport_request={TUNNEL_PORT}"),
            *("options:remote_ip=flow", "options:key=flow", "options:dst_port=6784"),
        )

    @property
    def database(self) -> str:
        return f"--db=unix:{self.directory}/db.sock"

    def close(self) -> None:
        for daemon in self._daemons:
            daemon.kill()
            daemon.wait()

    @contextlib.contextmanager
    def suspended(self) -> Iterator[None]:
        """Suspend ovs-vswitchd for the duration of the block."""
        self._daemons[1].send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._daemons[1].send_signal(signal.SIGCONT)

    def run(self, *command: str) -> str:
        done = subprocess.run(
            command, capture_output=True, text=True, env=self._environment, timeout=20, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def flows(self, command: str, flow: str = "") -> None:
        """Run an `ovs-ofctl` command on the bridge, as an operator would."""
        control = f"unix:{self.directory}/br0.mgmt"
        # OpenFlow 1.5 is needed to specify a packet's tunnel metadata.
        self.run("ovs-ofctl", "-O", "OpenFlow15", command, control, *([flow] if flow else []))

    def receive(self, packet: str) -> None:
        """Inject a packet on the tunnel port and let the flow table process it."""
        metadata, _, sender = packet.partition(",dl_src=")
        frame = UNKNOWN_MAC.hex() + sender.replace(":", "") + "88b5" + "00" * 46
        self.flows("packet-out", f"{metadata},packet={frame},actions=resubmit(,0)")

    def trace(self, packet: str) -> str:
        """Return the `ofproto/trace` output for a packet."""
        control = str(self.directory / "vswitchd.ctl")
        return self.run("ovs-appctl", "-t", control, "ofproto/trace", "br0", packet)

    def passes(self, packet: str) -> bool:
        _, _, actions = self.trace(packet).partition("Datapath actions: ")
        return not actions.startswith(("drop", "userspace("))

    def _start(self, daemon: str, *arguments: str) -> subprocess.Popen[bytes]:
        control = {"ovsdb-server": "ovsdb.ctl", "ovs-vswitchd": "vswitchd.ctl"}[daemon]
        return subprocess.Popen(
            [daemon, *arguments, f"--unixctl={self.directory / control}", "-vconsole:off"],
            stdin=subprocess.DEVNULL,
            env=self._environment,
        )

    @staticmethod
    def _wait(path: Path) -> None:
        deadline = time.monotonic() + 10
        while not path.exists():
            assert time.monotonic() < deadline, path
            time.sleep(0.01)


@pytest.fixture(scope="module")
def switch() -> Iterator[DummySwitch]:
    if shutil.which("ovs-vswitchd") is None:
        pytest.skip("ovs-vswitchd is not installed, and tools/engines.sh has not unpacked it")
    with tempfile.TemporaryDirectory(prefix="ovs-") as directory:
        dummy = DummySwitch(Path(directory))
        try:
            yield dummy
        finally:
            dummy.close()


@pytest.fixture
def tunnels(switch: DummySwitch) -> Iterator[SwitchTunnels]:
    switch_tunnels = SwitchTunnels("mesh0", ALICE.name, vni=VNI, port=6784, rundir=switch.directory)
    switch_tunnels.connect(switch.directory / "br0.mgmt")
    switch_tunnels.prepare(
        FlowDiff((IPV4_PEER.host, IPV6_PEER.host), FLOWS, ()),
        [FlowChange(address, None, flow) for address, flow in FLOWS.items()],
    )
    yield switch_tunnels
    switch_tunnels.close()
    switch.flows("del-flows")


def check(tunnels: SwitchTunnels) -> None:
    """Wait until the switch has applied all earlier requests and reported its flow count."""
    tunnels.check()
    assert is_readable(tunnels)
    tunnels.handle_upcalls()


def is_readable(tunnels: SwitchTunnels, within_s: float = 3.0) -> bool:
    descriptor = tunnels.fileno()
    return descriptor is not None and bool(select.select([descriptor], [], [], within_s)[0])


def arriving(source: str, sender: bytes, vni: int = VNI) -> str:
    host = f"tun_ipv6_src={source}" if ":" in source else f"tun_src={source}"
    return f"in_port={TUNNEL_PORT},tun_id={vni},{host},dl_src={sender.hex(':')}"


@pytest.mark.parametrize(
    ("source", "sender", "vni", "passes"),
    [
        (IPV4_PEER.host, IPV4_PEER_MAC, VNI, True),
        (IPV6_PEER.host, IPV6_PEER_MAC, VNI, True),
        (IPV4_PEER.host, UNKNOWN_MAC, VNI, True),
        (IPV4_PEER.host, IPV6_PEER_MAC, VNI, False),
        (IPV4_PEER.host, LOCAL_MAC, VNI, False),
        (IPV4_PEER.host, IPV4_PEER_MAC, VNI + 1, False),
        (UNTRUSTED_HOST, IPV4_PEER_MAC, VNI, False),
        (UNTRUSTED_HOST, UNKNOWN_MAC, VNI, False),
    ],
)
def test_ingress_filter_for_tunnelled_frames(
    switch: DummySwitch, tunnels: SwitchTunnels, source: str, sender: bytes, vni: int, passes: bool
) -> None:
    assert switch.passes(arriving(source, sender, vni)) == passes


def leaving(to: bytes) -> str:
    return f"in_port=LOCAL,dl_dst={to.hex(':')}"


def test_egress_flow_outlasts_a_fallback_and_ends_with_the_tunnel(switch, tunnels):
    """The switch would otherwise cache a drop, and lose frames when the tunnel recovers."""
    used, unused, closed = FLOWS[IPV4_PEER_MAC], Flow(IPV4_PEER, None), Flow(None, None)
    for old, new, has_flow in ((used, unused, True), (unused, closed, False)):
        change = FlowChange(IPV4_PEER_MAC, old, new)
        tunnels.prepare(FlowDiff((), {IPV4_PEER_MAC: new}, ()), [change])
        tunnels.finish([change])
        assert (f"output:{TUNNEL_PORT}" in switch.trace(leaving(IPV4_PEER_MAC))) == has_flow
        check(tunnels)


def test_egress_flows_select_the_tunnel_and_follow_changes(
    switch: DummySwitch, tunnels: SwitchTunnels
) -> None:
    traced = switch.trace(leaving(IPV4_PEER_MAC))
    assert f"set_field:{VNI:#x}->tun_id" in traced
    assert f"set_field:{IPV4_PEER.host}->tun_dst" in traced
    assert f"output:{TUNNEL_PORT}" in traced
    assert not any(switch.passes(leaving(to)) for to in (UNKNOWN_MAC, LOCAL_MAC))
    change = FlowChange(IPV4_PEER_MAC, FLOWS[IPV4_PEER_MAC], Flow(IPV6_PEER, IPV6_PEER))
    tunnels.prepare(FlowDiff((), {IPV4_PEER_MAC: change.new}, ()), [change])
    tunnels.finish([change])
    assert f"set_field:{IPV6_PEER.host}->tun_ipv6_dst" in switch.trace(leaving(IPV4_PEER_MAC))
    assert not switch.passes(arriving(IPV4_PEER.host, IPV4_PEER_MAC)), "the MAC address has moved"
    change = FlowChange(IPV4_PEER_MAC, change.new, None)
    tunnels.prepare(FlowDiff((), {IPV4_PEER_MAC: None}, ()), [change])
    tunnels.finish([change])
    assert not switch.passes(leaving(IPV4_PEER_MAC))
    check(tunnels)


def test_externally_deleted_flow_is_detected_immediately(
    switch: DummySwitch, tunnels: SwitchTunnels
) -> None:
    tunnels.handle_upcalls()
    switch.flows("del-flows", f"dl_src={LOCAL_MAC.hex(':')}")
    assert is_readable(tunnels)
    with pytest.raises(FastPathError, match=r"removed .* flows"):
        tunnels.handle_upcalls()


def test_externally_added_flow_is_detected(switch: DummySwitch, tunnels: SwitchTunnels) -> None:
    for _ in range(3):
        check(tunnels)
    switch.flows("add-flow", "priority=9,actions=LOCAL")
    with pytest.raises(FastPathError, match=r"changed .* flows"):
        check(tunnels)


@pytest.mark.slow
def test_stalled_switch_is_tolerated_until_the_timeout(
    switch: DummySwitch, tunnels: SwitchTunnels
) -> None:
    with switch.suspended():
        started_at = time.monotonic()
        while time.monotonic() < started_at + 1.0:
            tunnels.check()
            tunnels.handle_upcalls()
        assert tunnels.refused == ""
        time.sleep(1.1)
        with pytest.raises(FastPathError, match="does not respond"):
            tunnels.check()


def test_upcalls_for_rejected_frames_are_rate_limited_per_source(
    switch: DummySwitch, tunnels: SwitchTunnels
) -> None:
    before = tunnels.read_drop_counts()
    for source, sender, reason in (
        (UNTRUSTED_HOST, UNKNOWN_MAC, "untrusted"),
        (IPV4_PEER.host, LOCAL_MAC, "source_guard"),
        (IPV6_PEER.host, IPV4_PEER_MAC, "source_guard"),
    ):
        for _ in range(3):
            switch.receive(arriving(source, sender))
        assert is_readable(tunnels)
        tunnels.handle_upcalls()
        assert tunnels.refused == f"{source} as {sender.hex(':')}"
        assert tunnels.read_drop_counts()[reason] > before[reason]
        check(tunnels)
        switch.receive(arriving(source, sender))
        assert not is_readable(tunnels, 0.1)
    assert switch.passes(arriving(IPV4_PEER.host, IPV4_PEER_MAC)), "valid frames still pass"


@deep_only
def test_upcalls_pause_during_a_flood_from_many_sources(
    switch: DummySwitch, tunnels: SwitchTunnels
) -> None:
    for number in range(1, 40):
        switch.receive(arriving(f"198.51.100.{number}", UNKNOWN_MAC))
        if is_readable(tunnels, 0.02):
            tunnels.handle_upcalls()
    check(tunnels)
    last_rejected = tunnels.refused
    switch.receive(arriving("198.51.100.99", UNKNOWN_MAC))
    assert not is_readable(tunnels, 0.1)
    assert last_rejected == tunnels.refused != ""


@pytest.mark.parametrize("may_ignore_owners", [False, True])
def test_socket_of_another_user_is_reported_with_the_remedy(
    tmp_path: Path, may_ignore_owners: bool
) -> None:
    """Run with the service's capabilities, with and without a drop-in for `CAP_DAC_OVERRIDE`."""
    path = tmp_path / "db.sock"
    code = f"import pathlib, meshnet.ovs.ovsdb as db; db.transact(pathlib.Path('{path}'))"
    capabilities = "-all,+net_admin,+net_raw" + ",+dac_override" * may_ignore_owners
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(path))
        server.listen()
        path.chmod(0o750)
        require("CAP_CHOWN", "chown", "65534:65534", str(path))
        require("CAP_DAC_OVERRIDE", "test", "-w", str(path))
        unprivileged = "setpriv", "--bounding-set=-all"
        require("CAP_SETPCAP", *unprivileged, "test", "!", "-w", str(path))
        done = subprocess.run(
            [
                "setpriv",
                "--no-new-privs",
                f"--bounding-set={capabilities}",
                sys.executable,
                "-c",
                code,
            ],
            capture_output=True,
            text=True,
            check=False,
        )
    expected = f"{path} belongs to nobody; add CAP_DAC_OVERRIDE"
    assert (expected in done.stderr) is not may_ignore_owners, done.stderr


@pytest.mark.slow
def test_ovsdb_errors_raise_fast_path_error(switch: DummySwitch) -> None:
    invalid = {"op": "select", "table": "No_such", "where": []}
    with pytest.raises(FastPathError, match="No table named No_such"):
        ovsdb.transact(switch.directory / "db.sock", invalid)
    with pytest.raises(FastPathError, match="OVS_RUNDIR"):
        ovsdb.transact(switch.directory / "nowhere.sock")
