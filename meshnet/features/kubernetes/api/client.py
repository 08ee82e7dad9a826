"""A synchronous client for the Kubernetes API, which addresses objects by path."""

from __future__ import annotations

import contextlib
import json
import select
import socket
import ssl
import threading
import time
import zlib
from collections.abc import Iterator, Mapping
from http import HTTPStatus
from http.client import HTTPException, HTTPResponse, HTTPSConnection, IncompleteRead
from pathlib import Path
from typing import Any, NamedTuple, Self
from urllib.parse import quote, urlencode, urlsplit

from meshnet.errors import ConfigError
from meshnet.features.kubernetes import SERVICE_ACCOUNT_DIR
from meshnet.features.kubernetes.api.config import find_server_url, read_credential
from meshnet.features.kubernetes.api.errors import ApiStatusError, ApiUnreachableError
from meshnet.version import __version__

REQUEST_TIMEOUT_S = 10.0
# Until kube-proxy has installed its rules, a connection to the in-cluster address is blackholed,
# and only a new connection is translated. Three seconds allow for one retransmitted SYN.
_CONNECT_TIMEOUT_S = 3.0
# The kernel detects a half-open connection within 30 s, as it does for client-go.
_SOCKET_OPTIONS = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 15),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 5),
    (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 30_000),
)
# etcd stores at most 1.5 MiB per object, and JSON escapes can multiply that by six.
MAX_EVENT_BYTES = 16 * 2**20
MAX_RETRY_AFTER_S = 300.0
_MAX_MESSAGE_CHARACTERS = 400
_MAX_IDLE_S = 5.0
_READ_BYTES = 64 * 1024
# A caller's path may end in a query, and may contain escapes.
_URL_DELIMITERS = "/?&=,:%+"

Query = Mapping[str, str | int]


class _IdleConnection(NamedTuple):
    """A connection that awaits its next request, and the CA bundle that verified it."""

    connection: HTTPSConnection
    bundle: str
    expires_at: float

    def is_usable(self, bundle: str) -> bool:
        """Return True if the connection is current, and the server has not closed it."""
        poller = select.poll()
        poller.register(self.connection.sock, select.POLLIN)
        return bundle == self.bundle and time.monotonic() < self.expires_at and not poller.poll(0)


class KubernetesApi:
    """A thread-safe client for one API server, and a context manager that closes its connections.

    A request raises ApiStatusError or ApiUnreachableError, and is never retried. The token and the
    CA bundle are read for each request, because the kubelet rotates both; ConfigError means that
    one of them is unusable. Proxy variables are ignored: every node reaches its API server
    directly, and the CIDR ranges that clusters put into NO_PROXY are specific to Go.
    """

    def __init__(
        self,
        server: str = "",
        credentials: Path = SERVICE_ACCOUNT_DIR,
        *,
        timeout_s: float = REQUEST_TIMEOUT_S,
    ) -> None:
        """Create a client for ``server``, by default the in-cluster one. Raises ConfigError."""
        self.server = find_server_url(server)
        self._credentials = credentials
        self._timeout_s = timeout_s
        self._url = urlsplit(self.server)
        self._lock = threading.Lock()
        self._idle: list[_IdleConnection] = []
        self._contexts: dict[str, ssl.SSLContext] = {}
        """The TLS context of each CA bundle."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        while self._idle:
            self._idle.pop().connection.close()

    @property
    def namespace(self) -> str:
        """The namespace of the service account. Raises ConfigError."""
        return read_credential(self._credentials, "namespace")

    def request(self, method: str, path: str, body: object = None) -> Any:
        """Send a request with an optional JSON body, and return the decoded response.

        PATCH sends a strategic merge patch.
        """
        with (
            self._open(method, path, {}, body, self._timeout_s) as response,
            self._translate_errors(),
        ):
            content = b"".join(_iter_body(response))
        try:
            return json.loads(content)
        except ValueError:
            raise self.build_unreachable_error("its response is not JSON") from None

    def read_page(self, path: str, query: Query, timeout_s: float) -> bytes:
        """Return one page of a list, undecoded."""
        with self._open("GET", path, query, None, timeout_s) as response, self._translate_errors():
            return b"".join(_iter_body(response))

    @contextlib.contextmanager
    def watch(self, path: str, query: Query, idle_timeout_s: float) -> Iterator[Iterator[bytes]]:
        """Open a watch, and yield its undecoded events. They end after ``idle_timeout_s`` idle."""
        with self._open("GET", path, {**query, "watch": "true"}, None, idle_timeout_s) as response:
            yield self._iter_lines(response)

    def build_unreachable_error(self, reason: str) -> ApiUnreachableError:
        """Return the error for a request that got no valid response, for ``reason``."""
        return ApiUnreachableError(f"cannot reach the API server at {self.server}: {reason}")

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except (OSError, HTTPException, UnicodeError, zlib.error) as error:
            raise self.build_unreachable_error(str(error) or type(error).__name__) from error

    def _iter_lines(self, response: HTTPResponse) -> Iterator[bytes]:
        rest = b""
        with self._translate_errors(), contextlib.suppress(TimeoutError):
            for chunk in _iter_body(response):
                *lines, rest = (rest + chunk).split(b"\n")
                yield from filter(None, lines)
                if len(rest) > MAX_EVENT_BYTES:
                    raise self.build_unreachable_error("a watch event exceeds the size limit")

    @contextlib.contextmanager
    def _open(
        self, method: str, path: str, query: Query, body: object, timeout_s: float
    ) -> Iterator[HTTPResponse]:
        target = self._url.path + quote(path, safe=_URL_DELIMITERS)
        if query:
            target += f"?{urlencode(query)}"
        subtype = "strategic-merge-patch+json" if method == "PATCH" else "json"
        headers = {
            "Accept": "application/json",
            "Accept-Encoding": "gzip",
            "Authorization": f"Bearer {read_credential(self._credentials, 'token')}",
            "Content-Type": f"application/{subtype}",
            "User-Agent": f"meshnet/{__version__}",
        }
        content = None if body is None else json.dumps(body).encode()
        bundle = read_credential(self._credentials, "ca.crt")
        with contextlib.ExitStack() as closer:
            with self._translate_errors():
                connection = self._take_connection(bundle)
                closer.callback(connection.close)
                _connect(connection, timeout_s)
                connection.request(method, target, content, headers)
                response = closer.enter_context(connection.getresponse())
                if not HTTPStatus.OK <= response.status < HTTPStatus.MULTIPLE_CHOICES:
                    raise _build_status_error(f"{method} {path}", response)
            yield response
            if response.isclosed() and not response.will_close:  # The whole body was read.
                closer.pop_all()
                with self._lock:
                    expires_at = time.monotonic() + _MAX_IDLE_S
                    self._idle.append(_IdleConnection(connection, bundle, expires_at))

    def _take_connection(self, bundle: str) -> HTTPSConnection:
        """Return an idle connection, or else a new one that is not connected yet."""
        with self._lock:
            while self._idle:
                idle = self._idle.pop(0)
                if idle.is_usable(bundle):
                    return idle.connection
                idle.connection.close()
            if bundle not in self._contexts:
                self._contexts[bundle] = self._create_tls_context(bundle)
            return HTTPSConnection(self._url.netloc, context=self._contexts[bundle])

    def _create_tls_context(self, bundle: str) -> ssl.SSLContext:
        # `create_default_context` rejects older clusters' CAs, which lack key identifiers.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # Go trusts intermediate CAs too.
        try:
            context.load_verify_locations(cadata=bundle.encode("ascii", "ignore").decode())
        except ssl.SSLError, ValueError:
            path = self._credentials / "ca.crt"
            raise ConfigError(f"cannot load {path}: expected certificates in PEM format") from None
        return context


def _connect(connection: HTTPSConnection, timeout_s: float) -> None:
    """Connect if necessary, and set the socket options and the timeout of each read and write."""
    if connection.sock is None:
        connection.timeout = min(timeout_s, _CONNECT_TIMEOUT_S)
        connection.connect()
    for option in _SOCKET_OPTIONS:
        connection.sock.setsockopt(*option)
    connection.sock.settimeout(timeout_s)


def _iter_body(response: HTTPResponse) -> Iterator[bytes]:
    """Yield the body's chunks, decompressed. The API server compresses large responses."""
    is_compressed = response.getheader("Content-Encoding", "").lower() == "gzip"
    gzip = zlib.decompressobj(zlib.MAX_WBITS | 16)
    while chunk := response.read1(_READ_BYTES):
        yield gzip.decompress(chunk) if is_compressed else chunk
    if response.length:  # `read1` detects only the truncation of a chunked body.
        raise IncompleteRead(b"", response.length)


def _build_status_error(operation: str, response: HTTPResponse) -> ApiStatusError:
    """Build the error for a failed response, whose body is a Status unless a proxy sent it."""
    try:
        message = str(json.loads(b"".join(_iter_body(response)))["message"])
    except ValueError, LookupError, TypeError:
        message = response.reason
    message = " ".join(message[:_MAX_MESSAGE_CHARACTERS].split())
    delay = response.getheader("Retry-After", "")
    return ApiStatusError(
        response.status,
        f"{operation} failed with status {response.status}: {message}",
        min(float(delay), MAX_RETRY_AFTER_S) if delay.isdecimal() else 0.0,
    )
