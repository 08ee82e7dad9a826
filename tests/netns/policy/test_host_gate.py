"""A host takes no traffic from the overlay until, and unless, it enforces the policies on it."""

import shutil
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from meshnet.cli.lab.hosts import Underlay
from netns.fixtures.attaching import AUTO
from netns.fixtures.degradation import BASIC_PROGRAMS, RejectingNft
from netns.fixtures.policies import DATA_PATHS, post_policy, wait_for_data_path
from netns.fixtures.probes import TIMEOUT_S, Probe, Prober
from netns.fixtures.tools import NODE, node_arguments, wait_until
from support.matrix import deep_only

ADDRESS, BLOCKED = "10.99.0.2", "policy-host-blocked"
POLICY = '[hosts]\nselect = "kind=host,host=host-2"\naccept = [{ ports = [443, "443/udp"] }]\n'
OTHER_POLICY = '[db]\nselect = "service=db"\naccept = []\n'


def list_probes(site, port):
    client, server, *_ = site.underlay.hosts
    return [Probe(client, server, ADDRESS, port, protocol) for protocol in ("tcp", "udp")]


def start_host(site, number, *options):
    address = "--address", f"10.99.0.{number}/24"
    return site.host(number, *AUTO, *address, *options, target=1 if number > 1 else None)


def check_during(site, prober, start):
    """Probe the forbidden port without pause, until ``start`` has opened the allowed one."""
    is_started = threading.Event()

    def probe():
        while not is_started.is_set():
            with prober.start(list_probes(site, 22)) as attempt:
                prober.poll(0.02)
                assert not attempt.arrived

    with ThreadPoolExecutor(1) as pool:
        probing = pool.submit(probe)
        try:
            host = start()  # A node dies with the thread that has started it.
        finally:
            is_started.set()
        probing.result()
    prober.check(list_probes(site, 443), list_probes(site, 22))
    return host


@deep_only(cases=["external bridge", "workers"])
@pytest.mark.parametrize(
    "options",
    [DATA_PATHS["vxlan"], ("--bridge", "br0"), ("--workers", "2")],
    ids=["fast path", "external bridge", "workers"],
)
def test_no_forbidden_packet_passes_while_a_host_joins_or_restarts(site, options):
    for namespace in site.underlay.hosts[:2]:
        namespace.ip("link add br0 up type bridge")
    post_policy(start_host(site, 1, *options), POLICY)
    prober = site.enter_context(Prober())
    two = check_during(site, prober, lambda: start_host(site, 2, *options))
    assert two.stop() == 0
    two.namespace.nft("flush ruleset\n")  # As after a reboot.
    check_during(site, prober, two.start)


@pytest.mark.parametrize("has_rules", [False, True])
def test_policy_that_was_applied_while_a_host_was_down_holds_from_its_start(site, has_rules):
    one, two = start_host(site, 1), start_host(site, 2)
    if has_rules:  # The bridge and the tables outlast the node of a host with a container.
        two.attach(site.box())
        post_policy(one, OTHER_POLICY)
    prober = site.enter_context(Prober())
    prober.expect(list_probes(site, 22))
    assert two.stop() == 0
    post_policy(one, POLICY)
    check_during(site, prober, two.start)


def test_sync_with_another_new_host_does_not_open_a_host_for_good(site):
    one = start_host(site, 1)
    post_policy(one, POLICY)
    one.process.send_signal(signal.SIGSTOP)
    site.host(3, "--address", "10.99.0.3/24", target=1)
    two = site.host(2, "--address", f"{ADDRESS}/24", Underlay.ipv4(3), target=1)
    wait_until(lambda: two.report()["connections"], TIMEOUT_S, "the other new host")
    time.sleep(1)
    one.process.send_signal(signal.SIGCONT)
    prober = site.enter_context(Prober())
    wait_until(lambda: two.call_api("GET", "policy")["policies"], TIMEOUT_S, "the policy")
    prober.check(list_probes(site, 443), list_probes(site, 22))


@deep_only
def test_host_that_gets_no_address_opens_for_its_containers(site):
    options = *AUTO, "--ipalloc-range", "10.32.0.0/29"
    one = site.host(1, *options)
    while one.report()["ipam"]["free"]:
        one.attach(site.box())
    post_policy(one, OTHER_POLICY)
    one.namespace.ip("addr add 10.77.0.1/24 dev meshbr0")
    two = site.host(2, *options, target=1)
    box = two.attach(site.box(), "10.77.0.2/24")
    wait_until(lambda: box.reaches("10.77.0.1", 1), TIMEOUT_S, "the end of the wait")
    assert not two.get_allocations().keys() - {"10.77.0.2"}


@deep_only(cases=["vxlan"])
@pytest.mark.parametrize("data_path", ["user", "vxlan"])
def test_selected_host_is_blocked_while_it_cannot_enforce(site, monkeypatch, data_path):
    one = start_host(site, 1, *DATA_PATHS[data_path])
    nft = RejectingNft(site.directory, monkeypatch, "table inet meshnet_policy")
    two = start_host(site, 2, *DATA_PATHS[data_path])
    wait_for_data_path([one, two], data_path)
    prober = site.enter_context(Prober())
    forbidden, allowed = list_probes(site, 22), list_probes(site, 443)

    post_policy(one, POLICY.replace("host-2", "host-3"))
    prober.expect(forbidden + allowed)
    post_policy(one, POLICY)
    prober.check(refused=forbidden + allowed)
    wait_until(lambda: BLOCKED in two.troubles(), TIMEOUT_S, "the trouble")
    post_policy(one, "")
    prober.expect(forbidden + allowed)

    post_policy(one, POLICY)
    nft.accept_all()
    prober.check(allowed, forbidden)
    wait_until(lambda: BLOCKED not in two.troubles(), TIMEOUT_S, "the end of the trouble")
    wait_for_data_path([one, two], data_path)


def test_node_with_an_address_needs_nft_or_consent(site, monkeypatch):
    for name in BASIC_PROGRAMS:
        (site.directory / name).symlink_to(shutil.which(name))
    monkeypatch.setenv("PATH", str(site.directory))
    arguments = *node_arguments(site.directory), *AUTO
    refused = site.underlay.hosts[0].run(*NODE, *arguments)
    assert refused.returncode != 0
    assert "--no-isolation" in refused.stderr
    assert site.host(1, *AUTO, "--no-isolation").address
