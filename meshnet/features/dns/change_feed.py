"""Streams all DNS names of the mesh to one consumer, followed by incremental changes.

Each change is a diff against what was sent, so none is missed and a slow consumer has no backlog.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter, deque
from collections.abc import (
    AsyncIterator,
    Callable,
    Collection,
    Generator,
    Hashable,
    Iterator,
    Set,
)
from ipaddress import IPv6Network, ip_address
from itertools import batched, chain, count
from typing import NamedTuple, Self

from meshnet._util.hostnames import is_servable_name, remove_domain
from meshnet.aio import clock
from meshnet.aio.mesh import Mesh
from meshnet.aio.tasks import Tasks, iter_cooperatively
from meshnet.containers.labels import DECLARATION_PREFIX, is_one_off
from meshnet.events import ChannelChanged, MembersChanged, PeerReachable, PeerRemoved
from meshnet.features.dns import (
    ADDED_NAMES,
    COPIED_NAMES,
    DEFAULT_DOMAIN,
    LocalEndpoint,
    get_local_containers,
)
from meshnet.features.dns.changes import (
    AddressOwners,
    BalancerStatus,
    Change,
    ExpectedServices,
    FollowedRuntimes,
    HostRecords,
    LockStatus,
    PrivateEndpoints,
    RestartingHosts,
    ServedHosts,
    SyncStatus,
    UndescribedAddresses,
)
from meshnet.features.dns.records import HOST, NO_HOST, SERVICE, STOPPED
from meshnet.features.dns.sources import NameChannels
from meshnet.features.endpoints import (
    ALIASES,
    CHANNEL,
    READY,
    STOPPED_NAMES,
    EndpointTable,
    Entry,
    Reachability,
    ServiceCatalog,
    ServiceSummary,
    build_tombstone,
    decode_slot,
    find_declared_name,
    get_catalog,
    get_selectable_nicknames,
)
from meshnet.features.ipam import (
    BOOK,
    DOCKER_PREFIX,
    PLUGIN_PREFIXES,
    OwnerMap,
    Twins,
    can_pair,
    iter_intervals,
    list_effective_ranges,
    read_owners,
)
from meshnet.ids import PeerName

# Either batch takes about 1 ms, during which frames are delayed.
_DECODE_BATCH = 50
_COMPARE_BATCH = 2000
# Searching the concatenation of this many slots costs far less than searching each of them.
_SEARCH_BATCH = 200
# Delay that coalesces a burst of changes into one update.
_COALESCE_DELAY_S = 0.02
# Poll interval for the addresses of hosts without an endpoint record, which raise no event.
POLL_INTERVAL_S = 2.0
# Poll interval while a grace period is running.
_TRANSITION_INTERVAL_S = 0.1
# A removal and its tombstone propagate separately, so the feed supplies a tombstone for this long.
_PROVISIONAL_S = 3.0
# A runtime that has not described a container by this age probably has no readable API.
_DESCRIPTION_TIMEOUT_S = 15
# Keeps a continuous writer from delaying queries forever.
_MAX_LOADING_S = 30.0
_ADVERTISED_KEY = "heard"
_ENDPOINTS, _ALIASES, _ADDED, _STOPPED, _PROVISIONAL = "e", "c", "a", "s", "p"
_STATIC, _COPIED = "d", "m"
"""The key prefixes of the sources of records."""
_PROJECT_LABEL = "com.docker.compose.project"
_RECORD_CHANNELS = CHANNEL, ALIASES, ADDED_NAMES, COPIED_NAMES, STOPPED_NAMES
# An empty slot of the version 0, from which every written slot differs.
_UNSENT = bytes(8)
_PACKED_HOST_KIND = b"\4host"
# A service that has not appeared by then probably never will, for example for an invalid label.
MAX_EXPECTATION_S = 5.0
# The labels of an older container have either created their service, or failed to.
_MAX_NEW_AGE_S = 15
# Encoding this many services takes about 1 ms, during which frames are delayed.
_BATCH = 100


class _HostNames:
    """Decides under which names the hosts resolve, which a locked mesh restricts."""

    def __init__(self, mesh: Mesh) -> None:
        self.is_stale = True
        """True if the members may have changed since the latest `update`."""
        self._mesh = mesh
        self._nicknames: dict[PeerName, str] | None = None
        """In a locked mesh, the nicknames that replace the names in the hosts' own records."""
        self._ambiguous: set[PeerName] = set()
        """The members that get no short name, because another's nickname has their first label."""

    def update(self, *needed: Set[PeerName]) -> set[PeerName]:
        """Read the nicknames of a locked mesh, and return the hosts whose records they change."""
        if not self._mesh.is_locked:
            return set()
        before = self._nicknames or {}
        # A host has a nickname only once its peer record has arrived, which no event reports.
        is_complete = all(before.keys() >= hosts for hosts in needed)
        if is_complete and not self.is_stale:
            return set()

        self._nicknames = get_selectable_nicknames(self._mesh)
        self.is_stale = False
        renamed = {host for host, _ in before.items() ^ self._nicknames.items()}

        labels = {host: name.partition(".")[0].lower() for host, name in self._nicknames.items()}
        counts = Counter(labels.values())
        was_ambiguous = self._ambiguous
        self._ambiguous = {host for host, label in labels.items() if counts[label] > 1}
        return renamed | (was_ambiguous ^ self._ambiguous)

    def bind(self, host: PeerName, entry: Entry) -> Entry:
        """Name a host by its admitted nickname, and drop names that would hide ``HOST.host``."""
        if self._nicknames is None:
            return entry
        names = (self._nicknames.get(host, ""),) if entry.kind == HOST else entry.names
        allowed = [n for n in (*names, entry.hostname) if not n.lower().endswith(f".{HOST}")]
        hostname = entry.hostname if entry.hostname in allowed else ""
        return entry.replaced(names=tuple(filter(allowed.__contains__, names)), hostname=hostname)

    def add_short_names(self, host: PeerName, entry: Entry) -> Entry:
        """Make the host web.example.com resolve as web too, unless it could impersonate another."""
        if entry.kind != HOST or host in self._ambiguous:
            return entry
        names = (each for name in entry.names for each in (name.partition(".")[0], name))
        return entry.replaced(names=tuple(names))


class ChangeFeed:
    """Produces the mesh's DNS record changes for one consumer, as an async context manager."""

    def __init__(
        self,
        channels: NameChannels,
        needles: Collection[bytes] = (),
        ipv6_range: IPv6Network | None = None,
        domain: str = DEFAULT_DOMAIN,
    ) -> None:
        """Create a feed. With ``needles``, it skips containers whose encoding contains none.

        Searching an encoded record, in any letter case, is far cheaper than decoding it.
        ``ipv6_range`` and ``domain`` are the node's --ipalloc-ipv6-range and --dns-domain.
        """
        self._channels = channels
        self._ipv6_range = ipv6_range
        self._domain = domain
        self._mesh = channels.mesh
        self._needles = [each.lower() for each in (*needles, _PACKED_HOST_KIND) if needles]
        self._sources = {
            _STOPPED: channels.stopped,
            _ENDPOINTS: channels.endpoints,
            _ALIASES: channels.aliases,
            _ADDED: channels.added,
        }
        self._tasks = Tasks("dns")
        self._wakeup = asyncio.Event()
        self._changed: set[PeerName] = set()
        self._changed_static: set[str] = set()
        self._peers = Reachability(self._mesh, lambda p: channels.endpoints.value.has_host(p))
        self._restarting: list[PeerName] = []
        self._owners_changed = True
        self._sent: dict[type[Change], Change] = {}
        self._sent_slots: dict[tuple[str, PeerName], dict[bytes, bytes]] = {}
        self._host_slots: dict[PeerName, bytes] = {}
        """The slot that holds each host's own endpoint record."""
        self._advertised: dict[PeerName, object] = {}
        self._host_names = _HostNames(self._mesh)
        self._polled_at = 0.0
        self._provisional: deque[tuple[float, PeerName, str]] = deque()
        """The deadline, host and key of each provisional tombstone."""
        self._provisional_numbers = count()
        self._undescribed: dict[bytes, Entry] = {}
        """The new local containers whose runtime may yet report a Compose project, by slot."""
        self._is_syncing = True
        self._catalog = get_catalog(self._mesh)
        self._services = ServiceFeed(self._catalog, self._has_needle if needles else bool)
        self._local = get_local_containers(self._mesh)
        self._sent_local: dict[str, list[LocalEndpoint]] = {}
        self._stack = contextlib.ExitStack()

    async def __aenter__(self) -> Self:
        await self._channels.wait_until_loaded()
        self._loading_deadline = clock.now() + _MAX_LOADING_S
        self._tasks.spawn(self._watch_events())
        self._services.mark_changed(self._catalog.services)
        self._stack.enter_context(self._catalog.on_change.subscribe(self._handle_service_changes))
        static = self._channels.static
        self._changed_static.update(static.list_names())
        self._stack.enter_context(static.on_change.subscribe(self._handle_static_changes))
        self._stack.enter_context(self._local.on_change.subscribe(self._wakeup.set))
        return self

    async def __aexit__(self, *_: object) -> None:
        self._stack.close()
        await self._tasks.cancel_all()

    def wake(self) -> None:
        """End the current or the next `wait`."""
        self._wakeup.set()

    async def wait(self) -> None:
        """Wait until the mesh's DNS records may have changed, or for at most one poll interval."""
        has_deadline = self._provisional or self._restarting or self._services.is_expecting
        is_in_transition = self._is_syncing or has_deadline
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(
                _TRANSITION_INTERVAL_S if is_in_transition else POLL_INTERVAL_S
            ):
                await self._wakeup.wait()
        await asyncio.sleep(_COALESCE_DELAY_S)
        self._wakeup.clear()

    async def changes(self) -> AsyncIterator[Change]:
        """Yield the DNS record changes not yet sent. Use one iterator at a time; exhaust it."""
        await asyncio.sleep(0)  # Process pending events, such as the initial reachability.
        now = clock.now()
        is_loading = self._channels.is_loading or self._catalog.is_loading
        is_loading &= now < self._loading_deadline
        self._is_syncing &= is_loading or self._peers.is_syncing(now)
        for change in self._diff_global_state():
            yield change
        for change in self._services.diff():
            yield change
            await asyncio.sleep(0)
        renamed = self._host_names.update(self._peers.reachable, self._changed)
        changed, self._changed = self._changed | renamed, set()
        async for change in self._diff_static():
            yield change
        for host in changed:
            await self._track_copies(host)
            for source, channel in self._sources.items():
                for entries in self._diff_host(source, channel.value, host, host in renamed):
                    if entries:
                        # The consumer must not answer with a record whose service is expected.
                        if (expected := self._services.announce()) is not None:
                            self._sent[ExpectedServices] = expected
                            yield expected
                        yield HostRecords(str(host), entries)
                    await asyncio.sleep(0)
        while self._provisional and self._provisional[0][0] <= now:
            _, host, key = self._provisional.popleft()
            yield HostRecords(str(host), {key: None})
        is_due = clock.now() >= self._polled_at + POLL_INTERVAL_S
        if is_due or self._advertised.keys() & self._host_slots.keys():
            self._polled_at = clock.now()
            for change in self._diff_unlisted_hosts():
                yield change
        latest: list[Change] = [
            UndescribedAddresses(self._list_undescribed_addresses()),
            self._services.expire(clock.now()),
            SyncStatus(self._is_syncing),
        ]
        for change in chain(self._diff_local_containers(), self._diff_values(latest)):
            yield change

    def _diff_local_containers(self) -> Iterator[Change]:
        sent, current = self._sent_local, dict(self._local.endpoints)
        self._sent_local = current
        if changed := {k: current.get(k) for k in sent | current if sent.get(k) != current.get(k)}:
            yield PrivateEndpoints(changed)

    def _handle_service_changes(self, keys: Collection[str]) -> None:
        self._services.mark_changed(keys)
        self._wakeup.set()

    def _handle_static_changes(self, keys: Collection[str]) -> None:
        self._changed_static.update(keys)
        self._wakeup.set()

    async def _diff_static(self) -> AsyncIterator[Change]:
        keys, self._changed_static = self._changed_static, set()
        for batch in batched(sorted(keys), _DECODE_BATCH, strict=False):
            if not self._needles or self._has_needle(b"".join(map(self._pack_searched, batch))):
                records = {_STATIC + key: self._encode_static(key) for key in batch}
                yield HostRecords(NO_HOST, records)
            await asyncio.sleep(0)

    def _pack_searched(self, key: str) -> bytes:
        """Return a static record's name and address as a slot has them, for `_has_needle`."""
        if (record := self._channels.static.get(key)) is None:
            return b""
        return bytes((len(record.name),)) + record.name.encode() + record.address.packed

    def _encode_static(self, key: str) -> list[object] | None:
        entry = self._channels.get_static_entry(key)
        return self._encode(_STATIC, self._mesh.name, entry) if entry else None

    async def _track_copies(self, host: PeerName) -> None:
        """Have `_diff_host` repeat the added names of ``host`` whose marks have changed."""
        slots = self._channels.copied.value.slots_of(host)
        before = self._sent_slots.pop((_COPIED, host), {})
        if slots:
            self._sent_slots[_COPIED, host] = slots
        if not (sent := self._sent_slots.get((_ADDED, host))):
            return
        async for _, slot in iter_cooperatively(slots.items() ^ before.items()):
            if marks := decode_slot(slot):
                for key in self._channels.added.value.find_keys(host, marks.id):
                    sent[key] = _UNSENT

    async def _watch_events(self) -> None:
        async for event in self._peers.watch():
            match event:
                case None:  # Events were dropped; reachability is replayed next.
                    self._owners_changed = self._host_names.is_stale = True
                    self._changed.update(host for _, host in self._sent_slots)
                    for source in self._sources.values():
                        self._changed.update(source.value.hosts())
                case PeerReachable():
                    self._polled_at = 0.0
                case MembersChanged() | PeerRemoved():
                    self._polled_at = 0.0
                    self._host_names.is_stale = True
                case ChannelChanged(channel) if channel == BOOK:
                    self._owners_changed = True
                case ChannelChanged(channel, changes) if channel in _RECORD_CHANNELS:
                    self._changed.update(change.host for change in changes)
                case ChannelChanged():
                    continue
            self._wakeup.set()

    @property
    def _served_hosts(self) -> Set[PeerName]:
        return self._peers.reachable.union(self._restarting)

    def _diff_global_state(self) -> Iterator[Change]:
        self._restarting = self._peers.list_restarting(clock.now())
        current: list[Change] = [
            ServedHosts([NO_HOST, *sorted(map(str, self._served_hosts))]),
            RestartingHosts(sorted(map(str, self._restarting))),
            BalancerStatus(self._catalog.can_balance),
            FollowedRuntimes([name for name, is_on in self._local.is_followed.items() if is_on]),
        ]
        if self._mesh.is_locked:
            current.append(LockStatus(True))
        if self._owners_changed:
            self._owners_changed = False
            owners, network = read_owners(self._channels.owners), self._mesh.config.network
            current.append(AddressOwners(list(_encode_owners(owners, network, self._ipv6_range))))
        return self._diff_values(current)

    def _diff_values(self, current: list[Change]) -> Iterator[Change]:
        for change in current:
            if change != self._sent.get(type(change)):
                self._sent[type(change)] = change
                yield change

    def _diff_host(
        self, source: str, table: EndpointTable, host: PeerName, is_renamed: bool
    ) -> Iterator[dict[str, object]]:
        """Yield a host's changed DNS records in batches, some empty so the caller can pause."""
        sent, slots = self._sent_slots.pop((source, host), {}), table.slots_of(host)
        if self._needles:
            slots = yield from self._search(slots)
        if slots:
            self._sent_slots[source, host] = slots
        entries: dict[str, object] = {}
        for number, key in enumerate(sent | slots, 1):
            slot, before = slots.get(key, b""), sent.get(key, b"")
            if slot != before or is_renamed:
                entry, previous = _decode(slot), _decode(before)
                entries[source + key.hex()] = entry and self._encode(source, host, entry)
                if source == _ENDPOINTS:
                    self._track_host_slot(host, key, entry)
                    self._services.track((host, key), previous, entry, clock.now())
                if source == _ENDPOINTS and host == self._mesh.name:
                    self._track_description(key, entry)
                if source in (_ENDPOINTS, _ALIASES):
                    entries |= self._add_provisional_tombstone(host, previous, entry)
            if len(entries) >= _DECODE_BATCH or number % _COMPARE_BATCH == 0:
                yield entries
                entries = {}
        yield entries

    def _search(
        self, slots: dict[bytes, bytes]
    ) -> Generator[dict[str, object], None, dict[bytes, bytes]]:
        """Return the slots that contain a needle. Yield empty batches, so the caller can pause."""
        keys, values, found = list(slots), list(slots.values()), dict[bytes, bytes]()
        for start in range(0, len(keys), _SEARCH_BATCH):
            end = start + _SEARCH_BATCH
            if self._has_needle(b"".join(values[start:end])):
                found |= {
                    key: slots[key] for key in keys[start:end] if self._has_needle(slots[key])
                }
            if end % _COMPARE_BATCH == 0:
                yield {}
        return found

    def _has_needle(self, slot: bytes) -> bool:
        return any(map(slot.lower().__contains__, self._needles))

    def _encode(self, source: str, host: PeerName, entry: Entry) -> list[object] | None:
        if source == _STOPPED:
            entry = entry.replaced(kind=STOPPED, addresses=())
        elif source == _ADDED:
            entry = self._channels.omit_copies(host, entry)
        entry = _remove_domain(entry, self._domain)
        entry = self._host_names.bind(host, entry)
        entry = self._host_names.add_short_names(host, entry)
        is_local = source == _ENDPOINTS and host == self._mesh.name
        return _encode_record(entry, source in (_ENDPOINTS, _ALIASES), is_local=is_local)

    def _add_provisional_tombstone(
        self, host: PeerName, before: Entry | None, after: Entry | None
    ) -> dict[str, object]:
        """Return a tombstone for a slot's previous container, if it is gone and had a scope."""
        if before is None or (after is not None and after.id == before.id):
            return {}
        if (tombstone := build_tombstone(before, int(time.time()))) is None:
            return {}
        key = f"{_PROVISIONAL}{next(self._provisional_numbers)}"
        self._provisional.append((clock.now() + _PROVISIONAL_S, host, key))
        return {key: self._encode(_PROVISIONAL, host, tombstone)}

    def _track_host_slot(self, host: PeerName, key: bytes, entry: Entry | None) -> None:
        if entry is not None and entry.kind == HOST:
            self._host_slots[host] = key
        elif self._host_slots.get(host) == key:
            del self._host_slots[host]

    def _track_description(self, key: bytes, entry: Entry | None) -> None:
        self._undescribed.pop(key, None)
        if entry and not entry.image and entry.id.startswith((DOCKER_PREFIX, *PLUGIN_PREFIXES)):
            self._undescribed[key] = entry

    def _list_undescribed_addresses(self) -> list[str]:
        oldest = time.time() - _DESCRIPTION_TIMEOUT_S
        self._undescribed = {key: e for key, e in self._undescribed.items() if e.since > oldest}
        # A container's project may be published before its names and its private networks.
        return [
            address.packed.hex()
            for each in self._undescribed.values()
            if each.id.startswith(DOCKER_PREFIX)
            or self._local.is_followed["podman"]
            or not each.project
            for address in each.addresses
        ]

    def _diff_unlisted_hosts(self) -> Iterator[Change]:
        """Yield DNS changes of hosts with no endpoint record, such as those without IPAM."""
        advertised: dict[PeerName, object] = {}
        if unlisted := self._served_hosts - self._host_slots.keys():
            nicknames = get_selectable_nicknames(self._mesh)
            addresses = self._mesh.addresses_of_hosts()
            for host in unlisted & nicknames.keys() & addresses.keys():
                usable = (a for a in map(ip_address, addresses[host]) if not a.is_link_local)
                entry = Entry(_ADVERTISED_KEY, HOST, b"", tuple(usable), (nicknames[host],))
                advertised[host] = _encode_record(self._host_names.add_short_names(host, entry))
        before, self._advertised = self._advertised, advertised
        for host in before.keys() | advertised.keys():
            if before.get(host) != advertised.get(host):
                yield HostRecords(str(host), {_ADVERTISED_KEY: advertised.get(host)})


def _decode(slot: bytes) -> Entry | None:
    """Decode a slot. A record that 0.1 wrote has its Compose project only as a label."""
    entry = decode_slot(slot)
    if entry is None or entry.project or not (project := dict(entry.labels).get(_PROJECT_LABEL)):
        return entry
    return entry.replaced(project=project)


def _remove_domain(entry: Entry, domain: str) -> Entry:
    """Shorten the names that a runtime has supplied in full, as for `docker run -h db.DOMAIN`."""
    names = tuple(remove_domain(each, domain) for each in entry.names)
    hostname = remove_domain(entry.hostname, domain)
    if (names, hostname) == (entry.names, entry.hostname):
        return entry
    return entry.replaced(names=names, hostname=hostname)


def _encode_record(
    entry: Entry, is_endpoint: bool = False, *, is_local: bool = False
) -> list[object] | None:
    """Encode a record for the feed; None if it provides neither a name nor a client's scope."""
    valid = list(dict.fromkeys(filter(is_servable_name, entry.names)))
    is_docker = is_local and entry.id.startswith(DOCKER_PREFIX)
    optional: dict[str, object] = {
        "project": entry.project.lower(),
        "network": entry.network.lower(),
        "hostname": entry.hostname if is_servable_name(entry.hostname) else "",
        "health": entry.health,
        "local_addresses": [each.packed.hex() for each in entry.local_addresses if is_local],
        "is_scope_pending": is_docker and not (entry.image and entry.network),
        "memberships": [[m.service, m.state == READY, m.ports] for m in entry.memberships],
    }
    if is_local and entry.id.startswith(PLUGIN_PREFIXES):
        # The id ends in CONTAINER/INTERFACE. CNI passes no host name that would relate the records.
        optional["key"] = entry.id.split("/")[-2]
    optional = {key: value for key, value in optional.items() if value}
    if not (valid or optional) or not (entry.addresses or entry.kind == STOPPED):
        return None
    addresses = [address.packed.hex() for address in entry.addresses]
    return [entry.kind, valid, addresses, is_endpoint, optional | {"since": entry.since}]


def _encode_owners(
    owner_map: OwnerMap, network: str, ipv6_range: IPv6Network | None
) -> Iterator[tuple[str, str, str]]:
    pairings = [Twins(network)]
    if ipv6_range and all(can_pair(each, ipv6_range) for each in list_effective_ranges(owner_map)):
        pairings.append(Twins(network, ipv6_range))
    for first, last, peer in iter_intervals(owner_map):
        owner = "" if peer is None else str(peer)
        yield first.packed.hex(), last.packed.hex(), owner
        for twins in pairings if first.version == 4 else ():
            yield twins.of(first).packed.hex(), twins.of(last).packed.hex(), owner


class _Expectation(NamedTuple):
    """The keys of the services that a container's record implies, and until when to await them."""

    keys: frozenset[str]
    deadline: float


class ServiceFeed:
    """Produces the changes of the services for one consumer.

    A container's record may arrive before the service that it implies. A client that resolves a
    name only once would then keep that container's address, so the feed announces such services.
    """

    def __init__(self, catalog: ServiceCatalog, matches: Callable[[bytes], bool]) -> None:
        """Create a feed of the services whose encoded name and addresses ``matches`` accepts."""
        self._catalog = catalog
        self._matches = matches
        self._changed: set[str] = set()
        self._expectations: dict[Hashable, _Expectation] = {}
        self._expected: set[str] = set()
        """The keys of the services that the consumer expects, or will after `announce`."""
        self._has_grown = False

    @property
    def is_expecting(self) -> bool:
        """True while an expectation may expire."""
        return bool(self._expectations)

    def mark_changed(self, keys: Collection[str]) -> None:
        """Include the services with these keys in the next `diff`."""
        self._changed.update(keys)

    def diff(self) -> Iterator[Change]:
        """Yield the changed services in batches."""
        while self._changed:
            keys = [self._changed.pop() for _ in range(min(_BATCH, len(self._changed)))]
            services = self._catalog.services
            yield HostRecords(NO_HOST, {key: self._encode(key, services.get(key)) for key in keys})

    def track(self, slot: Hashable, before: Entry | None, after: Entry | None, now: float) -> None:
        """Note that the endpoint record in ``slot`` has changed."""
        previous, keys = self._expectations.pop(slot, None), _list_implied_keys(after)
        if keys - _list_implied_keys(before):
            self._expectations[slot] = _Expectation(keys, now + MAX_EXPECTATION_S)
            if missing := set(filter(self._is_missing, keys - self._expected)):
                self._expected |= missing
                self._has_grown = True
        elif keys and previous:
            self._expectations[slot] = previous._replace(keys=keys)

    def announce(self) -> ExpectedServices | None:
        """Return the expected services if `track` has added one, or else None."""
        has_grown, self._has_grown = self._has_grown, False
        return self._encode_expected() if has_grown else None

    def expire(self, now: float) -> ExpectedServices:
        """Drop fulfilled and overdue expectations, and return the remaining services."""
        self._expectations = {
            slot: each
            for slot, each in self._expectations.items()
            if now < each.deadline and any(map(self._is_missing, each.keys))
        }
        keys = (key for each in self._expectations.values() for key in each.keys)
        self._expected = set(filter(self._is_missing, keys))
        return self._encode_expected()

    def _is_missing(self, key: str) -> bool:
        return key not in self._catalog.services or key in self._changed

    def _encode_expected(self) -> ExpectedServices:
        fields = (key.split("/") for key in sorted(self._expected) if key.count("/") == 2)
        return ExpectedServices([(name, project) for _, project, name in fields])

    def _encode(self, key: str, service: ServiceSummary | None) -> list[object] | None:
        if service is None or not is_servable_name(service.name):
            return None
        packed = [each.packed for each in service.addresses]
        if not self._matches(b"".join((b"/", service.name.encode(), *packed))):
            return None
        advertised = [each.packed.hex() for each in service.advertised]
        optional = {
            "key": key,
            "project": service.project,
            "network": service.network,
            "ports": service.ports,
            "unadvertised": [each.hex() for each in packed if each.hex() not in advertised],
        }
        return [SERVICE, [service.name], advertised, False, optional]


def _list_implied_keys(entry: Entry | None) -> frozenset[str]:
    """Return the keys of the services that a container backs or declares."""
    if entry is None:
        return frozenset()
    keys = {each.service for each in entry.memberships}
    is_new = entry.since > time.time() - _MAX_NEW_AGE_S
    # A runtime's names for a container are published together with its labels, or after them.
    labels = dict(entry.labels)
    is_declaring = is_new and labels.get(f"{DECLARATION_PREFIX}ports")
    if is_declaring and not is_one_off(labels, entry.names) and (name := find_declared_name(entry)):
        keys.add(f"{entry.network}/{entry.project}/{name}".lower())
    return frozenset(keys)
