"""The plugin interface for features: node components built only on the public library.

A feature is declared as one `Feature` value. From it, the node starts the feature and adds its
settings, report section, metrics, API routes and commands.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, Literal, Protocol

from meshnet.values import Value

if TYPE_CHECKING:
    import click

    from meshnet.aio.mesh import Mesh
    from meshnet.http.messages import Routes
    from meshnet.ids import Interface
    from meshnet.report import Report
    from meshnet.settings.setting import Setting, Settings


Samples = Iterable[tuple[tuple[str, ...], float]]
"""The samples of a labelled metric, as (label values, value) pairs."""


class Metric(Value):
    """The definition of a metric that is derived from the feature's section of the report.

    ``read`` takes that section, and returns a number or, if there are ``labels``, `Samples`.
    """

    name: str
    kind: Literal["counter", "gauge"]
    help: str
    read: Callable[[Any], float | Samples]
    labels: tuple[str, ...] = ()


class Shared[T](Protocol):
    """A lazily started resource that several features of a node use; see `Node.shared`."""

    @property
    def running(self) -> T | None:
        """The resource that the node's features share, or None if none has started it yet."""
        ...

    async def start(self) -> T:
        """Return the features' shared resource, starting it if needed or if it failed before."""
        ...

    async def started(self) -> T:
        """Wait until another node feature has started the shared resource, and return it."""
        ...


class Node(Protocol):
    """The services that a node provides to its features."""

    @property
    def mesh(self) -> Mesh:
        """The running mesh instance through which this node's features reach other peers."""
        ...

    @property
    def settings(self) -> Settings:
        """The node's current settings. `meshnet reload` may change those marked as live."""
        ...

    @property
    def features(self) -> Sequence[Feature]:
        """All features (plugins such as DNS and IPAM) that this node has loaded."""
        ...

    @property
    def is_ready(self) -> bool:
        """True once the features' ``ready`` hooks have returned or timed out."""
        ...

    @property
    def is_replaced(self) -> bool:
        """True while the node stops for a successor (``--take-over``).

        Features then leave their devices, routes and rules in place.
        """
        ...

    def shared[T](self, make: Callable[[Node], AbstractAsyncContextManager[T]]) -> Shared[T]:
        """Return the node's single instance of the resource that ``make`` creates.

        The resource outlives a failing feature, and is closed after the last feature stops.
        """
        ...

    def take_addresses(self, addresses: Sequence[Interface]) -> None:
        """Assign overlay addresses to the host, replacing those from the previous call.

        Raises MeshError if they cannot be assigned.
        """
        ...

    def report(self) -> Report:
        """Return the node's full status report, including the sections of its features."""
        ...

    def serve(
        self, setting: Setting[Any], address: tuple[str, int], routes: Routes
    ) -> AbstractAsyncContextManager[str]:
        """Serve HTTP ``routes`` at ``address``, the value of ``setting``. Features may share it.

        Entering returns the bound ``HOST:PORT``. It raises MeshError if the address cannot be
        bound, or if another feature already serves one of the routes there.
        """
        ...

    def at_end(self, close: Callable[[], object]) -> None:
        """Register ``close`` to be called after the mesh has stopped and notified its peers."""
        ...


class Parts(Value):
    """The hooks that a running feature contributes to its node.

    ``report`` returns its JSON-serialisable report section. ``routes`` extend the local API.
    ``work`` runs for the feature's lifetime; if it raises, the node logs the error and restarts the
    feature. ``reloaded`` is called after the node has reloaded its settings.

    ``ready`` delays the node's readiness (``READY=1``), for a limited time. It returns "" once the
    feature is usable, or the reason why waiting cannot help.
    """

    report: Callable[[], object] | None = None
    routes: Routes | None = None
    work: Coroutine[Any, Any, object] | None = None
    reloaded: Callable[[], Coroutine[Any, Any, object]] | None = None
    ready: Callable[[], Coroutine[Any, Any, str]] | None = None


class Lazy(Value):
    """A function that is imported at its first call, from a ``reference`` such as ``a.b:name``."""

    reference: str

    def __call__(self, *args: object) -> Any:
        """Import the function, and return the result of calling it."""
        return self.resolve()(*args)

    async def call_async(self, *args: object) -> Any:
        """Import an async function in a thread, so as not to delay frames, and await its result."""
        from meshnet.aio.tasks import preload_module

        await preload_module(self.reference.partition(":")[0])
        return await self(*args)

    def resolve(self) -> Any:
        """Import and return the object that ``reference`` names."""
        module, _, name = self.reference.partition(":")
        return getattr(import_module(module), name)


class LazyList:
    """A function that imports and returns the referenced objects, for ``Feature.commands``."""

    def __init__(self, *references: str) -> None:
        self._items = tuple(map(Lazy, references))

    def __call__(self) -> list[Any]:
        """Import the objects, and return them in order."""
        return [each.resolve() for each in self._items]


def bind_routes(handlers: Mapping[tuple[str, str], Lazy], node: Node) -> Routes:
    """Return routes that import each handler on first use, and pass it ``node`` and the request."""
    return {route: partial(handler.call_async, node) for route, handler in handlers.items()}


def _run_nothing(_node: Node) -> AbstractAsyncContextManager[Parts]:
    """Return a context with no runtime hooks, the default for a feature with only CLI commands."""
    return nullcontext(Parts())


class Feature(Value):
    """The declaration of a feature. Its module must import neither the node nor click.

    - ``run`` is entered after the mesh starts, and exited before it stops. A `MeshError` during
      node startup is fatal, like an invalid option.
    - ``check`` raises ConfigError for conflicting settings, before anything is started.
    - ``commands`` builds its `meshnet` subcommands, which call the node via `meshnet.client`.
    - ``around_reset`` wraps `meshnet reset` and `uninstall`, to undo changes that those
      subcommands made and that the node is not permitted to undo.

    Every start of a node or of a command loads the declaration. `Lazy` and `LazyList` defer the
    import of these functions until they are needed.
    """

    name: str
    run: Callable[[Node], AbstractAsyncContextManager[Parts]] = _run_nothing
    settings: Sequence[Setting[Any]] = ()
    metrics: Sequence[Metric] = ()
    check: Callable[[Settings], None] | None = None
    commands: Callable[[], Sequence[click.Command]] | None = None
    around_reset: Callable[[], AbstractContextManager[object]] | None = None
