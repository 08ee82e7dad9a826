"""The observer pattern, by which an object calls collaborators that it does not know."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager


class Signal[**P, R]:
    """The subscribers to an event, as callbacks with the parameters ``P`` and the result ``R``.

    The owner calls `emit`, or iterates over the callbacks if it needs or awaits their results.
    Both take the callbacks that are subscribed at that moment, in the order of subscription.
    ``callbacks`` is the list to keep them in, for an owner whose public interface exposes one.
    """

    def __init__(self, callbacks: list[Callable[P, R]] | None = None) -> None:
        self._callbacks = [] if callbacks is None else callbacks

    @contextmanager
    def subscribe(self, callback: Callable[P, R]) -> Iterator[None]:
        """Subscribe ``callback`` while the returned context is entered."""
        self._callbacks.append(callback)
        try:
            yield
        finally:
            self._callbacks.remove(callback)

    def emit(self, *args: P.args, **kwargs: P.kwargs) -> None:
        """Call each callback. An exception propagates, and skips the remaining ones."""
        for callback in self:
            callback(*args, **kwargs)

    def __iter__(self) -> Iterator[Callable[P, R]]:
        return iter(tuple(self._callbacks))
