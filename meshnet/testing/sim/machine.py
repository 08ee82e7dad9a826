"""The interface through which the emulated network reaches a simulated host."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from meshnet.core.engine.engine import Engine
from meshnet.ids import Endpoint
from meshnet.testing.sim.accounting import SentOnWire


class Machine(Protocol):
    """The members of `Host` that addressing and TCP connections use; `Host` documents them."""

    nickname: str
    address: Endpoint
    private: tuple[Endpoint, ...]
    up: bool
    reachable: bool
    engine: Engine
    sent_on_wire: SentOnWire

    @property
    def life(self) -> str: ...

    def runs(self, engine: Engine) -> bool: ...

    def when_running(self, action: Callable[[], None]) -> None: ...

    def receive_datagram(self, data: bytes, source: Endpoint) -> None: ...

    def drain(self) -> None: ...

    def drain_soon(self, then: Callable[[], None]) -> None: ...
