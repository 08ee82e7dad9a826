"""`Binder`: follows the endpoint records, and pins each MAC address to the host that holds it."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from ipaddress import ip_address
from pathlib import Path
from typing import NoReturn

from meshnet.aio import clock
from meshnet.aio.mesh import Mesh
from meshnet.aio.tasks import iter_cooperatively
from meshnet.containers.selectors import HOST, format_selector
from meshnet.features.endpoints import EntryHeader, decode_header
from meshnet.features.policy.binding.holders import FindOwner, Holders
from meshnet.features.policy.binding.stored import load_seniors, save_seniors
from meshnet.features.policy.native.records import GUARDS_KEY, parse_guards_spec, parse_policy_spec
from meshnet.features.policy.native.specs import UNGUARDED
from meshnet.ids import PeerName, format_mac
from meshnet.troubles import Trouble, join_names
from meshnet.wire.packets import MAC_BYTES

ABSENCE_S = 15.0
"""How long an unreachable host keeps a disputed address, as its node may only be restarting."""
# A crash loses the seniority of the addresses that are younger than this.
_MAINTENANCE_INTERVAL_S = 2.0
# An address that moves between hosts is listed by both for a moment.
_GRACE_S = 5.0

Slots = Mapping[bytes, bytes]
"""One host's encoded endpoint records."""


class Binder:
    """Binds the addresses on the overlay ``devices``, while a locked mesh enforces a policy.

    The file at ``path`` carries the seniority over a restart, if `maintain` runs.
    """

    def __init__(
        self, mesh: Mesh, devices: tuple[str, ...], find_owner: FindOwner, path: Path | None = None
    ) -> None:
        self.devices: tuple[str, ...] = ()
        """The overlay devices while addresses are bound, and otherwise empty."""
        self._mesh = mesh
        self._overlay_devices = devices
        self._find_owner = find_owner
        self._path = path
        self._holders = Holders(mesh.name, find_owner, load_seniors(path) if path else {})
        self._records: Mapping[str, bytes] = {}
        self._is_enforced = False
        self._slots: dict[PeerName, Slots] = {}
        self._without_mac: dict[tuple[PeerName, bytes], str] = {}
        """The ids of the records that list IP addresses but no MAC address, by host and slot."""
        self._deferred_pins: dict[bytes, PeerName | None] = {}
        """The new holders of pinned addresses, on whose former holders the rules still rely."""
        absent_s = mesh.state.absent_s if mesh.state is not None else {}
        self._gone_at = {PeerName.parse(name): clock.now() - absent_s[name] for name in absent_s}
        self._is_binding = asyncio.Event()

    async def update(self, records: Mapping[str, bytes], slots: Mapping[PeerName, Slots]) -> None:
        """Settle the claims in the endpoint records that the enforcer has, under these policies.

        Call `move_pins` once the enforcer has committed the result.
        """
        if not (self._mesh.is_locked and self._overlay_devices and self._enforces(records)):
            self.stop()
            return
        self.devices = self._overlay_devices
        for host in self._slots.keys() | slots.keys():
            if slots.get(host) is not self._slots.get(host):
                await self._read_host(host, slots.get(host))
        absent, pins = self._find_absent(), self._mesh.mac_pins
        async for address in iter_cooperatively(self._holders.list_unsettled()):
            holder = self._holders.settle(address, absent)
            if address in pins.current:
                self._deferred_pins[address] = holder
            elif holder is not None and len(address) == MAC_BYTES:
                pins.update({address: holder})
        self._is_binding.set()

    def stop(self) -> None:
        """Forget all claims. Call `move_pins` once no rule relies on them."""
        if self.devices or self._holders.seniors:
            self._holders = Holders(self._mesh.name, self._find_owner, {})
            self._holders.has_new_seniors = True
            self._slots, self._without_mac, self._gone_at = {}, {}, {}
            self._deferred_pins = dict.fromkeys(self._mesh.mac_pins.current)
            self.devices = ()
            self._is_binding.set()

    def move_pins(self) -> None:
        """Move or release the pinned MAC addresses whose holder has changed."""
        deferred, pins = self._deferred_pins.items(), self._mesh.mac_pins
        pins.update({mac: holder for mac, holder in deferred if holder != pins.current.get(mac)})
        self._deferred_pins = {}

    async def maintain(self, on_change: Callable[[], None]) -> NoReturn:
        """Save the seniority, and call ``on_change`` whenever an `update` is due."""
        try:
            while True:
                await self._is_binding.wait()
                await asyncio.sleep(_MAINTENANCE_INTERVAL_S)
                if not self.devices:
                    self._is_binding.clear()
                self._find_absent()  # This starts the clock of a host that has just gone.
                if self._holders.list_unsettled():  # Its holder depends on IPAM and on the time.
                    on_change()
                await self._save()
        finally:
            await self._save()

    def list_losses(self) -> dict[PeerName, tuple[str, ...]]:
        """Return the addresses that each host lists but does not hold, in hexadecimal."""
        losses = self._holders.list_losses()
        return {host: tuple(sorted(map(bytes.hex, lost))) for host, lost in losses.items()}

    def list_unusable(self) -> dict[PeerName, set[bytes]]:
        """Return the IP addresses that each host has lost, also together with a MAC address."""
        unusable: defaultdict[PeerName, set[bytes]] = defaultdict(set)
        for host, lost in self._holders.list_losses().items():
            for entry in filter(None, map(decode_header, self._slots.get(host, {}).values())):
                listed = {each.packed for each in entry.addresses}
                unusable[host] |= listed if entry.mac in lost else listed & lost
        return unusable

    def iter_troubles(self) -> Iterator[Trouble]:
        """Yield the disputes, and the reasons why a member could still use another's address."""
        if not self.devices:
            return
        nicknames = self._mesh.nicknames()
        yield from _describe_disputes(self._holders, lambda peer: nicknames.get(peer, peer.short))
        exempt = parse_guards_spec(self._records.get(GUARDS_KEY, b"")).unguarded
        if loose := [format_selector(terms) for terms in exempt if HOST not in dict(terms)]:
            text = "any member can use any address, through a container that matches "
            text += f"{join_names(loose)} in {UNGUARDED}"
            advice = "Add host=NAME to each of those selectors."
            yield Trouble("policy-binding-incomplete", text, advice=advice)
        for host, id_ in {host: id_ for (host, _), id_ in self._without_mac.items()}.items():
            text = f"any member can use the addresses of {id_} on {nicknames.get(host, host.short)}"
            text += ", whose record has no MAC address"
            advice = "Publish the endpoint with the MAC address that it sends from."
            yield Trouble(
                "policy-binding-incomplete", text, about=str(host), advice=advice, lasts_s=_GRACE_S
            )

    def _enforces(self, records: Mapping[str, bytes]) -> bool:
        if records != self._records:
            specs = (parse_policy_spec(each)[0] for each in records.values())
            self._is_enforced = any(spec is not None and not spec.is_audit for spec in specs)
            self._records = records
        return self._is_enforced

    async def _read_host(self, host: PeerName, slots: Slots | None) -> None:
        # The copy stays equal to the claims if the task is cancelled.
        known = self._slots[host] = dict(self._slots.get(host, {}))
        async for key in iter_cooperatively([*known.keys() | (slots or {}).keys()]):
            before, after = known.get(key, b""), (slots or {}).get(key, b"")
            if before != after:
                self._replace_record(host, key, before, after)
                known[key] = after
        if slots is None:
            del self._slots[host]
        else:
            self._slots[host] = slots

    def _replace_record(self, host: PeerName, key: bytes, before: bytes, after: bytes) -> None:
        entry = decode_header(after)
        self._holders.replace_claims(host, _list_claims(decode_header(before)), _list_claims(entry))
        self._without_mac.pop((host, key), None)
        if entry is not None and entry.addresses and not entry.mac:
            self._without_mac[host, key] = entry.id

    def _find_absent(self) -> set[PeerName]:
        now = clock.now()
        gone = (host for host in self._slots if not self._mesh.is_alive(host))
        self._gone_at = {host: self._gone_at.get(host, now) for host in gone}
        return {host for host, gone_at in self._gone_at.items() if now - gone_at >= ABSENCE_S}

    async def _save(self) -> None:
        holders = self._holders
        if self._path is not None and holders.has_new_seniors:
            holders.has_new_seniors = False
            try:
                await asyncio.to_thread(save_seniors, self._path, holders.seniors.copy())
            except OSError:  # The node reports a failing disk.
                holders.has_new_seniors = True


def _list_claims(entry: EntryHeader | None) -> list[bytes]:
    if entry is None:
        return []
    return [*(each.packed for each in entry.addresses), *filter(None, [entry.mac])]


def _describe_disputes(holders: Holders, name: Callable[[PeerName], str]) -> Iterator[Trouble]:
    """Yield one trouble for each group of hosts that list the same addresses."""
    groups = defaultdict(list)
    for address, holder in sorted(holders.disputes.items(), key=lambda each: len(each[0])):
        text = format_mac(address) if len(address) == MAC_BYTES else str(ip_address(address))
        groups[frozenset(holders.list_claimants(address))].append((text, holder))
    for claimants, [(example, holder), *others] in groups.items():
        text = f"{join_names(sorted(map(name, claimants)))} list the same address {example}"
        text += f" (and {len(others)} more)" * bool(others)
        if holder == holders.our_name:  # This host trusts itself, but the others may not.
            text += ", which the other hosts accept only from its earlier holder"
        else:
            text += ", which this host accepts "
            text += f"only from {name(holder)}" if holder else "from none of them"
        advice = "Find both endpoints with `meshnet ps`, and give the later one another address."
        about = " ".join(sorted(map(str, claimants)))
        yield Trouble("policy-address-disputed", text, about=about, advice=advice, lasts_s=_GRACE_S)
