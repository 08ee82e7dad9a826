"""An executable model of the roster's rules (wire.md section 8.4), and of a mesh that uses them.

Signatures are symbolic: the adversary signs anything with the keys that it has stolen, knows the
tokens, and delivers any record to any host in any order. A partition is the absence of a delivery.
The properties use only what each command's host had seen, and not the keep lists.

It does not model cryptography, time, the lock record, sessions or the fast path.
"""

import random
from collections.abc import Iterator
from functools import lru_cache
from itertools import combinations
from typing import NamedTuple

OWNER = "owner"
PROMOTE, INVITE, ADMIT, EVICT = "promote", "invite", "admit", "evict"
NONE: frozenset = frozenset()


# The rules.


class Record(NamedTuple):
    kind: str
    signer: str
    host: str = ""
    invitation: str = ""
    issuer: str = ""
    keep: frozenset = NONE


class Roster(NamedTuple):
    admins: frozenset[str]
    members: frozenset[str]
    records: frozenset[Record]
    """The records that count."""


@lru_cache(maxsize=1 << 16)
def evaluate(records: frozenset[Record]) -> Roster:
    """Compute the roster. It is a function of the set of records alone."""

    def select(kind: str) -> list[Record]:
        return [r for r in records if r.kind == kind]

    # Rule 1: only the owner makes and evicts admins.
    promotions = [r for r in select(PROMOTE) if r.signer == OWNER]
    promoted = {r.host for r in promotions}
    final = [r for r in select(EVICT) if r.signer == OWNER]
    admins = promoted - {r.host for r in final}

    # Rule 2: an evicted admin's eviction counts if any of the owner's records keeps it.
    def eviction_counts(r: Record) -> bool:
        kept = [r in e.keep for e in final if e.host == r.signer]
        return not kept or any(kept)

    evictions = final + [r for r in select(EVICT) if r.signer in promoted and eviction_counts(r)]
    targets = [(e, e.host if e in final or e.host not in promoted else None) for e in evictions]

    # Rule 3: an admission must be kept by every eviction of something that it depends on.
    def admission_counts(r: Record) -> bool:
        if any(host == r.host for _, host in targets):
            return False
        return all(
            r in e.keep
            for e, host in targets
            if host in (r.signer, r.issuer or r.signer) or e.invitation == (r.invitation or None)
        )

    admissions = [r for r in select(ADMIT) if r.signer in promoted and admission_counts(r)]
    # Rule 4: an invitation is open while its issuer is an admin and no eviction closes it.
    closed = {e.invitation for e in evictions}
    invitations = [r for r in select(INVITE) if r.signer in admins and r.invitation not in closed]
    members = admins | {r.host for r in admissions}
    counting = frozenset(promotions + evictions + admissions + invitations)
    return Roster(frozenset(admins), frozenset(members), counting)


def own_admissions(host: str, records: frozenset[Record]) -> frozenset[Record]:
    return frozenset(r for r in records if r.kind == ADMIT and r.host == host)


def merge(host: str, store: frozenset[Record], received: frozenset[Record]) -> frozenset[Record]:
    """Rule 5: a host stores only the records that count, and its own admission."""
    if received <= store:
        return store
    return evaluate(store | received).records | own_admissions(host, store)


def credential(host: str, store: frozenset[Record], _peer: str) -> frozenset[Record]:
    return own_admissions(host, store) | {r for r in store if r.signer == OWNER}


@lru_cache(maxsize=1 << 16)
def link(a: str, at_a: frozenset, b: str, at_b: frozenset) -> tuple[frozenset, frozenset]:
    """The link handshake: send the credential to anyone, and everything else only to a member."""
    while True:
        before = at_a, at_b
        to_a, to_b = credential(b, at_b, a), credential(a, at_a, b)
        at_a, at_b = merge(a, at_a, to_a), merge(b, at_b, to_b)
        to_a = at_b if a in evaluate(at_b).members else NONE
        to_b = at_a if b in evaluate(at_a).members else NONE
        at_a, at_b = merge(a, at_a, to_a), merge(b, at_b, to_b)
        if (at_a, at_b) == before:
            return before


def build_eviction(signer: str, target: str, store: frozenset[Record]) -> Record:
    """The record of `meshnet evict`, which keeps what its host has seen."""
    records = evaluate(store).records
    closed = max((r.invitation for r in own_admissions(target, records)), default="")
    keep = {r for r in records if r.kind == ADMIT and closed and r.invitation == closed}
    keep |= {r for r in records if r.kind in (ADMIT, EVICT) and target in (r.signer, r.issuer)}
    return Record(EVICT, signer, target, closed, keep=frozenset(keep))


def may_redeem(admin: str, invite: Record, signed: frozenset[Record]) -> bool:
    """Only its issuer redeems a counted invitation, so the count needs no consensus."""
    if not invite.invitation.startswith("once"):
        return True
    is_used = any(r[:2] == (ADMIT, admin) and r.invitation == invite.invitation for r in signed)
    return not is_used and admin == invite.signer


# The world.


class Order(NamedTuple):
    """An honest operator's eviction, with the facts that the oracles need."""

    record: Record
    seen: frozenset[Record]


class World(NamedTuple):
    stolen: frozenset[str]
    hosts: tuple[str, ...]
    stores: tuple[frozenset[Record], ...]
    heard: tuple[frozenset[Record], ...]
    """The evictions that each honest host has ever stored."""
    signed: frozenset[Record]
    orders: frozenset[Order]

    def store(self, host: str) -> frozenset[Record]:
        return self.stores[self.hosts.index(host)]

    def put(self, host: str, store: frozenset[Record]) -> World:
        at = self.hosts.index(host)
        heard = self.heard[at] | {r for r in store if r.kind == EVICT}
        return self._replace(
            stores=(*self.stores[:at], store, *self.stores[at + 1 :]),
            heard=(*self.heard[:at], heard, *self.heard[at + 1 :]),
        )

    def deliver(self, host: str, record: Record) -> World:
        store = merge(host, self.store(host), frozenset({record}))
        if store == self.store(host):
            return self
        return self.put(host, store)._replace(signed=self.signed | {record})


SCENARIOS = {
    # admins, members, stolen keys
    "stolen member": ("AB", "MX", "X"),
    "three honest admins": ("ABC", "X", "X"),
    "stolen admin": ("ABC", "M", "A"),
    "only admin stolen": ("A", "LM", "A"),
    "two admins and a member stolen": ("ABCD", "LMX", "ADX"),
}
NEWCOMERS, PUPPETS = "NO", "PQ"
"""The keys with which honest hosts and the adversary, respectively, redeem tokens."""


def build_world(admins: str, members: str, stolen: str) -> World:
    """A converged mesh. A has admitted all members with the unlimited invitation `fleet`."""
    records = frozenset(
        [Record(PROMOTE, OWNER, admin) for admin in admins]
        + [Record(INVITE, "A", invitation="fleet"), Record(INVITE, admins[-1], invitation="once")]
        + [Record(ADMIT, "A", member, "fleet", "A") for member in members]
    )
    hosts = tuple(host for host in admins + members if host not in stolen)
    count = len(hosts)
    return World(frozenset(stolen), hosts, (records,) * count, (NONE,) * count, records, NONE)


def list_actions(world: World) -> Iterator[tuple]:
    admitted = {r.host for r in world.signed if r.kind == ADMIT}
    newcomer = [key for key in NEWCOMERS if key not in admitted][:1]
    puppet = [key for key in PUPPETS if key not in admitted][:1]
    for a, b in combinations(world.hosts, 2):
        if world.store(a) != world.store(b):
            yield "link", a, b
    forgeries = []
    for key in sorted(world.stolen | (admitted & set(PUPPETS))):
        forgeries += [Record(ADMIT, key, host) for host in (*puppet, *sorted(world.stolen))]
        forgeries += [Record(PROMOTE, key, host) for host in puppet]
        forgeries += [Record(EVICT, key, host) for host in world.hosts]
        forgeries += [Record(EVICT, key, invitation="fleet"), Record(INVITE, key, "", f"by-{key}")]
    for host, store in zip(world.hosts, world.stores, strict=True):
        roster = evaluate(store)
        for record in (*sorted(world.signed - store, key=describe), *forgeries):
            yield "deliver", host, record
        if host not in roster.admins:
            if host in roster.members:
                yield "promote", host
            continue
        for target in sorted(roster.members - {host}):
            yield "evict", host, target
        for invite in sorted(r for r in roster.records if r.kind == INVITE):
            if may_redeem(host, invite, world.signed):
                yield from (("redeem", host, invite, key) for key in newcomer + puppet)


def apply(world: World, action: tuple) -> World:
    host = action[1]
    store = world.store(host)
    match action:
        case "link", _, other:
            ours, theirs = link(host, store, other, world.store(other))
            return world.put(host, ours).put(other, theirs)
        case "deliver", _, record:
            return world.deliver(host, record)
        case "promote", _:
            return world.deliver(host, Record(PROMOTE, OWNER, host))
        case "evict", _, target:
            needs_owner = target in evaluate(store).admins
            record = build_eviction(OWNER if needs_owner else host, target, store)
            orders = world.orders | {Order(record, evaluate(store).records)}
            return world.deliver(host, record)._replace(orders=orders)
        case "redeem", _, invite, key:
            world = world.deliver(host, Record(ADMIT, host, key, invite.invitation, invite.signer))
            if key in PUPPETS:
                return world
            stores, heard = (*world.stores, NONE), (*world.heard, NONE)
            joined = world._replace(hosts=(*world.hosts, key), stores=stores, heard=heard)
            return joined.put(key, world.store(host))
    raise AssertionError(action)


@lru_cache(maxsize=1 << 14)
def heal(hosts: tuple[str, ...], stores: tuple[frozenset, ...]) -> tuple[frozenset, ...]:
    """Link all honest hosts until nothing changes."""
    now, before = list(stores), None
    while now != before:
        before = list(now)
        for i, j in combinations(range(len(hosts)), 2):
            now[i], now[j] = link(hosts[i], now[i], hosts[j], now[j])
    return tuple(now)


# The properties.


def require(condition: object, text: str) -> None:
    if not condition:
        raise AssertionError(text)


def check(world: World) -> None:
    promoted = {r.host for r in world.signed if r.kind == PROMOTE and r.signer == OWNER}
    admissions = [r for r in world.signed if r.kind == ADMIT and r.signer in promoted]

    def list_seen(record: Record) -> list[bool]:
        """Tell whether each host that evicted the signer of ``record`` had seen that record."""
        orders = (o for o in world.orders if o.record.host == record.signer)
        return [record in o.seen for o in orders if is_binding(o)]

    def is_binding(order: Order) -> bool:
        """False if the owner's promotion of the target overrides an admin's eviction."""
        return order.record.signer == OWNER or order.record.host not in promoted

    def is_tainted(admission: Record, order: Order) -> bool:
        """True for an admission that ``order`` had not seen and that its target could obtain."""
        target = order.record.host
        tokens = {r.invitation for r in own_admissions(target, order.seen)} - {""}
        is_obtainable = target in (admission.signer, admission.issuer)
        return admission not in order.seen and (is_obtainable or admission.invitation in tokens)

    def check_evicted(order: Order, roster: Roster, where: str) -> None:
        target = order.record.host
        require(target not in roster.members, f"resurrection: {target} is a member {where}")
        for member in sorted(roster.members - promoted):
            is_clean = any(r.host == member and not is_tainted(r, order) for r in admissions)
            require(is_clean, f"re-entry: {member}, which {target} let in, is a member {where}")

    def has_cause(host: str) -> bool:
        """True if there is a legitimate reason why an honest host is not a member."""
        if any(o.record.host == host and is_binding(o) for o in world.orders):
            return True
        if host in promoted:
            return False
        own = next((r for r in admissions if r.host == host), Record(ADMIT, OWNER, host, "none"))
        by_thieves = (r for r in world.signed if r.kind == EVICT and r.signer in world.stolen)
        return any(is_tainted(own, o) for o in world.orders) or any(
            r.signer in promoted and (not (seen := list_seen(r)) or any(seen))
            for r in by_thieves
            if r.host == host or r.invitation == own.invitation
        )

    # Safety, at every host and at all times.
    require(sum(r.invitation == "once" for r in admissions) <= 1, "single use: redeemed twice")
    for host, store, heard in zip(world.hosts, world.stores, world.heard, strict=True):
        roster = evaluate(store)
        require(roster.admins <= promoted, f"escalation: a false admin at {host}")
        is_admitted = roster.members <= promoted | {r.host for r in admissions}
        require(is_admitted, f"escalation: a member that no admin admitted at {host}")
        for order in world.orders:
            if order.record in heard and is_binding(order) and all(list_seen(order.record)):
                check_evicted(order, roster, f"at {host}")

    # Any two members converge over one link, and so does every connected mesh.
    for (a, at_a), (b, at_b) in combinations(zip(world.hosts, world.stores, strict=True), 2):
        if at_a != at_b and {a, b} <= evaluate(at_a | at_b).members:
            at_a, at_b = link(a, at_a, b, at_b)
            require(evaluate(at_a) == evaluate(at_b), f"convergence: {a} and {b} stay different")

    # The outcome if all partitions heal now.
    healed = heal(world.hosts, world.stores)
    final = evaluate(NONE.union(*healed))
    for host, store in zip(world.hosts, healed, strict=True):
        if host in final.members:
            require(evaluate(store) == final, f"convergence: {host} differs after healing")
        else:
            require(has_cause(host), f"collateral: the honest host {host} is out")
    for order in world.orders:
        if is_binding(order) and (not (seen := list_seen(order.record)) or any(seen)):
            check_evicted(order, final, "after healing")


def describe(item: object) -> str:
    if isinstance(item, Record):
        keeps = f" keep {', '.join(sorted(map(describe, item.keep)))}" if item.keep else ""
        return f"{item.signer}:{item.kind}({' '.join(filter(None, item[2:4]))}{keeps})"
    return " ".join(map(describe, item)) if isinstance(item, tuple) else str(item)


def iter_history(world: World, seed: int, steps: int = 16) -> Iterator[tuple[tuple, World]]:
    """Yield random actions that change the world, each with the resulting world."""
    rng = random.Random(seed)
    # Each run has its own mix, so that some have long partitions and others much traffic.
    weights = {verb: rng.random() for verb in ("link", "deliver", "promote", "evict", "redeem")}
    weights["deliver"] *= 4
    for _ in range(steps):
        actions = list(list_actions(world))
        verbs = sorted({action[0] for action in actions})
        [verb] = rng.choices(verbs, [weights[each] for each in verbs])
        candidates = [action for action in actions if action[0] == verb]
        rng.shuffle(candidates)
        for action in candidates:
            if (after := apply(world, action)) != world:
                world = after
                yield action, world
                break
