"""Encodes a large JSON response in batches, so that the event loop keeps forwarding frames."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Mapping
from itertools import batched

from meshnet.errors import DeliveryError, MembershipError, StateError
from meshnet.http.messages import (
    BAD_REQUEST,
    BUSY,
    CONFLICT,
    FORBIDDEN,
    JSON,
    Refused,
    Request,
    Stream,
)

# About 1 ms of work, during which frames are delayed.
_ROWS_PER_BATCH = 50


def stream_json(report: Mapping[str, object]) -> Stream:
    """Return the response for a non-empty JSON object, whose lists can have thousands of rows."""
    return Stream(_encode(report), JSON)


def stream_rows(rows: Iterable[object]) -> Stream:
    """Return the response for a JSON array, which can have thousands of rows."""
    return Stream(_encode_rows(rows), JSON)


def stream_report[T](
    handler: Callable[[T, Request], Awaitable[Mapping[str, object]]],
) -> Callable[[T, Request], Awaitable[object]]:
    """Stream the report of a route's handler, and raise Refused for its errors."""

    async def handle(node: T, request: Request) -> object:
        with translate_errors():
            return stream_json(await handler(node, request))

    return handle


@contextlib.contextmanager
def translate_errors() -> Iterator[None]:
    """Raise Refused for the errors with which the mesh refuses a change."""
    try:
        yield
    except MembershipError as error:
        raise Refused(FORBIDDEN, str(error), error.code) from None
    except ValueError as error:
        raise Refused(BAD_REQUEST, str(error)) from None
    except TimeoutError as error:
        raise Refused(BUSY, str(error) or "the request timed out; try again") from None
    except StateError as error:
        raise Refused(CONFLICT, f"cannot store the change: {error}", "not_kept") from None
    except DeliveryError as error:
        if error.code != DeliveryError.NOT_SYNCED:
            raise
        raise Refused(CONFLICT, str(error), error.code) from None


async def _encode(report: Mapping[str, object]) -> AsyncGenerator[bytes]:
    for number, (key, value) in enumerate(report.items()):
        head = f"{', ' if number else '{'}{json.dumps(key)}: "
        if not isinstance(value, list):
            yield (head + json.dumps(value)).encode()
            continue
        yield head.encode()
        async for part in _encode_rows(value):
            yield part
    yield b"}"


async def _encode_rows(rows: Iterable[object]) -> AsyncGenerator[bytes]:
    yield b"["
    for number, batch in enumerate(batched(rows, _ROWS_PER_BATCH, strict=False)):
        yield f"{', ' if number else ''}{json.dumps(batch)[1:-1]}".encode()
        await asyncio.sleep(0)
    yield b"]"
