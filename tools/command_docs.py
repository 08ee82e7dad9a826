"""Generate the man pages and shell completions of `meshnet`: command_docs.py DIRECTORY

DIRECTORY gets the layout of /usr/share.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path

import click
from click.shell_completion import get_completion_class
from click_man.core import write_man_pages

from meshnet.__main__ import cli
from meshnet.node.install.commands import list_node_options
from meshnet.version import __version__

_COMPLETIONS = {
    "bash": "bash-completion/completions/meshnet",
    "fish": "fish/vendor_completions.d/meshnet.fish",
    "zsh": "zsh/vendor-completions/_meshnet",
}


def write_manual(directory: Path) -> None:
    """Write one man page for each command."""
    directory.mkdir(parents=True)
    # click-man reads only a command's parameters, and `install` passes these on to the node.
    for usage, text in list_node_options():
        name, _, value = usage.partition(" ")
        option = click.Option([name], metavar=value or None, is_flag=not value, help=text)
        cli.commands["install"].params.append(option)
    write_man_pages("meshnet", cli, version=__version__, target_dir=str(directory))
    for page in directory.iterdir():
        # click's marker of a preformatted paragraph becomes the roff requests for one.
        text = re.sub(r"(?ms)^\x08\n(.*?)(?=^\.(?:PP|SH|TP)|\Z)", r".nf\n\1.fi\n", page.read_text())
        # whatis(1) and the references to subcommands need a page's name without spaces.
        text = re.sub(r"(?<=See \\fB)[^\\]+", lambda name: name[0].replace(" ", "-"), text)
        page.write_text(text)


def write_completions(share: Path) -> None:
    """Write click's completion script for each shell, where Debian's shells look for it."""
    for shell, name in _COMPLETIONS.items():
        completion = get_completion_class(shell)(cli, {}, "meshnet", "_MESHNET_COMPLETE")
        (share / name).parent.mkdir(parents=True)
        (share / name).write_text(completion.source())


if __name__ == "__main__":
    write_completions(Path(sys.argv[1]))
    write_manual(Path(sys.argv[1], "man/man1"))
