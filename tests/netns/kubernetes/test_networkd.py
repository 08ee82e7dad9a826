"""The add-on's pod exempts its devices from a running systemd-networkd, through a private bus."""

import os
import shutil
import sys
from pathlib import Path

import pytest

from meshnet.cli.lab.hosts import Underlay, terminate
from meshnet.node.pod.networkd import remove_exemption
from netns.fixtures.tools import assert_succeeds, parse_json_output, wait_until

# Like Flatcar's default, this matches every device but a few kinds, of which TAP is not one.
DEFAULT_NETWORK = "[Match]\nName=*\nType=!loopback bridge\nDriver=!veth\n[Network]\nDHCP=yes\n"
BUS_CONFIG = """<busconfig><listen>unix:path=/run/dbus/system_bus_socket</listen>
<policy context="default"><allow user="*"/><allow own="*"/>
<allow send_destination="*"/><allow receive_sender="*"/></policy></busconfig>"""
# networkd waits for udev unless /sys is read-only, as in a container.
BUS = """set -e
mount --make-rprivate /
mount -t sysfs -o ro sysfs /sys
cp /etc/passwd "$1/passwd" && mount --bind "$1/passwd" /etc/passwd
grep -q ^systemd-network: /etc/passwd || echo systemd-network:x:998:998::/:/bin/false >>/etc/passwd
mount --bind "$1/run" /run
exec "$2" --nofork --config-file="$1/bus.conf"
"""
EXEMPT = """import pathlib, sys
from meshnet.node.pod.networkd import exempt_devices
exempt_devices(pathlib.Path(sys.argv[1]), "mesh0", "meshbr0")
"""


class NetworkdHost:
    """A host whose /run is ``directory``/run, in which networkd and a bus can run."""

    def __init__(self, namespace, directory):
        self._namespace, self._directory = namespace, directory
        self.run_dir, self.processes = directory / "run", []
        for name in ("dbus", "systemd/network"):
            (self.run_dir / name).mkdir(parents=True)
        (self.run_dir / "systemd/network/zz-default.network").write_text(DEFAULT_NETWORK)
        (directory / "bus.conf").write_text(BUS_CONFIG)

    def start_networkd(self):
        search_path = f"{os.environ['PATH']}:/usr/lib/systemd:/lib/systemd"
        networkd = shutil.which("systemd-networkd", path=search_path)
        if not (networkd and (daemon := shutil.which("dbus-daemon"))):
            pytest.skip("not on this machine: no systemd-networkd or no dbus-daemon")
        start, log = self._namespace.start, self._directory / "networkd.log"
        bus = start("unshare", "--mount", "sh", "-c", BUS, "sh", str(self._directory), daemon)
        self.processes.append(bus)
        wait_until((self.run_dir / "dbus/system_bus_socket").exists, 30, "the bus")
        log.touch()
        script = f"SYSTEMD_LOG_LEVEL=debug exec {networkd} 2>{log}"
        self.processes.append(start("nsenter", f"-t{bus.pid}", "--mount", "sh", "-c", script))
        wait_until(lambda: "Successfully acquired" in log.read_text(), 30, "networkd's bus name")
        wait_until((self.run_dir / "systemd/netif/state").exists, 30, "networkd's state")

    def exempt_devices(self):
        """Run the pod's step, and return the warnings that it logs."""
        result = self._namespace.run(sys.executable, "-c", EXEMPT, str(self.run_dir))
        assert_succeeds(result)
        return result.stderr

    def create_tap(self):
        assert_succeeds(self._namespace.run("ip", "tuntap", "add", "mesh0", "mode", "tap"))

    def wait_for_tap(self, *states):
        [link] = parse_json_output(self._namespace.run("ip", "-json", "link", "show", "mesh0"))
        file = self.run_dir / f"systemd/netif/links/{link['ifindex']}"
        lines = {f"ADMIN_STATE={state}" for state in states}
        wait_until(lambda: file.exists() and lines & set(file.read_text().split()), 30, states[0])


@pytest.fixture
def host(tmp_path: Path):
    with Underlay(1) as underlay:
        host = NetworkdHost(underlay.hosts[0], tmp_path)
        yield host
        terminate(host.processes)


def test_networkd_ignores_a_tap_device_that_is_created_later(host):
    host.start_networkd()
    assert host.exempt_devices() == ""
    host.create_tap()
    host.wait_for_tap("unmanaged")


def test_networkd_releases_an_existing_tap_device_and_is_reloaded_once(host):
    host.start_networkd()
    host.create_tap()
    host.wait_for_tap("configuring", "configured")
    assert host.exempt_devices() == ""
    host.wait_for_tap("unmanaged")
    # Another reload would fail without the bus, and is not needed.
    terminate(host.processes[:1])
    assert len(remove_exemption(host.run_dir)) == 1
    assert remove_exemption(host.run_dir) == []
    assert host.exempt_devices() == ""


def test_the_exemption_precedes_networkd_and_a_failed_reload_is_only_logged(host):
    assert host.exempt_devices() == ""
    host.start_networkd()
    terminate(host.processes[1:])
    remove_exemption(host.run_dir)
    assert "networkd" in host.exempt_devices()
