"""The interface through which another feature, Kubernetes, supplies policies and workloads."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Protocol

from meshnet.feature import Node
from meshnet.signals import Signal

if TYPE_CHECKING:
    from meshnet.features.policy.messages import Fact


class Source(Protocol):
    """A supplier of facts. See `SettingsFact` for ``pod_prefix`` and ``unguarded_namespaces``."""

    @property
    def has_policies(self) -> bool: ...
    @property
    def pod_prefix(self) -> str: ...
    @property
    def unguarded_namespaces(self) -> Sequence[str]: ...

    def stream(self) -> AsyncGenerator[Fact | None, None]:
        """Yield all facts, then None, then each change. If it ends, a new stream is opened.

        A fact is queued for the enforcer before the generator resumes.
        """
        ...

    async def list_backends(self, service: str, protocol: str, port: int) -> list[tuple[str, int]]:
        """Return the address and the port of each backend of a service's port. Raises MeshError."""
        ...


class Sources:
    """The node's sources, which must be added before the feature ``policy`` starts."""

    def __init__(self) -> None:
        self.all: list[Source] = []
        self.on_change: Signal[[], None] = Signal()

    @property
    def has_policies(self) -> bool:
        return any(source.has_policies for source in self.all)

    def add(self, source: Source) -> None:
        if source not in self.all:
            self.all.append(source)

    def notify(self) -> None:
        """Report that a source's ``has_policies`` has changed."""
        self.on_change.emit()


@asynccontextmanager
async def provide_sources(_node: Node) -> AsyncIterator[Sources]:
    """Create the node's `Sources`, as a resource shared between features."""
    yield Sources()
