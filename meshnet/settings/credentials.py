"""Detects a token or a recovery key among a command's arguments, so that no message quotes it."""

from __future__ import annotations

import re
from collections.abc import Iterable

# A token or a recovery key (wire/tokens.py), as opposed to the name of a file that holds one.
CREDENTIAL = r"(?i)meshnet-(token|recovery)-[a-z2-7]{32,}"
TOKEN_REFUSAL = (
    "a token must not be an argument, which all local users can see; pass it with "
    "--token-file FILE or MESHNET_TOKEN"
)
_KEY_REFUSAL = (
    "a recovery key must not be an argument, so remove it from the shell history; --owner needs "
    "the owner (meshnet-owner-...), and a command that needs the key prompts for it"
)


def explain_credential(arguments: Iterable[str]) -> str | None:
    """Return the error message for a token or recovery key in ``arguments``, if there is one."""
    if (found := re.search(CREDENTIAL, " ".join(arguments))) is None:
        return None
    return TOKEN_REFUSAL if found[1].lower() == "token" else _KEY_REFUSAL
