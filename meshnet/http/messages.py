"""The request and response types of HTTP routes. Every feature imports this, so it stays cheap.

```python
async def notices(request: Request) -> object:
    return {"notices": [...]}

ROUTES: Routes = {("GET", "/v1/notices"): notices}
```
"""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping

from msgspec import ValidationError

from meshnet.values import Value

# Status codes, duplicated because http.HTTPStatus is slow to import.
OK = 200
"""The request succeeded."""
BAD_REQUEST = 400
"""The request is malformed, or has an invalid value."""
FORBIDDEN = 403
"""The client may not make this request."""
NOT_FOUND = 404
"""The route or the named object does not exist."""
METHOD_NOT_ALLOWED = 405
"""The route exists, but not for this method."""
CONFLICT = 409
"""The request conflicts with the current state."""
BODY_TOO_LONG = 413
"""The request's body exceeds the size limit."""
FAILED = 500
"""The server failed to handle the request."""
BAD_GATEWAY = 502
"""A peer or service on which the request depends failed."""
BUSY = 503
"""The server is temporarily unable to handle the request."""

TEXT = "text/plain; charset=utf-8"
"""The media type of plain text."""
JSON = "application/json"
"""The media type of JSON."""
BINARY = "application/octet-stream"
"""The media type of opaque bytes."""

_CODES = {
    BAD_REQUEST: "bad_request",
    FORBIDDEN: "forbidden",
    NOT_FOUND: "not_found",
    METHOD_NOT_ALLOWED: "method_not_allowed",
    CONFLICT: "conflict",
    BODY_TOO_LONG: "body_too_long",
    FAILED: "failed",
    BAD_GATEWAY: "no_answer",
    BUSY: "busy",
}


STATUSES = frozenset(_CODES)
"""The status codes of error responses."""


class Request(Value):
    """An HTTP request. ``values`` holds all values of each query parameter, ``query`` the last.

    Both omit empty values; ``blank`` names the query parameters that have no other. ``uid`` is the
    client's user ID on a Unix socket, and None for a request from the network or another node.
    """

    method: str
    path: str
    values: Mapping[str, list[str]]
    accept: str = ""
    body: bytes = b""
    last_event_id: str = ""
    host: str = ""
    accept_encoding: str = ""
    blank: tuple[str, ...] = ()
    uid: int | None = None

    @property
    def query(self) -> dict[str, str]:
        """The query parameters, with the last value of each repeated one."""
        return {key: values[-1] for key, values in self.values.items()}

    def read[ValueT: Value](self, kind: type[ValueT]) -> ValueT:
        """Parse and validate the request's parameters as an instance of the `Value` class ``kind``.

        They come from the query string and the JSON body together. Only a GET may have unknown
        query parameters. Raises Refused, naming the invalid field and the expected type.
        """
        from meshnet.http.bodies import check_query, read_parameters

        try:
            if self.method not in ("GET", "HEAD"):
                check_query(kind, self.values, self.blank)
            return read_parameters(kind, self.values, self.body)
        except ValidationError as error:
            raise Refused(BAD_REQUEST, str(error)) from None


class Answer(Value):
    """A complete HTTP response."""

    body: bytes
    content_type: str = TEXT
    status: int = OK
    headers: tuple[tuple[str, str], ...] = ()


class Stream(Value):
    """A streaming HTTP response, sent until ``parts`` ends or the client disconnects."""

    parts: AsyncGenerator[bytes]
    content_type: str = BINARY
    headers: tuple[tuple[str, str], ...] = ()


class Refused(Exception):
    """An error response that a handler raises, with a one-line cause and remedy as its message.

    ``code`` is a stable, machine-readable identifier. By default it is derived from the status.
    """

    def __init__(self, status: int, text: str, code: str = "") -> None:
        super().__init__(text)
        self.status = status
        self.code = code or _CODES.get(status, "refused")


Handler = Callable[[Request], Awaitable[object]]
"""An async route handler, which returns a JSON value, an `Answer` or a `Stream`.

It raises `Refused` for an error response. The message of a `MeshError` is also sent to the client.
"""

Routes = Mapping[tuple[str, str], Handler]
"""Maps (method, path) to a handler. GET routes also serve HEAD.

Any member of the mesh can call the local API's GET routes, so they must have no side effects and
must not expose secrets.
"""


def as_json(value: object, status: int = OK) -> Answer:
    """Return a response whose body is ``value``, encoded as JSON."""
    return Answer(json.dumps(value).encode(), JSON, status)
