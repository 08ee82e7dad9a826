"""The `meshnet` command (also ``python -m meshnet``), assembled from the CLI and the features.

The exit status is 0 on success, 1 on failure (with one line on stderr), and 2 for a usage error.
With ``--json``, a failure that has printed nothing else also prints the API's error object.
"""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import Any, NoReturn, TextIO, cast

from meshnet._platform.commands import exit_unless_linux
from meshnet._util import option_names
from meshnet._util.startup import suspend_garbage_collection

exit_unless_linux()  # The imports below would fail.

with suspend_garbage_collection():
    import click

    from meshnet.cli.backup import apply, export
    from meshnet.cli.commands import cli
    from meshnet.cli.lab.commands import lab
    from meshnet.errors import ConfigError, MeshError, reason_of, shorten
    from meshnet.feature import Feature
    from meshnet.features import load, load_custom
    from meshnet.node.command import node
    from meshnet.node.install.commands import (
        check_config,
        check_host,
        install,
        join_command,
        uninstall,
    )
    from meshnet.settings.credentials import CREDENTIAL, explain_credential
    from meshnet.settings.parsing import split_values
    from meshnet.settings.paths import default_api_path

cli.add_command(lab)
cli.add_command(node)
cli.add_command(install)
cli.add_command(join_command)
cli.add_command(uninstall)
cli.add_command(check_config)
cli.add_command(check_host)
cli.add_command(export)
cli.add_command(apply)


def _add_commands(features: Iterable[Feature]) -> None:
    """Register each feature's CLI commands. Raises ConfigError on a load failure or conflict."""
    for feature in features:
        if feature.around_reset is not None:
            for name in ("reset", "uninstall"):
                _wrap_command(cli.commands[name], feature.around_reset)
        try:
            commands = feature.commands() if feature.commands is not None else ()
        except Exception as error:  # Third-party features can raise anything.
            reason = reason_of(error)
            raise ConfigError(f"feature {feature.name}: cannot load commands: {reason}") from error
        for command in commands:
            if command.name in cli.commands:
                name = feature.name
                raise ConfigError(f"feature {name}: command {command.name!r} already exists")
            cli.add_command(command)
    _set_summaries(cli)


def _set_summaries(group: click.Group) -> None:
    """Make ``--help`` wrap each command's first sentence, which click would otherwise truncate."""
    for command in group.commands.values():
        command.short_help = command.get_short_help_str(sys.maxsize)
        if isinstance(command, click.Group):
            _set_summaries(command)


def _wrap_command(
    command: click.Command, around: Callable[[], AbstractContextManager[object]]
) -> None:
    inner = command.callback
    assert inner is not None, "a leaf command has a callback"

    def run(**options: object) -> None:
        with around():
            inner(**options)

    command.callback = run


def _add_bundle_option(report: click.Command) -> None:
    """Add ``--bundle`` to `meshnet report`. It inspects the host, which `cli/` may not do."""
    inner = report.callback
    assert inner is not None, "a leaf command has a callback"

    def run(bundle: str | None, api: Path | None, host: str, as_json: bool) -> None:
        if bundle is None:
            inner(api=api, host=host, as_json=as_json)
            return
        if host:
            raise click.UsageError(f"--bundle cannot query another host; run it on {host}")
        if bundle == "-" and (as_json or sys.stdout.isatty()):
            raise click.UsageError("--bundle - prints an archive; redirect it, and omit --json")
        from meshnet.node.bug_report import write_bundle

        echo = partial(click.echo, nl=False, err=True)
        parts = write_bundle(Path(bundle), api or default_api_path(), echo)
        echo("The bundle contains addresses and host names: review it before you share it.\n")
        if bundle != "-":
            result = json.dumps({"file": bundle, "parts": parts}, indent=2)
            click.echo(result if as_json else f"wrote {bundle}")
        if os.geteuid() != 0 and set(parts.values()) != {"ok"}:
            echo("The bundle is incomplete, and several parts require root: rerun this as root.\n")

    text = "Write diagnostics for a bug report, without secrets, to FILE (.tar.gz; - for stdout)."
    option = click.Option(["--bundle"], type=click.Path(readable=False), metavar="FILE", help=text)
    report.params.insert(0, option)
    report.callback = run


class _NameList(click.Path):
    """A click type for files or modules that splits its environment variable as the node does."""

    def split_envvar_value(self, rv: str) -> Sequence[str]:
        return split_values(rv)


_add_bundle_option(cli.commands["report"])
with suspend_garbage_collection():
    _add_commands(load())
cli.params.append(
    click.Option(
        ["--feature"],
        type=_NameList(readable=False),
        multiple=True,
        envvar="MESHNET_FEATURE",
        metavar="NAME",
        help="Load the commands of a custom feature: FILE.py, or a module name.",
        is_eager=True,  # Load it before the command is resolved.
        expose_value=False,
        callback=lambda _context, _option, names: _add_commands(map(load_custom, names)),
    )
)
click.help_option("-h", "--help", is_eager=False)(cli)  # After --feature, whose commands it lists.


class _JsonOutput:
    """A proxy for stdout under ``--json``, which records whether the command has printed.

    It also covers the commands of custom features, which print as they like.
    """

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self.is_used = False

    def write(self, text: str) -> int:
        self.is_used |= bool(text)
        return self._stream.write(text)

    def __getattr__(self, name: str) -> Any:
        self.is_used |= name in ("buffer", "writelines")  # Both bypass `write`.
        return getattr(self._stream, name)


def main() -> None:
    """Run the command line, and map errors to messages and exit statuses."""
    option_names.names_options = True
    if sys.stdout and "--json" in takewhile(lambda each: each != "--", sys.argv[1:]):
        sys.stdout = cast(TextIO, _JsonOutput(sys.stdout))
    # `run` and `lab` pass their arguments on to another program, which may need a token.
    if sys.argv[1:2] not in (["run"], ["lab"]) and (text := explain_credential(sys.argv[1:])):
        _fail(text, 2)
    try:
        cli(standalone_mode=False)
    except click.exceptions.NoArgsIsHelpError as error:
        error.show()
        raise SystemExit(2) from None
    except click.NoSuchOption as error:
        hint = ""
        if error.ctx is not None and isinstance(error.ctx.command, click.Group):
            hint = " A command's options go after its name."
        _fail(f"{error.format_message()}{hint} (see --help)", 2)
    except click.UsageError as error:
        _fail(f"{error.format_message()} (see --help)", 2)
    except MeshError as error:
        code = getattr(error, "code", "")
        _fail(str(error), 1, code if code and isinstance(code, str) else "failed")
    except click.Abort, KeyboardInterrupt:
        raise SystemExit(130) from None
    except BrokenPipeError:
        raise SystemExit(1) from None


def _fail(message: str, status: int, code: str = "bad_request") -> NoReturn:
    message = shorten(re.sub(CREDENTIAL, r"meshnet-\1-...", message))
    sys.stderr.write(f"meshnet: {message}\n")
    if isinstance(sys.stdout, _JsonOutput) and not sys.stdout.is_used:
        try:
            click.echo(json.dumps({"error": message, "code": code}))
        except OSError:
            sys.stdout = None  # Python's final flush would fail too, and change the exit status.
    raise SystemExit(status) from None


if __name__ == "__main__":
    main()
