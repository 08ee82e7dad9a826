"""`Channel`: the asyncio interface to one replicated CRDT."""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, Concatenate, Generic, ParamSpec, Protocol
from weakref import WeakSet

from meshnet.aio import clock
from meshnet.aio.stream import Stream
from meshnet.core.engine.engine import Engine
from meshnet.core.gossip.channels.manager import LatticeT, OpenChannel
from meshnet.crdt.base import ChangeT, Lattice, ignore_bad_entry
from meshnet.crdt.dots import Origin
from meshnet.errors import LocalProtocolError, StateError
from meshnet.events import ChannelChanged, ChannelEvent, ChannelReady, UpdatesKept, UpdatesLost
from meshnet.ids import PeerName

P = ParamSpec("P")
_Mutation = Callable[[LatticeT, Origin], LatticeT]


class _Source(Protocol[ChangeT]):
    """The structural type from which type checkers infer a CRDT channel's change type."""

    @property
    def value(self) -> Lattice[ChangeT]: ...
    def _open_stream(self) -> Stream[Any]: ...


class Channel(Generic[LatticeT]):
    """A handle for reading, updating and watching one replicated CRDT; see `Mesh.channel`."""

    def __init__(
        self, engine: Engine, opened: OpenChannel[LatticeT], drain: Callable[[], None]
    ) -> None:
        self._engine: Engine | None = engine
        self._opened = opened
        self._drain = drain
        self._queued: deque[tuple[_Mutation[LatticeT], asyncio.Future[None]]] = deque()
        """Updates queued, in order, until the channel has loaded this peer's earlier writes."""
        self._uncommitted: deque[tuple[int, asyncio.Future[None]]] = deque()
        # Weak references, so that an abandoned stream unsubscribes itself.
        self._streams: WeakSet[Stream[Any]] = WeakSet()
        self._observers: list[tuple[Callable[[LatticeT], object], Callable[[], object]]] = []

    @property
    def name(self) -> str:
        return self._opened.id.name

    @property
    def value(self) -> LatticeT:
        """The CRDT that merges all peers' known writes. Modify it only through `update`."""
        return self._opened.value

    @property
    def is_behind(self) -> bool:
        """True while received writes are still being merged into the CRDT, as after opening."""
        return self._opened.is_behind

    @property
    def is_consistent(self) -> bool:
        """True if `value` has neither a partly merged update nor a local one that may be undone."""
        return not self._opened.is_behind and self._opened.ticket <= self._opened.kept

    async def wait_consistent(self) -> None:
        """Wait until `is_consistent` is true. Raises LocalProtocolError if the mesh stops."""
        woken = asyncio.Event()
        with self.observe(lambda _: woken.set(), woken.set):
            while not self.is_consistent:
                if self._engine is None:
                    raise LocalProtocolError(f"channel {self.name!r}: the mesh has stopped")
                woken.clear()
                await woken.wait()

    @contextlib.contextmanager
    def observe(
        self, on_value: Callable[[LatticeT], object], on_end: Callable[[], object]
    ) -> Iterator[None]:
        """Call ``on_value`` whenever `value` may have changed and `is_consistent` is true.

        ``on_end`` is called when the mesh stops. Both run synchronously, and must neither raise
        nor update the channel.
        """
        self._observers.append((on_value, on_end))
        try:
            yield
        finally:
            self._observers.remove((on_value, on_end))

    def parts(self) -> dict[PeerName, LatticeT]:
        """Return each peer's contribution to the replicated CRDT; the merged value is their join.

        Removals made by other peers are not applied. This is slow for a large channel.
        """
        kind, trees = self._opened.kind, self._opened.trees
        return {
            writer: kind.from_entries(dict(tree), writer, ignore_bad_entry)
            for writer, tree in trees.items()
            if tree
        }

    def measure_fragments(self) -> dict[PeerName, int]:
        """Return the size in bytes of each writer's fragment, as the limits on state count it."""
        return {writer: tree.size_bytes for writer, tree in self._opened.trees.items() if tree}

    async def update(
        self,
        mutator: Callable[Concatenate[LatticeT, Origin, P], LatticeT],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> None:
        """Apply one of the CRDT's mutators to the channel: ``update(LwwMap.put, key, value)``.

        `value` changes immediately or, in a large channel that was just opened, once this peer's
        earlier writes are loaded. On return, the update is persisted, if the mesh has a state, and
        sent to the neighbours. If the disk write fails, all pending updates are rolled back and
        StateError is raised. The mutator's exceptions propagate. Raises TypeError for a mutator of
        another CRDT, and LocalProtocolError if the mesh has stopped.
        """
        if self._engine is None:
            raise LocalProtocolError(f"channel {self.name!r}: the mesh has stopped")
        self._check_mutator(mutator)
        committed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def mutate(value: LatticeT, origin: Origin) -> LatticeT:
            return mutator(value, origin, *args, **kwargs)

        if self._queued or (self._opened.is_reading and not self._opened.is_undoing):
            self._queued.append((mutate, committed))
        else:
            try:
                self._write(self._engine, mutate, committed)
            finally:
                self._drain()
        await committed

    def _check_mutator(self, mutator: Callable[..., Any]) -> None:
        """Reject another CRDT's mutator, which could corrupt the channel; allow user functions."""
        kind, name = self._opened.kind, getattr(mutator, "__name__", "")
        if not callable(mutator):
            raise TypeError(
                f"{mutator!r} is not a mutator: expected a function, such as a {kind.__name__} "
                "method"
            )
        if getattr(kind, name, None) is mutator:
            return
        for other in _iter_subclasses(Lattice):
            if vars(other).get(name) is mutator and not issubclass(kind, other):
                has_own = hasattr(kind, name)
                hint = f": use {kind.__name__}.{name}" if has_own else f", without {name}"
                raise TypeError(f"channel {self.name!r} is of type {kind.__name__}{hint}")

    def _write(
        self, engine: Engine, mutate: _Mutation[LatticeT], committed: asyncio.Future[None]
    ) -> None:
        """Apply a CRDT update, and resolve the ``committed`` future once it is on disk."""
        delta = mutate(self._opened.value, engine.channels.origin)
        ticket = engine.update(self._opened, delta, clock.now())
        if ticket > self._opened.kept:
            self._uncommitted.append((ticket, committed))
        else:
            committed.set_result(None)

    def _write_queued(self, engine: Engine) -> None:
        while self._queued and not self._opened.is_reading:
            mutate, committed = self._queued.popleft()
            if committed.done():
                continue  # The caller was cancelled.
            try:
                self._write(engine, mutate, committed)
            except Exception as error:  # Pass any error, including the mutator's, to the caller.
                committed.set_exception(error)

    async def let_go(self, peer: PeerName) -> int:
        """Delete ``peer``'s writes to this CRDT mesh-wide; return the number of entries deleted.

        `Mesh.remove_peer` with ``data`` does this for all channels. This peer's own writes are
        persisted first, so that they can replace the deleted ones. Raises LocalProtocolError if the
        peer is reachable, and StateError if the disk write fails.
        """
        if self._opened.ticket > self._opened.kept:
            committed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._uncommitted.append((self._opened.ticket, committed))
            await committed
        if self._engine is None:
            raise LocalProtocolError(f"channel {self.name!r}: the mesh has stopped")
        entries = self._engine.let_go(self._opened, peer, clock.now())
        self._drain()
        return entries

    def changes(self: _Source[ChangeT]) -> AsyncIterator[ChangeT]:
        """Subscribe to visible changes of the value, as instances of the CRDT's change class.

            async for change in names.changes():
                print(change.key, change.before, change.after)

        The stream ends when the mesh stops. A reader that falls `MAX_BEHIND` changes behind gets
        LocalProtocolError, and must read `value` again.
        """
        return self._open_stream()

    def _open_stream(self) -> Stream[Any]:
        stream = Stream[Any]("read the value again")
        if self._engine is None:
            stream.end()
        else:
            self._streams.add(stream)
        return stream

    def receive(self, event: ChannelEvent) -> None:
        """Handle a protocol engine event for this replicated CRDT. Called by `Mesh`."""
        if isinstance(event, ChannelChanged):
            for stream in list(self._streams):
                stream.add(event.changes)
        elif isinstance(event, ChannelReady):
            if self._engine is not None:
                self._write_queued(self._engine)
        elif isinstance(event, UpdatesKept):
            while self._uncommitted and self._uncommitted[0][0] <= event.ticket:
                _, committed = self._uncommitted.popleft()
                if not committed.done():
                    committed.set_result(None)
        elif isinstance(event, UpdatesLost):
            self._fail(StateError(event.reason))
        if self._observers and self.is_consistent:
            for on_value, _ in self._observers:
                on_value(self.value)

    def end(self) -> None:
        """Fail pending CRDT updates and end all change streams when the mesh stops."""
        self._engine = None
        error = LocalProtocolError(f"channel {self.name!r}: the mesh stopped before the commit")
        self._fail(error)
        for _, committed in self._queued:
            if not committed.done():
                committed.set_exception(error)
        self._queued.clear()
        for stream in list(self._streams):
            stream.end()
        for _, on_end in self._observers:
            on_end()

    def _fail(self, error: Exception) -> None:
        while self._uncommitted:
            _, committed = self._uncommitted.popleft()
            if not committed.done():
                committed.set_exception(error)


def _iter_subclasses(kind: type[Any]) -> Iterator[type[Any]]:
    for each in kind.__subclasses__():
        yield each
        yield from _iter_subclasses(each)
