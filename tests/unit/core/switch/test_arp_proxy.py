"""The ARP/ND proxy: which requests it answers, and the format of its replies."""

import tracemalloc
from ipaddress import IPv4Address, IPv6Address, ip_address

import pytest

from meshnet.core.switch import arp_proxy as module
from meshnet.core.switch.address_conflicts import Claim, ClaimTable, parse_claim
from meshnet.core.switch.announce import build_gratuitous_arp, build_unsolicited_advertisement
from meshnet.core.switch.arp_proxy import MAX_PROXY_ENTRIES, ArpProxy
from meshnet.core.switch.ethernet import DEFAULT_OVERLAY_MTU
from meshnet.core.switch.mac_owners import MacOwners
from meshnet.core.switch.switch import Switch
from meshnet.errors import ConfigError
from meshnet.ids import Address
from meshnet.wire.packets import internet_checksum
from support.samples import ALICE, BOB, BROADCAST, ethernet, mac

REQUESTER, REMOTE, OTHER = mac(1), mac(2), mac(3)
NOW = 100.0
IPV4, IPV6 = IPv4Address("10.32.0.9"), IPv6Address("fd32::9")
FROM = {4: IPv4Address("10.32.0.1"), 6: IPv6Address("fd32::1")}
families = pytest.mark.parametrize("wanted", [IPV4, IPV6], ids=["ARP", "ND"])


def arp(operation: int, sender: Address, target: Address, sender_mac: bytes = REQUESTER) -> bytes:
    body = b"\x00\x01\x08\x00\x06\x04" + operation.to_bytes(2, "big")
    body += sender_mac + sender.packed + bytes(6) + target.packed
    return BROADCAST + REQUESTER + b"\x08\x06" + body


def solicitation(sender: Address, target: Address, sender_mac: bytes = REQUESTER) -> bytes:
    option = b"\x01\x01" + sender_mac if int(sender) else b""
    icmp = bytes((135, 0, 0, 0, 0, 0, 0, 0)) + target.packed + option
    header = bytes.fromhex("60000000") + len(icmp).to_bytes(2, "big") + b"\x3a\xff"
    group = IPv6Address("ff02::1:ff00:0").packed[:13] + target.packed[-3:]
    return (
        b"\x33\x33" + group[-4:] + REQUESTER + b"\x86\xdd" + header + sender.packed + group + icmp
    )


def build_request(
    target: Address, sender: Address | None = None, sender_mac: bytes = REQUESTER
) -> bytes:
    source = sender if sender is not None else FROM[target.version]
    if target.version == 4:
        return arp(1, source, target, sender_mac)
    return solicitation(source, target, sender_mac)


class ProxyHarness:
    """A proxy whose table maps both test addresses to the remote host ``REMOTE``."""

    def __init__(self) -> None:
        self.claims = ClaimTable()
        self.switch = Switch(DEFAULT_OVERLAY_MTU, MacOwners(ALICE.name))
        self.table = ArpProxy(self.switch, self.claims)
        self.table.replace({IPV4: REMOTE, IPV6: REMOTE})

    def __call__(self, frame: bytes) -> bytes | None:
        self.switch.from_local(frame, NOW)
        return self.table.build_reply(frame, NOW)


def test_arp_request_is_answered_on_behalf_of_the_target() -> None:
    reply = ProxyHarness()(build_request(IPV4))
    assert reply is not None
    assert reply[:14] == REQUESTER + REMOTE + b"\x08\x06"
    assert reply[14:22] == bytes.fromhex("0001 0800 06 04 0002")
    assert reply[22:42] == REMOTE + IPV4.packed + REQUESTER + FROM[4].packed
    assert len(reply) == 60


def test_solicitation_is_answered_on_behalf_of_the_target() -> None:
    reply = ProxyHarness()(build_request(IPV6))
    assert reply is not None
    assert reply[:14] == REQUESTER + REMOTE + b"\x86\xdd"
    source, to, icmp = reply[22:38], reply[38:54], reply[54:]
    assert (reply[21], source, to) == (255, IPV6.packed, FROM[6].packed)
    pseudo_header = source + to + len(icmp).to_bytes(4, "big") + b"\x00\x00\x00\x3a"
    assert internet_checksum(pseudo_header + icmp) == 0
    # The solicited flag is set; router and override are clear.
    assert (icmp[:2], icmp[4:8]) == (b"\x88\x00", b"\x40\x00\x00\x00")
    assert icmp[8:] == IPV6.packed + b"\x02\x01" + REMOTE


@families
def test_duplicate_address_detection_is_flooded(wanted: Address) -> None:
    unspecified = ip_address(bytes(len(wanted.packed)))
    assert ProxyHarness()(build_request(wanted, unspecified)) is None


@families
def test_other_frames_are_flooded(wanted: Address) -> None:
    proxy = ProxyHarness()
    is_ipv4 = isinstance(wanted, IPv4Address)
    announced = (
        build_gratuitous_arp(wanted, REQUESTER)
        if is_ipv4
        else build_unsolicited_advertisement(wanted, REQUESTER, router=False)
    )
    unknown = build_request(wanted + 1)
    for_another = build_request(wanted, sender_mac=OTHER)
    tagged = build_request(wanted)[:12] + b"\x81\x00\x00\x05" + build_request(wanted)[12:]
    for frame in (announced, unknown, for_another, tagged, ethernet(BROADCAST, REQUESTER)):
        assert proxy(frame) is None
    whole = build_request(wanted)
    for size in range(14, 42 if is_ipv4 else 86):
        assert proxy(whole[:size]) is None, size
    assert proxy(arp(2, FROM[4], IPV4)) is None, "a reply is not a request"


@families
def test_request_for_a_local_host_is_not_proxied(wanted: Address) -> None:
    proxy = ProxyHarness()
    proxy.switch.from_local(ethernet(BROADCAST, REMOTE), NOW)
    assert proxy(build_request(wanted)) is None


@families
def test_observed_claims_override_the_proxy_table(wanted: Address) -> None:
    proxy = ProxyHarness()
    for claimed_by, ingress in ((OTHER, BOB.name), (OTHER, None)):
        claim = build_request(FROM[wanted.version], wanted, claimed_by)
        assert parse_claim(claim) == Claim(wanted.packed, claimed_by)
        proxy.claims.observe(claim, ingress, NOW)
        assert proxy(build_request(wanted)) is None
        proxy.claims.observe(build_request(FROM[wanted.version], wanted, REMOTE), BOB.name, NOW)
        assert proxy(build_request(wanted)) is not None, "the claim matches the table again"
    proxy.claims.set_own(OTHER, [wanted])
    assert proxy(build_request(wanted)) is None, "the address belongs to this host"


def test_proxied_request_still_announces_a_new_requester() -> None:
    proxy = ProxyHarness()
    proxy(build_request(IPV4))
    assert proxy.switch.arrived == [REQUESTER]
    proxy.switch.arrived.clear()
    proxy.switch.owners.announce(REQUESTER, ALICE.name, 0)
    proxy.switch.unannounced.clear()
    proxy(build_request(IPV4))
    assert proxy.switch.arrived == [], "the requester is already announced"


def test_replace_discards_the_previous_table() -> None:
    proxy = ProxyHarness()
    proxy.table.replace({IPV4: OTHER})
    reply = proxy(build_request(IPV4))
    assert reply is not None
    assert reply[6:12] == OTHER
    assert proxy(build_request(IPV6)) is None


@pytest.mark.parametrize("bad", [b"", bytes(6), mac(1)[:5], BROADCAST, b"\x33\x33" + bytes(4)])
def test_invalid_mac_is_rejected_and_leaves_the_table_unchanged(bad: bytes) -> None:
    proxy = ProxyHarness()
    with pytest.raises(ConfigError, match=r"10\.32\.0\.9"):
        proxy.table.replace({IPV6: OTHER, IPV4: bad})
    assert proxy(build_request(IPV4)) is not None


def test_link_local_addresses_are_not_proxied() -> None:
    proxy, router = ProxyHarness(), IPv6Address("fe80::1")
    proxy.table.replace({router: REMOTE})
    assert proxy(build_request(router)) is None


def test_table_is_compact_and_limited_in_size(monkeypatch: pytest.MonkeyPatch) -> None:
    assert MAX_PROXY_ENTRIES >= 10_000
    many = {IPv6Address("fd32::") + n: mac(n) for n in range(10_000)}
    table = ProxyHarness().table
    tracemalloc.start()
    try:
        table.replace(many)
        assert tracemalloc.get_traced_memory()[0] < 2 * 2**20
    finally:
        tracemalloc.stop()
    monkeypatch.setattr(module, "MAX_PROXY_ENTRIES", 1)
    proxy = ProxyHarness()
    assert proxy(build_request(IPV4)) is not None
    assert proxy(build_request(IPV6)) is None
