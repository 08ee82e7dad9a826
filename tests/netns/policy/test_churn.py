"""A connection that is forbidden throughout never succeeds, while everything around it changes.

Each host has one workload of each role. A replacement keeps the role and the addresses, so the
prober already targets it while it is being attached. Every version of the policies isolates the
servers and the jailed clients, whichever tier they are in.

Besides new connections, the prober keeps sending forbidden UDP flows, which the flow cache of one
end's host may hold. Allowed connections stay open and cached throughout.
"""

import collections
import contextlib
import itertools
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from random import Random

import attrs
import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.client import Client
from meshnet.features.attach.operations import detach
from netns.fixtures.attaching import Box, Host
from netns.fixtures.policies import (
    DATA_PATHS,
    attach_labelled,
    find_enforcer,
    post_policy,
    run_cni,
    start_api_server,
    start_hosts,
    start_kubernetes_host,
    wait_in_force,
)
from netns.fixtures.probes import TIMEOUT_S, Prober, list_probes
from netns.fixtures.standing import CONTINUES, Route, Standing
from netns.fixtures.tools import wait_until
from support.flow_cache import CACHE_OPTIONS, MIN_DATAGRAM_BYTES, has_cache, read_counter
from support.kubernetes_objects import make_namespace, make_node, make_pod
from support.matrix import seeds
from support.networkpolicy.cases import build_object, egress, ingress

pytestmark = [pytest.mark.usefixtures("podman_socket"), pytest.mark.timeout(900)]

ISOLATED_ROLES = ("server", "jailed")
ROLES = (*ISOLATED_ROLES, "friend", "stranger")
TIERS = ("a", "b")
STEPS = 54
LAG_S = 0.4
PROBE_INTERVAL_S = 0.005
# A probe counts if it arrives while this many later rounds are sent.
OPEN_ROUNDS = 12
# It is below the source ports of the other probes.
FLOW_SOURCE_PORT = 10_999


@attrs.define(eq=False)
class Workload:
    host: Host
    role: str
    tier: str
    box: Box
    pod: dict | None = None


def wait_for_enforcer(host):
    return wait_until(lambda: find_enforcer(host), TIMEOUT_S, "an enforcer")


@contextlib.contextmanager
def call_after_lag(function, *arguments):
    """Call a function `LAG_S` after the block begins, and do not leave the block before that."""
    (timer := threading.Timer(LAG_S, function, arguments)).start()
    try:
        yield
    finally:
        timer.join()


class Churn:
    """The random changes that both kinds of policy share. Subclasses attach and write policies."""

    def __init__(self, site, hosts, rng):
        self.site, self.hosts, self.rng = site, hosts, rng
        self.history = []
        self.cached_steps = 0
        """The number of steps during which a node's flow cache was hit."""
        self.allowed_tier, self.generations = "a", itertools.count()
        self.write_policies()
        wait_in_force(hosts)
        self.workloads = [Workload(h, role, "a", site.box()) for h in hosts for role in ROLES]
        for workload in self.workloads:
            self.attach(workload)

    def list_probes(self, client_role, server_role, port, tiers=TIERS):
        return [
            probe
            for client, server in itertools.product(self.workloads, repeat=2)
            if (client.role, server.role) == (client_role, server_role) and client.tier in tiers
            for probe in list_probes(client.box, server.box, port, name=client_role)
        ]

    def list_forbidden_probes(self):
        return self.list_probes("stranger", "server", 80) + self.list_probes("jailed", "friend", 80)

    def list_forbidden_flows(self):
        return [
            probe._replace(source_port=FLOW_SOURCE_PORT, size_bytes=MIN_DATAGRAM_BYTES)
            for probe in self.list_forbidden_probes()
            if probe.protocol == "udp"
        ]

    def attach_standing_ends(self):
        """Return allowed routes between isolated workloads that no action replaces."""
        ends = zip((self.hosts[0], *self.hosts), ("server", "jailed", "jailed"), strict=True)
        boxes = []
        for host, role in ends:
            boxes.append(self.site.box())
            self.attach(Workload(host, role, "a", boxes[-1]))
        client, *servers = boxes
        routes = (Route(client, each, (each.address, 80), 80) for each in servers)
        return dict(zip(("local", "remote"), routes, strict=True))

    def read_hits(self):
        running = (host for host in self.hosts if host.process.poll() is None)
        return {host.process.pid: read_counter(host) for host in running}

    def list_actions(self):
        changes = [self.replace, self.relabel, self.change_policies] * 2
        return [*changes, self.replace_while_enforcer_lags, self.kill_enforcer, self.kill_node]

    def run(self, steps):
        """Shuffle the actions instead of drawing them, so that a short run includes each."""
        hits = self.read_hits()
        while len(self.history) < steps:
            actions = self.list_actions()
            for action in self.rng.sample(actions, len(actions)):
                self.history.append(action.__name__)
                action()
                before, hits = hits, self.read_hits()
                self.cached_steps += any(hits[pid] > before.get(pid, 0) for pid in hits)
        for host in self.hosts:
            self.revive(host)

    def revive(self, host):
        if host.process.poll() is not None:
            host.start()
        return host

    def replace(self, roles=ROLES, delay=lambda host: contextlib.nullcontext()):
        workload = self.rng.choice([each for each in self.workloads if each.role in roles])
        self.revive(workload.host)
        self.detach(workload)
        box = self.site.box()
        box.addresses = workload.box.addresses
        workload.box, workload.tier = box, self.rng.choice(TIERS)
        with delay(workload.host):
            self.attach(workload)

    def replace_while_enforcer_lags(self):
        def suspend_enforcer(host):
            os.kill(pid := wait_for_enforcer(host), signal.SIGSTOP)
            return call_after_lag(os.kill, pid, signal.SIGCONT)

        self.replace(ISOLATED_ROLES, suspend_enforcer)

    def relabel(self):
        workload = self.rng.choice(self.workloads)
        workload.tier = TIERS[workload.tier == TIERS[0]]
        self.write_labels(workload)

    def change_policies(self):
        self.allowed_tier = self.rng.choice(TIERS)
        self.write_policies()

    def kill_enforcer(self):
        host = self.revive(self.rng.choice(self.hosts))
        os.kill(pid := wait_for_enforcer(host), signal.SIGKILL)
        wait_until(lambda: find_enforcer(host) != pid, TIMEOUT_S, "the node notices the exit")

    def kill_node(self):
        """Stop a node until a later action needs it."""
        host = self.revive(self.rng.choice(self.hosts))
        host.stop(self.rng.choice((signal.SIGKILL, signal.SIGKILL, signal.SIGTERM)))


class NativeChurn(Churn):
    def __init__(self, site, data_path, rng, *options):
        super().__init__(site, start_hosts(site, data_path, *options), rng)

    def attach(self, workload):
        addresses = workload.box.addresses[:1]
        labels = {"role": workload.role, "tier": workload.tier}
        attach_labelled(self.revive(workload.host), workload.box, *addresses, **labels)

    write_labels = attach

    def detach(self, workload):
        detach(Client(workload.host.api), str(workload.box.pid), ())

    def write_policies(self):
        """Rename, regroup and rewrite the policies in one `apply`."""
        number = next(self.generations)
        friends = f'{{ from = "role=friend,tier={self.allowed_tier}", ports = [80, "80/udp"] }}'
        others = f'{{ from = "role=stranger", ports = [{1000 + number}] }}'
        text = ""
        for tier in self.rng.choice((TIERS, [""])):
            name, term = f"{tier}{self.rng.randrange(2)}", f",tier={tier}" if tier else ""
            text += f'[in-{name}]\nselect = "role=server{term}"\naccept = [{friends}, {others}]\n'
            text += f'[out-{name}]\nselect = "role=jailed{term}"\nconnect = []\n'
        # Only one host writes, because the merge of concurrent renames may keep a stale policy.
        post_policy(self.revive(self.hosts[0]), text)


class KubernetesChurn(Churn):
    def __init__(self, site, data_path, rng, *options):
        self._server, self._policy_names = start_api_server(site), set()
        self._server.put(make_namespace("default"))
        for number in (1, 2):
            self._server.put(make_node(f"n{number}", Underlay.ipv4(number)))
        options += DATA_PATHS[data_path]
        hosts = [start_kubernetes_host(site, self._server, number, *options) for number in (1, 2)]
        super().__init__(site, hosts, rng)

    def list_actions(self):
        return [*super().list_actions(), self.interrupt_api_server, self.replace_while_watch_lags]

    def replace_while_watch_lags(self):
        """Attach a pod that its node does not know yet."""

        def stall_watches(_host):
            self._server.stall_watches()
            return call_after_lag(self._server.end_watches)

        self.replace(ISOLATED_ROLES, stall_watches)

    def interrupt_api_server(self):
        """Change the policies during an outage, after which the nodes must list again."""
        self._server.interrupt()
        self.change_policies()
        self._server.compact()
        self._server.start()

    def attach(self, workload):
        """Follow the kubelet, which reports a pod's address only after ADD."""
        box, node = workload.box, f"n{self.hosts.index(workload.host) + 1}"
        labels = {"role": workload.role, "tier": workload.tier}
        workload.pod = self._server.put(make_pod(f"pod-{box.pid}", node, labels=labels))
        run_cni(workload.host, "ADD", box, workload.pod, runtimeConfig={"ips": [*box.addresses]})
        self._patch(workload, {"status": {"podIPs": [{"ip": box.address}]}})

    def write_labels(self, workload):
        self._patch(workload, {"metadata": {"labels": {"tier": workload.tier}}})

    def _patch(self, workload, patch):
        self._server.patch("pods", workload.pod["metadata"]["name"], patch, "default")

    def detach(self, workload):
        """Delete the pod after its sandbox or, as a forced deletion does, before it."""
        steps = [
            lambda: run_cni(workload.host, "DEL", workload.box, workload.pod),
            lambda: self._server.delete("pods", workload.pod["metadata"]["name"], "default"),
        ]
        for step in self.rng.sample(steps, 2):
            step()

    def write_policies(self):
        """Write the new policies, and then delete the obsolete ones."""

        def select(**labels):
            return {"matchLabels": {key: value for key, value in labels.items() if value}}

        friends = {
            "from": [{"podSelector": select(role="friend", tier=self.allowed_tier)}],
            "ports": [{"port": 80}, {"port": 80, "protocol": "UDP"}],
        }
        others = {"ports": [{"port": 1000 + next(self.generations)}]}
        specs = {}
        for tier in self.rng.choice((TIERS, [""])):
            name = f"{tier}{self.rng.randrange(2)}"
            specs[f"in-{name}"] = ingress(select(role="server", tier=tier), friends, others)
            specs[f"out-{name}"] = egress(select(role="jailed", tier=tier))
        for name, spec in specs.items():
            metadata = {"name": name, "namespace": "default"}
            self._server.put(build_object("NetworkPolicy", metadata, spec=spec))
        for name in self._policy_names - specs.keys():
            self._server.delete("networkpolicies", name, "default")
        self._policy_names = set(specs)


@contextlib.contextmanager
def probe_continuously(churn):
    """Send the forbidden probes from a thread. Yields a list of those that have arrived."""
    leaks, is_stopped = [], threading.Event()

    def retire(attempt, step):
        attempt.close()
        leaks.extend((probe, step, churn.history[:step][-3:]) for probe in attempt.arrived)

    def run():
        rounds = collections.deque()
        with Prober() as prober:
            while not is_stopped.is_set():
                probes = churn.list_forbidden_probes() + churn.list_forbidden_flows()
                rounds.append((prober.start(probes), len(churn.history)))
                prober.poll(PROBE_INTERVAL_S)
                if len(rounds) > OPEN_ROUNDS:
                    retire(*rounds.popleft())
            for each in rounds:
                retire(*each)

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(run)
        try:
            yield leaks
        finally:
            is_stopped.set()
            running.result()


def warm_up_connections(standing, hosts):
    standing.warm_up(hosts[:1], "local")
    standing.warm_up(hosts, "remote")


@pytest.mark.parametrize("cache", CACHE_OPTIONS)
@pytest.mark.parametrize("seed", seeds(0))
@pytest.mark.parametrize("kind", [NativeChurn, KubernetesChurn])
def test_a_forbidden_connection_never_succeeds_during_churn(site, kind, seed, cache):
    data_path = list(DATA_PATHS)[(seed + (kind is NativeChurn)) % 2]
    churn = kind(site, data_path, Random(seed), *cache)
    with Standing(churn.attach_standing_ends()) as standing:
        warm_up_connections(standing, churn.hosts)
        with probe_continuously(churn) as leaks:
            churn.run(STEPS)
            wait_in_force(churn.hosts)
        assert leaks == []
        assert bool(churn.cached_steps) == has_cache(churn.hosts[0])
        standing.expect(lambda *_: {CONTINUES})
        warm_up_connections(standing, churn.hosts)

    other_tiers = set(TIERS) - {churn.allowed_tier}
    with Prober() as prober:
        prober.expect(
            allowed=churn.list_probes("friend", "server", 80, [churn.allowed_tier])
            + churn.list_probes("stranger", "friend", 80)
            + churn.list_probes("server", "jailed", 80),
            refused=churn.list_probes("friend", "server", 80, other_tiers)
            + churn.list_forbidden_probes(),
        )

    # The control: without rules, the same prober reports a leak.
    with probe_continuously(churn) as leaks:
        churn.hosts[0].stop()
        churn.hosts[0].namespace.nft("flush ruleset")
        wait_until(lambda: leaks, TIMEOUT_S, "a leak")
