"""Contract tests that compare the verdicts of `meshnet diagnose` with real connections.

The `netns` tier subclasses them for the user-space path, and the `vm` tier for the default fast
path. They need a class-scoped fixture `lab` with a `Deployment`, whose rules they replace.
"""

import contextlib
import random
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import pytest

from meshnet.cli.lab.hosts import Underlay
from netns.balancing import list_addresses, wait_for_slots
from netns.deployment import POLICY, PORT
from netns.policies import attach_labelled, post_policy, wait_in_force
from netns.probes import TIMEOUT_S, Probe, Prober
from netns.tools import wait_until
from support.matrix import sample

OUTSIDE = Underlay.ipv4(3)
PORTS = range(7001, 7005)
PROTOCOLS = ("tcp", "udp")
SEEDS = sample(range(1, 13), 3)
CASES_PER_SEED = 32
# A service's port, and the port that it publishes, are these distances from its backends' port.
_SERVICE_OFFSET, _PUBLISHED_OFFSET = 100, 200
_FOREIGN_ADDRESS = "10.47.255.9"
_CONCURRENCY = 8
_ROUND_S = 0.3
_NAMES = ("api", "web", "db", "stranger", "near", "far")
# The causes by which a busy host says that it has not finished a check.
_TRANSIENT = {"no-response", "not-traced"}
# The nodes warn of the faults that these tests plant.
_TROUBLES = ("bridge-filtered", "host-firewall", "service-policy-refuses")


class Case(NamedTuple):
    """A connection from the container or host ``source``, whose namespace is ``client``."""

    source: str
    client: object
    address: str
    port: int
    protocol: str = "tcp"

    @property
    def destination(self):
        host = f"[{self.address}]" if ":" in self.address else self.address
        return f"{host}:{self.port}/{self.protocol}"

    @property
    def probe(self):
        return Probe(self.client, None, self.address, self.port, self.protocol, name=self.source)


class Clients(Prober):
    """A prober that opens only the servers that it is told to, as a port may have to be closed."""

    def serve(self, server, address, port):
        for protocol in PROTOCOLS:
            super()._listen(Probe(None, server, address, port, protocol))

    def connect(self, cases, timeout_s, expected=()):
        """Try each case once, until the ``expected`` ones connect; return those that have."""
        wanted = {each.probe for each in expected}
        with self.start([each.probe for each in cases]) as attempt:
            self.poll(timeout_s, lambda: wanted <= attempt.connected)
            self.poll(_ROUND_S)
            return {each for each in cases if each.probe in attempt.connected}

    def _listen(self, probe):
        pass

    def _dial(self, probe, attempt):
        with contextlib.suppress(ConnectionRefusedError):  # The client's own kernel has refused.
            super()._dial(probe, attempt)


def diagnose(host, case):
    """Return the verdict, its cause, and the whole report."""

    def query():
        report = host.call_api("GET", "diagnose", source=case.source, destination=case.destination)
        is_busy = any(row["cause"] in _TRANSIENT for row in report["checks"])
        return None if is_busy and time.monotonic() < deadline else report

    deadline = time.monotonic() + TIMEOUT_S
    report = wait_until(query, 2 * TIMEOUT_S, "a report")
    cause = next((row["cause"] for row in report["checks"] if row["check"] == report["first"]), "")
    return report["verdict"], cause, report


def compare(lab, clients, cases):
    """Assert that exactly the cases diagnosed as failed do fail; return the diagnoses."""
    connected = clients.connect(cases, 0)  # A user runs the command after a failed attempt.
    with ThreadPoolExecutor(_CONCURRENCY) as pool:
        hosts = (lab.hosts[number % 2] for number in range(len(cases)))
        results = dict(zip(cases, pool.map(diagnose, hosts, cases), strict=True))
    expected, failing = set(), set()
    for case, (verdict, cause, report) in results.items():
        if verdict == "incomplete":
            assert cause == ("external" if case.address == OUTSIDE else "foreign-address"), report
        # The outside server always listens, and only the forger uses its foreign address.
        if (verdict, case.source) != ("incomplete", "forger"):
            (failing if verdict == "failed" else expected).add(case)
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        connected |= clients.connect(failing | (expected - connected), 3, expected - connected)
        if expected <= connected or time.monotonic() > deadline:
            break
    wrong = (expected - connected) | (failing & connected)
    assert not wrong, "\n".join(f"connects: {c in connected}; {results[c][2]}" for c in wrong)
    return list(results.values())


def configure(lab, policy, firewalls):
    """Replace the policies, and each host's firewall by the given chains."""
    lab.expected_warnings = _TROUBLES
    post_policy(lab.hosts[0], policy)
    for host, chains in zip(lab.hosts, firewalls, strict=True):
        table = f"table inet admin {{\n{chains}}}\n" if chains else ""
        host.namespace.nft(f"add table inet admin\ndelete table inet admin\n{table}")
    wait_in_force(lab.hosts)


def build_chain(hook, rules, policy="accept"):
    """Build a stateful chain that spares the underlay, loopback and neighbour discovery."""
    ours = f"{{ {PORTS[0]}-{PORTS[-1]}, {PORT} }}"
    lines = [
        f"type filter hook {hook} priority filter; policy {policy};",
        "ct state established,related accept",
        "meta l4proto != { tcp, udp } accept",
        f"th dport != {ours} accept" if hook != "forward" else "",
        *rules,
    ]
    return f"chain {hook} {{\n" + "\n".join(lines) + "\n}\n"


def draw_firewall(rng, addresses):
    chains = ""
    for hook in rng.sample(("prerouting", "input", "forward", "output"), rng.randint(0, 3)):
        drops_by_default, rules = hook != "prerouting" and rng.random() < 0.25, []
        for _ in range(rng.randint(1, 3) + 2 * drops_by_default):
            address = rng.choice(addresses)
            field = f"{'ip6' if ':' in address else 'ip'} {rng.choice(('saddr', 'daddr'))}"
            port = f"{rng.choice(PROTOCOLS)} dport {rng.choice(PORTS)}"
            match = rng.choice((port, port, f"{field} {address}", f"{field} {address} {port}"))
            refusal = "drop" if hook == "prerouting" else rng.choice(("drop", "reject"))
            rules.append(f"{match} {'accept' if drops_by_default else refusal}")
        chains += build_chain(hook, rules, "drop" if drops_by_default else "accept")
    return chains


def draw_policy(rng):
    subjects = [f"name={name}" for name in _NAMES] + ["role=pool", "kind=host,host=host-2"]
    peers = [*subjects, "kind=host", "kind=container", "host=host-1", "192.0.2.0/24", "::/0"]

    def draw_rules(key):
        for _ in range(rng.randint(0, 3)):
            ports = [f"{port}/{p}" for port in PORTS for p in PROTOCOLS if rng.random() < 0.5]
            peer, ports = f'{key} = "{rng.choice(peers)}"', f"ports = {ports or ['udp']}"
            yield "{ " + rng.choice((peer, ports, f"{peer}, {ports}")) + " }"

    lines = [rng.choice(("", "", "guards = true", 'unguarded = ["name=forger"]'))]
    for number, subject in enumerate(rng.sample(subjects, rng.randint(0, 4))):
        lines += [f"[p{number}]", f'select = "{subject}"', rng.choice(("", "", "", "audit = true"))]
        for direction, key in rng.sample(
            (("accept", "from"), ("connect", "to")), rng.randint(1, 2)
        ):
            lines.append(f"{direction} = [{', '.join(draw_rules(key))}]")
    return "\n".join(lines)


class DiagnosisContract:
    @pytest.fixture(scope="class")
    @classmethod
    def forger(cls, lab):
        """Provide a container that sends its IPv4 packets from an address of its own choice."""
        box = attach_labelled(lab.hosts[0], lab.site.box(), name="forger")
        box.ip(
            f"addr add {_FOREIGN_ADDRESS}/32 dev ethmesh",
            f"route change 10.32.0.0/12 dev ethmesh src {_FOREIGN_ADDRESS}",
            f"route add {OUTSIDE} via {lab.hosts[0].address()} src {_FOREIGN_ADDRESS}",
        )
        return box

    def test_diagnose_names_each_cause(self, lab, forger):
        one, two = lab.hosts
        policy = POLICY + '[web]\nselect = "role=web"\nconnect = [{ ports = [7002] }]\n'
        chains = build_chain("input", ["tcp dport 7001 drop"])
        configure(lab, policy, ("", chains + build_chain("forward", ["udp dport 7001 reject"])))
        stranger = lab.stranger.address
        expected = {
            Case("api", lab.api, lab.db_vips[1], 80): ("ok", ""),
            Case("forger", forger, stranger, 7001): ("failed", "guard-drops"),
            Case("web", lab.web, OUTSIDE, 7001): ("failed", "denied"),
            Case("web", lab.web, OUTSIDE, 7002): ("incomplete", "external"),
            Case("api", lab.api, two.address(), 7001): ("failed", "host-firewall"),
            Case("host-1", one.namespace, stranger, 7001, "udp"): ("failed", "host-firewall"),
            Case("api", lab.api, stranger, 7002): ("failed", "no-listener"),
        }
        with Clients() as clients:
            for server, port in (lab.stranger, 7001), (two.namespace, 7001):
                clients.serve(server, "0.0.0.0", port)
            for port in (7001, 7002):
                clients.serve(lab.outside, OUTSIDE, port)
            found = [each[:2] for each in compare(lab, clients, list(expected))]
        assert found == list(expected.values())

    def test_diagnose_names_a_firewall_that_drops_dns_queries(self, lab):
        chain = "chain input { type filter hook input priority filter; udp dport 53 drop; }\n"
        configure(lab, "", (chain, ""))
        lab.hosts[0].trouble("host-firewall")
        report = lab.hosts[1].call_api("GET", "diagnose", source="api", destination=f"db:{PORT}")
        assert (report["first"], report["checks"][0]["cause"]) == ("name", "host-firewall")

    def test_diagnose_agrees_with_real_connections(self, lab, forger):
        boxes = {name: getattr(lab, name) for name in _NAMES[:4]}
        for name, host in zip(("near", "far"), lab.hosts, strict=True):
            boxes[name] = attach_labelled(host, lab.site.box(), name=name, role="pool")
        # This address is secondary, so the container never sends from it.
        boxes["far"].ip("addr add 10.47.255.10/12 dev ethmesh")
        servers = {name: (box, list_addresses(box)) for name, box in boxes.items()}
        for number, host in enumerate(lab.hosts, 1):
            own = [a for a in host.report()["overlay_addresses"] if not a.startswith("fe80")]
            servers[f"host-{number}"] = host.namespace, own
        frontends = _create_services(lab, [host.address() for host in lab.hosts])
        sources = {name: namespace for name, (namespace, _) in servers.items()} | {"forger": forger}
        addresses = [address for _, own in servers.values() for address in own] + [OUTSIDE]
        verdicts, causes = Counter(), Counter()
        for seed in SEEDS:
            rng, cases = random.Random(seed), {}
            policy, firewalls = draw_policy(rng), [draw_firewall(rng, addresses) for _ in lab.hosts]
            print(f"seed {seed}", policy, *firewalls, sep="\n---\n")
            configure(lab, policy, firewalls)
            while len(cases) < CASES_PER_SEED:
                source = rng.choice(list(sources))
                direct = [(each, 0) for each in addresses]
                address, offset = rng.choice(
                    rng.choice((direct, direct, frontends, [(OUTSIDE, 0)]))
                )
                port, protocol = rng.choice(PORTS) + offset, rng.choice(PROTOCOLS)
                # A container reaches its own address through its loopback interface.
                if source not in boxes or address not in servers[source][1]:
                    cases[Case(source, sources[source], address, port, protocol)] = None
            with Clients() as clients:
                for port in PORTS:
                    clients.serve(lab.outside, OUTSIDE, port)
                    for server, own in servers.values():
                        choices = *[own, ["::"]] * 3, ["0.0.0.0"], ["127.0.0.1"], []
                        for address in rng.choice(choices):
                            clients.serve(server, address, port)
                for verdict, _, report in compare(lab, clients, list(cases)):
                    verdicts[verdict] += 1
                    causes.update(row["cause"] for row in report["checks"])
        print(verdicts, causes)
        assert verdicts.keys() == {"ok", "degraded", "incomplete", "failed"}
        assert causes.keys() >= {
            *("denied", "guard-drops", "host-firewall", "external", "foreign-address"),
            *("no-backend", "no-listener", "loopback-only", "wrong-family"),
        }


def _create_services(lab, host_addresses):
    """Create services, and return each address of theirs with the offset of its ports."""
    pairs = [(port + _SERVICE_OFFSET, port, p) for port in PORTS for p in PROTOCOLS]
    ports = [f"{own}:{target}/{p}" for own, target, p in pairs]
    publish = [f"{target + _PUBLISHED_OFFSET}:{own}/{p}" for own, target, p in pairs]
    frontends = [(address, _PUBLISHED_OFFSET) for address in host_addresses]
    for name, selector, targets, options in (
        ("s-web", "name=web", len(PORTS), {}),
        ("s-db", "name=db", len(PORTS), {"publish": publish}),
        ("s-pool", "role=pool", len(PORTS), {"prefer_local": True}),
        ("s-none", "name=absent", 0, {}),
    ):
        options |= {"name": name, "ports": ports, "select": [selector]}
        lab.hosts[0].call_api("POST", "services/create", **options)
        frontends += [(vip, _SERVICE_OFFSET) for vip in wait_for_slots(lab.hosts, name, targets)]
    return frontends
