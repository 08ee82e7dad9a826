"""A fleet of simulated hosts, and the commands that its operator runs."""

import asyncio
import itertools
import logging
from collections.abc import Callable
from ipaddress import ip_network
from pathlib import Path

from meshnet.ids import Address, PeerName
from meshnet.testing import SeededRng
from support.lifecycle.host import Host
from support.lifecycle.network import Network, Nic

# Of two ranges, the lower one wins, so the default range would displace this one.
RANGE = ip_network("10.200.0.0/16")
_UNDERLAY = ip_network("172.16.0.0/16")
_PASSWORD = "a simulated secret"
_POLL_S = 0.5

log = logging.getLogger("lifecycle")


class Stalled(Exception):
    """The fleet has not reached a state that the rest of the run needs."""


class Fleet:
    """The live hosts, what the operator has configured, and the violations found so far."""

    def __init__(self, rng: SeededRng, directory: Path) -> None:
        self.random = rng.stream("faults").draw
        self.network = Network(rng.stream("network"))
        self.hosts: list[Host] = []
        """The hosts that have power, oldest first."""
        self._power_losses: dict[PeerName, tuple[Host, float]] = {}
        self.retired: list[tuple[Host, Path]] = []
        """The replaced hosts whose disks still exist, oldest first."""
        self.leases_restarted_at = 0.0
        self.changes = 0
        """The number of calls of `configure` and `unconfigure`."""
        self.policies: dict[str, bytes] = {}
        self.services: dict[str, tuple[Address, ...]] = {}
        self.violations: dict[str, str] = {}
        """The first violation of each invariant."""
        self.range = RANGE
        self.peer_lease_s = 150.0
        self.ephemeral_lease_s = 30.0
        self.recovery_key: str | None = None
        self._group_token = ""
        self._addresses = map(str, _UNDERLAY.hosts())
        self._disks = (directory / str(number) for number in itertools.count())

    @property
    def now(self) -> float:
        return self.network.loop.time()

    @property
    def permanent(self) -> list[Host]:
        """The permanent hosts that have joined, which are the admins of a locked mesh."""
        return [host for host in self.hosts if host.has_joined and not host.is_ephemeral]

    @property
    def departures(self) -> dict[PeerName, tuple[Host, float]]:
        """The last host of each identity that is not running, and the time of its power loss."""
        running = {name for host in self.hosts for name in host.names[-1:]}
        return {name: loss for name, loss in self._power_losses.items() if name not in running}

    def report(self, invariant: str, text: str) -> None:
        if invariant not in self.violations:
            log.info("violation of %s: %s", invariant, text)
            self.violations[invariant] = f"at {self.now:.1f} s: {text}"

    async def expect(self, invariant: str, find_fault: Callable[[], str], timeout_s: float) -> bool:
        """Wait until ``find_fault`` returns "", or else report its result and return False."""
        deadline = self.now + timeout_s
        while fault := find_fault():
            if self.now >= deadline:
                self.report(invariant, f"{fault} after {timeout_s:g} s")
                return False
            await asyncio.sleep(_POLL_S)
        return True

    async def found(self, *, is_locked: bool) -> Host:
        """Start the first host, which alone is configured with the range."""
        founder = self._boot_new(
            "founder", {"password": _PASSWORD, "ipalloc_range": str(self.range)}
        )
        await self.wait_joined(founder)
        if is_locked:
            self.recovery_key = (await founder.execute(founder.mesh.lock()))["recovery_key"]
        return founder

    async def launch(self, nickname: str, *, is_ephemeral: bool, address: str = "") -> Host:
        """Boot a new host that dials the permanent hosts."""
        options = {"peers": self._format_peers()}
        if self.recovery_key is not None:
            options["token"] = await self._provide_token(is_ephemeral=is_ephemeral)
        elif is_ephemeral:
            options |= {"password": _PASSWORD, "ephemeral": "1"}
        else:
            options["password"] = _PASSWORD
        return self._boot_new(nickname, options, address, is_ephemeral=is_ephemeral)

    def _format_peers(self) -> str:
        return ",".join(host.nic.address for host in self.permanent)

    async def _provide_token(self, *, is_ephemeral: bool) -> str:
        admin = self.permanent[-1]
        if not is_ephemeral:
            return await admin.execute(admin.mesh.invite())
        if not self._group_token:
            invitation = admin.mesh.invite(expires_s=None, uses=None, ephemeral=True)
            self._group_token = await admin.execute(invitation)
        return self._group_token

    def can_rejoin(self, host: Host) -> bool:
        """Return False for an ephemeral host whose token the eviction of its issuer has closed."""
        return not host.is_ephemeral or host.options.get("token") in (None, self._group_token)

    async def add(self, nickname: str, *, is_ephemeral: bool = False) -> Host:
        """Launch a host, and commission it."""
        return await self.commission(await self.launch(nickname, is_ephemeral=is_ephemeral))

    async def commission(self, host: Host) -> Host:
        """Wait until a new host has joined, and promote it if it is permanent."""
        await self.wait_joined(host)
        if self.recovery_key is not None and not host.is_ephemeral:
            await host.execute(host.mesh.promote(host.mesh.name, self.recovery_key))
        return host

    async def wait_joined(self, host: Host) -> None:
        """Wait until a host has the mesh's state and an address. Raises Stalled."""

        def find_fault() -> str:
            if not host.is_serving:
                return f"{host} has not started"
            is_synced = host.mesh.has_synced or len(self.hosts) == 1
            if is_synced and any(each.ip in host.addresses.range for each in host.own_addresses):
                return ""
            return f"{host} has not joined ({[each.text for each in host.mesh.troubles.current()]})"

        if not await self.expect("allocation", find_fault, 180):
            raise Stalled
        await asyncio.sleep(_POLL_S)  # The features merge what the node has just fetched.
        host.has_joined = True

    def _boot_new(
        self, nickname: str, options: dict[str, str], address: str = "", *, is_ephemeral=False
    ) -> Host:
        options["peer_lease"] = f"{self.peer_lease_s:.0f}s"
        options["ephemeral_lease"] = f"{self.ephemeral_lease_s:.0f}s"
        (disk := next(self._disks)).mkdir()
        return self._boot(nickname, disk, options, address, is_ephemeral)

    def boot_image(
        self, original: Host, image: Path, address: str = "", *, has_current_peers: bool = False
    ) -> Host:
        """Boot a snapshot of a host's disk, by default with a new underlay address."""
        options = dict(original.options)
        if has_current_peers:
            options["peers"] = self._format_peers()
        return self._boot(original.nickname, image, options, address, original.is_ephemeral)

    def _boot(self, nickname, disk, options, address, is_ephemeral) -> Host:
        nic = Nic(self.network, address or next(self._addresses))
        self.hosts.append(host := Host(nickname, nic, disk, options, is_ephemeral=is_ephemeral))
        log.info("%s boots", host)
        return host

    def take_snapshot(self, host: Host) -> Path:
        return host.copy_disk(next(self._disks))

    def power_off(self, host: Host) -> None:
        log.info("%s (%s) loses power", host, " ".join(name.short for name in host.names))
        self.hosts.remove(host)
        host.power_off()
        self._power_losses |= dict.fromkeys(host.names, (host, self.now))

    async def uninstall(self, host: Host) -> None:
        log.info("%s is uninstalled", host)
        await host.execute(host.uninstall())
        self.power_off(host)

    async def evict_admin(self, host: Host) -> None:
        """Evict a permanent host, and replace the group's token if that has closed it."""
        admin = self.permanent[-1]
        await admin.execute(admin.mesh.evict(host.names[-1], recovery_key=self.recovery_key))
        if not admin.mesh.members()["invitations"]:
            self._group_token = ""

    def partition(self, *side: Host) -> None:
        log.info("a partition isolates %s", side)
        self.network.isolated = {host.nic.address for host in side}

    def heal(self) -> None:
        log.info("the partition heals")
        self.network.isolated = set()

    async def configure(self, host: Host, name: str, port: int) -> None:
        """Create or change the policy and the service ``name``."""
        self.changes += 1
        rule = f'{{ from = "name=web", ports = [{port}] }}'
        content = f'[{name}]\nselect = "name=web"\naccept = [{rule}]'
        await host.execute(host.policies.apply(content, timeout_s=1))
        records = host.policies._store.records
        self.policies |= {key: value for key, value in records.items() if key.endswith(name)}
        service = await host.execute(host.services.create(name, [str(port)], select=["name=web"]))
        self.services.setdefault(name, service.vips)
        await asyncio.sleep(_POLL_S)

    async def unconfigure(self, host: Host, name: str) -> None:
        """Remove the policy and the service ``name``."""
        self.changes += 1
        self.policies = {k: value for k, value in self.policies.items() if not k.endswith(name)}
        del self.services[name]
        await host.execute(host.policies.remove(name, timeout_s=1))
        await host.execute(host.services.remove(name))
