"""The wireguard-go tunnel, a user-space implementation of WireGuard."""

from functools import partial
from pathlib import Path

from meshnet.cli.lab.hosts import check_tools
from tunnels.programs import find_sibling, run_program
from tunnels.site import Condition, Host, Site

_DEVICE = "wgbench0"
_PORT = 51820
# The control socket has a fixed path under /run and would survive kill -9, so the process gets a
# private /run that disappears with it.
_START = f'mount -t tmpfs tmpfs /run && exec "$0" -f {_DEVICE}'


class WireguardGo:
    """wireguard-go with its defaults, as it has no performance settings."""

    def __init__(self, name: str = "wireguard-go", program: str = "wireguard-go") -> None:
        self.name = name
        self._program = program
        self._wg = find_sibling(program, "wg")

    def supports(self, condition: Condition) -> bool:
        return not condition.relayed

    def check(self) -> None:
        check_tools((self._program, "wireguard-go"), (self._wg, "wireguard-tools"))

    def start(self, site: Site) -> None:
        secrets = {host.name: run_program(self._wg, "genkey").strip() for host in site.hosts}
        public = {
            name: run_program(self._wg, "pubkey", text=secret).strip()
            for name, secret in secrets.items()
        }
        for host in site.hosts:
            peers = "".join(
                f"[Peer]\nPublicKey = {public[other.name]}\n"
                f"AllowedIPs = {other.inner_route}\nEndpoint = {other.endpoint(_PORT)}\n"
                for other in site.list_peers(host)
            )
            configuration = host.directory / "wg.conf"
            configuration.touch(mode=0o600)
            configuration.write_text(
                f"[Interface]\nPrivateKey = {secrets[host.name]}\nListenPort = {_PORT}\n{peers}"
            )
            host.start("unshare", "--mount", "sh", "-c", _START, self._program)
            host.wait(partial(_has_socket, host), "no control socket")
            assert host.process is not None
            enter = ("nsenter", "-t", str(host.process.pid), "--net", "--mount", "--")
            run_program(*enter, self._wg, "setconf", _DEVICE, str(configuration))
            host.configure_device(_DEVICE, site.condition.inner_mtu)

    def get_cipher(self, _site: Site) -> str:
        return "chacha20-poly1305"


def _has_socket(host: Host) -> bool:
    assert host.process is not None
    return Path(f"/proc/{host.process.pid}/root/run/wireguard/{_DEVICE}.sock").exists()
