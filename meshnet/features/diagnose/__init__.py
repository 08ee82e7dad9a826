"""`meshnet diagnose`, which finds out why a connection fails (docs/guides/troubleshooting.md).

The queried node resolves both ends (`resolver`), asks their hosts what only they know (`rpc`,
`responder`), and passes the results to the sans-IO `checks`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from meshnet.feature import Feature, Node, Parts

if TYPE_CHECKING:
    import click

    from meshnet.aio.rpc import Question
    from meshnet.http.messages import Request

TOPIC = "meshnet.diagnose"
"""The RPC topic on which a node reports its paths, and the state of its endpoints."""


@asynccontextmanager
async def _run(node: Node) -> AsyncIterator[Parts]:
    from meshnet.aio.tasks import preload_module

    async def handle(request: Request) -> object:
        await preload_module("meshnet.features.diagnose.api")
        from meshnet.features.diagnose.api import handle_request

        return await handle_request(node, request)

    async def answer(question: Question) -> bytes:
        await preload_module("meshnet.features.diagnose.responder")
        from meshnet.features.diagnose.responder import serve_request

        return await serve_request(node, question.payload)

    async with node.mesh.answer(TOPIC, answer):
        yield Parts(routes={("GET", "/v1/diagnose"): handle})


def _commands() -> Sequence[click.Command]:
    from meshnet.features.diagnose.commands import diagnose

    return [diagnose]


FEATURE = Feature("diagnose", _run, commands=_commands)
