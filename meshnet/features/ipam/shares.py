"""Rebalancing: each host requests a share of the free addresses before it needs them.

A dead host keeps its share until it is removed. With equal shares, each death would cost the live
hosts a fixed fraction of their addresses, so shares shrink as unreachable owners accumulate.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection

from meshnet.core.timers import earliest
from meshnet.features.ipam.free_list import MAX_SUBNETS
from meshnet.features.ipam.messages import Outcome, SpaceRequest
from meshnet.features.ipam.ownership import Ownership
from meshnet.ids import Network, PeerName
from meshnet.ports import Formation

# Twice the number of ports of a Linux bridge.
FULL_SHARE = 2048
# Debounces changes. The jitter limits hosts that start together to ten requests a second in all.
REBALANCE_DELAY_S = 1.0
JITTER_PER_PEER_S = 0.1
# Overloaded hosts send only about this many requests per response time, in all.
MAX_CONCURRENT_REQUESTS = 5
# Both limits apply per subnet until the hosts change, so that rebalancing always terminates.
MAX_REQUESTS = 32
MAX_FAILURES_PER_DONOR = 3
# A silent donor may be starting or overloaded, so the failures expire after this time.
RETRY_DELAY_S = 20.0
# The shares of a few dozen vanished ephemeral hosts would exhaust a range of up to this size. In a
# larger one, such hosts get shares too, and so can allocate after all permanent hosts have failed.
MAX_SMALL_RANGE = 8192
# Fewer addresses are not worth an ownership record.
_MIN_DEFICIT = 4


class Rebalancer:
    """Decides when this peer requests a share and from which donor, and how large a share is."""

    def __init__(
        self,
        me: PeerName,
        ownership: Ownership,
        list_programs: Callable[[], Collection[PeerName]],
        list_ephemeral: Callable[[], Collection[PeerName]],
        outlives_lease_at: float,
    ) -> None:
        self._me = me
        self._ownership = ownership
        self._list_programs = list_programs
        self._list_ephemeral = list_ephemeral
        self._outlives_lease_at = outlives_lease_at
        self.subnets: dict[Network, None] = {}
        """The subnets that this host allocates from, least recently used first."""
        self._live = {me}
        self._owners: set[PeerName] = set()
        self._seniors: set[PeerName] = set()
        """This peer, and those that existed when it first reached an owner, until their removal."""
        self._juniors: set[PeerName] = set()
        """The later owners that this process has reached."""
        self._revision: int | None = None
        """The revision of the ownership at the last check, or None if another check is needed."""
        self._requests: Counter[Network] = Counter()
        self._failures: Counter[tuple[PeerName, Network]] = Counter()
        self._in_flight: dict[Network, PeerName] = {}
        self._check_at: float | None = None
        self._is_postponed = False
        self._retry_at: float | None = None

    @property
    def deadline(self) -> float | None:
        """The time at which `handle_timer` is due, or None if it awaits a change."""
        return earliest(self._check_at, self._retry_at)

    @property
    def is_long_lived(self) -> bool:
        """True if no older host awaits its removal, so this one probably outlives a newcomer."""
        return self._seniors <= self._live

    def add_subnet(self, subnet: Network) -> None:
        """Keep a share of ``subnet``, in addition to that of the range."""
        if subnet not in self.subnets:
            self._revision = None
        self.subnets[subnet] = self.subnets.pop(subnet, None)
        if len(self.subnets) > MAX_SUBNETS:
            del self.subnets[next(iter(self.subnets))]

    def set_peers(self, reachable: Collection[PeerName]) -> None:
        """Record which peers are reachable."""
        if (live := {self._me, *reachable}) != self._live:
            self._live, self._revision = live, None
            self._reset_limits()

    def _reset_limits(self) -> None:
        self._requests.clear()
        self._failures.clear()

    def handle_timer(self, now: float, formation: Formation) -> list[tuple[PeerName, SpaceRequest]]:
        """Run a due check, and return its requests. Pass their outcomes to `handle_response`."""
        if self._retry_at is not None and now >= self._retry_at:
            self._retry_at = self._revision = None
            self._failures.clear()
        if self._check_at is None and self._revision != self._ownership.revision:
            self._check_at = now + self._compute_delay_s(formation)
        if self._check_at is None or now < self._check_at:
            return []
        if formation.is_forming or formation.is_congested:
            self._check_at = now + REBALANCE_DELAY_S + formation.response_s
            self._is_postponed = True
            return []
        if self._is_postponed:  # All hosts finish forming together.
            self._check_at = now + self._compute_delay_s(formation)
            self._is_postponed = False
            return []
        self._check_at, self._revision = None, self._ownership.revision
        owned = self._ownership.count_by_owner()
        if now >= self._outlives_lease_at:
            self._seniors = {self._me}  # A restarted process would take all hosts for seniors.
        self._maintain_succession(owned)
        if owned.keys() != self._owners:
            self._owners = set(owned)
            self._reset_limits()
        due = []
        for subnet in dict.fromkeys((*self.subnets, *self._ownership.ranges[:1])):
            if (donor := self._choose_donor(subnet)) is not None:
                self._in_flight[subnet] = donor
                self._requests[subnet] += 1
                due.append((donor, SpaceRequest(subnet, is_spare=True)))
        return due

    def _compute_delay_s(self, formation: Formation) -> float:
        """Spread the hosts' requests over time, because they all go to the largest owner."""
        interval_s = max(JITTER_PER_PEER_S, formation.response_s / MAX_CONCURRENT_REQUESTS)
        return REBALANCE_DELAY_S + interval_s * len(self._live) * self._me[-1] / 256

    def list_rationed(self, subnet: Network, owned: Counter[PeerName]) -> set[PeerName]:
        """Return the ephemeral hosts if ``subnet`` is small and a permanent host owns a part."""
        if subnet.num_addresses > MAX_SMALL_RANGE:
            return set()
        ephemeral = set(self._list_ephemeral())
        return ephemeral if owned.keys() - ephemeral - set(self._list_programs()) else set()

    def _maintain_succession(self, owned: Counter[PeerName]) -> None:
        """Arrange for live hosts to reclaim the addresses of dead ones (docs/internals/ipam.md)."""
        others = (owned.keys() & self._live) - {self._me, *self._list_programs()}
        for range_ in self._ownership.ranges[:1]:
            others -= self.list_rationed(range_, owned)
        if not others:
            return
        known = owned.keys() | self._live  # A newcomer's owner map may be incomplete.
        self._seniors = (self._seniors or known) & known
        newcomers = others - self._seniors - self._juniors
        self._juniors = (self._juniors & known) | newcomers
        self._ownership.compact()
        self._ownership.appoint_successor(max(sorted(others), key=owned.__getitem__))
        if newcomers and not self.is_long_lived:
            self._ownership.delegate_succession(min(newcomers), self._live)

    def handle_response(
        self, donor: PeerName, subnet: Network, outcome: Outcome | None, now: float
    ) -> None:
        """Record the outcome of a request for spare addresses; None if it had no response."""
        if self._in_flight.get(subnet) == donor:
            del self._in_flight[subnet]
            self._revision = None
            if outcome != Outcome.YES:
                self._failures[donor, subnet] += 1
            if outcome is None:
                self._retry_at = now + RETRY_DELAY_S

    def _choose_donor(self, subnet: Network) -> PeerName | None:
        if subnet in self._in_flight or self._requests[subnet] >= MAX_REQUESTS:
            return None
        owned = self._ownership.count_by_owner(subnet)
        for peer, _ in owned.most_common():
            if peer in self._live and self._failures[peer, subnet] < MAX_FAILURES_PER_DONOR:
                return peer if self.compute_deficit(self._me, peer, subnet, owned) else None
        return None

    def compute_deficit(
        self, host: PeerName, donor: PeerName, subnet: Network, owned: Counter[PeerName]
    ) -> int:
        """Return how many addresses ``donor`` owes ``host``, given each peer's ``owned`` count."""
        hosts = {host, *owned}.difference(self._list_programs(), self.list_rationed(subnet, owned))
        if host not in hosts:
            return 0
        live = self._live | {host}
        size, live_count = owned.total(), len(hosts & live)
        share = min(FULL_SHARE, size * live_count**2 // len(hosts) ** 3)
        # The first hosts divide the bulk of a large range. The sum of this series is below 1.
        share = max(share, size // len(hosts) ** 2)
        share = min(share, sum(owned[peer] for peer in live) // live_count)
        if 4 * owned[host] >= 3 * share:  # Hysteresis
            return 0
        # The donor remains the richer one, so it never requests the addresses back.
        deficit = min(share - owned[host], (owned[donor] - owned[host]) // 2)
        return deficit if deficit >= _MIN_DEFICIT else 0
