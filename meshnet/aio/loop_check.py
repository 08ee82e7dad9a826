"""Rejects asynchronous calls on the wrong event loop, where they would hang or corrupt state."""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import Awaitable, Callable
from typing import Any

from meshnet.errors import LocalProtocolError

Loop = asyncio.AbstractEventLoop


def get_loop(owner: object) -> Loop | None:
    """Return the ``_loop`` of ``owner.mesh``, or else of ``owner``; None unless that is running."""
    return getattr(getattr(owner, "mesh", owner), "_loop", None)


def check_loop(owner: object, call: str) -> None:
    """Raise LocalProtocolError if ``owner`` belongs to another event loop than the running one."""
    loop = get_loop(owner)
    if loop is not None and loop is not asyncio.get_running_loop():
        raise LocalProtocolError(
            f"cannot run {call}: the object was started on another event loop; await the call on "
            "that loop, or use the blocking API, meshnet.sync"
        )


def require_own_loop[T](cls: type[T]) -> type[T]:
    """Make each public or special coroutine method that ``cls`` defines start with `check_loop`."""
    for name, method in list(vars(cls).items()):
        if inspect.iscoroutinefunction(method) and (name.endswith("__") or name[0] != "_"):
            setattr(cls, name, _add_check(method))
    return cls


def _add_check[T](method: Callable[..., Awaitable[T]]) -> Callable[..., Awaitable[T]]:
    # The check is part of the coroutine, because callers of `run_coroutine_threadsafe` create the
    # coroutine on another thread.
    @functools.wraps(method)
    async def call(self: object, /, *args: Any, **kwargs: Any) -> T:
        check_loop(self, method.__name__)
        return await method(self, *args, **kwargs)

    return call
