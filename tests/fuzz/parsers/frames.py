"""No frame makes the switch learn a group address, record a bad claim or send a wrong reply.

The plan lists frames, each with its ingress port and the time that elapses before it.
"""

from collections.abc import Iterator
from ipaddress import IPv4Address, IPv6Address, ip_address

from fuzz.plan import Plan, pack_sized
from meshnet.core.switch.address_conflicts import MAX_CLAIMS, Claim, ClaimTable, parse_claim
from meshnet.core.switch.announce import (
    build_gratuitous_arp,
    build_rarp_announcement,
    build_unsolicited_advertisement,
)
from meshnet.core.switch.arp_proxy import ArpProxy
from meshnet.core.switch.ethernet import MAC_BYTES, is_group
from meshnet.core.switch.switch import Switch, Verdict
from support.samples import ALICE, BOB, ethernet, mac

COVERS = (
    "meshnet.core.switch.address_conflicts:parse_claim",
    "meshnet.core.switch.address_conflicts:_parse_arp_claim",
    "meshnet.core.switch.address_conflicts:_parse_nd_claim",
    "meshnet.core.switch.address_conflicts:ClaimTable.observe",
    "meshnet.core.switch.switch:Switch.from_local",
    "meshnet.core.switch.switch:Switch.from_peer",
    "meshnet.core.switch.switch:Switch._check",
    "meshnet.core.switch.switch:Switch._learn",
    "meshnet.core.switch.arp_proxy:parse_request",
    "meshnet.core.switch.arp_proxy:ResolutionRequest.build_reply",
    "meshnet.core.switch.arp_proxy:ArpProxy.build_reply",
)

_OWN = (IPv4Address("10.9.0.1"), IPv6Address("fd00::1"))
_OWN_MAC = mac(99)
_PROXIED = (IPv4Address("10.9.0.3"), IPv6Address("fd00::3"))
_PROXIED_MAC = mac(98)
_LOCAL, _ALICE, _BOB = range(3)
_WAIT_S = 40.0
_OVERLAY_MTU = 1280


def check(data: bytes) -> None:
    plan = Plan(data)
    switch, claims, now = Switch(_OVERLAY_MTU), ClaimTable(), 0.0
    claims.set_own(_OWN_MAC, _OWN)
    proxy = ArpProxy(switch, claims)
    proxy.replace(dict.fromkeys(_PROXIED, _PROXIED_MAC))
    while not plan.exhausted:
        form = plan.read_int()
        ingress = (None, ALICE.name, BOB.name)[form % 3]
        now += form // 16 * _WAIT_S
        frame = plan.read_sized(2)
        verdict = (
            switch.from_local(frame, now)
            if ingress is None
            else switch.from_peer(frame, ingress, now)
        )
        forwarded = verdict not in (Verdict.RUNT, Verdict.OVERSIZED, Verdict.BAD_SOURCE)
        assert forwarded == (14 <= len(frame) <= switch.max_frame_bytes and not frame[6] & 1)
        if not forwarded:
            continue
        source = frame[MAC_BYTES : 2 * MAC_BYTES]
        at = switch.lookup(source, now)
        assert at == (Verdict.LOCAL if ingress is None else ingress)
        if (
            ingress is None
            and is_group(frame)
            and (reply := proxy.build_reply(frame, now)) is not None
        ):
            assert reply[: 2 * MAC_BYTES] == source + _PROXIED_MAC
            assert parse_claim(reply) in [
                Claim(address.packed, _PROXIED_MAC) for address in _PROXIED
            ]
        claim = parse_claim(frame)
        dispute = claims.observe(frame, ingress, now)
        if claim is None:
            assert dispute is None
            continue
        assert len(claim.mac) == MAC_BYTES
        assert not is_group(claim.mac)
        assert str(ip_address(claim.address)) not in ("0.0.0.0", "::")
        if dispute is not None:
            assert (dispute.address, dispute.challenger) == (claim.address, (claim.mac, ingress))
            assert dispute.incumbent.mac != claim.mac
    assert len(claims) <= MAX_CLAIMS


def _frame(ingress: int, frame: bytes, waits: int = 0) -> bytes:
    form = 16 * waits + next(n for n in range(16) if (16 * waits + n) % 3 == ingress)
    return bytes((form,)) + pack_sized(frame, 2)


def seeds() -> Iterator[bytes]:
    ipv4, ipv6 = IPv4Address("10.9.0.2"), IPv6Address("fd00::2")
    advertised = build_unsolicited_advertisement(ipv6, mac(1), router=False)
    solicitation = advertised[:54] + bytes((135,)) + advertised[55:78] + b"\1" + advertised[79:]
    by_arp, by_nd = (address.packed for address in _PROXIED)
    genuine = (
        build_gratuitous_arp(ipv4, mac(1))[:38] + by_arp,
        solicitation[:62] + by_nd + solicitation[78:],
        build_gratuitous_arp(ipv4, mac(1)),
        build_gratuitous_arp(_OWN[0], mac(1)),
        build_gratuitous_arp(_OWN[0], _OWN_MAC),
        build_gratuitous_arp(IPv4Address(0), mac(1)),
        build_rarp_announcement(mac(1)),
        advertised,
        solicitation,
        solicitation[:78] + b"\7\1" + bytes(6) + solicitation[78:],
        solicitation[:78] + b"\7\0" + bytes(6) + solicitation[78:],
        advertised[:21] + b"\1" + advertised[22:],
        advertised[:54] + b"\x80" + advertised[55:],
        advertised[:78],
        ethernet(mac(1), mac(2)),
        ethernet(mac(2), mac(1)),
        b"runt",
        bytes(1400),
        ethernet(b"\xff" * 6, b"\xff" * 6),
    )
    for frame in genuine:
        for ingress in (_LOCAL, _ALICE):
            yield _frame(ingress, frame)
        yield _frame(_ALICE, frame[:40])
        yield _frame(_LOCAL, frame) + _frame(_BOB, frame) + _frame(_LOCAL, frame)
        yield _frame(_LOCAL, frame) + _frame(_LOCAL, frame, waits=15)
    two = (build_gratuitous_arp(ipv4, mac(1)), build_gratuitous_arp(ipv4, mac(2)))
    alternating = b"".join(_frame(_ALICE, two[n % 2]) for n in range(5))
    yield alternating
    yield alternating + _frame(_BOB, two[0], waits=2) + _frame(_BOB, two[1])
    yield b"".join(_frame(_LOCAL, build_gratuitous_arp(_OWN[0], mac(n))) for n in range(3))
    yield b"".join(_frame(n % 2, ethernet(mac(7), mac(8))) for n in range(24))
