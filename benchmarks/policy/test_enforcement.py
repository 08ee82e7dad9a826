"""Benchmarks network policy: propagation, incremental updates, throughput, repair and memory.

Run with `pytest -s`. Each figure is the median of at least five rounds, and is printed before its
limit is checked.
"""

import asyncio
import json
import statistics
import time
from collections import defaultdict
from ipaddress import ip_address

import pytest

from addon.test_watch import NAMESPACES, NODES, PODS, REPLICAS, build_entry, build_pod
from meshnet.cli.lab.hosts import terminate
from meshnet.features.endpoints import Entry
from meshnet.features.kubernetes.api.records import parse_pod
from meshnet.features.kubernetes.pods import describe_pod
from meshnet.features.policy import NAMESPACE, NETWORK_POLICY, POD, Fact, PodFact
from meshnet.features.policy.engine.guards import GROUP_FWD_MASK
from meshnet.features.policy.messages import PortFact, Reset, SettingsFact, Status
from meshnet.features.policy.service import run_enforcer
from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.firewalls import set_br_netfilter
from netns.fixtures.policies import attach_labelled, post_policy, start_hosts, wait_in_force
from netns.fixtures.probes import TIMEOUT_S, Probe, Prober
from netns.fixtures.tools import find_skip_reason, in_namespace, list_listening_sockets, wait_until
from support.networkpolicy import kinds
from support.networkpolicy.cases import ingress
from support.networkpolicy.overlay import PEERS, pack_slot
from support.processes import cpu_with_children_s, rss_mib

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        bool(find_skip_reason()), reason=f"not on this machine: {find_skip_reason()}"
    ),
    pytest.mark.timeout(600),
]

ROUNDS = 5
HOSTS, MAX_PROPAGATION_S, MAX_REPAIR_S = 10, 1.0, 1.0
ENDPOINTS, POLICIES, MAX_ENDPOINT_S, MAX_POLICY_S = 10_000, 1000, 0.010, 0.200
MIN_THROUGHPUT_RATIO, STREAM_S = 0.85, 1
# Consecutive streams differ by more than a policy costs.
STREAM_ROUNDS = 15
PROBE_INTERVAL_S = 0.01
LOCAL_PODS = 110
FIRST_SUBJECT = "endpoint: add a policy's first local subject"
REUSED_ADDRESS = "endpoint: add a local one with a released address"
POLICY = '[db]\nselect = "service=db"\naccept = [{{ from = "service=api", ports = ["{}"] }}]'


@pytest.fixture
def site(tmp_path_factory, request):
    with Site(tmp_path_factory.mktemp("p"), hosts=getattr(request, "param", 2)) as new_site:
        yield new_site


def report_ms(label, times_s):
    """Print the median and the maximum of some durations, and return the median in seconds."""
    median_s = statistics.median(times_s)
    print(f"\n{label}: median {1000 * median_s:.1f} ms, max {1000 * max(times_s):.1f} ms", end="")
    return median_s


def time_until_verdict(prober, probes, action, *, is_allowed):
    """Return the time from the start of ``action`` until all ``probes`` have the verdict.

    The probes are datagrams within a host, which the kernel delivers while they are sent.
    """
    started_at = time.monotonic()
    action()
    while (elapsed_s := time.monotonic() - started_at) < TIMEOUT_S:
        with prober.start(probes) as attempt:
            prober.poll(PROBE_INTERVAL_S)
            if len(attempt.arrived) == len(probes) * is_allowed:
                return elapsed_s
    raise AssertionError("the policy did not take effect")


def attach_local_probe(site, host):
    client, server = (attach_labelled(host, site.box(), service=name) for name in ("api", "db"))
    return Probe(client, server, server.address, 80, "udp")


@pytest.mark.parametrize("site", [HOSTS], indirect=True)
def test_a_change_is_in_force_on_ten_hosts_within_a_second(site):
    hosts = [site.host(n, *AUTO, target=1 if n > 1 else None) for n in range(1, HOSTS + 1)]
    probes, first_s, change_s = [attach_local_probe(site, host) for host in hosts], [], []
    with Prober() as prober:

        def time_policy(ports, *, is_allowed):
            def apply():
                post_policy(hosts[0], POLICY.format(ports))

            return time_until_verdict(prober, probes, apply, is_allowed=is_allowed)

        for _ in range(ROUNDS):
            wait_in_force(hosts)
            prober.expect(allowed=probes)
            first_s.append(time_policy("81/udp", is_allowed=False))
            wait_in_force(hosts)
            change_s.append(time_policy("80/udp", is_allowed=True))
            post_policy(hosts[0], "")
    medians_s = report_ms("a change, 10 hosts", change_s), report_ms("the first policy", first_s)
    assert max(medians_s) <= MAX_PROPAGATION_S


def build_endpoint_facts(number, service, *, is_local):
    """Return the facts of a dual-stack container. Removing it needs their keys."""
    addresses = ip_address("10.32.0.1") + number, ip_address("fd00::1") + number
    id_, mac = f"port/{number}", b"\2\0" + number.to_bytes(4)
    labels = (("service", f"s{service}"),)
    entry = Entry(id_, "container", mac, addresses, (f"box-{number}",), labels)
    slot = f"{PEERS['n1' if is_local else 'n2']}/{number:08x}"
    port = PortFact(
        1000 + number,
        f"vethm{number}",
        mac.hex(),
        tuple(map(str, addresses)),
        GROUP_FWD_MASK,
        False,
    )
    facts = [Fact(kinds.ENDPOINT, slot, pack_slot(entry))]
    return [*facts, Fact(kinds.PORT, id_, port)] if is_local else facts


def build_policy_fact(service, port=80):
    """Return a policy that accepts five other services, and all containers on one port."""
    rules = [{"from": {}, "ports": ["9100"]}]
    clients = (f"s{(7 * service + port + n) % POLICIES}" for n in range(5))
    rules += ({"from": {"service": client}, "ports": [str(port)]} for client in clients)
    record = {"select": {"service": f"s{service}"}, "accept": rules}
    return Fact(kinds.NATIVE, f"p{service}", json.dumps(record))


def list_updates(number):
    """Return each kind of update for one service, with its facts, in the order of use."""

    def delete(facts):
        return [fact._replace(value=None) for fact in facts]

    remote = build_endpoint_facts(ENDPOINTS + number, number, is_local=False)
    local = build_endpoint_facts(2 * ENDPOINTS + number, number, is_local=True)
    last = build_endpoint_facts(number, number, is_local=True)
    first = build_endpoint_facts(3 * ENDPOINTS + number, number, is_local=True)
    policy = build_policy_fact(number, 443)
    return {
        "endpoint: add a remote one": remote,
        "endpoint: remove a remote one": delete(remote),
        "endpoint: add a local one": local,
        "endpoint: remove a local one": delete(local),
        # These two add or remove the chains and sets of a policy.
        "endpoint: remove a policy's last local subject": delete(last),
        FIRST_SUBJECT: first,
        # The enforcer must dump conntrack if the address was released within the last 2 s.
        REUSED_ADDRESS: [*delete(first), *last],
        "policy: change it": [policy],
        "policy: remove it": delete([policy]),
        "policy: add it": [policy],
    }


async def measure_updates(subjects):
    """Return the durations of each kind of update, until the enforcer process has confirmed it."""
    facts, times_s = list(map(build_policy_fact, range(POLICIES))), defaultdict(list)
    for number in range(ENDPOINTS):
        facts += build_endpoint_facts(number, number % POLICIES, is_local=number < subjects)
    settings = SettingsFact("meshbr0", networks=("10.32.0.0/12", "fd00::/64"))
    updates = [("the whole table", [Reset(PEERS["n1"], settings), *facts])]
    updates += (each for number in range(ROUNDS) for each in list_updates(number).items())
    async with run_enforcer() as enforcer:
        await enforcer.started.wait()
        for label, batch in updates:
            started_at = time.monotonic()
            await enforcer.send(batch)
            status = Status(*await enforcer.request("commit"))
            times_s[label].append(time.monotonic() - started_at)
            assert not any((status.error, status.blocking_error, status.invalid)), status
            await enforcer.request("commit")  # It first reads the notifications of the update.
    assert status.isolated == subjects
    return times_s


@pytest.mark.parametrize("subjects", [LOCAL_PODS, 1000])
def test_updates_are_quick_with_10000_endpoints_and_1000_policies(site, subjects):
    times_s = in_namespace(site.underlay.hosts[0], lambda: asyncio.run(measure_updates(subjects)))
    medians_s = {k: report_ms(f"{subjects} subjects, {k}", each) for k, each in times_s.items()}
    limits_s = {k: MAX_ENDPOINT_S for k in medians_s if k.startswith("endpoint")}
    limits_s |= {k: MAX_POLICY_S for k in medians_s if k.startswith("policy")}
    # The kernel's share of these exceeds the limit for an endpoint: it walks the whole conntrack
    # table, or it validates the rules of all subjects in each of two transactions.
    limits_s[REUSED_ADDRESS] = MAX_POLICY_S
    if subjects > LOCAL_PODS:
        limits_s[FIRST_SUBJECT] = MAX_POLICY_S
    assert not {k: medians_s[k] for k, limit_s in limits_s.items() if medians_s[k] > limit_s}


@pytest.mark.parametrize("path", ["local", "vxlan", "user"])
def test_a_tcp_stream_keeps_most_of_its_speed(site, path):
    for namespace in site.underlay.hosts:  # As the systemd unit leaves it, so the baseline is bare.
        set_br_netfilter(namespace, False)
    hosts = start_hosts(site, "user" if path == "local" else path)
    server = attach_labelled(hosts[0], site.box(), service="db")
    client = attach_labelled(hosts[path != "local"], site.box(), service="api")
    site.callback(terminate, [server.start("iperf3", "--server")])
    wait_until(lambda: ":5201" in list_listening_sockets(server), TIMEOUT_S, "the iperf3 server")
    other_port = [Probe(client, server, server.address)]

    def measure_gbit_s(*, has_policy):
        post_policy(hosts[0], POLICY.format(5201) * has_policy)
        wait_in_force(hosts)
        result = client.run("iperf3", "--json", "--client", server.address, f"--time={STREAM_S}")
        # A refusal takes longer to observe. That pause must not precede only one kind of stream.
        with Prober() as prober:
            prober.expect(**{"refused" if has_policy else "allowed": other_port})
        return json.loads(result.stdout)["end"]["sum_received"]["bits_per_second"] / 1e9

    rates = {False: [], True: []}
    for number in range(STREAM_ROUNDS):
        for has_policy in (False, True) if number % 2 else (True, False):
            rates[has_policy].append(measure_gbit_s(has_policy=has_policy))
    ratio = statistics.median(b / a for a, b in zip(*rates.values(), strict=True))
    plain, filtered = map(statistics.median, rates.values())
    print(f"\n{path}: {plain:.2f} Gbit/s, {filtered:.2f} with a policy; ratio {ratio:.2f}", end="")
    assert ratio >= MIN_THROUGHPUT_RATIO


def test_flushed_rules_return_within_a_second(site):
    host = site.host(1, *AUTO)
    probes, times_s = [attach_local_probe(site, host)], []
    with Prober() as prober:
        prober.expect(allowed=probes)
        post_policy(host, POLICY.format(81))
        for _ in range(ROUNDS):
            prober.expect(refused=probes)
            times_s.append(
                time_until_verdict(
                    prober, probes, lambda: host.namespace.nft("flush ruleset"), is_allowed=False
                )
            )
    assert report_ms("flushed rules return", times_s) <= MAX_REPAIR_S


def test_attach_latency(site):
    host = site.host(1, *AUTO)
    attach_labelled(host, site.box(), service="api")
    for label, text in (("without a policy", ""), ("with a policy", POLICY.format(80))):
        post_policy(host, text)
        wait_in_force([host])
        times_s = []
        for box in [site.box() for _ in range(ROUNDS)]:
            started_at = time.monotonic()
            attach_labelled(host, box, service="db")
            times_s.append(time.monotonic() - started_at)
        report_ms(f"attach {label}", times_s)


def iter_cluster_facts():
    """Yield the facts of a cluster whose services each have ten pods and an ingress policy."""
    for number in range(NODES):
        yield Fact(kinds.HOST, f"{number:032x}", f"node-{number}")
    for number in range(NAMESPACES):
        name = f"team-{number}"
        yield Fact(NAMESPACE, name, (("kubernetes.io/metadata.name", name),))
    for number in range(PODS):
        pod, entry = parse_pod(build_pod(number)), build_entry(number)
        is_local = number % (PODS // LOCAL_PODS) == 0
        peer = PEERS["n1"] if is_local else f"{number % NODES:032x}"
        yield Fact(kinds.ENDPOINT, f"{peer}/{number:08x}", pack_slot(describe_pod(entry, pod)))
        ports = (("http", "tcp", 8080),)
        yield Fact(
            POD,
            pod.uid,
            PodFact(pod.namespace, pod.name, pod.labels, ports, pod.addresses),
        )
        if is_local:
            port = PortFact(
                1000 + number,
                f"vethm{number}",
                entry.mac.hex(),
                pod.addresses,
                GROUP_FWD_MASK,
                False,
            )
            yield Fact(kinds.PORT, entry.id, port)
        if number % REPLICAS == 0:
            own = {"matchLabels": dict(pod.labels)}
            peers = [{"podSelector": {}}, {"namespaceSelector": {}, "podSelector": own}]
            spec = ingress(own, {"from": peers, "ports": [{"port": "http"}]})
            yield Fact(NETWORK_POLICY, f"{pod.namespace}/p{number}", json.dumps(spec))


def test_the_enforcers_memory_with_15000_pods(site):
    async def measure():
        settings = SettingsFact("meshbr0", pod_prefix="port/cni/")
        async with run_enforcer() as enforcer:
            await enforcer.started.wait()
            pid = enforcer.helper.report()["pid"]
            idle_mib = rss_mib(pid)
            await enforcer.send([Reset(PEERS["n1"], settings)])
            await enforcer.send(iter_cluster_facts())
            status = Status(*await enforcer.request("commit"))
            assert status.isolated >= LOCAL_PODS
            assert not any((status.error, status.blocking_error, status.pending)), status
            print(f"\nenforcer: {idle_mib:.0f} MiB when empty, {rss_mib(pid):.0f} MiB", end="")
            print(f" and {cpu_with_children_s(pid):.1f} s of CPU with {PODS} pods", end="")

    in_namespace(site.underlay.hosts[0], lambda: asyncio.run(measure()))
