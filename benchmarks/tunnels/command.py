"""The tunnels that a shell command starts on both hosts: custom ones, and the floor."""

import shlex
import sys
from pathlib import Path

from tunnels.site import Condition, Site

UNKNOWN_CIPHER = "?"


class CommandTunnel:
    """A tunnel run by a shell command that creates the device and stays in the foreground.

    The command must also assign the address. `sh` runs it on the first host and then on the second,
    with these environment variables: `SIDE` (1 or 2), `UNDERLAY`, `OTHER_UNDERLAY`, `INNER` (with
    prefix length), `OTHER_INNER`, `MTU`, `OWN` (a per-host directory) and `SHARED` (a directory
    common to both hosts, for keys).
    """

    def __init__(self, name: str, command: str) -> None:
        self.name = name
        self._command = command

    def supports(self, condition: Condition) -> bool:
        return condition.is_pair

    def check(self) -> None:
        """Do nothing: the command reports its own missing dependencies."""

    def start(self, site: Site) -> None:
        near, far = site.hosts
        shared = near.directory / "shared"
        shared.mkdir()
        for host, other in ((near, far), (far, near)):
            variables = {
                "SIDE": host.number,
                "UNDERLAY": host.underlay,
                "OTHER_UNDERLAY": other.underlay,
                "INNER": host.inner_cidr,
                "OTHER_INNER": other.inner,
                "MTU": site.condition.inner_mtu,
                "OWN": host.directory,
                "SHARED": shared,
            }
            host.start(
                *("env", *(f"{name}={value}" for name, value in variables.items())),
                # The PID namespace kills the command's children, however it exits.
                *("unshare", "--pid", "--fork", "--kill-child", "sh", "-c", self._command),
            )

    def get_cipher(self, _site: Site) -> str:
        return UNKNOWN_CIPHER


class Floor(CommandTunnel):
    """The minimal tunnel in pure Python that floor.py implements."""

    name = "floor"

    def __init__(self) -> None:
        # -P keeps this directory, whose site.py shadows a standard module, off the import path.
        command = (sys.executable, "-P", str(Path(__file__).with_name("floor.py")))
        super().__init__(self.name, f"exec {shlex.join(command)}")

    def supports(self, condition: Condition) -> bool:
        """Return True only for the default underlay, which delivers each burst whole."""
        return condition == Condition()

    def get_cipher(self, _site: Site) -> str:
        return "AEGIS-128L"
