"""The tinc tunnel, versions 1.0 and 1.1."""

import re
import signal
from functools import partial

from meshnet.cli.lab.hosts import check_tools
from tunnels.programs import find_sibling, run_program
from tunnels.site import Condition, Host, Site

_DEVICE = "tinc0"
_CIPHER, _DIGEST = "aes-128-cbc", "sha256"
_KEY_BITS = 2048
_PMTU = re.compile(r"pmtu \d+ \(min (\d+) max \d+\)")
_ETHERNET_HEADER_BYTES = 14
# Debian builds it without jumbo frames.
_MAX_MTU = 1500


class Tinc:
    """tinc, tuned for throughput beyond its defaults.

    It uses AES-128, larger socket buffers, and a replay window large enough to tolerate reordering.
    """

    def __init__(self, name: str = "tinc", program: str = "tincd") -> None:
        self.name = name
        self._program = program
        self._tool = find_sibling(program, "tinc")

    def supports(self, condition: Condition) -> bool:
        return condition.is_pair

    def check(self) -> None:
        check_tools((self._program, "tinc"))
        if self._has_tool():
            check_tools((self._tool, "tinc"))

    def start(self, site: Site) -> None:
        near, far = site.hosts
        mtu = min(site.condition.inner_mtu, _MAX_MTU)
        for host, other in ((near, far), (far, near)):
            hosts = host.directory / "hosts"
            hosts.mkdir()
            (host.directory / "tinc.conf").write_text(
                f"Name = {host.name}\nConnectTo = {other.name}\nMode = switch\n"
                f"Interface = {_DEVICE}\nAddressFamily = any\nExperimentalProtocol = no\n"
                "ReplayWindow = 1024\nUDPRcvBuf = 4194304\nUDPSndBuf = 4194304\n"
            )
            for one in site.hosts:
                (hosts / one.name).write_text(
                    f"Address = {one.underlay}\nCipher = {_CIPHER}\n"
                    f"Digest = {_DIGEST}\nSubnet = {one.inner_route}\n"
                )
            if self._has_tool():
                run_program(
                    *self._build_cli_command(host), "--batch", "generate-rsa-keys", str(_KEY_BITS)
                )
            else:
                run_program(
                    self._program, "-c", str(host.directory), f"--generate-keys={_KEY_BITS}"
                )
        for host, other in ((near, far), (far, near)):
            public = (host.directory / "hosts" / host.name).read_text()
            (other.directory / "hosts" / host.name).write_text(public)
        for host in site.hosts:
            pid_file = host.directory / "pid"
            host.start(self._program, "-c", str(host.directory), "-D", f"--pidfile={pid_file}")
            host.configure_device(_DEVICE, mtu)
        # tinc sends frames over TCP until PMTU discovery has completed.
        frame_bytes = mtu + _ETHERNET_HEADER_BYTES
        for host, other in ((near, far), (far, near)):
            host.wait(partial(self._has_path_mtu, host, other, frame_bytes), "no path MTU")

    def get_cipher(self, _site: Site) -> str:
        return f"{_CIPHER} {_DIGEST}"

    def _has_tool(self) -> bool:
        """Return True for tinc 1.1 or later, where a separate `tinc` CLI generates keys and queries
        it."""
        return "version 1.0" not in run_program(self._program, "--version")

    def _build_cli_command(self, host: Host) -> tuple[str, ...]:
        directory = host.directory
        return (self._tool, "-c", str(directory), f"--pidfile={directory / 'pid'}")

    def _has_path_mtu(self, host: Host, other: Host, frame_bytes: int) -> bool:
        """Return True once tinc has discovered a path MTU of at least ``frame_bytes``."""
        if self._has_tool():
            # tinc probes the path only while there is traffic.
            host.namespace.run("ping", "-n", "-c", "1", "-W", "1", other.inner)
            output = run_program(*self._build_cli_command(host), "dump", "nodes")
        else:
            assert host.process is not None
            host.process.send_signal(signal.SIGUSR2)
            output = host.log.read_text(errors="replace")
        found = _PMTU.findall(output)
        return max(map(int, found), default=0) >= frame_bytes
