"""A mock Kubernetes API server on loopback, with TLS, tokens, lists, watches and fault injection.

    with MockApiServer(tmp_path) as server:
        server.put(make_node("n1", "192.0.2.1"))
        run_node(*server.node_options("n1"))

It serves any resource of the core API group, and those of `_GROUPS`. Objects are plain JSON;
`kubernetes_objects` builds them. A test changes them with `put`, `patch` and `delete`, which bypass
authorisation and faults.
"""

import contextlib
import gzip
import json
import socket
import socketserver
import ssl
import threading
import uuid
from collections.abc import Callable
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any, NamedTuple, Self
from urllib.parse import parse_qsl, urlsplit

import attrs
import trustme

Json = dict[str, Any]
_VERBS = {"POST": "create", "PUT": "update", "PATCH": "patch", "DELETE": "delete"}
_GROUPS = {"networkpolicies": "networking.k8s.io/v1", "endpointslices": "discovery.k8s.io/v1"}


class ApiCall(NamedTuple):
    """A received request. ``verb`` and ``resource`` are as in RBAC: ``patch``, ``nodes/status``."""

    verb: str
    resource: str
    namespace: str
    name: str
    query: dict[str, str]
    body: Any
    token: str


@attrs.define
class Fault:
    """An error response for the next ``times`` matching requests, or for all if that is None."""

    status: int
    verb: str = ""
    resource: str = ""
    times: int | None = None
    retry_after_s: int = 0


class StatusError(Exception):
    """An error that the server returns as a Status object."""

    def __init__(self, code: int, message: str, retry_after_s: int = 0) -> None:
        super().__init__(message)
        self.code, self.retry_after_s = code, retry_after_s
        self.status = {"kind": "Status", "status": "Failure", "code": code, "message": message}


class MockApiServer:
    """The server, as a context manager. It writes a service account's files to `credentials`."""

    def __init__(self, directory: Path, *, namespace: str = "meshnet", host: str = "127.0.0.1"):
        self.credentials = directory / "serviceaccount"
        self.calls: list[ApiCall] = []
        self.faults: list[Fault] = []
        self.before_call: Callable[[ApiCall], object] = lambda call: None
        """A hook that runs before each request, to provoke a race. It may raise StatusError."""
        self.max_page_objects = 10**9
        self.is_gone_an_event = True
        """Whether a compacted watch fails with an ERROR event, or with HTTP status 410."""
        self.ends_idle_watches = False
        """Whether a watch ends as soon as it has sent all events."""
        self.changed = threading.Condition()
        self._address = (host, 0)
        self._listener: _Listener | None = None
        self._objects: dict[str, dict[tuple[str, str], bytes]] = {}
        self._version = self._compacted = 1
        self._history: list[tuple[int, str, bytes]] = []
        """The watch events after the last compaction, with consecutive resourceVersions."""
        self._snapshots: dict[tuple[str, int], list[bytes]] = {}
        self._watch_epoch = self._stalled_epoch = 0
        self.credentials.mkdir(parents=True)
        self._write_credential("namespace", namespace)
        self.rotate_token()
        self.rotate_ca()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def url(self) -> str:
        host, port = self._address
        return f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"

    def node_options(self, node_name: str) -> list[str]:
        """Return the options that connect a meshnet node to this server as ``node_name``."""
        credentials = f"--kubernetes-credentials={self.credentials}"
        return [f"--kubernetes-node={node_name}", f"--api-server={self.url}", credentials]

    # Objects

    def put(self, body: Json) -> Json:
        """Create or replace an object regardless of its resourceVersion, and return it."""
        resource = body["kind"].lower().replace("policy", "policie") + "s"
        version, metadata = _GROUPS.get(resource, "v1"), body["metadata"]
        key = metadata.get("namespace", ""), metadata["name"]
        with self.changed:
            objects = self._objects.setdefault(resource, {})
            uid = metadata.get("uid") or (
                json.loads(objects[key])["metadata"]["uid"] if key in objects else str(uuid.uuid4())
            )
            assigned = {"uid": uid, "resourceVersion": str(self._version + 1)}
            body = body | {"apiVersion": version, "metadata": metadata | assigned}
            kind, objects[key] = "MODIFIED" if key in objects else "ADDED", _encode(body)
            self.inject(resource, _encode_event(kind, objects[key]))
        return body

    def get(self, resource: str, name: str, namespace: str = "") -> Json:
        """Return an object. Raises StatusError if it does not exist."""
        if (found := self._objects.get(resource, {}).get((namespace, name))) is None:
            raise StatusError(404, f'{resource} "{name}" not found')
        return json.loads(found)

    def list_objects(self, resource: str) -> list[Json]:
        with self.changed:
            return list(map(json.loads, self._objects.get(resource, {}).values()))

    def patch(self, resource: str, name: str, patch: Json, namespace: str = "") -> Json:
        """Apply a strategic merge patch, and return the object."""
        with self.changed:
            return self.put(_merge(self.get(resource, name, namespace), patch))

    def delete(self, resource: str, name: str, namespace: str = "") -> Json:
        with self.changed:
            body = self.get(resource, name, namespace)
            del self._objects[resource][namespace, name]
            body["metadata"]["resourceVersion"] = str(self._version + 1)
            self.inject(resource, _encode_event("DELETED", _encode(body)))
        return body

    def find_calls(self, verb: str, resource: str) -> list[ApiCall]:
        return [call for call in self.calls if (call.verb, call.resource) == (verb, resource)]

    # Faults

    def start(self) -> None:
        """Accept connections, after an outage on the same port as before."""
        self._listener = self._listener or _Listener(self._address, self)
        self._address = self._listener.server_address[:2]
        self._listener.is_up = True

    def interrupt(self) -> None:
        """Begin an outage, which resets all connections until `start`. The port stays bound."""
        assert self._listener is not None
        self._listener.is_up = False
        self._listener.reset_connections()
        self.end_watches()

    def stop(self) -> None:
        """Close all connections and the port, so that new connections are refused."""
        if self._listener is not None:
            self.interrupt()
            self._listener.close()
            self._listener = None

    def fail(self, status: int, verb: str = "", resource: str = "", **options: Any) -> Fault:
        """Add a `Fault` to `faults`, and return it. Open watches are unaffected."""
        self.faults.append(fault := Fault(status, verb, resource, **options))
        return fault

    def inject(self, resource: str, line: bytes) -> None:
        """Send a raw line to the watches of ``resource``."""
        with self.changed:
            self._version += 1
            self._history.append((self._version, resource, line))
            self.changed.notify_all()

    def send_bookmark(self, resource: str) -> str:
        """Send a bookmark to the watches that allow it, and return its resourceVersion."""
        with self.changed:
            version = str(self._version + 1)
            body = _encode({"metadata": {"resourceVersion": version}})
            self.inject(resource, _encode_event("BOOKMARK", body))
        return version

    def compact(self) -> None:
        """Expire all earlier resourceVersions and continue tokens."""
        with self.changed:
            self._compacted = self._version
            self._history.clear()
            self._snapshots.clear()

    def end_watches(self) -> None:
        """End all watches cleanly, as their timeout does."""
        with self.changed:
            self._watch_epoch += 1
            self.changed.notify_all()

    def stall_watches(self) -> None:
        """Leave the open watches connected but silent, as a proxy does that lost its backend."""
        with self.changed:
            self._stalled_epoch += 1

    def rotate_token(self) -> None:
        """Issue a new token, and revoke the previous one."""
        self.token = uuid.uuid4().hex
        self._write_credential("token", self.token)

    def rotate_ca(self) -> None:
        """Serve new connections with a certificate from a new CA."""
        authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        authority.issue_cert(self._address[0]).configure_cert(context)
        self._write_credential("ca.crt", authority.cert_pem.bytes().decode())
        self.tls_context = context

    def _write_credential(self, name: str, text: str) -> None:
        (temporary := self.credentials / f".{name}").write_text(text)
        temporary.replace(self.credentials / name)

    # Requests

    def admit(self, call: ApiCall) -> None:
        """Record and authenticate a request, and apply the faults. Raises StatusError."""
        with self.changed:
            self.calls.append(call)
        self.before_call(call)
        if call.token != self.token:
            raise StatusError(401, "Unauthorized")
        with self.changed:
            for fault in self.faults:
                is_match = fault.verb in ("", call.verb) and fault.resource in ("", call.resource)
                if is_match and fault.times != 0:
                    fault.times = fault.times and fault.times - 1
                    text = (
                        f'{HTTPStatus(fault.status).phrase}: cannot {call.verb} "{call.resource}"'
                    )
                    raise StatusError(fault.status, text, fault.retry_after_s)

    def execute(self, call: ApiCall) -> bytes:
        """Execute a request other than a watch, and return the response. Raises StatusError."""
        resource = call.resource.partition("/")[0]
        with self.changed:
            if call.verb == "list":
                return self._list_page(call)
            if call.verb == "create":
                name = call.body["metadata"]["name"]
                if (call.namespace, name) in self._objects.get(resource, {}):
                    raise StatusError(409, f'{resource} "{name}" already exists')
                metadata = call.body["metadata"] | {"namespace": call.namespace}
                return _encode(self.put(call.body | {"metadata": metadata}))
            stored = self.get(resource, call.name, call.namespace)
            if call.verb == "get":
                return _encode(stored)
            if call.verb == "delete":
                return _encode(self.delete(resource, call.name, call.namespace))
            version = call.body.get("metadata", {}).get("resourceVersion")
            if version not in (None, stored["metadata"]["resourceVersion"]):
                raise StatusError(409, "the object has been modified")
            if call.verb == "patch":
                return _encode(self.put(_merge(stored, call.body)))
            return _encode(self.put({"kind": stored["kind"]} | call.body))

    def _list_page(self, call: ApiCall) -> bytes:
        version, start = map(int, call.query.get("continue", f"{self._version}-0").split("-"))
        snapshot = f"{call.namespace}/{call.resource}", version
        if not start:
            objects = sorted(self._objects.get(call.resource, {}).items())
            self._snapshots[snapshot] = [v for k, v in objects if call.namespace in ("", k[0])]
        elif snapshot not in self._snapshots:
            raise StatusError(410, "The provided continue parameter is too old")
        items = self._snapshots[snapshot]
        end = start + min(int(call.query.get("limit", 0)) or len(items), self.max_page_objects)
        metadata = {"resourceVersion": str(version)}
        if end < len(items):
            metadata["continue"] = f"{version}-{end}"
        return b'{"metadata":%s,"items":[%s]}' % (_encode(metadata), b",".join(items[start:end]))

    def stream(self, call: ApiCall, write: Callable[[bytes], None]) -> None:
        """Serve a watch. The first ``write`` sends the response's header. Raises StatusError."""
        version = int(call.query.get("resourceVersion") or self._version)
        epoch, stalled_epoch = self._watch_epoch, self._stalled_epoch
        wants_bookmarks = call.query.get("allowWatchBookmarks") == "true"
        if version < self._compacted and not self.is_gone_an_event:
            raise StatusError(410, "too old resource version")
        write(b"")
        while True:
            with self.changed:
                while epoch == self._watch_epoch and (
                    version >= self._version or stalled_epoch != self._stalled_epoch
                ):
                    if self.ends_idle_watches:
                        return
                    self.changed.wait()
                if epoch != self._watch_epoch:
                    return
                if version < self._compacted:
                    break
                events, version = self._history[version - self._compacted :], self._version
            for _, resource, line in events:
                if resource == call.resource and (wants_bookmarks or b"BOOKMARK" not in line[:20]):
                    write(line + b"\n")
        gone = StatusError(410, "too old resource version")
        write(_encode_event("ERROR", _encode(gone.status)) + b"\n")


class _Listener(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    request_queue_size = 128

    def __init__(self, address: tuple[str, int], api: MockApiServer) -> None:
        self.address_family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        super().__init__(address, _Handler)
        self.api, self.is_up = api, True
        self._connections: set[socket.socket] = set()
        self._thread = threading.Thread(target=self.serve_forever, args=[0.02])
        self._thread.start()

    def finish_request(self, request: Any, client_address: Any) -> None:
        request.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._connections.add(request)
        try:
            # TLS takes over a duplicate, so that another thread can shut down the original.
            with contextlib.suppress(OSError), request.dup() as duplicate:
                if self.is_up:
                    with self.api.tls_context.wrap_socket(duplicate, server_side=True) as tls:
                        _Handler(tls, client_address, self)
        finally:
            self._connections.remove(request)

    def reset_connections(self) -> None:
        for connection in list(self._connections):
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.shutdown()
        self._thread.join()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: _Listener

    def serve(self) -> None:
        api, call = self.server.api, self._parse_call()
        try:
            api.admit(call)
            if call.verb == "patch" and "merge-patch+json" not in self.headers["Content-Type"]:
                raise StatusError(415, "the body of the request was in an unknown format")
            if call.verb == "watch":
                api.stream(call, self._write_chunk)
                self.wfile.write(b"0\r\n\r\n")
            else:
                self._respond(201 if call.verb == "create" else 200, api.execute(call))
        except StatusError as error:
            self._respond(error.code, _encode(error.status), error.retry_after_s)

    do_GET = do_PUT = do_POST = do_PATCH = do_DELETE = serve  # noqa: N815

    def log_message(self, *_: object) -> None:
        pass

    def _parse_call(self) -> ApiCall:
        url, namespace = urlsplit(self.path), ""
        group = next((g for each, g in _GROUPS.items() if f"/{each}" in url.path), "")
        prefix = f"/apis/{group}/" if group else "/api/v1/"
        query, parts = dict(parse_qsl(url.query)), url.path.removeprefix(prefix).split("/")
        if parts[0] == "namespaces" and len(parts) > 2:
            _, namespace, *parts = parts
        resource, name = "/".join([parts[0], *parts[2:]]), "".join(parts[1:2])
        verb = _VERBS.get(self.command, "get" if name else "watch" if "watch" in query else "list")
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "null")
        token = self.headers.get("Authorization", "").removeprefix("Bearer ")
        return ApiCall(verb, resource, namespace, name, query, body, token)

    def _respond(self, status: int, body: bytes, retry_after_s: int = 0) -> None:
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        # A real server's threshold is 128 KiB, which few tests would reach.
        if len(body) > 512 and "gzip" in self.headers.get("Accept-Encoding", ""):
            body = gzip.compress(body)
            self.send_header("Content-Encoding", "gzip")
        self.send_header("Content-Length", str(len(body)))
        if retry_after_s:
            self.send_header("Retry-After", str(retry_after_s))
        self.end_headers()
        self.wfile.write(body)

    def _write_chunk(self, chunk: bytes) -> None:
        if chunk:
            self.wfile.write(b"%x\r\n%s\r\n" % (len(chunk), chunk))
        else:
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Transfer-Encoding", "chunked")
            self.end_headers()


def _encode(body: Json) -> bytes:
    return json.dumps(body, separators=(",", ":"), ensure_ascii=False).encode()


def _encode_event(kind: str, body: bytes) -> bytes:
    return b'{"type":"%s","object":%s}' % (kind.encode(), body)


def _merge(target: Json, patch: Json) -> Json:
    """Apply a strategic merge patch. Of all lists, only ``conditions`` is merged, by type."""
    merged = dict(target)
    for key, value in patch.items():
        if value is None:
            merged.pop(key, None)
        elif isinstance(value, dict):
            merged[key] = _merge(merged.get(key) or {}, value)
        elif key == "conditions":
            by_type = {each["type"]: each for each in merged.get(key, ())}
            by_type |= {new["type"]: _merge(by_type.get(new["type"], {}), new) for new in value}
            merged[key] = list(by_type.values())
        else:
            merged[key] = value
    return merged
