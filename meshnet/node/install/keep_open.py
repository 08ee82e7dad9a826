"""Gives `open` to an installed node of release 0.5 that has no secret, so that it still starts.

The package's postinst runs this module. Use it only over 0.5: in any later installation, a missing
secret is a mistake.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from pathlib import Path

import click

from meshnet.client import Client
from meshnet.errors import ApiError, MeshError
from meshnet.node.install import paths
from meshnet.node.install.config_editor import parse_settings, update_settings
from meshnet.node.install.disk import read, replace
from meshnet.node.install.file_plan import PlannedFile
from meshnet.node.install.membership import SECRET_KEYS, read_stored_owner

_SECRET = re.compile(r"(--|MESHNET_)(password|key.file|owner|token)", re.IGNORECASE)
_DIRECT_COMMAND = re.compile(r"\s*(--config|\S*python\S* (-\w+ )*-m meshnet|\S*meshnet node)\b")
_CONFIG = re.compile(r"""(?:--config[= ]|MESHNET_CONFIG=)["']?([^\s"']+)""")


def has_former_bundle() -> bool:
    """Return True if the installer has copied a release that predates this module."""
    package = next(paths.BUNDLE_DIR.glob("lib/python3*/site-packages/meshnet"), None)
    return package is not None and not (package / "node/install/keep_open.py").exists()


def add_open(text: str, warn: Callable[[str], None]) -> str:
    """Return the installed settings ``text``, with `open` if the node has no secret.

    If the operator's unit does not read those settings, write a drop-in instead. Raises MeshError.
    """
    unit = _read_unit()
    default = f"--config {paths.SETTINGS}"
    *_, command = default, *re.findall(r"^\s*ExecStart\s*=(.*)", unit, re.MULTILINE)
    reads_settings = _CONFIG.findall(command) == [str(paths.SETTINGS)]
    if reads_settings and _names_secret(text):
        return text
    try:
        is_open = Client(paths.API).report()["open"]
    except ApiError:
        is_open = _is_stopped_node_open(unit, command, warn)
    if not is_open:
        return text
    place = paths.SETTINGS if reads_settings else paths.DROP_INS / "open.conf"
    warn(f"this node has no secret, so anyone may join; {place} now permits that")
    if reads_settings:
        return update_settings(text, {"open": True})
    replace(PlannedFile(place, "[Service]\nEnvironment=MESHNET_OPEN=1\n"))
    return text


def _is_stopped_node_open(unit: str, command: str, warn: Callable[[str], None]) -> bool:
    """Return True if nothing names a secret, even an empty or a missing one."""
    names = re.findall(r"^\s*EnvironmentFile\s*=\s*-?(\S+)", unit, re.MULTILINE)
    texts = [read(Path(name)) for name in names]
    sources = _strip_comments("\n".join(filter(None, [unit, *texts])))
    if _SECRET.search(sources) or read_stored_owner() is not None:
        return False
    configs = _CONFIG.findall(command) or _CONFIG.findall(sources)
    settings = [read(Path(name)) for name in configs]
    if any(map(_names_secret, filter(None, settings))):
        return False
    if None in (*texts, *settings) or not _DIRECT_COMMAND.match(command):
        warn("a missing file or a wrapper may give the node a secret; if it has none, set `open`")
        return False
    return True


def _names_secret(text: str) -> bool:
    return any(map(parse_settings(text).get, SECRET_KEYS))


def _read_unit() -> str:
    """Return the operator's unit and drop-ins in systemd's order, even if systemd does not run."""
    directories = paths.DROP_INS, paths.RUNTIME_DROP_INS
    drop_ins = [file for each in directories for file in each.glob("*.conf")]
    files = paths.UNIT, *sorted(drop_ins, key=lambda file: file.name)
    text = _strip_comments("\n".join(read(file) or "" for file in files))
    return text.replace("\\\n", " ").replace("%E", str(paths.SETTINGS_DIR.parent))


def _strip_comments(text: str) -> str:
    return re.sub(r"^\s*[#;].*\n?", "", text, flags=re.MULTILINE)


def main() -> None:
    """Update the installed settings or the operator's unit, if there is either."""
    try:
        old = read(paths.SETTINGS)
        if old is not None or "ExecStart" in _read_unit():
            new = add_open(old or "", lambda warning: click.echo(f"meshnet: {warning}", err=True))
            if old is not None and new != old:
                replace(PlannedFile(paths.SETTINGS, new, 0o600))
    except MeshError as error:
        sys.exit(f"meshnet: {error}; a node without a secret now needs the setting `open`")


if __name__ == "__main__":
    main()
