"""Services work beside another firewall, once it has the rules that the node asks for."""

import pytest

from meshnet.cli.lab.hosts import Underlay
from netns.fixtures.attaching import AUTO
from netns.fixtures.balancing import create_service, start_backend
from netns.fixtures.firewalls import apply_remedies, set_br_netfilter, start_firewall
from netns.fixtures.services import query_tcp, query_udp
from support.matrix import sample


@pytest.mark.parametrize("firewall", sample(("ufw", "firewalld", "nftables"), 1))
def test_vips_and_published_ports_work_beside_a_firewall(site, firewall):
    set_br_netfilter(site.underlay.hosts[0], False)
    shell = start_firewall(site, firewall)
    b = site.host(2, *AUTO, "--fastpath", "off")
    a = site.host(1, *AUTO, "--fastpath", "off", target=2)
    near = start_backend(site, a, site.box(), "near")
    far = start_backend(site, b, site.box(), "far")
    to_far = create_service([b, a], "to-far", "role=far", publish=["8000:80"])
    to_near = create_service([b, a], "to-near", "role=near")
    apply_remedies(a, shell)
    near.ip("neigh flush all")  # A hairpin's reply must resolve the host's address.
    for client in (near, far, a.namespace):
        for vips, name in ((to_far, "far"), (to_near, "near")):
            assert {q(client, vip).name for vip in vips for q in (query_tcp, query_udp)} == {name}
    assert query_tcp(site.underlay.hosts[2], Underlay.ipv4(1), 8000).name == "far"
