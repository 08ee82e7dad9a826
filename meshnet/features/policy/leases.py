"""The addresses to which this host's DNS server has resolved outside names. Sans-IO."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from ipaddress import ip_address
from typing import NamedTuple

from meshnet._util.hostnames import list_patterns
from meshnet.features.policy.outside import list_admitting
from meshnet.features.policy.updates import ResolvedUpdate

# Clients keep an address beyond its TTL, for example in a connection pool.
MIN_LEASE_S = 3600.0
# The limit on a TTL that RFC 8767 section 4 recommends.
MAX_LEASE_S = 7 * 86400.0
# A lease is this much longer than required, so that most renewals need no write to the disk.
RENEWAL_SLACK_S = 300.0
# The limits bound the memory of the node and the enforcer together to about 13 MiB.
MAX_LEASES = 8192
MAX_LEASES_PER_CLIENT = 2048
# A client with at most this many leases loses one only if it is the longest idle.
FAIR_SHARE = 256


class Lease(NamedTuple):
    """A ``client`` has resolved ``name`` to a packed ``address``, perhaps in a forwarded domain."""

    client: str
    name: str
    address: bytes
    is_forwarded: bool

    def list_admitting(self) -> list[str]:
        """Return each ``to`` that admits the address."""
        return list_admitting(self.name, ip_address(self.address), is_forwarded=self.is_forwarded)


_Account = tuple[str, bool]
"""A client, and whether a rule matches the names. Other names must not evict those that matter."""


class LeaseTable:
    """The leases with their expiry in Unix time, and the updates that the enforcer lacks."""

    def __init__(self) -> None:
        self.patterns: frozenset[str] = frozenset()
        """The DNS names and wildcards in the rules."""
        self.named_count = 0
        """How often an address has gained a name."""
        self._expiries: dict[Lease, float] = {}
        self._accounts: dict[_Account, dict[Lease, None]] = {}
        """Both the accounts and their leases are in LRU order."""
        self._sent: dict[Lease, bool] = {}
        """Whether each lease that the enforcer has is expired there."""
        self._changed: set[Lease] = set()
        self._names: dict[tuple[str, bytes], str] = {}
        """The last name of an address by client, and for any client under "". It never expires."""

    def __len__(self) -> int:
        return len(self._expiries)

    @property
    def has_updates(self) -> bool:
        return bool(self._changed)

    def set_patterns(self, patterns: frozenset[str]) -> None:
        """Replace the names in the rules, which then also admit the earlier look-ups."""
        self.patterns = patterns
        self._changed.update(self._expiries)

    def forget_sent(self) -> None:
        """Note that a new enforcer has no leases."""
        self._sent, self._changed = {}, set(self._expiries)

    def renew(self, lease: Lease, resolved_at: float, ttl_s: float) -> bool:
        """Record a look-up. Return True if it has extended a lease for a name in a rule."""
        required = resolved_at + min(max(ttl_s, MIN_LEASE_S), MAX_LEASE_S)
        current = self._expiries.get(lease, 0.0)
        self.put(lease, current if current >= required else required + RENEWAL_SLACK_S)
        return current < required and self._is_matched(lease)

    def put(self, lease: Lease, expires_at: float) -> None:
        """Store a lease as its client's latest, and its name as that of its address."""
        self._store(lease, expires_at)
        self.named_count += ("", lease.address) not in self._names
        for key in (lease.client, lease.address), ("", lease.address):
            self._names.pop(key, None)
            self._names[key] = lease.name
            if len(self._names) > MAX_LEASES:
                del self._names[next(iter(self._names))]

    def _store(self, lease: Lease, expires_at: float) -> None:
        """Add a lease to the account that matches the rules. At a limit, evict another."""
        is_matched = self._is_matched(lease)
        self._unlist(lease)
        own = self._accounts.pop((lease.client, is_matched), {})
        self._accounts[lease.client, is_matched] = own
        own[lease], self._expiries[lease] = None, expires_at
        if is_matched and self._sent.get(lease, True):
            self._changed.add(lease)
        if len(own) > MAX_LEASES_PER_CLIENT:
            self._remove(next(iter(own)))
        elif len(self) > MAX_LEASES:
            self._remove(self._choose_victim())

    def expire(self, now: float) -> list[Lease]:
        """Withdraw the expired leases from the rules, and return them. They stay until `purge`."""
        expired = [lease for lease, expires_at in self._expiries.items() if expires_at <= now]
        self._changed.update(each for each in expired if self._sent.get(each) is False)
        return expired

    def purge(self, now: float, in_use: Collection[bytes]) -> None:
        """Remove the expired leases, except those of the addresses that are ``in_use``."""
        for lease in self.expire(now):
            if lease.address not in in_use:
                self._remove(lease)

    def take_updates(self, now: float) -> Iterator[ResolvedUpdate]:
        """Yield the changes for the enforcer. The table may change between two of them."""
        for lease in list(self._changed):
            if lease in self._accounts.get((lease.client, False), ()) and self._is_matched(lease):
                self._store(lease, self._expiries[lease])  # Its rule has arrived after the look-up.
            self._changed.discard(lease)
            key = f"{lease.client} {lease.name} {lease.address.hex()} {lease.is_forwarded:d}"
            admitting = lease.list_admitting() if lease in self._expiries else ()
            if patterns := tuple(filter(self.patterns.__contains__, admitting)):
                is_expired = self._sent[lease] = self._expiries[lease] <= now
                yield ResolvedUpdate(key, (lease.address.hex(), patterns, is_expired))
            elif self._sent.pop(lease, None) is not None:
                yield ResolvedUpdate(key, None)

    def find_name(self, address: bytes, client: str = "") -> str:
        """Return the name that ``client``, by default any client, last resolved to ``address``."""
        return self._names.get((client, address), "")

    def list_leases(self) -> dict[Lease, float]:
        """Return a copy of all leases, with their expiry."""
        return self._expiries.copy()

    def _choose_victim(self) -> Lease:
        """Return the lease to evict from a full table. Those of the names in rules go last."""
        unmatched = [own for (_, is_matched), own in self._accounts.items() if not is_matched]
        accounts = unmatched or list(self._accounts.values())
        largest = max(accounts, key=len)
        return next(iter(largest if len(largest) > FAIR_SHARE else accounts[0]))

    def _is_matched(self, lease: Lease) -> bool:
        return not self.patterns.isdisjoint(list_patterns(lease.name))

    def _remove(self, lease: Lease) -> None:
        del self._expiries[lease]
        self._unlist(lease)
        if lease in self._sent:
            self._changed.add(lease)
        else:
            self._changed.discard(lease)

    def _unlist(self, lease: Lease) -> None:
        for account in (lease.client, False), (lease.client, True):
            if (own := self._accounts.get(account)) is not None:
                own.pop(lease, None)
                if not own:
                    del self._accounts[account]
