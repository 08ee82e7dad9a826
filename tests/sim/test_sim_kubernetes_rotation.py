"""Simulates key rotations under restarts, joins, API outages and an operator's mistakes."""

import base64
import itertools
import random
from collections.abc import Mapping

import attrs
import pytest

from meshnet.features.kubernetes.api.records import KubernetesNode
from meshnet.features.kubernetes.membership.keyring import Keyring, MeshSecret, format_secret
from meshnet.features.kubernetes.membership.secret import plan_secret
from meshnet.features.kubernetes.membership.tracker import Member, MemberTracker
from meshnet.ids import PEER_NAME_BYTES, PeerName
from support.matrix import seeds

SEEDS = range(15)
FAULTY_S, QUIET_S = 150, 90


@attrs.define(eq=False)
class Host:
    name: PeerName
    tracker: MemberTracker
    keyring: Keyring | None = None
    own_secret: str | None = None
    is_trusted: bool = False
    """True once the others know this host, and it has the cluster's lineage."""
    down_until: int = 0
    offline_until: int = 0
    response: tuple[int, Mapping[str, str]] | None = None
    """The Secret's version and data, from a read whose update has not been sent yet."""


class World:
    """A Secret with optimistic concurrency, and hosts that poll it. One step is one second."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.now = self.version = 0
        self.data: Mapping[str, str] = {}
        self.backup: Mapping[str, str] = {}
        self.wanted: MeshSecret | None = None
        self.hosts: list[Host] = []
        self.records: dict[PeerName, Member] = {}
        for _ in range(3):
            self.add_host()

    def add_host(self) -> None:
        name = PeerName(self.random.randbytes(PEER_NAME_BYTES))
        self.hosts.append(Host(name, MemberTracker(name)))

    def write(self, data: Mapping[str, str]) -> None:
        self.data, self.version = data, self.version + 1

    def request_secret(self, base: Mapping[str, str]) -> None:
        self.wanted = self.random.choice([self.random.randbytes(32), f"password {self.now}"])
        kind, text = format_secret(self.wanted)
        kept = {"keyring": base["keyring"]} if "keyring" in base else {}
        self.write(kept | {kind: base64.b64encode(text.encode()).decode()})

    def inject_fault(self) -> None:
        host = self.random.choice(self.hosts)
        match self.random.choice(
            ["change"] * 2 + ["replace", "empty", "restart", "outage", "join"]
        ):
            case "change":
                self.request_secret(self.data)
            case "replace":  # From a manifest without a keyring, or from an old export.
                self.request_secret(self.random.choice([{}, self.backup]))
            case "empty":
                self.backup, self.wanted = self.data, None
                self.write({})
            case "restart":
                host.down_until, host.response = self.now + self.random.randrange(20), None
                host.tracker = MemberTracker(host.name)
            case "outage":
                host.offline_until = self.now + self.random.randrange(40)
            case "join" if len(self.hosts) < 6:
                self.add_host()

    def step(self) -> None:
        self.now += 1
        running = [host for host in self.hosts if host.down_until <= self.now]
        reachable = {host.name for host in running}
        nodes = {str(host.name): KubernetesNode(str(host.name), "uid") for host in self.hosts}
        for host in self.random.sample(running, len(running)):
            host.tracker.update(self.records, reachable, nodes, self.now)
            if host.offline_until <= self.now and self.random.random() < 0.7:
                self.poll(host)

    def poll(self, host: Host) -> None:
        if host.response is None:
            host.response = self.version, self.data
            return
        (version, data), host.response = host.response, None
        applied = host.tracker.find_revision_applied_by_all(self.now)
        proposed = None if host.tracker.list_consenters(self.now) else host.own_secret
        plan = plan_secret(data, host.keyring, applied, self.now, self.random.randbytes, proposed)
        assert plan.keyring is not None
        if plan.data != data:
            if version != self.version:
                return
            self.write(plan.data)
        host.keyring = plan.keyring
        trusted = [each for each in self.hosts if each.is_trusted]
        # A new host that has read the Secret before a step joins after its next read.
        if host.is_trusted or all(each.keyring == host.keyring for each in trusted):
            host.is_trusted = True
            dissents = host.own_secret not in (None, plan.keyring.target)
            self.records[host.name] = Member(
                "cluster", str(host.name), "uid", plan.keyring.revision, dissents
            )

    def is_split(self) -> bool:
        """Return True if a member offers a secret that another member does not accept."""
        keyrings = [host.keyring for host in self.hosts if host.is_trusted]
        return any(a.secrets[0] not in b.secrets for a, b in itertools.permutations(keyrings, 2))


def simulate(seed: int) -> str:
    """Return the first violation, or "" if there is none."""
    world = World(seed)
    while not all(host.is_trusted for host in world.hosts):
        world.step()
    for second in range(FAULTY_S + 40 + QUIET_S):
        if second < FAULTY_S and world.random.random() < 0.15:
            world.inject_fault()
        world.step()
        if world.is_split():
            return f"split at {world.now} s"
    final = {host.keyring.secrets for host in world.hosts}
    if len(final) != 1 or len(secrets := final.pop()) != 1:
        return "the rotation has not finished"
    return "" if world.wanted in (None, secrets[0]) else "the operator's secret was lost"


@pytest.mark.parametrize("seed", seeds(3, first=0))
def test_members_always_accept_each_other_and_end_with_the_wanted_secret(seed: int) -> None:
    assert simulate(seed) == ""


@pytest.mark.parametrize("seed", seeds(1, first=0))
def test_a_password_in_the_pods_variables_takes_effect_after_its_rollout(seed: int) -> None:
    world = World(seed)

    def run_for(duration_s: int) -> set[MeshSecret]:
        for _ in range(duration_s):
            world.step()
            assert not world.is_split()
        return {secret for host in world.hosts for secret in host.keyring.secrets}

    current = run_for(QUIET_S)
    for password in ("added", "changed", None, "added again"):
        for host in world.hosts:
            assert run_for(world.random.randrange(1, 40)) == current
            host.own_secret, host.tracker = password, MemberTracker(host.name)
        current = {password} if password else current
        assert run_for(QUIET_S) == current


def test_the_simulation_detects_a_rotation_that_does_not_wait(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(MemberTracker, "list_laggards", lambda *_: [])
    assert any(simulate(seed).startswith("split") for seed in SEEDS)
