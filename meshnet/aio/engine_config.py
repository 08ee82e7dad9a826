"""Builds an `EngineConfig` from a mesh's settings and persisted state, and derives its PSKs."""

from __future__ import annotations

import asyncio
import os
import time

from attrs import fields_dict

from meshnet.aio.config import MeshConfig, parse_advertise
from meshnet.core.engine.config import EngineConfig
from meshnet.ids import EPHEMERAL, Endpoint, PeerName
from meshnet.ports import StatePort
from meshnet.version import __version__
from meshnet.wire.ciphers import preference_here
from meshnet.wire.identity import SEED_BYTES, Identity, psk_of_open_network, psk_of_password
from meshnet.wire.key_lifetime import KeyLifetime

_CONVERTED_FIELDS = {"psk", "ciphers", "trusted_subnets"}


class PskCache:
    """Derives PSKs from secrets, and caches them in memory so that a reload is cheap."""

    def __init__(self) -> None:
        self._derived: dict[tuple[str, str], bytes] = {}
        """Derived PSKs, keyed by (password, network)."""

    async def derive(self, config: MeshConfig) -> tuple[bytes, ...]:
        """Return the PSK for each configured secret, the offered one first."""
        psks: list[bytes] = []
        derived: dict[tuple[str, str], bytes] = {}
        for secret in config.secrets:
            if secret is None:
                psks.append(psk_of_open_network(config.network))
            elif isinstance(secret, bytes):
                psks.append(secret)
            else:
                key = (secret, config.network)
                psk = self._derived.get(key)
                if psk is None:
                    # Argon2id is deliberately slow, so keep it off the event loop, which may serve
                    # another mesh. Derive sequentially: each run takes 64 MiB.
                    psk = await asyncio.to_thread(psk_of_password, *key)
                derived[key] = psk
                psks.append(psk)
        self._derived = derived
        return tuple(psks)


def build_engine_config(
    config: MeshConfig,
    state: StatePort | None,
    psks: tuple[bytes, ...],
    listen: tuple[str, int],
    capabilities: int = 0,
) -> EngineConfig:
    """Build the engine's configuration for one start. Without ``state``, generate an identity.

    A field that `MeshConfig` has too is copied, unless it is one of `_CONVERTED_FIELDS`.
    """
    shared_names = fields_dict(MeshConfig).keys() & EngineConfig.__struct_fields__
    copied = {name: getattr(config, name) for name in shared_names - _CONVERTED_FIELDS}
    absent_s = state.absent_s if state is not None else {}
    if config.ephemeral:
        capabilities |= EPHEMERAL
    return EngineConfig(
        identity=Identity.of_seed(state.identity_seed if state else os.urandom(SEED_BYTES)),
        psk=psks[0],
        other_psks=psks[1:],
        incarnation=state.incarnation if state else _random_u64(),
        generation=state.generation if state else 0,
        counter_offset=getattr(state, "counter_offset", 0),  # Optional in a `StatePort`.
        life=_random_u64(),
        started_ms=int(time.time() * 1000),
        endpoints=compute_advertised(config, listen),
        overlay_mtu=config.mtu,
        ciphers=config.ciphers or preference_here(),
        capabilities=capabilities,
        durable=state is not None,
        key_life=KeyLifetime(config.rekey_after_s),
        absent_s={PeerName.parse(name): gone_s for name, gone_s in absent_s.items()},
        trusted_subnets=config.subnets(),
        version=__version__,
        **copied,
    )


def compute_advertised(config: MeshConfig, listen: tuple[str, int]) -> tuple[Endpoint, ...]:
    """Return the endpoints to advertise: the configured IP addresses, or ``listen``.

    A wildcard yields none, because `AddressSelector` chooses them once the peer has a link.
    """
    host, port = listen
    if config.advertise:
        return tuple(filter(None, (parse_advertise(text, port) for text in config.advertise)))
    return () if host in ("::", "0.0.0.0") else (Endpoint.of(host, port),)


def _random_u64() -> int:
    return int.from_bytes(os.urandom(8), "big")
