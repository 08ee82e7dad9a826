"""Access control for the live view: a bearer token, and the names for the Host header."""

from __future__ import annotations

import secrets
import socket

from meshnet.features.dns import DEFAULT_DOMAIN
from meshnet.ids import join_host_port

TOKEN_VARIABLE = "MESHNET_VIEW_TOKEN"
"""Passes the token to the server process, as other users can read its command line."""


def generate_token() -> str:
    return secrets.token_hex(24)


def build_url(host: str, port: int, token: str) -> str:
    return f"http://{join_host_port(host, port)}/?token={token}"


def strip_token(url: str) -> str:
    """Return the part of a view's URL that other hosts may know."""
    return url.partition("?")[0]


def is_valid_token(candidate: str, token: str) -> bool:
    """Compare a client's token with the expected token in constant time."""
    return secrets.compare_digest(candidate.encode(errors="replace"), token.encode())


def list_host_names(*names: str, domain: str) -> set[str]:
    """Return this host's names in lower case, also as the mesh's DNS ``domain`` qualifies them."""
    suffixes = "", f".{domain}", f".host.{domain}", f".{DEFAULT_DOMAIN}"
    own = filter(None, (*names, socket.gethostname()))
    return {(name + each).lower() for name in own for each in suffixes}
