"""A service and its policy outlast the replacement of every host through power loss.

Each host has three containers: a backend, a client that the policy allows, and one that it refuses.
Both clients send requests to the VIP for as long as their host lives.
"""

import contextlib
import itertools
import time

import pytest

from meshnet import generate_recovery_key
from meshnet.cli.lab.hosts import Underlay
from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.policies import attach_labelled, post_policy
from netns.fixtures.services import Backend, HttpLoad, query_tcp
from netns.fixtures.tools import PASSWORD, wait_until
from support.matrix import deep_only

POLICY = '[web]\nselect = "role=web"\naccept = [{ from = "role=client", ports = [8080] }]\n'
RANGE = "10.99.0.0/16"
LEASE = "5s"
TIMEOUT_S = 30
POLL_S = 0.2
REQUEST_TIMEOUT_S = 5
# Covers a request that is in flight when the power fails, and the update of the kernel's rules.
MARGIN_S = 2


@pytest.fixture(autouse=True)
def _extend_timeouts(monkeypatch):
    """A joining node is ready only after its admission, and shares the CPU with the whole fleet."""
    monkeypatch.setattr("netns.fixtures.tools.TIMEOUT_SCALE", 4)


def wait_for(condition, what):
    return wait_until(condition, TIMEOUT_S, what, POLL_S)


class Machine(contextlib.ExitStack):
    """A host with its node and its containers. Closing it stops the containers' programs."""

    def __init__(self, site, number, nickname, node):
        super().__init__()
        self.number, self.nickname, self.node = number, nickname, node
        wait_for(lambda: node.call_api("GET", "ipam")["uses"], f"{nickname} has joined")
        self.name = self.node.report()["name"]
        self.boxes = {role: site.box() for role in ("web", "client", "other")}
        self.enter_context(Backend(self.boxes["web"], self.name))
        for role, box in self.boxes.items():
            attach_labelled(self.node, box, role=role)

    def start_clients(self, vip):
        def is_answered():
            with contextlib.suppress(OSError):
                return query_tcp(self.boxes["client"], vip)

        refused = HttpLoad(self.boxes["other"], vip, interval_s=0.05, timeout_s=0.2)
        self.refused = self.enter_context(refused)
        wait_for(is_answered, f"{self.nickname} balances the service")
        # A request to a dead backend must not hold up the following ones.
        options = {"interval_s": 0.05, "timeout_s": REQUEST_TIMEOUT_S, "concurrency": 200}
        self.allowed = self.enter_context(HttpLoad(self.boxes["client"], vip, **options))

    def check_clients(self, undetected):
        """Assert that requests have failed only in the periods of an ``undetected`` power loss."""
        for failure in self.allowed.failures:
            assert "Refused" not in failure.error, (self.nickname, failure)
            is_excused = any(a - MARGIN_S < failure.started < b + MARGIN_S for a, b in undetected)
            assert is_excused, (self.nickname, failure, undetected)
        assert not any(sample.replica for sample in self.refused.samples), self.nickname


class Fleet:
    """Permanent and ephemeral machines by slot. Its operator only invites, promotes and evicts."""

    def __init__(self, site, slots, *, is_locked):
        self.site, self.machines, self.lost_permanent = site, {}, set()
        self.key = generate_recovery_key() if is_locked else None
        self._numbers = itertools.count(1)
        self._admins, self._undetected = [], []
        self._group_token = self._issuer = None
        founder = self._add(slots[0]).node
        body = {"name": "web", "ports": ["80:8080"], "select": ["role=web"]}
        self.vip = founder.call_api("POST", "services/create", **body)["service"]["addresses"][0]
        assert query_tcp(self.machines[slots[0]].boxes["other"], self.vip)
        assert post_policy(founder, POLICY)["is_in_force"]
        self.machines[slots[0]].start_clients(self.vip)
        for slot in slots[1:]:
            self._add(slot).start_clients(self.vip)
        self._wait_until_balanced()

    def replace(self, slot):
        """Cut a machine's power, and start its successor without waiting for any lease."""
        self.check_clients()
        lost = self.machines.pop(slot)
        # Once the hub drops the host's packets, no peer sees the FIN or RST of the killed node.
        lost_at = time.monotonic()
        self.site.underlay.cut(lost.number)
        lost.node.kill()
        self._wait_until_ready()
        detected_at = time.monotonic()
        self._undetected.append((lost_at, detected_at))
        if lost in self._admins:
            self._admins.remove(lost)
            self._administer("evict", hosts=[lost.nickname], recovery_key=self.key.secret)
        elif slot.startswith("permanent"):
            self.lost_permanent.add(lost.name)
        self._add(slot).start_clients(self.vip)
        self._wait_until_balanced()
        lost.close()
        sent = [s for m in self.machines.values() for s in m.allowed.samples if s.started > lost_at]
        counts = f"{sum(bool(each.error) for each in sent)} of {len(sent)} requests failed"
        print(f"{slot}: detected within {detected_at - lost_at:.1f} s; {counts}")

    def check_clients(self):
        for machine in self.machines.values():
            machine.check_clients(self._undetected)

    def wait_until_released(self):
        """Wait until only the permanent hosts of a password mesh have outlasted their machines."""
        alive = {machine.name for machine in self.machines.values()}

        def is_released(node):
            ipam = node.call_api("GET", "ipam")
            assert ipam["range"] == RANGE
            members = node.call_api("GET", "members")["members"]
            owners = {row["name"] for row in ipam["owners"]}
            named = {row["peer"] for row in node.call_api("GET", "dns") if row["peer"]}
            is_roster_exact = not self.key or {row["name"] for row in members} == alive
            return is_roster_exact and owners == named == alive | self.lost_permanent

        for machine in self.machines.values():
            wait_for(lambda m=machine: is_released(m.node), f"the release on {machine.nickname}")

    def _wait_until_ready(self):
        nodes = [machine.node for machine in self.machines.values()]

        def count_ready():
            return {node.call_api("GET", "services")["services"][0]["ready"] for node in nodes}

        wait_for(lambda: count_ready() == {len(nodes)}, "exactly the live backends are ready")

    def _wait_until_balanced(self):
        """Wait until each client has reached each live backend, and each host has refused one."""
        machines = self.machines.values()
        alive = {machine.name for machine in machines}
        since = time.monotonic()

        def has_reached_all(machine):
            return alive <= {s.replica for s in machine.allowed.samples if s.started > since}

        wait_for(lambda: all(map(has_reached_all, machines)), "each backend answers each client")
        wait_for(
            lambda: all(m.node.report()["policy"]["refused"]["ingress"] for m in machines),
            "each host enforces the policy",
        )

    def _add(self, slot):
        number, is_permanent = next(self._numbers), slot.startswith("permanent")
        seeds = [m for key, m in self.machines.items() if key.startswith("permanent")]
        options = [Underlay.ipv4(each.number) for each in seeds] or ["--ipalloc-range", RANGE]
        secret = self.site.directory / f"secret-{number}"
        secret.touch(0o600)
        if not self.key:
            secret.write_text(PASSWORD)
            options += ["--password-file", str(secret), *["--ephemeral"] * (not is_permanent)]
        elif seeds:
            secret.write_text(self._invite(is_permanent))
            options += ["--token-file", str(secret)]
        else:
            options += ["--owner", self.key.owner]
        nickname = f"{slot}-{number}" if is_permanent else slot
        options += [*AUTO, "--nickname", nickname, "--ephemeral-lease", LEASE]
        node = self.site.start_node(number, *options)
        if self.key and not seeds:
            node.call_api("POST", "members/lock", recovery_key=self.key.secret)
        machine = self.site.enter_context(Machine(self.site, number, nickname, node))
        self.machines[slot] = machine
        if self.key and is_permanent:
            if seeds:
                self._administer("promote", member=nickname, recovery_key=self.key.secret)
            self._admins.append(machine)
        return machine

    def _invite(self, is_permanent):
        if is_permanent:
            return self._administer("invite")["token"]
        if self._issuer not in self._admins:  # The eviction of an admin closes its invitations.
            self._issuer = self._admins[-1]
            report = self._administer("invite", ephemeral=True, uses=None, expires_s=None)
            self._group_token = report["token"]
        return self._group_token

    def _administer(self, command, **body):
        return self._admins[-1].node.call_api("POST", f"members/{command}", **body)


def run_replacements(directory, kind, slots, replaced):
    with Site(directory, len(slots) + len(replaced)) as site:
        fleet = Fleet(site, slots, is_locked=kind == "locked")
        for slot in replaced:
            fleet.replace(slot)
        fleet.wait_until_released()
        fleet.check_clients()
        for machine in fleet.machines.values():
            machine.close()  # Once a node is killed, pending requests would await their timeout.


@pytest.mark.timeout(600)
def test_founder_and_an_ephemeral_host_are_replaced(tmp_path):
    slots = ["permanent-a", "permanent-b", "web1"]
    run_replacements(tmp_path, "locked", slots, ["permanent-a", "web1"])


@deep_only
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("kind", ["password", "locked"])
def test_every_host_is_replaced_three_times(tmp_path, kind):
    slots = ["permanent-a", "permanent-b", "web1", "web2", "web3"]
    # In this order, hostnames are recycled both within an invitation and across two.
    order = ["permanent-a", "web1", "web2", "permanent-b", "web3"]
    run_replacements(tmp_path, kind, slots, 3 * order)
