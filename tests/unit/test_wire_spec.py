"""Check the tables and worked examples of docs/internals/wire.md against the code."""

import enum
import re
import struct
import time
from pathlib import Path

import pytest

from meshnet.core.gossip.state.codec import Want, pack_delta, pack_nodes, pack_want
from meshnet.core.gossip.state.fragments import Fragment, sign_fragment
from meshnet.core.gossip.state.merkle import EMPTY, Leaf, MerkleTree, Node, hash_key
from meshnet.core.gossip.state.removals import pack_removal, sign_removal
from meshnet.core.switch.ethernet import (
    DEFAULT_OVERLAY_MTU,
    MIN_OVERLAY_MTU,
    VLAN_TAG_BYTES,
    max_frame_bytes,
)
from meshnet.core.switch.ethernet import HEADER_BYTES as ETHERNET_HEADER_BYTES
from meshnet.core.topology.records import TOPOLOGY, Description, build_record_entries
from meshnet.core.topology.routes import MAX_HOPS
from meshnet.crdt import Counter, LwwMap, LwwRegister, Origin, OrMap, OrSet
from meshnet.errors import CloseCode, DropReason
from meshnet.ids import Endpoint, PeerName, network_id
from meshnet.linux.fastpath import ipsec
from meshnet.ports import EspKey, Seal
from meshnet.wire.ciphers import CIPHERS, DEFAULT_PREFERENCE, Cipher, CipherId
from meshnet.wire.cookies import add_mac2, write_cookie_reply
from meshnet.wire.crypto import XCHACHA_NONCE_BYTES
from meshnet.wire.datagram import (
    BROADCAST_HEADER,
    COOKIE_BYTES,
    HEADER_BYTES,
    PART_HEADER_BYTES,
    PROBE_BYTES,
    RELAY_HEADER,
    DatagramType,
    PartType,
    pack_part,
)
from meshnet.wire.handshake import initiate, read_initiation
from meshnet.wire.identity import Identity, psk_of_open_network, psk_of_password
from meshnet.wire.link import HEADER_BYTES as LINK_FRAME_HEADER_BYTES
from meshnet.wire.link import HELLO_BYTES, FrameKind, LinkConfig, LinkProtocol
from meshnet.wire.messages import MessageType
from meshnet.wire.offload.runs import DatagramViews, RunGeometry
from meshnet.wire.offload.segmentation import UDP
from meshnet.wire.offload.train_packets import pack_packets, parse_packets, read_segments
from meshnet.wire.sender_key import SenderKey, pack_sender_key, sign_key
from meshnet.wire.session import Session
from support.constants import is_value_of
from support.inner_frames import super_frame
from support.samples import rng
from support.trains import seal_train

WIRE = (Path(__file__).parents[2] / "docs/internals/wire.md").read_text(encoding="utf-8")

# Underlay header sizes: RFC 791 section 3.1, RFC 8200 section 3, RFC 768.
IP_HEADER_BYTES = {"IPv4": 20, "IPv6": 40}
UDP_HEADER_BYTES = 8
ETHERNET_MTU = 1500

EXAMPLE = Identity.of_seed(bytes(range(32)))
NETWORK = "meshnet"
REMOTE = Endpoint.of("192.0.2.1", 6783)

Row = dict[str, str]
TYPE_NAME = re.compile(r"[a-z]+-[a-z]+|^counter")


def get_section(number: str) -> str:
    """Return the text of a numbered section, up to the next heading."""
    found = re.search(rf"^##+ {re.escape(number)} .*?\n(.*?)(?=^##+ |\Z)", WIRE, re.M | re.S)
    assert found is not None, f"docs/internals/wire.md has no section {number}"
    return found[1]


def find_numbers(number: str) -> set[int]:
    """Return the integers that a section mentions, regardless of the wording around them."""
    return {int(digits) for digits in re.findall(r"\b\d+\b", get_section(number))}


def parse_tables(text: str) -> list[list[Row]]:
    found: list[list[Row]] = []
    for block in re.findall(r"(?:^\|.*\|\n)+", text, re.M):
        columns, _, *rows = [
            [cell.strip().strip("`") for cell in line.strip().strip("|").split("|")]
            for line in block.splitlines()
        ]
        # Headers are in sentence case; acronyms keep theirs.
        columns = [re.sub(r"^[A-Z](?=[a-z])", lambda m: m[0].lower(), name) for name in columns]
        found.append([dict(zip(columns, row, strict=True)) for row in rows])
    return found


def find_table(number: str, *columns: str) -> list[Row]:
    """Return the section's only table that has all of these columns."""
    matches = [
        table for table in parse_tables(get_section(number)) if set(columns) <= table[0].keys()
    ]
    assert len(matches) == 1, f"section {number}: {len(matches)} tables with {columns}"
    return matches[0]


def get_example(name: str) -> bytes:
    """Return the bytes of the named worked example."""
    found = re.findall(rf"^```hex {re.escape(name)}\n(.*?)^```", WIRE, re.M | re.S)
    assert len(found) == 1, f"docs/internals/wire.md has {len(found)} examples called {name}"
    return bytes.fromhex(found[0])


def build_session(cipher: Cipher) -> Session:
    """Build the example session of section 5.4: index 01020304, counter 5, key 00 01 02 ..."""
    key = bytes(range(cipher.key_bytes))
    return Session(
        EXAMPLE.name, 1, 0x01020304, cipher, key, key, REMOTE, created_at=0.0, send_counter=5
    )


def build_sender_key(cipher: Cipher) -> SenderKey:
    """Build the example sender key of section 5.9: life 7, key ID 01020304, key 00 01 02 ..."""
    key, network = bytes(range(32)), network_id(NETWORK)
    signed = sign_key(EXAMPLE, network, life=7, key_id=0x01020304, cipher=cipher.id, key=key)
    return SenderKey(signed, created_at=0.0, expires_at=1.0)


def measure_packet_bytes(cipher: Cipher, family: str, overlay_mtu: int, *, vlan: bool) -> int:
    """Encrypt one full-size frame, and return the size of the resulting underlay IP packet."""
    frame = bytes(max_frame_bytes(overlay_mtu) - (0 if vlan else VLAN_TAG_BYTES))
    datagram = build_session(cipher).seal(pack_part(PartType.FRAME, frame))
    return IP_HEADER_BYTES[family] + UDP_HEADER_BYTES + len(datagram)


def find_cipher(name: str) -> Cipher:
    return next(cipher for cipher in CIPHERS.values() if cipher.name == name)


def list_all_variants() -> list[tuple[str, str, str]]:
    return [
        (c.name, f, v) for c in CIPHERS.values() for f in IP_HEADER_BYTES for v in ("yes", "no")
    ]


def list_variants(table: list[Row]) -> list[tuple[str, str, str]]:
    return [(row["cipher"], row["underlay"], row["VLAN tag"]) for row in table]


# Encapsulation overhead and MTU.

OVERHEAD = find_table("7.1", "total", "headroom: direct")
MAX_MTUS = find_table("7.2", "1280", "9000")


def test_mtu_tables_cover_every_cipher_family_and_vlan_variant() -> None:
    assert (
        sorted(list_variants(OVERHEAD))
        == sorted(list_variants(MAX_MTUS))
        == sorted(list_all_variants())
    )


@pytest.mark.parametrize("row", OVERHEAD, ids=map(str, list_variants(OVERHEAD)))
def test_field_sizes_and_headroom_match_encrypted_datagrams(row: Row) -> None:
    cipher, vlan = find_cipher(row["cipher"]), row["VLAN tag"] == "yes"
    sizes = {
        "IP": IP_HEADER_BYTES[row["underlay"]],
        "UDP": UDP_HEADER_BYTES,
        "outer header": HEADER_BYTES,
        "part header": PART_HEADER_BYTES,
        "ethernet header": ETHERNET_HEADER_BYTES,
        "802.1Q": VLAN_TAG_BYTES if vlan else 0,
        "overlay MTU": DEFAULT_OVERLAY_MTU,
        "AEAD tag": cipher.tag_bytes,
    }
    assert {name: int(row[name]) for name in sizes} == sizes
    packet_bytes = measure_packet_bytes(cipher, row["underlay"], DEFAULT_OVERLAY_MTU, vlan=vlan)
    assert sum(sizes.values()) == int(row["total"]) == packet_bytes
    assert int(row["headroom: direct"]) == ETHERNET_MTU - packet_bytes
    relay_overhead = HEADER_BYTES + PART_HEADER_BYTES + RELAY_HEADER.size + cipher.tag_bytes
    relay_headroom = int(row["headroom: relay"].replace("\N{MINUS SIGN}", "-"))
    assert relay_headroom == ETHERNET_MTU - packet_bytes - relay_overhead
    broadcast_headroom = int(row["headroom: broadcast"].replace("\N{MINUS SIGN}", "-"))
    broadcast = BROADCAST_HEADER.pack(EXAMPLE.name, MAX_HOPS) + build_sender_key(cipher).seal(b"")
    encapsulated = build_session(cipher).seal(pack_part(PartType.BROADCAST, broadcast))
    bare = build_session(cipher).seal(b"")
    broadcast_overhead = len(encapsulated) - len(bare)
    assert broadcast_headroom == ETHERNET_MTU - packet_bytes - broadcast_overhead


@pytest.mark.parametrize("row", OVERHEAD, ids=map(str, list_variants(OVERHEAD)))
def test_vxlan_headroom(row: Row) -> None:
    vlan = VLAN_TAG_BYTES if row["VLAN tag"] == "yes" else 0
    frame = ETHERNET_HEADER_BYTES + vlan + DEFAULT_OVERLAY_MTU
    vxlan_header_bytes = 8  # RFC 7348 section 5.
    packet = IP_HEADER_BYTES[row["underlay"]] + UDP_HEADER_BYTES + vxlan_header_bytes + frame
    assert int(row["headroom: VXLAN"]) == ETHERNET_MTU - packet


@pytest.mark.parametrize("row", OVERHEAD, ids=map(str, list_variants(OVERHEAD)))
def test_esp_headroom(row: Row) -> None:
    vlan = VLAN_TAG_BYTES if row["VLAN tag"] == "yes" else 0
    frame = ETHERNET_HEADER_BYTES + vlan + DEFAULT_OVERLAY_MTU
    esp_payload = UDP_HEADER_BYTES + 8 + frame
    # RFC 4303 section 2, RFC 4106: header, IV; padding, its length and next header, ICV.
    trailer = 2 + -(esp_payload + 2) % 4
    packet = IP_HEADER_BYTES[row["underlay"]] + 8 + 8 + esp_payload + trailer + 16
    assert int(row["headroom: ESP"]) == ETHERNET_MTU - packet


@pytest.mark.parametrize("row", MAX_MTUS, ids=map(str, list_variants(MAX_MTUS)))
@pytest.mark.parametrize("underlay_mtu", [1280, 1400, 1500, 9000])
def test_maximum_overlay_mtu_fills_the_underlay_mtu(row: Row, underlay_mtu: int) -> None:
    cipher, vlan = find_cipher(row["cipher"]), row["VLAN tag"] == "yes"
    largest = int(row[str(underlay_mtu)])
    packet_bytes = measure_packet_bytes(cipher, row["underlay"], largest, vlan=vlan)
    assert packet_bytes == underlay_mtu


def test_full_size_frames_exceed_small_underlay_mtus() -> None:
    assert all(int(row["1280"]) < MIN_OVERLAY_MTU for row in MAX_MTUS)
    assert all(int(row["1400"]) < DEFAULT_OVERLAY_MTU for row in MAX_MTUS)


def test_default_mtu_fits_one_datagram_with_ipv6_aegis_and_vlan_tag() -> None:
    """The default overlay MTU is chosen so that this worst case fits a 1500-byte underlay."""
    assert DEFAULT_OVERLAY_MTU == 1376
    aegis = CIPHERS[CipherId.AEGIS_128L]
    packet_bytes = measure_packet_bytes(aegis, "IPv6", DEFAULT_OVERLAY_MTU, vlan=True)
    assert packet_bytes <= ETHERNET_MTU


# Code points and constants.


@pytest.mark.parametrize(
    ("number", "kind"),
    [
        ("3.2", FrameKind),
        ("3.3", CloseCode),
        ("3.4", MessageType),
        ("5.1", DatagramType),
        ("5.2", CipherId),
        ("5.4", PartType),
    ],
)
def test_code_points_match_the_enums(number: str, kind: type[enum.IntEnum]) -> None:
    column = "kind" if kind is FrameKind else "number"
    table = find_table(number, column, "name")
    assert [(int(row[column]), row["name"]) for row in table] == [(k.value, k.name) for k in kind]


@pytest.mark.parametrize("cipher", CIPHERS.values(), ids=lambda cipher: cipher.name)
def test_cipher_parameters_match_the_code(cipher: Cipher) -> None:
    (row,) = [r for r in find_table("5.2", "number", "nonce") if r["name"] == cipher.id.name]
    sizes = (int(row["key"]), int(row["nonce"]), int(row["tag"]))
    assert sizes == (cipher.key_bytes, cipher.nonce_bytes, cipher.tag_bytes)
    assert int(row["datagrams per key"]) == cipher.max_datagrams


def test_esp_keys_have_the_stated_lifetimes_even_across_a_suspend(monkeypatch) -> None:
    node, kernel = find_table("5.13", "at age (s)")
    requests, suspended_s = [], 0
    monkeypatch.setattr(ipsec, "_send_batch", requests.extend)
    monkeypatch.setattr(ipsec, "_count_policies", lambda: 3)
    monkeypatch.setattr(ipsec, "_list_policy_ids", lambda _reqid, **_options: range(3))
    monkeypatch.setattr(ipsec, "_find_source_address", lambda _host: "192.0.2.2")
    monkeypatch.setattr(
        time, "clock_gettime", lambda clock: suspended_s * (clock == time.CLOCK_BOOTTIME)
    )
    manager = ipsec.Ipsec(EXAMPLE.name, 6784)
    manager.seal("192.0.2.1", Seal(EspKey(0x100, bytes(36)), None, 6784))
    # The hard limits in `xfrm_usersa_info.lft` of linux/xfrm.h.
    packets, age_s = struct.unpack_from("=Q8xQ", requests[-1][2], 120)
    assert (age_s, packets) == (int(kernel["at age (s)"]), int(kernel["or after packets"]))
    requests.clear()
    for suspended_s, deleted in (int(node["at age (s)"]) - 1, 0), (int(node["at age (s)"]), 1):
        manager.check()
        assert len(requests) == deleted, f"after {suspended_s} s"


def test_every_drop_reason_is_listed() -> None:
    rows = find_table("5.5", "name", "dropped input")
    assert [row["name"] for row in rows] == [reason.value for reason in DropReason]


CONSTANTS = find_table("9", "constant", "value", "module")


def test_no_constant_is_listed_twice() -> None:
    names = [(row["module"], row["constant"]) for row in CONSTANTS]
    assert len(set(names)) == len(names)


@pytest.mark.parametrize("row", CONSTANTS, ids=[row["constant"] for row in CONSTANTS])
def test_protocol_constant_matches_the_code(row: Row) -> None:
    assert is_value_of(row["value"], f"meshnet.{row['module']}.{row['constant']}")


# Worked examples.


def test_identity_and_keys() -> None:
    assert EXAMPLE.public_key == get_example("public-key")
    assert EXAMPLE.name == PeerName(get_example("name"))
    assert EXAMPLE.static.public == get_example("noise-static")
    assert network_id(NETWORK) == get_example("network-id")
    assert psk_of_open_network(NETWORK) == get_example("psk-of-open-network")


def test_password_derived_psk() -> None:
    assert psk_of_password("correct horse", NETWORK) == get_example("psk-of-password")


def test_link_hello_and_first_handshake_message() -> None:
    config = LinkConfig(EXAMPLE, network_id(NETWORK), (psk_of_open_network(NETWORK),))
    link = LinkProtocol(config, dialler=True, rng=lambda size: b"\x01" * size)
    hello = link.data_to_send()
    assert hello == get_example("hello")
    link.receive(hello, 0.0)
    assert link.data_to_send() == get_example("link-message-1")


def test_link_handshake_message_sizes() -> None:
    other = Identity.of_seed(b"\x02" * 32)
    psk = psk_of_open_network(NETWORK)
    dialler, listener = (
        LinkProtocol(
            LinkConfig(identity, network_id(NETWORK), (psk,)),
            dialler=identity is EXAMPLE,
            rng=rng(identity.name),
        )
        for identity in (EXAMPLE, other)
    )
    sent: list[bytes] = []
    for sender, receiver in ((dialler, listener), (listener, dialler)) * 3:
        sent.append(sender.data_to_send())
        receiver.receive(sent[-1], 0.0)
    hellos, messages = sent[:2], sent[2:5]
    assert [len(hello) for hello in hellos] == [HELLO_BYTES] * 2
    bodies = [len(message) - LINK_FRAME_HEADER_BYTES for message in messages]
    assert bodies == [int(row["body"]) for row in find_table("3.2", "message", "body")]


def test_session_handshake_macs_cookie_reply_and_sizes() -> None:
    responder = Identity.of_seed(b"\x02" * 32)
    pending = initiate(
        EXAMPLE,
        network_id(NETWORK),
        peer=responder.name,
        their_static=responder.static.public,
        our_index=1,
        handshake_counter=1,
        ciphers=DEFAULT_PREFERENCE,
        capabilities=0,
        ephemeral_secret=b"\x03" * 32,
        remote=REMOTE,
        now=0.0,
    )
    start = get_example("initiation-start")
    assert pending.datagram[: len(start)] == start
    with_mac2 = add_mac2(pending.datagram, b"\x0c" * COOKIE_BYTES)
    assert with_mac2[: len(start)] == get_example("initiation-start-with-mac2")
    static, nonce = responder.static.public, b"\x0d" * XCHACHA_NONCE_BYTES
    reply = write_cookie_reply(pending.datagram, b"\x0c" * COOKIE_BYTES, nonce, static)
    assert reply == get_example("cookie-reply")
    response, _ = read_initiation(
        responder, network_id(NETWORK), pending.datagram, b"\x04" * 32
    ).respond(
        peer=EXAMPLE.name,
        our_index=2,
        preference=DEFAULT_PREFERENCE,
        capabilities=0,
        psk=psk_of_open_network(NETWORK),
        remote=REMOTE,
        now=0.0,
    )
    assert {len(pending.datagram), len(response)} <= find_numbers("4")


def test_probe_part_and_data_datagrams() -> None:
    part = pack_part(PartType.PROBE, (7).to_bytes(PROBE_BYTES, "big"))
    assert part == get_example("part")
    for cipher in CIPHERS.values():
        assert build_session(cipher).seal(part) == get_example(f"data-{cipher.name.lower()}")


@pytest.mark.parametrize("cipher", CIPHERS.values(), ids=lambda cipher: cipher.name)
def test_train(cipher: Cipher) -> None:
    plaintext, expected = (
        get_example("train-plaintext"),
        get_example(f"train-{cipher.name.lower()}"),
    )
    [packet] = parse_packets(plaintext)
    assert pack_packets([packet]) == plaintext
    assert [frame[54:] for frame in read_segments(packet).frames()] == [bytes(range(8)), b"\x08"]
    datagrams = seal_train(build_session(cipher), plaintext, 64)
    assert b"".join(datagrams) == expected
    key, header = (
        bytes(range(cipher.key_bytes)),
        bytes.fromhex("04010002 01020304 0000000000000006"),
    )
    assert expected[16:22] == cipher.seal(key, header[-cipher.nonce_bytes :], header, b"")[:6]


def test_run_part() -> None:
    payload, segment_bytes = bytes(range(20)), 8
    headers = super_frame(payload, protocol=UDP)
    memory = bytearray(1024)
    views = DatagramViews(memory, RunGeometry(len(headers), segment_bytes, 1, tag_bytes=16))
    for view, offset in zip(views.payloads, range(0, 20, segment_bytes), strict=False):
        segment = payload[offset : offset + segment_bytes]
        view[: len(segment)] = segment
    views.write(headers, 3, bytes(HEADER_BYTES), first_counter=0)
    second = memory[views.stride : 2 * views.stride]
    assert second[HEADER_BYTES:-16] == get_example("run")


@pytest.mark.parametrize("cipher", CIPHERS.values(), ids=lambda cipher: cipher.name)
def test_full_size_run_datagram_fits_the_ethernet_mtu(cipher: Cipher) -> None:
    for family, ip_bytes in IP_HEADER_BYTES.items():
        for vlan_bytes in (0, VLAN_TAG_BYTES):
            for transport_bytes in range(8, 61, 4):
                headers_bytes = ETHERNET_HEADER_BYTES + vlan_bytes + 20 + transport_bytes
                segment_bytes = DEFAULT_OVERLAY_MTU - 20 - transport_bytes
                geometry = RunGeometry(headers_bytes, segment_bytes, 1, cipher.tag_bytes)
                assert geometry.datagram_bytes % 8 == 0
                sent = ip_bytes + UDP_HEADER_BYTES + geometry.datagram_bytes
                assert sent <= ETHERNET_MTU, family


def test_sender_key_and_broadcast() -> None:
    key = build_sender_key(CIPHERS[CipherId.CHACHA20_POLY1305])
    assert pack_sender_key(key.signed, 0) == get_example("sender-key")
    datagram = key.seal(pack_part(PartType.FRAME, bytes(range(14))))
    assert BROADCAST_HEADER.pack(EXAMPLE.name, MAX_HOPS) + datagram == get_example("broadcast")


def build_example_fragment() -> Fragment:
    """Build the example peer's signed peer record."""
    endpoints = (REMOTE, Endpoint.of("2001:db8::1", 6783))
    entries = build_record_entries(Description("a", DEFAULT_OVERLAY_MTU, 0, 7, endpoints), {})
    return sign_fragment(
        EXAMPLE,
        network_id(NETWORK),
        TOPOLOGY,
        MerkleTree.from_entries(entries.items()),
        incarnation=0x1122334455667788,
        sequence=2**40 + 1,
    )


def test_head_and_peer_record() -> None:
    assert build_example_fragment().head.raw == get_example("head")
    delta = pack_delta(TOPOLOGY, build_example_fragment(), EMPTY)
    assert delta == get_example("peer-record")


def test_removal() -> None:
    removal = sign_removal(EXAMPLE, network_id(NETWORK), TOPOLOGY, build_example_fragment().head)
    assert pack_removal(removal) == get_example("removal")
    assert removal.is_self_signed


def test_merkle_tree() -> None:
    entries = [(b"1", b"x"), (b"19", b"y"), (b"22", b"z")]
    tree = MerkleTree.from_entries(entries)
    assert b"".join(bytes.fromhex(hash_key(key)) for key, _ in entries) == get_example(
        "tree-key-hashes"
    )
    assert b"".join(Leaf(*entry).digest for entry in entries) == get_example("tree-leaves")

    def digest(node: Node | None) -> bytes:
        assert node is not None
        return node.digest

    inner = [digest(tree.node_at(path)) for path in ("c3", "c", "")]
    assert b"".join(inner) == get_example("tree-inner")
    assert tree.digest == inner[-1]
    assert tree.size_bytes in find_numbers("6.2")


def test_want_and_nodes() -> None:
    fragment = build_example_fragment()
    tree_id, paths = (TOPOLOGY, EXAMPLE.name), ("", "c3")
    assert pack_want(Want(tree_id, fragment.head.root, paths)) == get_example("want")
    nodes = [(path, fragment.tree.node_at(path)) for path in paths]
    assert pack_nodes(tree_id, fragment.head.root, nodes) == get_example("nodes")


def test_or_map_entries() -> None:
    value, origin = OrMap(), Origin(EXAMPLE.name, 7)
    for byte in (b"\x01", b"\x02"):
        value.apply(value.put(origin, "www", byte))
    entries = {key + encoded for key, encoded in value.to_entries(EXAMPLE.name).items()}
    assert entries == {get_example("live-dot"), get_example("removed-dots")}


def test_crdt_type_names_match_the_code() -> None:
    documented = {
        name for row in find_table("6.9", "type") for name in TYPE_NAME.findall(row["type"])
    }
    kinds = (Counter, LwwMap, LwwRegister, OrMap, OrSet)
    assert documented == {kind.name for kind in kinds}
