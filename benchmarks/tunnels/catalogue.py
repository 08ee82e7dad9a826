"""The registry of tunnels to compare, by name."""

import os
from pathlib import Path

from meshnet.cli.lab.hosts import UNDERLAY_IPV4, UNDERLAY_IPV6, LabError
from tunnels.command import Floor
from tunnels.fastd import Fastd
from tunnels.kernel import BridgedVxlan, OpenVSwitch, Veth, Vxlan
from tunnels.meshnet_node import THIS_CHECKOUT, UNENCRYPTED, MeshnetNode
from tunnels.nebula import Nebula
from tunnels.tinc import Tinc
from tunnels.tunnel import Tunnel
from tunnels.wireguard_go import WireguardGo

_UNDERLAY = f"{UNDERLAY_IPV4},{UNDERLAY_IPV6}"


def _meshnet(name: str, checkout: Path) -> tuple[Tunnel, ...]:
    """Return the meshnet tunnels of a checkout: the default configuration and its variants."""

    def variant(
        suffix: str, cipher: str = "", options: dict[str, str] | None = None, fastpath: str = ""
    ) -> MeshnetNode:
        return MeshnetNode(f"{name}{suffix}", cipher, options, fastpath, checkout)

    trusted = {"--trusted-subnets": _UNDERLAY}
    return (
        variant(""),
        variant("-chacha", "ChaCha20-Poly1305", {"--cipher": "chacha20-poly1305"}),
        variant("-no-offload", options={"--offload": "off"}),
        variant("-workers", options={"--workers": "2"}),
        variant("-trusted", UNENCRYPTED, trusted),
        *(
            variant(f"-{driver}", UNENCRYPTED, trusted, driver)
            for driver in ("vxlan", "odp", "ovs")
        ),
        MeshnetNode(f"{name}-containers", checkout=checkout, containers=True),
    )


def _nebula(name: str, program: str) -> tuple[Tunnel, ...]:
    return Nebula(name, program), Nebula(f"{name}-chacha", program, "chachapoly")


_ALL: tuple[Tunnel, ...] = (
    Veth(),
    Vxlan(),
    BridgedVxlan(),
    OpenVSwitch(),
    *_meshnet("meshnet", THIS_CHECKOUT),
    Floor(),
    Tinc(),
    Fastd(),
    *_nebula("nebula", "nebula"),
    WireguardGo(),
)
TUNNELS = {tunnel.name: tunnel for tunnel in _ALL}


def build(name: str, path: Path) -> dict[str, Tunnel]:
    """Return the tunnel variants of another build, with names prefixed by ``name``.

    ``path`` is a meshnet checkout, or another tunnel's executable, which is identified by its file
    name. Raises LabError if it is neither.
    """
    path = path.absolute()
    if not path.exists():
        raise LabError(f"{name}: {path} does not exist")
    program = str(path)
    tunnels: tuple[Tunnel, ...]
    if (path / "meshnet/node").is_dir():
        tunnels = _meshnet(name, path)
    elif path.is_dir():
        raise LabError(f"{name}: {path} is not a meshnet checkout")
    elif not os.access(path, os.X_OK):
        raise LabError(f"{name}: {path} is not executable")
    elif path.name.startswith("nebula"):
        tunnels = _nebula(name, program)
    elif path.name.startswith("wireguard-go"):
        tunnels = (WireguardGo(name, program),)
    elif path.name.startswith("tincd"):
        tunnels = (Tinc(name, program),)
    elif path.name.startswith("fastd"):
        tunnels = (Fastd(name, program),)
    else:
        raise LabError(
            f"{name}: unknown tunnel {path.name}: the file name must start with nebula, "
            "wireguard-go, tincd or fastd"
        )
    return {tunnel.name: tunnel for tunnel in tunnels}
