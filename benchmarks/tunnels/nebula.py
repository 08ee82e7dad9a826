"""The Nebula tunnel."""

import json

from meshnet.cli.lab.hosts import check_tools
from tunnels.programs import find_sibling, run_program
from tunnels.site import Condition, Site

_DEVICE = "nebula0"
_PORT = 4242


class Nebula:
    """Nebula with the buffer sizes that its authors recommend for throughput.

    The default cipher is AES, for CPUs with AES instructions. The offloads of Nebula 1.12 are off
    by default, so the configuration enables them. Older releases ignore those keys.
    """

    def __init__(self, name: str = "nebula", program: str = "nebula", cipher: str = "aes") -> None:
        self.name = name
        self._program = program
        self._cert = find_sibling(program, "nebula-cert")
        self._cipher = cipher

    def supports(self, _condition: Condition) -> bool:
        return True

    def check(self) -> None:
        check_tools((self._program, "nebula"), (self._cert, "nebula"))

    def start(self, site: Site) -> None:
        hosts = (*site.relays, *site.hosts)
        authority = hosts[0].directory / "authority"
        authority.mkdir()
        ca = ["-out-crt", str(authority / "ca.crt"), "-out-key", str(authority / "ca.key")]
        run_program(self._cert, "ca", "-name", "benchmark", *ca)
        for host in hosts:
            run_program(
                *(self._cert, "sign", "-name", host.name, "-ip", host.inner_cidr),
                *("-ca-crt", str(authority / "ca.crt"), "-ca-key", str(authority / "ca.key")),
                *("-out-crt", str(host.directory / "host.crt")),
                *("-out-key", str(host.directory / "host.key")),
            )
        allow_all = [{"port": "any", "proto": "any", "host": "any"}]
        for host in hosts:
            # The relay is also the lighthouse, from which the hosts learn each other's relays.
            is_relay = host in site.relays
            relays = [] if is_relay else [relay.inner for relay in site.relays]
            known = () if is_relay else site.relays or site.list_peers(host)
            configuration = {
                "pki": {
                    "ca": str(authority / "ca.crt"),
                    "cert": str(host.directory / "host.crt"),
                    "key": str(host.directory / "host.key"),
                },
                "static_host_map": {other.inner: [other.endpoint(_PORT)] for other in known},
                "lighthouse": {"am_lighthouse": is_relay, "hosts": relays},
                "relay": {"am_relay": is_relay, "relays": relays},
                "listen": {
                    "host": host.underlay,
                    "port": _PORT,
                    "batch": 64,
                    "udp_offloads": True,
                    "read_buffer": 10485760,
                    "write_buffer": 10485760,
                },
                "cipher": self._cipher,
                "tun": {
                    "dev": _DEVICE,
                    "mtu": site.condition.inner_mtu,
                    "tx_queue": 1000,
                    "use_offloads": True,
                },
                "firewall": {"outbound": allow_all, "inbound": allow_all},
            }
            # JSON is valid YAML.
            path = host.directory / "nebula.yml"
            path.write_text(json.dumps(configuration))
            host.start(self._program, "-config", str(path))

    def get_cipher(self, _site: Site) -> str:
        return self._cipher
