"""The fastd tunnel."""

import re

from meshnet.cli.lab.hosts import check_tools
from tunnels.programs import run_program
from tunnels.site import Condition, Site

_DEVICE = "fastd0"
_PORT = 10000
_METHOD = "salsa2012+umac"
_KEYS = re.compile(r"Secret: (\w+)\s+Public: (\w+)")


class Fastd:
    """fastd in TAP mode, with the cipher that its authors describe as fastest on most hardware."""

    def __init__(self, name: str = "fastd", program: str = "fastd") -> None:
        self.name = name
        self._program = program

    def supports(self, condition: Condition) -> bool:
        return condition.is_pair

    def check(self) -> None:
        check_tools((self._program, "fastd"))

    def start(self, site: Site) -> None:
        near, far = site.hosts
        keys = {host.name: _generate_keys(self._program) for host in site.hosts}
        for host, other in ((near, far), (far, near)):
            secret, _ = keys[host.name]
            _, public = keys[other.name]
            configuration = host.directory / "fastd.conf"
            configuration.touch(mode=0o600)
            configuration.write_text(
                f'mode tap;\ninterface "{_DEVICE}";\nmtu {site.condition.inner_mtu};\n'
                f'method "{_METHOD}";\nbind {host.endpoint(_PORT)};\nsecret "{secret}";\n'
                f'peer "{other.name}" {{\n key "{public}";\n'
                f" remote {other.endpoint(_PORT)};\n}}\n"
            )
            host.start(self._program, "--config", str(configuration))
            host.configure_device(_DEVICE, site.condition.inner_mtu)

    def get_cipher(self, _site: Site) -> str:
        return _METHOD


def _generate_keys(program: str) -> tuple[str, str]:
    output = run_program(program, "--generate-key")
    found = _KEYS.search(output)
    assert found is not None, output
    return found[1], found[2]
