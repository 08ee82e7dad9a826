"""Click options and parameter types for commands that call a node, including those of features.

```python
@click.command()
@reading_options
def notices(client: Client, as_json: bool) -> None: ...
```
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Any

import click

from meshnet.cli.completion import complete_hosts
from meshnet.client import Client
from meshnet.errors import ApiError

CONTAINER_NETWORK = ("--container-network", "--network", "network")
"""The declarations of the option for a container network. A node's ``--network`` names the mesh."""
WORKLOAD_HELP = (
    "An end is a container, a service, a host, an address, NAMESPACE/POD, or a selector such as "
    "service=db. NAME.PROJECT selects one Compose project, and END@HOST one host's replicas."
)
"""The epilogue of each command that takes the ends of a flow."""
_WATCH_INTERVAL_S = 2.0

api_option = click.option(
    "--api",
    type=click.Path(path_type=Path, readable=False),
    envvar="MESHNET_API",
    help="Unix socket of the node's local API.",
)
"""Adds ``--api`` to a command, which receives ``api``."""
json_option = click.option("--json", "as_json", is_flag=True, help="Print the output as JSON.")
"""Adds ``--json`` to a command, which receives ``as_json``."""


class Amount(click.FloatRange):
    """A click type for a bounded number with an optional ``unit`` suffix. It rejects NaN."""

    def __init__(self, least: float, most: float, unit: str = "") -> None:
        super().__init__(least, most)
        self._unit = unit

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        number: Any = value.removesuffix(self._unit) if isinstance(value, str) else value
        try:
            is_number = not math.isnan(float(number))
        except ValueError:
            is_number = False
        if not is_number:
            self.fail(f"'{value}' is not a number.", param, ctx)
        return super().convert(number, param, ctx)


def node_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add ``--api`` and ``--json`` to a command, which receives ``client`` and ``as_json``."""

    @wraps(command)
    def with_client(*args: Any, api: Path | None, host: str = "", **kwargs: Any) -> Any:
        try:
            return command(*args, client=Client(api, host=host), **kwargs)
        except (LookupError, TypeError, ValueError, AttributeError) as error:
            if not host:
                raise
            text = f"unexpected response from {host}; check that it runs a compatible version"
            raise ApiError(text, "no_answer") from error

    return json_option(api_option(with_client))


def reading_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add ``--host``, ``--api`` and ``--json`` to a read-only command."""
    return click.option(
        "--host",
        default="",
        metavar="PEER",
        help="Query another host's node through the local one.",
        shell_complete=complete_hosts,
    )(node_options(command))


def watch_option[F: Callable[..., Any]](command: F) -> F:
    """Add ``--watch [SECONDS]`` to a command, which receives ``watch_s`` to pass to `show`."""
    return click.option(
        "--watch",
        "watch_s",
        type=Amount(0.1, 3600.0),
        is_flag=False,
        flag_value=_WATCH_INTERVAL_S,
        metavar="[SECONDS]",
        help=f"Refresh every SECONDS (default: {_WATCH_INTERVAL_S:.0f}) until Ctrl-C.",
    )(command)
