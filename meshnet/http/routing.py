"""Dispatches a request to its handler, and converts the result or exception to a response."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

from meshnet.errors import ConfigError, DeliveryError, MeshError, shorten
from meshnet.http.messages import (
    BAD_GATEWAY,
    BAD_REQUEST,
    CONFLICT,
    FAILED,
    METHOD_NOT_ALLOWED,
    NOT_FOUND,
    Answer,
    Handler,
    Refused,
    Request,
    Routes,
    Stream,
    as_json,
)

Respond = Callable[[Routes, Request], Awaitable[Answer | Stream]]

_log = logging.getLogger("meshnet")


async def respond(routes: Routes, request: Request) -> Answer | Stream:
    """Route a request, and return the handler's response or an error response. Never raises."""
    handler = routes.get(("GET" if request.method == "HEAD" else request.method, request.path))
    if handler is None:
        return _reject_unrouted(routes, request)
    return await call_handler(handler, request)


async def call_handler(handler: Handler, request: Request) -> Answer | Stream:
    """Call a handler, and convert its result or exception to a response. Never raises."""
    try:
        result = await handler(request)
        return result if isinstance(result, Answer | Stream) else as_json(result)
    except Refused as refused:
        return build_error_response(refused)
    except ConfigError as error:
        return build_error_response(Refused(BAD_REQUEST, str(error)))
    except DeliveryError as error:
        return build_error_response(Refused(BAD_GATEWAY, str(error)))
    except MeshError as error:
        return build_error_response(Refused(CONFLICT, str(error)))
    except Exception, SystemExit:  # A handler must not exit the node.
        _log.exception("request failed")
        return build_error_response(Refused(FAILED, f"{request.path} failed; see the node's log"))


def build_error_response(refused: Refused) -> Answer:
    """Build the JSON error response for a rejected request."""
    return as_json({"error": shorten(str(refused)), "code": refused.code}, refused.status)


def _reject_unrouted(routes: Routes, request: Request) -> Answer:
    methods = {method for method, path in routes if path == request.path}
    if not methods:
        # A feature's routes exist only while it is running.
        hint = "if a feature provides it, check that feature in `meshnet status`"
        text = f"no {request.path} in this version; {hint}"
        return build_error_response(Refused(NOT_FOUND, text, "unknown_route"))
    if "GET" in methods:
        methods.add("HEAD")
    text = f"{request.path} does not allow {request.method}"
    response = build_error_response(Refused(METHOD_NOT_ALLOWED, text))
    # RFC 9110, section 15.5.6.
    return response.replaced(headers=(("Allow", ", ".join(sorted(methods))),))
