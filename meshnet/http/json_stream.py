"""Encodes a large JSON response in batches, so that the event loop keeps forwarding frames."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, Mapping

from meshnet.http.messages import JSON, Stream

# About 1 ms of work, during which frames are delayed.
_ROWS_PER_BATCH = 50


def stream_json(report: Mapping[str, object]) -> Stream:
    """Return the response for a non-empty JSON object, whose lists can have thousands of rows."""
    return Stream(_encode(report), JSON)


async def _encode(report: Mapping[str, object]) -> AsyncGenerator[bytes, None]:
    for number, (key, value) in enumerate(report.items()):
        head = f"{', ' if number else '{'}{json.dumps(key)}: "
        if not isinstance(value, list):
            yield (head + json.dumps(value)).encode()
            continue
        yield f"{head}[".encode()
        for start in range(0, len(value), _ROWS_PER_BATCH):
            rows = json.dumps(value[start : start + _ROWS_PER_BATCH])[1:-1]
            yield f"{', ' if start else ''}{rows}".encode()
            await asyncio.sleep(0)
        yield b"]"
    yield b"}"
