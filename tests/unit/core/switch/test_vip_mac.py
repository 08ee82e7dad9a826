"""The ARP/ND proxy answers for a service's VIP, which no host has."""

from unit.core.switch.test_arp_proxy import NOW, ProxyHarness, build_request, families

from meshnet.core.switch.address_conflicts import Claim, parse_claim
from meshnet.wire.packets import VIP_MAC


@families
def test_a_vip_is_confirmed_by_unicast_despite_the_claim_of_a_previous_holder(wanted):
    proxy = ProxyHarness()
    proxy.table.replace({wanted: VIP_MAC})
    proxy.claims.observe(build_request(wanted + 1, sender=wanted), None, NOW)
    for request in (build_request(wanted), VIP_MAC + build_request(wanted)[6:]):
        assert parse_claim(proxy.table.build_reply(request, NOW)) == Claim(wanted.packed, VIP_MAC)


@families
def test_a_former_vip_is_not_confirmed(wanted):
    assert ProxyHarness().table.build_reply(VIP_MAC + build_request(wanted)[6:], NOW) is None
