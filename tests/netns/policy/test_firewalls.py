"""Beside another firewall, the first policy refuses only what it should, and blames no firewall."""

import itertools
import time

import pytest

from meshnet.features.firewall.drop_detector import _read_counts
from meshnet.linux.firewall.incremental.model import TableModel
from meshnet.linux.firewall.probes import Target, build_counter_table
from netns.fixtures.attaching import AUTO
from netns.fixtures.firewalls import (
    NFT_DROP,
    apply_remedies,
    find_firewall_troubles,
    set_br_netfilter,
    start_firewall,
)
from netns.fixtures.policies import DATA_PATHS, apply_policy, attach_labelled, wait_for_data_path
from netns.fixtures.probes import Prober, list_probes
from netns.fixtures.tools import in_namespace
from support.matrix import deep_only, sample

POLICY = '[db]\nselect = "service=db"\naccept = [{ from = "service=api" }]\n'
FIREWALLS = ("iptables", "nftables", "iptables-legacy", "ufw", "firewalld", "docker")
# In the first cases, the policy newly exposes bridged traffic to the firewall. The sample omits the
# firewalls that are slow to start, as firewall/test_matrix.py applies a policy beside each.
CASES = [(name, *rest) for rest in itertools.product((0, 1), DATA_PATHS) for name in FIREWALLS]


@deep_only(cases=["iptables-0-user"])
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("firewall", "sysctls", "data_path"), sample(CASES, 2))
def test_first_policy_refuses_only_what_it_should(site, firewall, sysctls, data_path, monkeypatch):
    for variable in ("DOCKER_HOST", "CONTAINER_HOST"):
        monkeypatch.setenv(variable, f"unix://{site.directory}/none.sock")
    shell, network = start_firewall(site, firewall), site.underlay.hosts[0]
    set_br_netfilter(network, True)
    set_br_netfilter(network, bool(sysctls))
    one = site.host(1, *AUTO, *DATA_PATHS[data_path])
    one.address()
    db, api, web = (attach_labelled(one, site.box(), service=s) for s in ("db", "api", "web"))
    # An operator had no reason to open a plain firewall for traffic that bypassed it.
    if sysctls or firewall in ("ufw", "firewalld"):
        apply_remedies(one, shell)
    allowed, refused = list_probes(api, db) + list_probes(web, api), list_probes(web, db)
    if data_path == "vxlan":
        two = site.host(2, *AUTO, *DATA_PATHS[data_path], target=1)
        wait_for_data_path([one, two], data_path)
        remote = attach_labelled(two, site.box(), service="web")
        allowed, refused = allowed + list_probes(db, remote), refused + list_probes(remote, db)
    prober = site.enter_context(Prober())
    prober.expect(allowed + refused)

    apply_policy(one, POLICY)
    if firewall == "nftables" and not sysctls:
        one.trouble("bridge-filtered")
        apply_remedies(one, shell)
    prober.expect(allowed, refused)
    assert "bridge-filtered" not in find_firewall_troubles(one)


def test_counts_from_before_the_first_policy_are_not_evidence(site):
    network = site.underlay.hosts[0]
    target = Target(4, "meshbr0", bytes(6), None, 0, 6783)

    def read_counts(target):
        table = build_counter_table(target)
        model = TableModel(table.id, {})
        model.assign(table)
        network.nft(model.format_table())
        return in_namespace(network, lambda: _read_counts([target]))

    assert read_counts(target)
    network.nft("add table inet meshnet_policy_meshbr0")
    assert not read_counts(target)
    assert read_counts(target.replaced(has_policy=True))


def test_policy_drops_are_not_attributed_to_another_firewall(site):
    network = site.underlay.hosts[0]
    network.nft(NFT_DROP.replace("drop", "accept"))
    network.ip("route add default dev eth0")
    host = site.host(1, *AUTO)
    db, web = (attach_labelled(host, site.box(), service=name) for name in ("db", "web"))
    outside = site.underlay.hosts[1]
    prober = site.enter_context(Prober())
    refused = list_probes(web, db, protocols=["tcp"])
    refused.append(refused[0]._replace(client=db, server=outside, address=site.underlay.ipv4(2)))
    prober.expect(refused)
    apply_policy(host, f'{POLICY}connect = []\n[hosts]\nselect = "kind=host"\naccept = []\n')
    prober.expect(refused=refused)
    # A dropped packet counts against a firewall only if none has passed since the last change.
    network.nft("add chain inet own unrelated")
    deadline = time.monotonic() + 2
    while time.monotonic() < deadline:
        host.call_api("POST", "firewall/check")
        prober.check(refused=refused)
        assert find_firewall_troubles(host) == {}
    assert "10.32.0.0" not in host.run_cli("policy", "refused").stdout
