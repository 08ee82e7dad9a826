"""Parsing of address claims from ARP and ND frames, and the disputes that they raise."""

from ipaddress import IPv4Address, IPv6Address

import pytest

from meshnet.core.switch import address_conflicts as claims_module
from meshnet.core.switch.address_conflicts import (
    MAX_CLAIMS,
    Claim,
    Claimant,
    ClaimTable,
    Dispute,
    parse_claim,
)
from meshnet.core.switch.announce import build_gratuitous_arp, build_unsolicited_advertisement
from meshnet.ids import PeerName
from support.samples import ALICE, BOB, BROADCAST, ethernet, flip, mac

ONE, OTHER = mac(1), mac(2)
IPV4, IPV6 = IPv4Address("10.32.0.9"), IPv6Address("fd32::9")


def build_claim(address: IPv4Address | IPv6Address, at: bytes) -> bytes:
    if isinstance(address, IPv4Address):
        return build_gratuitous_arp(address, at)
    return build_unsolicited_advertisement(address, at, router=False)


def arp(operation: int, sender: bytes, address: str, target: str) -> bytes:
    ip, target_ip = IPv4Address(address).packed, IPv4Address(target).packed
    body = b"\x00\x01\x08\x00\x06\x04" + operation.to_bytes(2, "big")
    return BROADCAST + sender + b"\x08\x06" + body + sender + ip + bytes(6) + target_ip


def solicitation(sender: bytes, source: IPv6Address, options: bytes) -> bytes:
    target = IPv6Address("fd32::77").packed
    icmp = bytes((135, 0, 0, 0, 0, 0, 0, 0)) + target + options
    header = bytes.fromhex("60000000") + len(icmp).to_bytes(2, "big") + b"\x3a\xff"
    group = IPv6Address("ff02::1:ff00:77").packed
    return (
        b"\x33\x33\xff\x00\x00\x77" + sender + b"\x86\xdd" + header + source.packed + group + icmp
    )


@pytest.mark.parametrize("address", [IPV4, IPV6], ids=str)
def test_announcement_is_a_claim(address: IPv4Address | IPv6Address) -> None:
    assert parse_claim(build_claim(address, ONE)) == Claim(address.packed, ONE)


def test_arp_frame_claims_its_sender_address() -> None:
    for operation in (1, 2):
        frame = arp(operation, ONE, "10.32.0.9", "10.32.0.1")
        assert parse_claim(frame) == Claim(IPV4.packed, ONE)


def test_solicitation_claims_its_source_address() -> None:
    nonce = bytes((14, 1)) + bytes(6)
    for options in (b"\x01\x01" + ONE, nonce + b"\x01\x01" + ONE):
        assert parse_claim(solicitation(ONE, IPV6, options)) == Claim(IPV6.packed, ONE)


@pytest.mark.parametrize(
    "frame",
    [
        arp(1, ONE, "0.0.0.0", "10.32.0.9"),
        arp(3, ONE, "10.32.0.9", "10.32.0.9"),
        arp(1, BROADCAST, "10.32.0.9", "10.32.0.9"),
        arp(1, ONE, "10.32.0.9", "10.32.0.1")[:-1],
        flip(arp(1, ONE, "10.32.0.9", "10.32.0.1"), 8 * 18),
        solicitation(ONE, IPv6Address("::"), b"\x01\x01" + ONE),
        solicitation(ONE, IPV6, b""),
        solicitation(ONE, IPV6, b"\x01\x00" + ONE),
        solicitation(ONE, IPV6, b"\x01\x01" + ONE[:-1]),
        solicitation(ONE, IPV6, b"\x01\x01" + ONE).replace(b"\x3a\xff", b"\x3a\xfe"),
        solicitation(ONE, IPV6, b"\x01\x01" + ONE)[:70],
        ethernet(BROADCAST, ONE),
        BROADCAST + ONE,
    ],
    ids=[
        "address probe",
        "unknown operation",
        "multicast sender",
        "truncated",
        "wrong address sizes",
        "duplicate address detection",
        "no link-layer address",
        "zero-length option",
        "truncated option",
        "wrong hop limit",
        "no target",
        "other protocol",
        "no EtherType",
    ],
)
def test_frame_without_a_valid_claim_is_ignored(frame: bytes) -> None:
    assert parse_claim(frame) is None


def test_truncated_frames_never_raise() -> None:
    for whole in (
        build_claim(IPV4, ONE),
        build_claim(IPV6, ONE),
        solicitation(ONE, IPV6, b"\x01\x01" + ONE),
    ):
        for size in range(len(whole)):
            parse_claim(whole[:size])


VIRTUAL = {IPV4: bytes.fromhex("00005e000133"), IPV6: bytes.fromhex("00005e000233")}
"""The MAC addresses of VRRP virtual router 51."""


class ClaimObserver:
    """Feeds announcements into a claim table and returns any dispute."""

    def __init__(self) -> None:
        self.table = ClaimTable()

    def __call__(
        self, address: IPv4Address | IPv6Address, at: bytes, location: PeerName | None, now: float
    ) -> Dispute | None:
        return self.table.observe(build_claim(address, at), location, now)


@pytest.mark.parametrize("address", [IPV4, IPV6], ids=str)
def test_claim_from_another_mac_is_a_dispute(address: IPv4Address | IPv6Address) -> None:
    observe = ClaimObserver()
    assert observe(address, ONE, ALICE.name, 0.0) is None
    assert observe(address, ONE, None, 1.0) is None, "the host has moved"
    dispute = observe(address, OTHER, BOB.name, 2.0)
    assert dispute == Dispute(address.packed, Claimant(OTHER, BOB.name), Claimant(ONE, None))
    assert observe(address, OTHER, BOB.name, 3.0) is None


@pytest.mark.parametrize(("address", "virtual"), VIRTUAL.items(), ids=["v4", "v6"])
def test_virtual_router_does_not_conflict_with_its_host(
    address: IPv4Address | IPv6Address, virtual: bytes
) -> None:
    """The router announces its virtual MAC, while its host resolves clients with the host MAC."""
    observe = ClaimObserver()
    for now, at in enumerate((virtual, ONE, virtual, ONE)):
        assert observe(address, at, ALICE.name, float(now)) is None
    observe.table.set_own(ONE, [address])
    assert [observe(address, virtual, None, now) for now in (40.0, 45.0)] == [None, None]


def test_virtual_router_is_disputed_by_another_host() -> None:
    observe = ClaimObserver()
    observe(IPV4, VIRTUAL[IPV4], ALICE.name, 0.0)
    assert observe(IPV4, OTHER, BOB.name, 1.0) is not None


def test_every_foreign_claim_to_an_own_address_is_a_dispute() -> None:
    observe = ClaimObserver()
    observe.table.set_own(ONE, [IPV4, IPV6])
    assert observe(IPV4, ONE, None, 0.0) is None
    expected = Dispute(IPV4.packed, Claimant(OTHER, BOB.name), Claimant(ONE, None), is_own=True)
    assert [observe(IPV4, OTHER, BOB.name, now) for now in (0.0, 1.0)] == [expected] * 2
    observe.table.set_own(ONE, [])
    assert observe(IPV4, OTHER, BOB.name, 2.0) is None


def test_recent_local_claims_are_listed_even_if_superseded() -> None:
    observe = ClaimObserver()
    observe(IPV4, ONE, None, 0.0)
    observe(IPV6, ONE, None, 1.0)
    observe(IPV4, OTHER, None, 2.0)
    observe(IPV4, ONE, None, 3.0)
    observe(IPV4, mac(3), BOB.name, 4.0)
    assert set(observe.table.list_local_claims(2.0)) == {(IPV4, ONE), (IPV4, OTHER)}


def test_addresses_are_listed_at_their_latest_location() -> None:
    observe = ClaimObserver()
    observe.table.set_own(ONE, [IPV4 + 1])
    observe(IPV4, OTHER, ALICE.name, 0.0)
    observe(IPV6, OTHER, ALICE.name, 0.0)
    assert observe.table.addresses() == {
        (ONE, None): [str(IPV4 + 1)],
        (OTHER, ALICE.name): [str(IPV4), str(IPV6)],
    }
    observe(IPV4, OTHER, BOB.name, 1.0)
    assert observe.table.addresses()[OTHER, BOB.name] == [str(IPV4)]


def test_claim_table_size_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    assert MAX_CLAIMS >= 1000
    monkeypatch.setattr(claims_module, "MAX_CLAIMS", 50)
    observe = ClaimObserver()
    for round_number in range(4):
        for number in range(200):
            observe(IPV4 + number, mac(round_number % 2), None, float(round_number))
    assert len(observe.table) == 50
    assert len(observe.table.list_local_claims(0.0)) == 50
    # A new address is still tracked.
    assert observe(IPV4, ONE, ALICE.name, 10.0) is None
    assert observe(IPV4, OTHER, ALICE.name, 10.0) is not None
