"""Persists how containers were attached, so that they can be reattached after a restart.

A journal record is the JSON array ``[id, *fields of AttachRequest]``, or ``[id]`` for a deletion.
The fields from ``has_no_dns`` onwards are optional.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import shlex
from collections import Counter
from collections.abc import Collection, Container, Iterable, Iterator
from typing import Any, NamedTuple

from msgspec import convert
from msgspec.structs import astuple

from meshnet.aio.shield import wait_shielded
from meshnet.containers.address_spec import parse_address_spec
from meshnet.errors import StateError
from meshnet.ids import Address
from meshnet.linux.attachments import MAX_BRIDGE_PORTS, AttachmentId
from meshnet.linux.firewall.port_mappings import PortMapping
from meshnet.ports import StatePort

MAX_RECORDS = MAX_BRIDGE_PORTS + 1
# Published ports are indexed in blocks of this size, so that a wide range needs few entries.
_PORT_BLOCK = 16


class Member(NamedTuple):
    """One of several targets of `meshnet attach` that share a network namespace."""

    target: str
    names: tuple[str, ...] = ()
    container: str = ""


class AttachRequest(NamedTuple):
    """The arguments of `meshnet attach` other than the target, or a runtime's equivalent."""

    addresses: tuple[str, ...] = ()
    names: tuple[str, ...] = ()
    from_runtime: bool = False
    has_no_dns: bool = False
    published: tuple[PortMapping, ...] = ()
    has_no_multicast_route: bool = False
    container: str = ""
    """The container whose metadata the endpoint record has, as ``RUNTIME/SHORT_ID``."""
    members: tuple[Member, ...] = ()
    has_no_masquerade: bool = False
    is_record_lost: bool = False
    """True if the node has rebuilt a container's endpoint record from its port, without labels."""
    proxied: tuple[PortMapping, ...] = ()
    """The ports that Docker publishes, and on which docker-proxy therefore listens."""
    is_namespace: bool = False
    """True if the record's id is the name of a network namespace."""

    def to_args(self) -> list[str]:
        names = [f"--name={name}" for name in self.names]
        flags = {"--no-dns": self.has_no_dns, "--no-multicast-route": self.has_no_multicast_route}
        return [*self.addresses, *names, *filter(flags.get, flags)]


class AttachmentStore:
    """A persistent map from container id to the `AttachRequest` that attached it."""

    def __init__(self, state: StatePort | None) -> None:
        """Load the containers' saved attach requests, blocking on disk I/O. Raises StateError."""
        self._journal = state.journal_of("attach") if state is not None else None
        self._requests: dict[AttachmentId, AttachRequest] = {}
        self._publishers: dict[int, set[AttachmentId]] = {}
        """The ids that publish a host port, by block of ports."""
        self._reattachable: dict[AttachmentId, AttachRequest] = {}
        self._lock = asyncio.Lock()
        self.static_addresses: Counter[Address] = Counter()
        """The explicitly requested addresses, each with its number of requests."""
        for id_, *rest in map(json.loads, self._journal.records() if self._journal else ()):
            self._set(id_, _parse_request(rest))

    def get(self, id_: AttachmentId) -> AttachRequest:
        return self._requests.get(id_, AttachRequest())

    def find_conflicts(
        self, requested: Collection[PortMapping]
    ) -> Iterator[tuple[AttachmentId, PortMapping]]:
        """Yield each stored mapping that shares a host port with ``requested``, and its id."""
        blocks = _find_port_blocks(requested)
        for id_ in {id_ for block in blocks for id_ in self._publishers.get(block, ())}:
            for theirs in self.get(id_).published:
                if any(map(theirs.conflicts_with, requested)):
                    yield id_, theirs

    def build_reattach_commands(
        self, attached: Container[str], *, for_namespaces: bool = False
    ) -> dict[str, str]:
        """Return the command that reattaches each container or namespace not in ``attached``."""
        return {
            id_: _build_reattach_command(id_, request)
            for id_, request in self._reattachable.items()
            if id_ not in attached and request.is_namespace == for_namespaces
        }

    async def put(
        self, id_: AttachmentId, request: AttachRequest, attached: Container[str] = ()
    ) -> None:
        """Store a container's attach request, or delete it if empty. Disk errors are ignored.

        A full store evicts the oldest record, preferring unattached ones without arguments.
        """

        def priority(one: AttachmentId) -> tuple[bool, bool]:
            return one in attached, bool(self.get(one).to_args())

        async with self._lock:
            if request == self.get(id_):
                return
            self._set(id_, request)
            changed = [id_]
            while len(self._requests) > MAX_RECORDS:
                changed.append(min(self._requests, key=priority))
                self._set(changed[-1], AttachRequest())
            with contextlib.suppress(StateError):
                await wait_shielded(asyncio.create_task(asyncio.to_thread(self._write, changed)))

    def _set(self, id_: AttachmentId, request: AttachRequest) -> None:
        previous = self._requests.pop(id_, AttachRequest())
        if before := _count_static_addresses(previous):
            self.static_addresses -= before
        for block in _find_port_blocks(previous.published):
            self._publishers[block].remove(id_)
        for block in _find_port_blocks(request.published):
            self._publishers.setdefault(block, set()).add(id_)
        self._reattachable.pop(id_, None)
        if request.from_runtime or request.is_namespace:
            self._reattachable[id_] = request
        if any(request):
            self._requests[id_] = request
            self.static_addresses.update(_count_static_addresses(request))

    def _write(self, ids: list[AttachmentId]) -> None:
        if self._journal is not None and self._journal.wants_compaction:
            self._journal.compact(list(map(self._pack_record, self._requests)))
        elif self._journal is not None:
            self._journal.append(list(map(self._pack_record, ids)))

    def _pack_record(self, id_: AttachmentId) -> bytes:
        return json.dumps([id_, *self._requests.get(id_, ())], default=astuple).encode()


def _parse_request(fields: list[Any]) -> AttachRequest:
    """Decode the fields of a record, except for those that a later release has appended."""
    raw: Any = AttachRequest(*fields[: len(AttachRequest._fields)])
    raw = raw._replace(
        published=[PortMapping(*each) for each in raw.published],
        proxied=[PortMapping(*each) for each in raw.proxied],
        members=[each[: len(Member._fields)] for each in raw.members],
    )
    return convert(list(raw), AttachRequest)


def _build_reattach_command(id_: AttachmentId, request: AttachRequest) -> str:
    """Build the shell command that reattaches a container, and then its sidecar containers."""
    arguments = [[id_, *request.to_args()]]
    arguments += (
        [each.target, *AttachRequest(names=each.names).to_args()]
        for each in request.members
        if each.container and each.target != id_
    )
    return " && ".join(shlex.join(["meshnet", "attach", *each]) for each in arguments)


def _find_port_blocks(mappings: Iterable[PortMapping]) -> set[int]:
    bounds = ((each.host_port, each.host_port + each.count - 1) for each in mappings)
    return {n for low, high in bounds for n in range(low // _PORT_BLOCK, high // _PORT_BLOCK + 1)}


def _count_static_addresses(request: AttachRequest) -> Counter[Address]:
    return Counter(
        address for text in request.addresses if (address := parse_address_spec(text).address)
    )
