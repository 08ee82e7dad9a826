"""Opens the maps of `Mesh.map` and `Mesh.expiring_map`, once they have the mesh's contents."""

from __future__ import annotations

from typing import Any

from meshnet.aio.channel import Channel
from meshnet.aio.expiring_map import ExpiringMap, build_channel_name, check_ttl
from meshnet.aio.expiry import Expiry
from meshnet.aio.runtime import Runtime, build_channel_id
from meshnet.aio.shared_map import BYTES, Codec, Map
from meshnet.crdt.orset import OrMap
from meshnet.errors import ConfigError


async def open_map(
    runtime: Runtime, name: str, codec: Codec[Any] | None, timeout_s: float, allow_offline: bool
) -> Map[Any]:
    codec = _select_codec(codec)
    return Map(await _open_channel(runtime, name, timeout_s, allow_offline), codec)


async def open_expiring_map(
    runtime: Runtime,
    name: str,
    codec: Codec[Any] | None,
    ttl_s: float,
    timeout_s: float,
    allow_offline: bool,
) -> ExpiringMap[Any]:
    codec = _select_codec(codec)
    check_ttl(ttl_s)
    channel = await _open_channel(runtime, build_channel_name(name), timeout_s, allow_offline)
    if name not in runtime.expiries:
        runtime.expiries[name] = Expiry(runtime.get_engine(), channel, ttl_s)
    await runtime.expiries[name].is_loaded.wait()
    return ExpiringMap(runtime.expiries[name], codec, ttl_s)


def _select_codec(codec: Codec[Any] | None) -> Codec[Any]:
    if codec is not None and not isinstance(codec, Codec):
        raise ConfigError(f"invalid codec {codec!r}: expected meshnet.JSON, TEXT or a Codec")
    return codec or BYTES


async def _open_channel(
    runtime: Runtime, name: str, timeout_s: float, allow_offline: bool
) -> Channel[OrMap]:
    build_channel_id(name, OrMap)  # An invalid name must fail before the wait.
    await runtime.waits.wait_caught_up(timeout_s, allow_offline=allow_offline)
    runtime.get_engine()  # It raises if the mesh has stopped meanwhile.
    channel = runtime.open_channel(name, OrMap)
    await channel.wait_consistent()
    return channel
