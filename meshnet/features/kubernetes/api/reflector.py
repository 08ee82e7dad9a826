"""Mirrors one API resource in memory by listing and then watching it, like client-go's reflector.

See "Efficient detection of changes" in the Kubernetes API concepts.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from http import HTTPStatus
from typing import Any, NamedTuple, Protocol

import msgspec

from meshnet._util.backoff import compute_backoff_s
from meshnet.errors import MeshError
from meshnet.features.kubernetes.api.client import MAX_RETRY_AFTER_S, KubernetesApi
from meshnet.features.kubernetes.api.errors import ApiStatusError
from meshnet.features.kubernetes.api.messages import WatchStatus

# A page of pods is about 2 MiB of JSON, which bounds the helper's peak memory during a list.
PAGE_OBJECTS = 250
# The API server's own limit for a request is 60 s.
_PAGE_TIMEOUT_S = 65.0
# The server ends each watch after a random time in this range, which rebalances its replicas.
_WATCH_DURATION_S = (300, 600)
# The server sends a bookmark every minute, so a proxy has probably dropped a silent watch.
IDLE_TIMEOUT_S = 90.0
# Exponential backoff with jitter, which resets once a watch has lasted for _STABLE_AFTER_S.
MIN_BACKOFF_S = 0.2
MAX_BACKOFF_S = 16.0
_STABLE_AFTER_S = 10.0
# The resourceVersion was compacted, or is ahead of a server that was restored from a backup.
_RELIST_STATUSES = (HTTPStatus.GONE, HTTPStatus.GATEWAY_TIMEOUT)


class Resource[R](NamedTuple):
    """An API resource: its plural name, the fields to decode, and the parser of its records.

    If it ``is_strict``, a synced watch implies that no object is missing. A malformed object then
    fails the list, and a failed watch is followed by a list, since a resumed watch does not
    indicate when it has caught up.
    """

    name: str
    schema: type
    parse: Callable[[Any], R]
    prefix: str = "/api/v1"
    is_strict: bool = False


class Observer[R](Protocol):
    """The receiver of a reflector's changes. Its methods run in the reflector's thread."""

    def handle_change(self, key: str, record: R | None) -> None:
        """Handle an object that was added or modified, or deleted if ``record`` is None."""

    def handle_list(self) -> None:
        """Handle the completion of a list, all of whose changes have been delivered."""

    def handle_status(self, status: WatchStatus) -> None:
        """Handle a change of the watch's state or counters."""


class _Metadata(msgspec.Struct, rename="camel"):
    name: str = ""
    namespace: str = ""
    resource_version: str = ""
    continue_token: str = msgspec.field(name="continue", default="")

    @property
    def key(self) -> str:
        return f"{self.namespace}/{self.name}" if self.namespace else self.name


class _Object(msgspec.Struct):
    metadata: _Metadata


class _Page(msgspec.Struct):
    metadata: _Metadata
    items: list[msgspec.Raw] | None
    """Undecoded, so that a malformed object does not invalidate its page."""


class _Event(msgspec.Struct):
    type: str
    object: msgspec.Raw


class _StatusDetails(msgspec.Struct, rename="camel"):
    retry_after_seconds: float = 0.0


class _Status(msgspec.Struct):
    code: int = HTTPStatus.INTERNAL_SERVER_ERROR
    message: str = ""
    details: _StatusDetails | None = None


class Reflector[R]:
    """An in-memory mirror of one resource. It keeps its records while the server is away."""

    def __init__(
        self,
        api: KubernetesApi,
        resource: Resource[R],
        observer: Observer[R],
        *,
        idle_timeout_s: float = IDLE_TIMEOUT_S,
    ) -> None:
        self.records: dict[str, R] = {}
        """The records by ``NAMESPACE/NAME``, or by name for a cluster-scoped resource."""
        self.status = WatchStatus(resource.name)
        self.is_stopped = False
        """Another thread sets this to close the watch at its next event."""
        self._api = api
        self._resource = resource
        self._path = f"{resource.prefix}/{resource.name}"
        self._observer = observer
        self._idle_timeout_s = idle_timeout_s
        self._version = ""
        """The resourceVersion from which to resume the watch; empty if a list is needed."""
        self._retries = 0
        self._is_stable = False
        """True if the last watch lasted for `_STABLE_AFTER_S`."""

    def run_once(self) -> float:
        """List if necessary, and watch until the watch ends. Return the delay before the next."""
        retry_after_s = 0.0
        try:
            if not self._version:
                self._list()
            self._watch()
        except (msgspec.DecodeError, UnicodeError) as error:
            self._version = ""  # The undecodable event may have been a deletion.
            self._record_failure(self._api.build_unreachable_error(f"invalid response: {error}"))
        except ApiStatusError as error:
            if error.status in _RELIST_STATUSES:
                self._version = ""
            retry_after_s = error.retry_after_s
            self._record_failure(error, error.status)
        except MeshError as error:
            self._record_failure(error)
        else:
            if self._is_stable:  # Changes go unnoticed until the next watch.
                return 0.0
        backoff_s = compute_backoff_s(self._retries, min_s=MIN_BACKOFF_S, max_s=MAX_BACKOFF_S)
        self._retries += 1
        return retry_after_s + backoff_s * random.uniform(0.5, 1.0)

    def _list(self) -> None:
        """Deliver additions, then modifications, then deletions.

        The order of the missed changes is unknown. In this one, a policy that replaces another is
        in force before the other is narrowed or deleted.
        """
        missing, query = set(self.records), {"limit": str(PAGE_OBJECTS)}
        modified: dict[str, R] = {}
        while True:
            content = self._api.read_page(self._path, query, _PAGE_TIMEOUT_S)
            page = msgspec.json.decode(content, type=_Page)
            for item in page.items or ():
                if (metadata := self._decode_metadata(item)) is None:
                    continue
                missing.discard(key := metadata.key)
                if (record := self._decode_record(item)) is None:
                    continue
                if key not in self.records:
                    self._replace(key, record)
                elif record != self.records[key]:
                    modified[key] = record
            if not page.metadata.continue_token:
                break
            query["continue"] = page.metadata.continue_token
        for key, record in modified.items():
            self._replace(key, record)
        for key in missing:
            self._replace(key, None)
        self._version = page.metadata.resource_version
        self._observer.handle_list()
        self._update_status(lists=self.status.lists + 1)

    def _watch(self) -> None:
        query = {
            "resourceVersion": self._version,
            "allowWatchBookmarks": "true",
            "timeoutSeconds": str(random.randint(*_WATCH_DURATION_S)),
        }
        with self._api.watch(self._path, query, self._idle_timeout_s) as lines:
            self._update_status(is_synced=True, error="", status=0)
            opened_at = time.monotonic()
            try:
                for line in lines:
                    if self.is_stopped:
                        return
                    self._handle_event(msgspec.json.decode(line, type=_Event))
            finally:
                self._is_stable = time.monotonic() - opened_at >= _STABLE_AFTER_S
                if self._is_stable:
                    self._retries = 0

    def _handle_event(self, event: _Event) -> None:
        if event.type == "ERROR":
            status = msgspec.json.decode(event.object, type=_Status)
            text = f"the watch of {self._path} failed with status {status.code}: {status.message}"
            delay_s = status.details.retry_after_seconds if status.details else 0.0
            raise ApiStatusError(status.code, text, min(max(delay_s, 0.0), MAX_RETRY_AFTER_S))
        metadata = msgspec.json.decode(event.object, type=_Object).metadata
        if event.type == "DELETED":
            self._replace(metadata.key, None)
        elif event.type in ("ADDED", "MODIFIED") and (record := self._decode_record(event.object)):
            self._replace(metadata.key, record)
        self._version = metadata.resource_version or self._version  # All that a BOOKMARK does.
        self._update_status()

    def _decode_metadata(self, item: msgspec.Raw) -> _Metadata | None:
        try:
            return msgspec.json.decode(item, type=_Object).metadata
        except (msgspec.DecodeError, UnicodeError) as error:
            self._record_malformed(error)
            return None

    def _decode_record(self, item: msgspec.Raw) -> R | None:
        """Return None for a malformed object. It still exists, so it keeps its old record."""
        try:
            return self._resource.parse(msgspec.json.decode(item, type=self._resource.schema))
        except (msgspec.DecodeError, UnicodeError, KeyError) as error:
            self._record_malformed(error)
            return None

    def _record_malformed(self, error: Exception) -> None:
        self._update_status(malformed=self.status.malformed + 1)
        if self._resource.is_strict:
            raise msgspec.DecodeError(f"one of the {self._resource.name} is malformed: {error}")

    def _replace(self, key: str, record: R | None) -> None:
        if record == self.records.get(key):
            return
        if record is None:
            del self.records[key]
        else:
            self.records[key] = record
        self._observer.handle_change(key, record)

    def _record_failure(self, error: MeshError, status: int = 0) -> None:
        if self._resource.is_strict:
            self._version = ""
        failures = self.status.failures + 1
        self._update_status(is_synced=False, error=str(error), status=status, failures=failures)

    def _update_status(self, **changes: Any) -> None:
        status = self.status._replace(objects=len(self.records), **changes)
        if status != self.status:
            self.status = status
            self._observer.handle_status(status)
