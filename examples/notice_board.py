"""A custom node feature in one file: a notice board that all hosts share.

python -m meshnet.node --listen 127.0.0.1 --feature examples/notice_board.py
meshnet --feature examples/notice_board.py notices "back at five"
"""

import json
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from meshnet.crdt import OrSet
from meshnet.feature import Feature, Metric, Node, Parts
from meshnet.http.messages import BAD_REQUEST, CONFLICT, Refused, Request
from meshnet.settings.setting import Setting
from meshnet.values import Value

if TYPE_CHECKING:
    import click

LIMIT = Setting("notices-limit", 100, "the maximum number of notices", metavar="N")


class NewNotice(Value):
    """The body of a request to add a notice."""

    text: str


@asynccontextmanager
async def run_board(node: Node) -> AsyncIterator[Parts]:
    notices = node.mesh.channel("notices", OrSet)

    async def show(_request: Request) -> list[str]:
        return sorted(notices.value)

    async def add(request: Request) -> list[str]:
        if len(notices.value) >= node.settings[LIMIT]:
            raise Refused(CONFLICT, f"the board is full; see {LIMIT.option}", code="board_full")
        try:
            await notices.update(OrSet.add, request.read(NewNotice).text)
        except ValueError as error:  # The text is too long, or has a non-printable character.
            raise Refused(BAD_REQUEST, str(error)) from None
        return sorted(notices.value)

    yield Parts(
        report=lambda: {"count": len(notices.value)},
        routes={("GET", "/v1/notices"): show, ("POST", "/v1/notices"): add},
    )


def build_commands() -> Sequence[click.Command]:
    """Build the CLI commands. The node never calls this, so it does not import click."""
    import click

    from meshnet.cli.options import node_options
    from meshnet.client import Client

    @click.command()
    @click.argument("text", required=False)
    @node_options
    def notices(text: str | None, client: Client, as_json: bool) -> None:
        """List the notices of all hosts, or add a notice."""
        request = ("POST", "/v1/notices", {"text": text}) if text else ("GET", "/v1/notices")
        result = client.call(*request)
        click.echo(json.dumps(result) if as_json else "\n".join(result))

    return [notices]


COUNT = Metric("meshnet_notices", "gauge", "Notices on the board.", lambda part: part["count"])
FEATURE = Feature("notices", run_board, settings=[LIMIT], metrics=[COUNT], commands=build_commands)
