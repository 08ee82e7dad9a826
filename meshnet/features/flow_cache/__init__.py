"""The eBPF flow cache, which lets established flows bypass the bridge and netfilter.

- Offers: `iter_cached_traffic`, the traffic that packet sampling cannot see.
- Needs: `fastpath` for the setting of the tunnel shortcut.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from operator import itemgetter
lazy import asyncio
lazy from concurrent.futures import ThreadPoolExecutor

from meshnet.errors import ConfigError, FastPathError
from meshnet.feature import Feature, Metric, Node, Parts
from meshnet.features.fastpath import TUNNEL_SHORTCUT
from meshnet.settings.setting import Setting, Settings
lazy from meshnet.linux.flow_cache.cache import FlowCache, describe_error
lazy from meshnet.settings.core import NO_TAP

FLOW_CACHE = Setting(
    "flow-cache",
    "auto",
    "let containers' established flows bypass the bridge and netfilter, with eBPF; "
    "on fails if the host cannot",
    choices=("auto", "on", "off"),
    is_live=False,
)
_COUNTERS = "hits", "misses", "shortcut_hits", "entries", "ports"


class _Status:
    """The node's cache, or the reason why it has none."""

    cache: FlowCache | None = None
    reason = ""

    def report(self) -> dict[str, object]:
        reason = self.cache.error if self.cache else self.reason
        counters = self.cache.read_counters() if self.cache else dict.fromkeys(_COUNTERS, 0)
        return {"active": not reason, "reason": reason, **counters}


def _provide_status(_node: Node) -> AbstractAsyncContextManager[_Status]:
    return nullcontext(_Status())


def iter_cached_traffic(node: Node) -> Iterator[tuple[bytes, int]]:
    """Yield the start of a frame of each cached flow, and its payload bytes since the last call.

    The frame has its destination after DNAT, and its source before SNAT.
    """
    status = node.shared(_provide_status).running
    return status.cache.iter_traffic() if status and status.cache else iter(())


def _check(settings: Settings) -> None:
    if settings[FLOW_CACHE] == "on" and settings[NO_TAP]:
        raise ConfigError("--flow-cache on needs a TAP device; omit --no-tap")
    if settings[FLOW_CACHE] == "off" and settings[TUNNEL_SHORTCUT]:
        raise ConfigError("--tunnel-shortcut needs the flow cache; omit --flow-cache off")


def _load(node: Node) -> FlowCache | str:
    """Return the loaded cache, or the reason why the node has none."""
    if node.settings[FLOW_CACHE] == "off":
        return "disabled (--flow-cache)"
    if (tap := node.mesh.port) is None or node.mesh.interface in ("", tap.name):
        return "the node has no bridge (--bridge)"
    try:
        return FlowCache(tap.name, has_shortcut=node.settings[TUNNEL_SHORTCUT])
    except OSError as error:
        return describe_error(error)


@asynccontextmanager
async def _run(node: Node) -> AsyncIterator[Parts]:
    status = await node.shared(_provide_status).start()
    cache = await asyncio.to_thread(_load, node) if node.mesh.interface else _load(node)
    if isinstance(cache, str):
        if node.settings[TUNNEL_SHORTCUT]:
            raise FastPathError(f"no flow cache: {cache}; omit --tunnel-shortcut")
        if node.settings[FLOW_CACHE] == "on":
            raise FastPathError(f"no flow cache: {cache}; omit --flow-cache on")
        status.reason = cache
        yield Parts(report=status.report)
        return
    # The thread runs as long as the node, so it must not occupy the default executor.
    executor, loop = ThreadPoolExecutor(1, "flow-cache"), asyncio.get_running_loop()
    running, status.cache = loop.run_in_executor(executor, cache.run), cache

    async def supervise() -> None:
        await asyncio.shield(running)

    try:
        yield Parts(report=status.report, work=supervise())
    finally:
        status.cache, status.reason = None, "stopped"
        cache.stop()
        closed = loop.run_in_executor(executor, cache.close)
        executor.shutdown(wait=False)
        await asyncio.shield(closed)


FEATURE = Feature(
    "flow_cache",
    _run,
    settings=[FLOW_CACHE],
    metrics=[
        Metric(
            "meshnet_flow_cache_active",
            "gauge",
            "1 if the flow cache is loaded. `meshnet status --verbose` shows why it is not.",
            lambda part: int(part["active"]),
        ),
        Metric(
            "meshnet_flow_cache_entries",
            "gauge",
            "Entries in the flow cache, one for each direction of a flow.",
            itemgetter("entries"),
        ),
        Metric(
            "meshnet_flow_cache_hits",
            "counter",
            "Packets that the flow cache has forwarded.",
            itemgetter("hits"),
        ),
        Metric(
            "meshnet_flow_cache_misses",
            "counter",
            "TCP and UDP packets that the flow cache has left to the bridge.",
            itemgetter("misses"),
        ),
        Metric(
            "meshnet_flow_cache_shortcut_hits",
            "counter",
            "Hits that have also bypassed the VXLAN device (`--tunnel-shortcut`).",
            itemgetter("shortcut_hits"),
        ),
    ],
    check=_check,
)
