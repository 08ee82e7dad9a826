"""Validates the Host header of requests to servers that a browser can reach."""

from __future__ import annotations

from collections.abc import Collection
from ipaddress import ip_address
from urllib.parse import urlsplit

from meshnet.http.messages import FORBIDDEN, Refused


def check_host_header(header: str, names: Collection[str]) -> Refused | None:
    """Refuse a Host header unless it is an IP address, localhost or in the lower-case ``names``.

    This defeats DNS rebinding, where another site points its own name at this host and the header
    carries that name. Any port is accepted, because a tunnel may use a different one.
    """
    try:
        host = urlsplit(f"//{header}").hostname or ""
        if host.removesuffix(".") not in {"localhost", *names} - {""}:
            ip_address(host)
    except ValueError:
        remedy = "use an IP address or localhost, also in a proxy's Host header"
        return Refused(FORBIDDEN, f"unrecognised Host header: {remedy}", "wrong_host")
    return None
