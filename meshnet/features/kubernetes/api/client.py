"""A synchronous client for the Kubernetes API, which addresses objects by path."""

from __future__ import annotations

import contextlib
import json
import socket
import ssl
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Self

import httpx2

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

Query = Mapping[str, str | int]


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
        self._lock = threading.Lock()
        self._clients: dict[str, httpx2.Client] = {}
        """A connection pool per CA bundle. A superseded pool may still serve a watch."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for client in self._clients.values():
            client.close()

    @property
    def namespace(self) -> str:
        """The namespace of the service account. Raises ConfigError."""
        return read_credential(self._credentials, "namespace")

    def request(self, method: str, path: str, body: object = None) -> Any:
        """Send a request with an optional JSON body, and return the decoded response.

        PATCH sends a strategic merge patch.
        """
        with self._open(method, path, None, body, self._timeout_s) as response:
            content = response.read()
        try:
            return json.loads(content)
        except ValueError:
            raise self.build_unreachable_error("its response is not JSON") from None

    def read_page(self, path: str, query: Query, timeout_s: float) -> bytes:
        """Return one page of a list, undecoded."""
        with self._open("GET", path, query, None, timeout_s) as response:
            # Unlike `read`, this leaves no copy in the response, which is in a reference cycle.
            return b"".join(response.iter_bytes())

    @contextlib.contextmanager
    def watch(self, path: str, query: Query, idle_timeout_s: float) -> Iterator[Iterator[bytes]]:
        """Open a watch, and yield its undecoded events. They end after ``idle_timeout_s`` idle."""
        with self._open("GET", path, {**query, "watch": "true"}, None, idle_timeout_s) as response:
            yield self._iter_lines(response)

    def build_unreachable_error(self, reason: str) -> ApiUnreachableError:
        """Return the error for a request that got no valid response, for ``reason``."""
        return ApiUnreachableError(f"cannot reach the API server at {self.server}: {reason}")

    def _iter_lines(self, response: httpx2.Response) -> Iterator[bytes]:
        # `Response.iter_lines` also splits at U+0085, which may occur inside a JSON string.
        rest = b""
        with contextlib.suppress(httpx2.ReadTimeout):
            for chunk in response.iter_bytes():
                *lines, rest = (rest + chunk).split(b"\n")
                yield from filter(None, lines)
                if len(rest) > MAX_EVENT_BYTES:
                    raise self.build_unreachable_error("a watch event exceeds the size limit")

    @contextlib.contextmanager
    def _open(
        self, method: str, path: str, query: Query | None, body: object, timeout_s: float
    ) -> Iterator[httpx2.Response]:
        subtype = "strategic-merge-patch+json" if method == "PATCH" else "json"
        headers = {
            "Accept": "application/json",
            "Authorization": f"Bearer {read_credential(self._credentials, 'token')}",
            "Content-Type": f"application/{subtype}",
            "User-Agent": f"meshnet/{__version__}",
        }
        timeout = httpx2.Timeout(timeout_s, connect=min(timeout_s, _CONNECT_TIMEOUT_S))
        try:
            with self._select_client().stream(
                method,
                self.server + path,
                params=query,
                json=body,
                headers=headers,
                timeout=timeout,
            ) as response:
                if not response.is_success:
                    raise _build_status_error(f"{method} {path}", response)
                yield response
        except httpx2.HTTPError as error:
            raise self.build_unreachable_error(str(error) or type(error).__name__) from error

    def _select_client(self) -> httpx2.Client:
        bundle = read_credential(self._credentials, "ca.crt")
        with self._lock:
            if bundle not in self._clients:
                transport = httpx2.HTTPTransport(
                    verify=self._create_tls_context(bundle), socket_options=_SOCKET_OPTIONS
                )
                self._clients[bundle] = httpx2.Client(transport=transport, trust_env=False)
            return self._clients[bundle]

    def _create_tls_context(self, bundle: str) -> ssl.SSLContext:
        # From Python 3.13 on, `create_default_context` rejects the CAs of older clusters, whose
        # certificates lack key identifiers.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # Go trusts intermediate CAs too.
        try:
            context.load_verify_locations(cadata=bundle.encode("ascii", "ignore").decode())
        except (ssl.SSLError, ValueError):
            path = self._credentials / "ca.crt"
            raise ConfigError(f"cannot load {path}: expected certificates in PEM format") from None
        return context


def _build_status_error(operation: str, response: httpx2.Response) -> ApiStatusError:
    """Build the error for a failed response, whose body is a Status unless a proxy sent it."""
    try:
        message = str(json.loads(response.read())["message"])
    except (ValueError, LookupError, TypeError):
        message = response.reason_phrase
    message = " ".join(message[:_MAX_MESSAGE_CHARACTERS].split())
    delay = response.headers.get("Retry-After", "")
    return ApiStatusError(
        response.status_code,
        f"{operation} failed with status {response.status_code}: {message}",
        min(float(delay), MAX_RETRY_AFTER_S) if delay.isdecimal() else 0.0,
    )
