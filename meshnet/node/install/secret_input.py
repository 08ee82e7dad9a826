"""Reads the installer's password, key or token from a file, a variable, a pipe or a prompt."""

from __future__ import annotations

import getpass
import io
import os
import secrets
import select
import stat
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

from meshnet.errors import ConfigError
from meshnet.node.install import membership, paths
from meshnet.node.install.config_editor import TomlValue, as_list
from meshnet.node.install.file_plan import PlannedFile
from meshnet.node.install.script_input import is_stdin_a_script
from meshnet.settings.secret_files import is_spent
from meshnet.settings.text_files import name_errors, read_lines, read_text
from meshnet.wire.tokens import is_token

_SECRET_FILES = {"password-file": paths.PASSWORD, "key-file": paths.KEY, "token-file": paths.TOKEN}
_SECRET_VARIABLES = {
    "MESHNET_TOKEN": "token-file",
    "MESHNET_TOKEN_FILE": "token-file",
    "MESHNET_PASSWORD": "password-file",
    "MESHNET_PASSWORD_FILE": "password-file",
    "MESHNET_KEY_FILE": "key-file",
}
# A program that pipes in a password writes it within this time. Others leave stdin open forever.
_STDIN_TIMEOUT_S = 2.0


def plan_secret_file(
    changes: dict[str, TomlValue],
    current: dict[str, Any],
    *,
    is_first: bool,
    is_locked: bool = False,
    may_rejoin: bool = False,
    variables: dict[str, str] | None = None,
    warn: Callable[[str], None] = lambda _text: None,
) -> PlannedFile | None:
    """Plan a file for a new mesh password, key or token, if any, and point the settings at it.

    The secret comes from a file, one of ``variables``, which is then removed, a pipe or a prompt,
    or is generated. With ``is_locked``, the node's state has an owner, so the node needs no
    password. With ``may_rejoin``, even a member may need a token.
    """
    if "token-file" in changes and not changes.keys().isdisjoint(membership.PASSWORD_KEYS):
        raise ConfigError("a token replaces the password and the key; pass only --token-file")
    wants_password = not is_locked and (is_first or "peers" in changes)
    if given := _take_secret(changes, variables or {}, wants_password=wants_password):
        name, text = given
        if name == "token-file" or is_token(text):
            return membership.plan_token_file(text, changes, may_rejoin=may_rejoin)
        changes[name] = [str(_SECRET_FILES[name])]
        return PlannedFile(_SECRET_FILES[name], text, 0o600, is_secret=True)
    is_first = is_first and not is_locked
    is_missing = (is_first and not paths.PASSWORD.exists()) or is_password_deleted(current)
    is_needed = is_missing and not is_locked
    # The token was refused, or `meshnet reset` has removed the identity that it admitted.
    awaits_token = "token-file" in current or ("owner" in current and not paths.IDENTITY.exists())
    awaits_token = awaits_token and not membership.is_member()  # An ephemeral one keeps its token.
    password = ""
    takes_secret = is_needed or awaits_token or may_rejoin or "token-file" in current
    if "peers" in changes or (takes_secret and current.get("peers")):
        may_prompt = is_needed or (awaits_token and "peers" in changes)
        password = _read_password(is_needed=is_needed, may_prompt=may_prompt)
        if is_token(password):
            return membership.plan_token_file(password, changes, may_rejoin=may_rejoin)
        if password and membership.is_member():
            return None  # Members link without a password, so no peer would verify it.
        if not password and is_needed:
            raise ConfigError(
                "the mesh password or token is missing; use the command that `meshnet "
                "join-command` or `meshnet invite` prints on a host of the mesh, or "
                "--password-file FILE or --token-file FILE"
            )
    elif is_needed or is_first:
        line = _read_password(is_needed=False, may_prompt=False)
        if is_token(line):
            return membership.plan_token_file(line, changes, may_rejoin=may_rejoin)
        if line:
            warn("discarding standard input; a piped password needs a PEER or --password-file -")
        if is_needed:
            password = secrets.token_hex(16)
    if password or is_first:  # Otherwise the operator has configured the secret manually.
        changes["password-file"] = [str(paths.PASSWORD)]
    if not password:
        return None
    return PlannedFile(paths.PASSWORD, f"{password}\n", 0o600, is_secret=True)


def _take_secret(
    changes: dict[str, TomlValue], variables: dict[str, str], *, wants_password: bool
) -> tuple[str, str] | None:
    """Remove a secret's option, or else its variable, and return its setting's name and its text.

    Raises ConfigError.
    """
    if changes.get("token-file") == str(paths.TOKEN) and is_spent(
        str(paths.TOKEN), paths.STATE_DIR
    ):
        del changes["token-file"]  # An earlier run of the same command has deleted the file.
    for name in _SECRET_FILES:
        if name in changes:
            return name, _read_secret(f"--{name}", changes.pop(name))
    for variable, name in _SECRET_VARIABLES.items():
        if variable in variables and (wants_password or name == "token-file"):
            value = variables.pop(variable)
            is_file = variable.endswith("_FILE")
            return name, _read_secret(variable, value) if is_file else f"{value}\n"
    return None


def is_secret_change(changes: dict[str, TomlValue]) -> bool:
    """Return True if the options order a change of the password or key, rather than a join.

    No peer can verify such a secret on the first host that the operator changes.
    """
    files = [*as_list(changes.get("password-file")), *as_list(changes.get("key-file"))]
    if "peers" in changes or not files:
        return False
    return not ("-" in files and is_stdin_a_script())


def is_password_deleted(current: dict[str, Any]) -> bool:
    """Return True if the configuration names the default password file, which does not exist."""
    is_named = str(paths.PASSWORD) in as_list(current.get("password-file"))
    return is_named and not paths.PASSWORD.exists()


def _read_secret(option: str, names: object) -> str:
    """Read the single secret file that an option names; ``-`` is stdin. Raises ConfigError."""
    if len(names := [names] if isinstance(names, str) else as_list(names)) != 1:
        raise ConfigError(f"{option} takes one file here; list several in the configuration file")
    if names == ["-"]:
        return f"{_read_line()}\n"
    with name_errors(f"{option} {names[0]}"), Path(names[0]).open("rb") as file:
        return read_text(file)


def _read_password(*, is_needed: bool, may_prompt: bool) -> str:
    """Read a password or token from stdin. Return "" if there is none."""
    if sys.stdin is None or sys.stdin.closed:
        return ""
    if sys.stdin.isatty():
        prompt = "Mesh password (see `meshnet join-command`) or token (see `meshnet invite`): "
        return getpass.getpass(prompt).strip() if may_prompt else ""
    try:
        is_null = stat.S_ISCHR(os.fstat(sys.stdin.fileno()).st_mode)
    except OSError:  # The caller has replaced stdin with an object that has no descriptor.
        return ""
    if is_null or is_stdin_a_script():
        return ""
    if not is_needed and not select.select([sys.stdin], [], [], _STDIN_TIMEOUT_S)[0]:
        return ""
    return _read_line().strip()


def _read_line() -> str:
    """Read a secret's line from stdin. Raises ConfigError."""
    with name_errors("stdin"):
        return next(read_lines(cast("io.BufferedReader", sys.stdin.buffer)))
