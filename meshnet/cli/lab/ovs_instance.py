"""A private Open vSwitch instance for one lab host, with its own database and sockets."""

from __future__ import annotations

import json
import subprocess
import time
from pathlib import Path

from meshnet.cli.lab.hosts import LabError, Namespace, terminate
lazy from meshnet.linux.kernel import has_openvswitch

_NIC = "nic0"
_WAIT_S = 10.0
# Open vSwitch 3.1 finds no CPU cores in the first seconds after boot, and forwards nothing.
_MIN_UPTIME_S = 11.0
_POLL_S = 0.01


class OvsInstance:
    """Runs ovsdb-server and ovs-vswitchd in ``namespace``, with ``directory`` as OVS_RUNDIR.

    Without the kernel datapath, the host's ``eth0`` becomes an OVS bridge, because the user-space
    datapath can tunnel only through NICs that it owns. Failures raise LabError.
    """

    def __init__(self, namespace: Namespace, directory: Path) -> None:
        self.directory = directory
        self._namespace = namespace
        self._processes: list[subprocess.Popen[bytes]] = []
        directory.mkdir()
        database = directory / "conf.db"
        self._run("ovsdb-tool", "create", str(database))
        self._start("ovsdb-server", str(database), f"--remote=punix:{directory}/db.sock")
        self.vsctl("--no-wait", "init")
        self._in_kernel = has_openvswitch()
        self.start()
        if not self._in_kernel:
            self._bridge_nic()

    def close(self) -> None:
        terminate(self._processes)

    def kill(self) -> None:
        """Kill ovs-vswitchd with SIGKILL."""
        killed = self._processes.pop()
        killed.kill()
        killed.wait()

    def start(self) -> None:
        """Start ovs-vswitchd, initially or after `kill`."""
        time.sleep(max(0.0, _MIN_UPTIME_S - time.monotonic()))
        system = () if self._in_kernel else ("--disable-system",)
        self._start("ovs-vswitchd", f"unix:{self.directory}/db.sock", *system)

    def vsctl(self, *arguments: str) -> None:
        """Run ovs-vsctl against this instance's database. Raises LabError."""
        self._run("ovs-vsctl", f"--db=unix:{self.directory}/db.sock", *arguments)

    def add_flow(self, bridge: str, flow: str) -> None:
        """Add an OpenFlow rule to a bridge with ovs-ofctl. Raises LabError."""
        control = f"unix:{self.directory}/{bridge}.mgmt"
        self._run("ovs-ofctl", "-O", "OpenFlow13", "add-flow", control, flow)

    def _start(self, daemon: str, *arguments: str) -> None:
        control = self.directory / f"{daemon}.ctl"
        control.unlink(missing_ok=True)
        with (self.directory / f"{daemon}.log").open("ab") as log:
            process = self._namespace.start(
                *("env", f"OVS_RUNDIR={self.directory}", daemon, *arguments),
                *(f"--unixctl={control}", "-vconsole:warn"),
                stdout=log,
            )
        self._processes.append(process)
        deadline = time.monotonic() + _WAIT_S
        while not control.exists():
            if process.poll() is not None or time.monotonic() > deadline:
                lines = (self.directory / f"{daemon}.log").read_text(errors="replace").splitlines()
                raise LabError(f"{daemon} did not start: {lines[-1] if lines else 'no output'}")
            time.sleep(_POLL_S)

    def _bridge_nic(self) -> None:
        """Replace ``eth0`` with an OVS bridge that takes over the NIC's addresses and routes."""
        [nic] = json.loads(self._run("ip", "-json", "addr", "show", "dev", "eth0"))
        routes = json.loads(self._run("ip", "-json", "route", "show", "dev", "eth0"))
        self._namespace.ip(
            "addr flush dev eth0",
            "link set eth0 down",
            f"link set eth0 name {_NIC}",
            f"link set {_NIC} up",
        )
        # Otherwise the host's stack would also receive each packet directly from the NIC.
        conf = "/proc/sys/net/{}/conf/" + _NIC
        self._run(
            *("sh", "-c"),
            f"echo 1 > {conf.format('ipv4')}/rp_filter; "
            f"echo 1 > {conf.format('ipv6')}/disable_ipv6",
        )
        self.vsctl(
            *("add-br", "eth0", "--", "set", "bridge", "eth0", "datapath_type=netdev"),
            *(f"other_config:hwaddr={json.dumps(nic['address'])}", "--", "add-port", "eth0", _NIC),
        )
        self._namespace.ip(
            f"link set eth0 mtu {nic['mtu']} up",
            *(
                f"addr add {each['local']}/{each['prefixlen']} dev eth0"
                for each in nic["addr_info"]
                if each["scope"] == "global"
            ),
            *(f"route replace {route['dst']} dev eth0" for route in routes),
        )

    def _run(self, *arguments: str) -> str:
        result = self._namespace.run(*arguments)
        if result.returncode != 0:
            lines = result.stderr.strip().splitlines() or ["no error output"]
            raise LabError(f"{arguments[0]}: {lines[-1]}")
        return result.stdout
