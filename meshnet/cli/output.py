"""Prints command output as text or JSON, once or repeatedly."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterable
from typing import Any, cast

import click
from rich.console import RenderableType
from rich.live import Live

from meshnet.cli import render
from meshnet.wire.cursor import sanitise


def show(fetch: Callable[[], object], as_json: bool, watch_s: float | None = None) -> None:
    """Print the JSON value or renderable that ``fetch`` returns, every ``watch_s`` if that is set.

    When watching, a renderable fills the screen on a terminal and is appended otherwise. JSON is
    printed as one line per refresh.
    """
    if watch_s is None:
        _print(fetch(), as_json, indent=2)
        return
    console = render.create_console()
    try:
        if console.is_terminal and not as_json:
            with Live(console=console, screen=True, auto_refresh=False) as live:
                while True:
                    live.update(cast(RenderableType, fetch()), refresh=True)
                    time.sleep(watch_s)
        while True:
            _print(fetch(), as_json, indent=None)
            time.sleep(watch_s)
    except KeyboardInterrupt:
        pass  # Ctrl-C is the normal way to stop watching.


def show_report[T](
    fetch: Callable[[], T], to_text: Callable[[T], object], as_json: bool, watch_s: float | None
) -> None:
    """Call `show` for the JSON value that ``fetch`` returns, and that ``to_text`` renders."""
    show(fetch if as_json else lambda: to_text(fetch()), as_json, watch_s)


def print_result(result: object, as_json: bool, *lines: str) -> None:
    """Print the result of a command as JSON, or else the ``lines`` that describe it."""
    for line in [json.dumps(result, indent=2)] if as_json else lines:
        click.echo(line)


def print_warnings(warnings: Iterable[str]) -> None:
    """Print each warning as one line on stderr. A warning may quote another host."""
    for warning in warnings:
        click.echo(f"warning: {sanitise(warning)}", err=True)


def _print(value: object, as_json: bool, indent: int | None) -> None:
    if as_json:
        click.echo(json.dumps(value, indent=indent))
    else:
        render.show(value)


def print_addresses(response: dict[str, Any], as_json: bool) -> None:
    """Print the addresses in an API response, one per line, and its warnings to stderr."""
    for warning in response.pop("warnings", ()):
        click.echo(f"meshnet: warning: {warning}", err=True)
    if as_json:
        click.echo(json.dumps(response))
        return
    for address in response.get("addresses") or [response.get("address")]:
        if address:
            click.echo(address)
