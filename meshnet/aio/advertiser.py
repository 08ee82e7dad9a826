"""`Advertiser`: resolves the DNS names among the advertised addresses, and follows changes."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from ipaddress import ip_address
from typing import NoReturn, Protocol

from meshnet._util.hostnames import is_loopback_name
from meshnet.aio.config import parse_advertise
from meshnet.aio.net.resolver import ResolveError, Resolver
from meshnet.aio.troubles import Troubles
from meshnet.core.topology.records import MAX_ENDPOINTS, is_dialable
from meshnet.ids import Endpoint, split_host_port
from meshnet.troubles import Trouble

# getaddrinfo reports no TTL. Dynamic DNS records commonly have one of 60 s.
REFRESH_INTERVAL_S = 30.0
# A host may start its node before its resolver works.
RETRY_INTERVAL_S = 5.0
_SOURCE = "mesh.advertise"


class AdvertisingMesh(Protocol):
    """The part of `Mesh` that `Advertiser` uses."""

    overlay_hosts: Collection[str]

    def set_advertised(self, endpoints: tuple[Endpoint, ...]) -> None: ...


class Advertiser:
    """The task that keeps a peer's advertised addresses equal to those of its configured names."""

    def __init__(self, mesh: AdvertisingMesh, troubles: Troubles) -> None:
        self._mesh = mesh
        self._troubles = troubles
        self._task: asyncio.Task[None] | None = None

    def start(self, texts: tuple[str, ...], listen: tuple[str, int]) -> None:
        """Follow these ``HOST[:PORT]`` instead of the previous ones, if any of them is a name."""
        self.stop()
        if not all(parse_advertise(text, listen[1]) for text in texts):
            self._task = asyncio.create_task(self._run(texts, *listen))

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            self._task = None
            self._troubles.tell(_SOURCE, ())

    async def _run(self, texts: tuple[str, ...], listen_host: str, port: int) -> NoReturn:
        resolver = Resolver()
        # A name keeps its last addresses while its lookups fail.
        known = {text: [each] if (each := parse_advertise(text, port)) else [] for text in texts}
        names = [text for text, endpoints in known.items() if not endpoints]
        while True:
            troubles = []
            for name in names:
                try:
                    known[name] = await self._resolve(resolver, name, listen_host, port)
                except ResolveError as error:
                    text = f"cannot resolve the advertised name: {error}"
                    advice = "Correct --advertise or the DNS record. The node keeps retrying."
                    troubles.append(
                        Trouble("advertise-unresolved", text, about=name, advice=advice)
                    )
                found = dict.fromkeys(each for endpoints in known.values() for each in endpoints)
                self._mesh.set_advertised(tuple(found)[:MAX_ENDPOINTS])
            self._troubles.tell(_SOURCE, troubles)
            await asyncio.sleep(RETRY_INTERVAL_S if troubles else REFRESH_INTERVAL_S)

    async def _resolve(
        self, resolver: Resolver, text: str, listen_host: str, default_port: int
    ) -> list[Endpoint]:
        """Return the addresses of a name that peers can dial. Raises ResolveError."""
        name, port = split_host_port(text, default_port)
        # Debian's /etc/hosts maps the host's own name to 127.0.1.1.
        allows_loopback = is_loopback_name(name) or ip_address(listen_host).is_loopback
        found = await resolver.resolve(name, port)
        usable = [
            each
            for each in found
            if is_dialable(each)
            and each.host not in self._mesh.overlay_hosts
            and (allows_loopback or not ip_address(each.host).is_loopback)
        ]
        if not usable:
            raise ResolveError(f"{name}: other peers cannot dial its address {found[0].host}")
        return sorted(usable)  # DNS servers rotate records, which must not cause gossip.
