"""``meshnet-cni``: handles one CNI invocation, read from the environment and standard input."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable

from meshnet._platform.commands import exit_unless_linux
from meshnet.errors import shorten
from meshnet.features.cni.protocol import (
    MAX_CONFIG_BYTES,
    VERSIONS,
    CniError,
    Invocation,
    parse_call,
    parse_config,
)
lazy from meshnet.features.cni.handlers import dispatch

_USAGE = "meshnet-cni is run by container runtimes: see `meshnet cni install`"


def main() -> None:
    """Run one CNI command, and write its result or error as JSON to standard output."""
    exit_unless_linux()
    serve(_dispatch)


def _dispatch(call: Invocation) -> object:
    """Defer the handlers' import, because podman calls VERSION for each of its commands."""
    return dispatch(call)


def serve(dispatch: Callable[[Invocation], object]) -> None:
    """Answer VERSION, or pass the CNI invocation to ``dispatch``, and print the result."""
    command, version = os.environ.get("CNI_COMMAND"), VERSIONS[-1]
    if not command and sys.stdin.isatty():
        raise SystemExit(_USAGE)
    try:
        data = sys.stdin.buffer.read(MAX_CONFIG_BYTES + 1)
        config = parse_config(data) if data.strip() or command not in ("VERSION", None) else {}
        if config.get("cniVersion") in VERSIONS:
            version = config["cniVersion"]
        if command == "VERSION":
            result: object = {"cniVersion": version, "supportedVersions": VERSIONS}
        else:
            result = dispatch(parse_call(os.environ, config))
    except CniError as error:
        message = shorten(str(error))
        json.dump({"cniVersion": version, "code": error.code, "msg": message}, sys.stdout)
        raise SystemExit(1) from None
    if result is not None:
        json.dump(result, sys.stdout)
