"""Generate the man pages and shell completions of `meshnet`: command_docs.py DIRECTORY

DIRECTORY gets the layout of /usr/share.
"""

import re
import sys
from pathlib import Path

import click

from meshnet.__main__ import cli
from meshnet.cli.completion import build_script
from meshnet.cli.help_text import walk_commands
from meshnet.node.install import paths
from meshnet.version import __version__

_COMPLETIONS = {
    "bash": "bash-completion/completions/meshnet",
    "fish": "fish/vendor_completions.d/meshnet.fish",
    "zsh": "zsh/vendor-completions/_meshnet",
}
# roff would typeset a hyphen and an apostrophe as characters that a shell does not know.
_ROFF_ESCAPES = str.maketrans({"\\": r"\e", "-": r"\-", "'": r"\(aq", "~": r"\(ti"})
_FILES = {
    paths.SETTINGS: "The node's configuration, which `meshnet install` writes and you may edit.",
    paths.PASSWORD: "The mesh's password.",
    paths.STATE_DIR: "The node's state, including the peer's identity.",
    paths.API: "The Unix socket of the node's local API.",
}


def write_manual(directory: Path) -> None:
    """Write one man page for each command."""
    from click_man.core import generate_man_page  # Only the build's environment has click-man.

    directory.mkdir(parents=True)
    # click-man reads only a command's parameters, and these commands do not parse the node options.
    for command in (cli.commands["install"], cli.commands["node"]):
        command.params += command.list_node_options()
    cli.short_help = cli.get_short_help_str(sys.maxsize)  # click-man would truncate it.
    for ctx in walk_commands(click.Context(cli, info_name="meshnet")):
        if ctx.command.epilog:  # click-man omits it.
            ctx.command.help += f"\n\n{ctx.command.epilog}"
        text = generate_man_page(ctx, version=__version__)
        # whatis(1) and the references to subcommands need a page's name without spaces.
        text = re.sub(
            r'(?<=See \\fB)[^\\]+|(?<=^\.TH ")[^"]+', lambda m: m[0].replace(" ", "-"), text
        )
        text += _format_verbatim_section("EXAMPLES", ctx.command.examples.splitlines())
        text += _format_verbatim_section("MANUAL", ctx.command.manual_pages)
        if ctx.command is cli:
            text += ".SH FILES\n" + "".join(f".TP\n.I {a}\n{b}\n" for a, b in _FILES.items())
        else:
            text += ".SH SEE ALSO\n.BR meshnet (1)\n"
        page = directory / f"{ctx.command_path.replace(' ', '-')}.1"
        page.write_text(text, encoding="utf-8")


def _format_verbatim_section(title: str, lines: list[str]) -> str:
    """Return a roff section whose lines can be pasted into a shell, or "" if there is no line."""
    body = "".join(f"\\&{line.translate(_ROFF_ESCAPES)}\n" for line in lines)
    return f".SH {title}\n.nf\n{body}.fi\n" if lines else ""


def write_completions(share: Path) -> None:
    """Write the completion script for each shell, where Debian's shells look for it."""
    for shell, name in _COMPLETIONS.items():
        (share / name).parent.mkdir(parents=True)
        (share / name).write_text(build_script(cli, shell))


if __name__ == "__main__":
    write_completions(Path(sys.argv[1]))
    write_manual(Path(sys.argv[1], "man/man1"))
