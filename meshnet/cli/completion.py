"""Shell completion: the command that prints the script, and the names that the local node knows."""

from __future__ import annotations

import re
from collections.abc import Callable

import click
lazy from click.shell_completion import get_completion_class

from meshnet.cli.help_text import DocumentedCommand
from meshnet.client import Client
from meshnet.errors import ApiError

_Completer = Callable[[click.Context, click.Parameter, str], list[str]]

# The shell blocks during a completion, so a hung node must not delay it for long.
_TIMEOUT_S = 1.0
# Other hosts choose the names, and bash inserts a completion without quoting it.
_SAFE_NAME = re.compile(r"\w[\w.:/-]*")


def build_script(root: click.Command, shell: str) -> str:
    """Return the script that makes ``shell`` complete the arguments of `meshnet`."""
    completion_class = get_completion_class(shell)
    assert completion_class is not None, "click supports bash, fish and zsh"
    script = completion_class(root, {}, "meshnet", "_MESHNET_COMPLETE").source()
    # Where click offers nothing, as for `--key-file=` or the arguments of `meshnet run`, bash falls
    # back to file names.
    return script.replace("complete -o nosort", "complete -o default -o nosort")


@click.command(cls=DocumentedCommand)
@click.argument("shell", type=click.Choice(["bash", "fish", "zsh"]), metavar="SHELL")
@click.pass_context
def completion(ctx: click.Context, shell: str) -> None:
    """Print the completion script for SHELL: bash, fish or zsh.

    The script completes commands and options. If you may use the local node's API, it also
    completes the names of hosts, services, routes and policies.

    The Debian package installs the scripts. With pip, pipx or uv, run the examples for your shell
    once, and then start a new shell. The script needs `meshnet` in the PATH: activate pip's virtual
    environment, or run `pipx ensurepath` or `uv tool update-shell`.

    Examples:
      $ meshnet completion bash > ~/.meshnet.bash
      $ echo 'source ~/.meshnet.bash' >> ~/.bashrc

      $ meshnet completion zsh > ~/.meshnet.zsh
      $ echo 'autoload -Uz compinit; compinit; source ~/.meshnet.zsh' >> ~/.zshrc

      $ mkdir -p ~/.config/fish/completions
      $ meshnet completion fish > ~/.config/fish/completions/meshnet.fish

    Manual:
      docs/guides/getting-started.md#installation-methods
    """
    click.echo(build_script(ctx.find_root().command, shell), nl=False)


def _build_completer(route: str, rows_key: str, name_key: str) -> _Completer:
    """Return a ``shell_complete`` function that offers a column of an API route's response."""

    def complete(ctx: click.Context, _parameter: click.Parameter, prefix: str) -> list[str]:
        try:
            response = Client(ctx.params.get("api")).call("GET", route, timeout_s=_TIMEOUT_S)
            names = {row[name_key] for row in response[rows_key]}
        except ApiError, LookupError, TypeError:  # A message would garble the command line.
            return []
        return sorted(n for n in names if n.startswith(prefix) and _SAFE_NAME.fullmatch(n))

    return complete


complete_hosts = _build_completer("/v1/report", "peers", "nickname")
complete_members = _build_completer("/v1/members", "members", "nickname")
complete_policies = _build_completer("/v1/policy", "policies", "name")
complete_routes = _build_completer("/v1/routes", "routes", "prefix")
complete_services = _build_completer("/v1/services", "services", "qualified_name")


def complete_ends(ctx: click.Context, parameter: click.Parameter, prefix: str) -> list[str]:
    """Return the hosts and services that start with ``prefix``, for the end of a flow."""
    return complete_hosts(ctx, parameter, prefix) + complete_services(ctx, parameter, prefix)
