"""The fast path feature, which offloads frame forwarding to the kernel (``--fastpath``).

- Offers: its settings, `compute_port` and `needs_bridge`.
- Needs: `workers` for the setting that selects worker processes.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from meshnet.errors import ConfigError
from meshnet.feature import Feature, Node, Parts
from meshnet.features.workers import WORKERS
from meshnet.ids import split_host_port
from meshnet.settings.setting import Setting, Settings
lazy from meshnet.aio.config import DEFAULT_PORT
lazy from meshnet.features.fastpath.backends import open_fast_path
lazy from meshnet.settings.core import LISTEN, NO_TAP, TRUSTED_SUBNETS
lazy from meshnet.wire.fast_path import MIN_PORT

FASTPATH = Setting(
    "fastpath",
    "auto",
    "offload forwarding to the kernel; auto requires --bridge, and tries ovs, vxlan, then odp",
    choices=("auto", "off", "odp", "ovs", "vxlan"),
    is_live=False,
)
FASTPATH_PORT: Setting[int | None] = Setting(
    "fastpath-port",
    None,
    "UDP port on which the kernel receives tunnelled frames",
    kind=int,
    metavar="PORT",
    default_text="the port after the node's own: 6784 with one worker",
    is_live=False,
)
TUNNEL_SHORTCUT = Setting(
    "tunnel-shortcut",
    False,
    "let the flow cache add and remove the VXLAN header within --trusted-subnets; experimental",
    is_live=False,
)


def select_driver(settings: Settings) -> str:
    """Return the value of ``--fastpath`` that is in effect."""
    return "vxlan" if settings[TUNNEL_SHORTCUT] else settings[FASTPATH]


def compute_port(node: Node) -> int:
    """Return the fast path's UDP port: ``--fastpath-port``, or the one after the workers' ports."""
    own_port = split_host_port(node.mesh.address, None)[1]
    return node.settings[FASTPATH_PORT] or own_port + node.settings[WORKERS]


def needs_bridge(settings: Settings) -> bool:
    """Return True if a specific fast path driver is configured, which requires a bridge."""
    return select_driver(settings) not in ("auto", "off")


def _check(settings: Settings) -> None:
    if settings[TUNNEL_SHORTCUT]:
        if not settings[TRUSTED_SUBNETS]:
            raise ConfigError("--tunnel-shortcut never encrypts; set --trusted-subnets, or omit it")
        if settings[FASTPATH] not in ("auto", "vxlan"):
            driver = settings[FASTPATH]
            raise ConfigError(f"--tunnel-shortcut needs the driver vxlan; omit --fastpath {driver}")
    if needs_bridge(settings) and settings[NO_TAP]:
        option = (
            "tunnel-shortcut" if settings[TUNNEL_SHORTCUT] else f"fastpath {settings[FASTPATH]}"
        )
        raise ConfigError(f"--{option} needs a TAP device; omit --no-tap")
    port = settings[FASTPATH_PORT]
    if port is None:
        return
    if not MIN_PORT <= port < 65536:
        raise ConfigError(f"invalid --fastpath-port {port}: expected {MIN_PORT} to 65535")
    own_port = split_host_port(settings[LISTEN], DEFAULT_PORT)[1]
    if port in range(own_port, own_port + settings[WORKERS]):
        raise ConfigError(
            f"--fastpath-port {port}: the node itself uses UDP port {own_port}, plus one per "
            "additional worker; choose another port"
        )


@asynccontextmanager
async def _run(node: Node) -> AsyncIterator[Parts]:
    async def ensure_open() -> None:
        """Open the kernel fast path if none is active; newly trusted subnets may allow one."""
        if node.mesh.no_fast_path:
            await open_fast_path(node)

    await ensure_open()
    yield Parts(reloaded=ensure_open)


FEATURE = Feature(
    "fastpath", _run, settings=(FASTPATH, FASTPATH_PORT, TUNNEL_SHORTCUT), check=_check
)
