"""A live node rejects and reports invalid input on its ports, while mesh traffic continues.

The simulated attacker is on the lab's underlay hub, where it can reach every host and capture all
traffic.
"""

import contextlib
import os
import random
import re
import socket
import time
from collections.abc import Iterator, Sequence
from functools import partial

import pytest

from meshnet.cli.lab.hosts import LabError, Underlay
from meshnet.cli.lab.mesh import LabHost, LabMesh
from meshnet.core.gossip.state.codec import pack_delta
from meshnet.core.gossip.state.fragments import (
    HEAD_BYTES,
    Fragment,
    pack_channel,
    parse_head,
    sign_fragment,
)
from meshnet.core.gossip.state.merkle import EMPTY, MerkleTree
from meshnet.core.topology.records import (
    TOPOLOGY,
    Description,
    build_record_entries,
)
from meshnet.errors import CloseCode
from meshnet.ids import Endpoint, network_id
from meshnet.wire.ciphers import DEFAULT_PREFERENCE
from meshnet.wire.datagram import HEADER, DatagramType
from meshnet.wire.handshake import initiate
from meshnet.wire.identity import Identity, psk_of_password
from meshnet.wire.link import (
    MAGIC,
    VERSION,
    FrameKind,
    LinkAuthenticated,
    LinkClosed,
    LinkConfig,
    LinkEvent,
    LinkProtocol,
    RecordReceived,
)
from meshnet.wire.messages import MessageType, pack_message
from netns.fixtures.tools import (
    PASSWORD,
    PORT,
    Capture,
    Datagram,
    PingStream,
    get_drops,
    get_report,
    kill_node,
    list_log_lines,
    memory_bytes,
    pings,
    tcp_connection,
    udp_socket,
    wait_until,
    wait_until_equal,
)
from support.limits import report_measurement

# The fixture `victim` reports the outages.
pytestmark = pytest.mark.timed

NETWORK_ID = network_id("meshnet")
ATTACKER, ATTACKER_IPV6 = "192.0.2.250", "2001:db8:1::250"
VICTIM = Underlay.ipv4(1)
CLOSED_WITHIN_S = 2.0
HANDSHAKE_TIMEOUT_S = 5.0
MAX_GAP_S = 1.0
MAX_GROWTH_BYTES = 6 * 1024 * 1024


def hello(lowest: int = VERSION, highest: int = VERSION, network: bytes = NETWORK_ID) -> bytes:
    return MAGIC + bytes((lowest, highest, 0, 0)) + network


def frame(kind: int, body: bytes) -> bytes:
    return (len(body) + 1).to_bytes(2, "big") + bytes((kind,)) + body


def random_bytes(size: int) -> bytes:
    """Return random bytes that cannot be a hello, because the first byte differs from MAGIC's."""
    return b"\x80" + random.randbytes(size - 1)


@pytest.fixture(scope="module")
def attacked(mesh: LabMesh) -> LabMesh:
    """Add the attacker's addresses to the hub of the shared mesh."""
    mesh.underlay.hub.ip(
        f"addr add {ATTACKER}/24 dev wire", f"addr add {ATTACKER_IPV6}/64 dev wire nodad"
    )
    return mesh


@pytest.fixture
def victim(attacked: LabMesh) -> Iterator[LabHost]:
    """Yield the target host, and assert afterwards that its pings and sessions were unaffected."""
    one, near, far = attacked.hosts
    with (
        PingStream(near.namespace, one.overlay_ipv4) as from_near,
        PingStream(far.namespace, one.overlay_ipv6) as from_far,
        PingStream(one.namespace, near.overlay_ipv4) as to_near,
    ):
        streams = (from_near, from_far, to_near)
        for stream in streams:
            stream.first_reply_after(0, 5)
        lost_sessions = [list_log_lines(one, "session lost", peer) for peer in (near, far)]
        yield one
        for stream in streams:
            stream.wait_for_reply()
        outage_s = max(stream.longest_gap_s() for stream in streams)
        report_measurement("outage in seconds", outage_s, MAX_GAP_S)
    assert [list_log_lines(one, "session lost", peer) for peer in (near, far)] == lost_sessions
    rows = get_report(one)["connections"]
    assert {row["nickname"] for row in rows} == {near.nickname, far.nickname}
    assert {row["state"] for row in rows} == {"established"}
    peer_addresses = {
        str(Endpoint(address, PORT))
        for host in (near, far)
        for address in get_underlay_addresses(host)
    }
    assert {row["address"] for row in rows} <= peer_addresses, "the attacker redirected a session"


@pytest.fixture
def fresh_log(attacked: LabMesh) -> None:
    """Restart the victim's node with a new log, to reset its rate limit on rejection warnings."""
    host = attacked.hosts[0]
    kill_node(host)
    host.log.rename(host.log.with_suffix(f".log.{time.monotonic_ns()}"))
    attacked.start_node(host)
    attacked.wait_full_mesh(20)


# Links.


@contextlib.contextmanager
def connected(mesh: LabMesh) -> Iterator[tuple[socket.socket, str]]:
    """Connect to the victim over TCP; yield the socket and its address as the victim logs it."""
    with tcp_connection(mesh.underlay.hub, VICTIM, PORT) as connection:
        host, port = connection.getsockname()
        yield connection, f"{host}:{port}"


def read_until_closed(connection: socket.socket) -> bytes:
    """Read from a connection until the node closes it, and return the data."""
    response = b""
    with contextlib.suppress(ConnectionResetError):
        while data := connection.recv(65536):
            response += data
    return response


def log_lines(host: LabHost, address: str) -> list[str]:
    lines = host.log.read_text(errors="replace").splitlines()
    return [line for line in lines if f"addr={address} " in line + " "]


CLOSE_CODES = {
    "other version": CloseCode.OTHER_VERSION,
    "other network": CloseCode.OTHER_NETWORK,
}
INVALID_LINK_INPUTS = {
    "random bytes": (random_bytes(64), "not a meshnet peer"),
    "many random bytes": (random_bytes(1_000_000), "not a meshnet peer"),
    "one wrong byte": (MAGIC[:-1] + b"\r", "not a meshnet peer"),
    "http": (b"GET / HTTP/1.1\r\nHost: h1\r\n\r\n", "not a meshnet peer"),
    "newer version": (hello(VERSION + 1, VERSION + 9), "other version"),
    "older version": (hello(0, 0), "other version"),
    "other network": (hello(network=network_id("other")), "other network"),
    "oversized length": (hello() + b"\xff\xff\x01" + random_bytes(60_000), "oversized"),
    "empty frame": (hello() + b"\x00\x00", "empty frame"),
    "record before keys": (hello() + frame(FrameKind.RECORD, random_bytes(64)), "frame kind 3"),
    "unknown kind": (hello() + frame(200, b""), "frame kind 200"),
    "garbage handshake": (hello() + frame(FrameKind.HANDSHAKE, random_bytes(48)), "handshake"),
    "short handshake": (hello() + frame(FrameKind.HANDSHAKE, b"x"), "handshake"),
    "malformed close": (hello() + frame(FrameKind.CLOSE, b""), "malformed close"),
    "unknown close": (hello() + frame(FrameKind.CLOSE, b"\xee"), "unknown code 238"),
}


@pytest.mark.usefixtures("fresh_log")
@pytest.mark.parametrize(("data", "reason"), INVALID_LINK_INPUTS.values(), ids=INVALID_LINK_INPUTS)
def test_invalid_link_input_is_rejected_with_one_log_line(
    attacked: LabMesh, victim: LabHost, data: bytes, reason: str
) -> None:
    with connected(attacked) as (connection, address):
        started = time.monotonic()
        with contextlib.suppress(ConnectionError):
            connection.sendall(data)
        response = read_until_closed(connection)
        report_measurement("closure in seconds", time.monotonic() - started, CLOSED_WITHIN_S)
    if code := CLOSE_CODES.get(reason):
        assert response == hello() + frame(FrameKind.CLOSE, bytes((code,)))
    if not data.startswith(MAGIC):
        assert response == b"", "the node responded to input that is not a hello"
    [line] = log_lines(victim, address)
    assert "link refused" in line
    assert reason in line


@pytest.mark.usefixtures("fresh_log")
def test_truncated_handshake_is_rejected_with_one_log_line(
    attacked: LabMesh, victim: LabHost
) -> None:
    whole = hello() + frame(FrameKind.HANDSHAKE, random_bytes(48))
    for size in (0, 1, len(hello()) - 1, len(hello()), len(hello()) + 1, len(whole) - 1):
        with connected(attacked) as (connection, address):
            connection.sendall(whole[:size])
            connection.shutdown(socket.SHUT_WR)
            read_until_closed(connection)
        closed = time.monotonic()
        lines = wait_until(partial(log_lines, victim, address), 10, "a line in the log")
        report_measurement("logging in seconds", time.monotonic() - closed, CLOSED_WITHIN_S)
        assert len(lines) == 1
        assert "link refused" in lines[0]
        assert "other end closed" in lines[0]


@pytest.mark.usefixtures("fresh_log")
def test_stalled_handshakes_time_out_without_affecting_the_mesh(
    attacked: LabMesh, victim: LabHost
) -> None:
    with contextlib.ExitStack() as stack:
        opened = [stack.enter_context(connected(attacked)) for _ in range(300)]
        before = memory_bytes(victim)
        for number, (connection, _) in enumerate(opened):
            # Nothing, a partial hello, a full hello, or a partial frame of valid length.
            connection.sendall((b"", hello()[:11], hello(), hello() + b"\x03\xff\x01x")[number % 4])
        started = time.monotonic()
        for connection, _ in opened:
            read_until_closed(connection)
        limit_s = HANDSHAKE_TIMEOUT_S + CLOSED_WITHIN_S
        report_measurement("closure in seconds", time.monotonic() - started, limit_s)
        refused = [line for _, address in opened for line in log_lines(victim, address)]
        assert all("link refused" in line for line in refused)
        assert all("timed out" in line for line in refused)
        # Logging every rejection could fill the disk; logging none would hide an attack.
        assert 10 < len(refused) < 50
        assert memory_bytes(victim) - before < MAX_GROWTH_BYTES


def test_peer_can_join_while_stalled_handshakes_are_open(attacked: LabMesh) -> None:
    host = attacked.hosts[1]
    with contextlib.ExitStack() as stack:

        def replace_stalled_handshakes() -> None:
            with stack.pop_all():
                for _ in range(300):
                    connection, _ = stack.enter_context(connected(attacked))
                    connection.sendall(hello())

        def has_joined() -> bool:
            """The handshakes never time out, so the peer cannot join by outlasting them."""
            try:
                attacked.wait_full_mesh(HANDSHAKE_TIMEOUT_S / 2)
            except LabError:
                replace_stalled_handshakes()
                return False
            return True

        kill_node(host)
        replace_stalled_handshakes()
        attacked.start_node(host)
        started = time.monotonic()
        wait_until(has_joined, 20, "a full mesh")
        report_measurement("join in seconds", time.monotonic() - started, HANDSHAKE_TIMEOUT_S)


class RoguePeer:
    """A scripted link client that can violate the protocol. ``events`` lists what it received."""

    def __init__(self, mesh: LabMesh, identity: Identity, password: str = PASSWORD) -> None:
        self.name = identity.name
        psk = psk_of_password(password, "meshnet")
        self.protocol = LinkProtocol(
            LinkConfig(identity, NETWORK_ID, (psk,), life=1),
            dialler=True,
            rng=os.urandom,
        )
        self.events: list[LinkEvent] = []
        self._stack = contextlib.ExitStack()
        self.connection, self.address = self._stack.enter_context(connected(mesh))
        self.is_closed = False

    def __enter__(self) -> RoguePeer:
        while not self.is_closed and not self.find_events(LinkAuthenticated):
            self.exchange()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def exchange(self) -> None:
        """Send the pending data, then read and process one response."""
        self.connection.sendall(self.protocol.data_to_send())
        data = b""
        with contextlib.suppress(ConnectionResetError):
            data = self.connection.recv(65536)
        self.is_closed = not data
        self.protocol.receive(data, time.monotonic())
        while (event := self.protocol.next_event()) is not None:
            self.events.append(event)

    def find_events(self, kind: type[LinkEvent]) -> list[LinkEvent]:
        return [event for event in self.events if isinstance(event, kind)]

    def close_code(self) -> CloseCode:
        """Wait until the victim closes the link, and return its close code."""
        while not self.is_closed:
            self.exchange()
        [closed] = self.find_events(LinkClosed)
        assert isinstance(closed, LinkClosed)
        return closed.code

    def send(self, message_type: MessageType, body: bytes) -> None:
        self.protocol.send_record(pack_message(message_type, body))
        self.connection.sendall(self.protocol.data_to_send())

    def responds_to_ping(self) -> bool:
        """Send a PING on the link and return True if the matching PONG arrives."""
        token = os.urandom(8)
        self.send(MessageType.PING, token)
        while not self.is_closed:
            if RecordReceived(pack_message(MessageType.PONG, token)) in self.events:
                return True
            self.exchange()
        return False


def load_identity(host: LabHost) -> Identity:
    text = (host.directory / "state" / "identity").read_text(encoding="ascii")
    return Identity.of_seed(bytes.fromhex(text))


def new_identity() -> Identity:
    return Identity.of_seed(os.urandom(32))


@pytest.mark.usefixtures("fresh_log")
def test_wrong_password_is_reported_to_the_dialler_and_logged(
    attacked: LabMesh, victim: LabHost
) -> None:
    with RoguePeer(attacked, new_identity(), "guess") as rogue:
        assert rogue.close_code() is CloseCode.WRONG_PASSWORD
    [line] = log_lines(victim, rogue.address)
    assert "wrong password" in line


@pytest.mark.usefixtures("fresh_log")
def test_claimed_identity_that_does_not_match_the_key_is_rejected(
    attacked: LabMesh, victim: LabHost
) -> None:
    claimed = load_identity(attacked.hosts[1])
    impostor = new_identity().replaced(name=claimed.name, public_key=claimed.public_key)
    with RoguePeer(attacked, impostor) as rogue:
        assert rogue.close_code() is CloseCode.BAD_IDENTITY
    [line] = log_lines(victim, rogue.address)
    assert "link refused" in line
    assert "bad identity" in line


def test_forged_and_invalid_fragments_are_counted_and_the_link_stays_up(
    attacked: LabMesh, victim: LabHost
) -> None:
    channel, writer = TOPOLOGY, new_identity()
    entries = build_record_entries(Description("forged", 1376, 0, 1, ()), {})

    def build_delta(entries: dict[bytes, bytes], key: bytes = writer.public_key) -> bytes:
        tree = MerkleTree.from_entries(entries.items())
        good = sign_fragment(writer, NETWORK_ID, channel, tree, incarnation=1, sequence=2**60)
        # The writer's key is the first field of a head (wire.md section 6.1).
        head = parse_head(key + good.head.raw[len(key) :])
        return pack_delta(channel, Fragment(head, tree), EMPTY)

    before = get_drops(victim)
    with RoguePeer(attacked, new_identity()) as rogue:
        # Three deltas: with another peer's key, corrupted, and validly signed but empty.
        rogue.send(
            MessageType.DELTA, build_delta(entries, load_identity(attacked.hosts[1]).public_key)
        )
        rogue.send(
            MessageType.DELTA,
            flip_bit(build_delta(entries), len(pack_channel(channel)) + HEAD_BYTES - 1),
        )
        rogue.send(MessageType.DELTA, build_delta({}))
        assert rogue.responds_to_ping()
        assert "forged" not in {peer["nickname"] for peer in get_report(victim)["peers"]}
    after = get_drops(victim)
    assert after["bad_fragment"] == before.get("bad_fragment", 0) + 2
    assert after["bad_entry"] == before.get("bad_entry", 0) + 1
    wait_until_gone(victim, rogue)


@pytest.mark.parametrize("kind", [MessageType.DELTA, MessageType.WANT, MessageType.NODES])
def test_malformed_gossip_closes_only_its_link(
    attacked: LabMesh, victim: LabHost, kind: MessageType
) -> None:
    with RoguePeer(attacked, new_identity()) as rogue:
        rogue.send(kind, random_bytes(100))
        assert rogue.close_code() is CloseCode.PROTOCOL_ERROR
    wait_until_gone(victim, rogue)


def wait_until_gone(host: LabHost, rogue: RoguePeer) -> None:
    wait_until(
        lambda: str(rogue.name) not in {row["peer"] for row in get_report(host)["connections"]},
        *(5, "the rogue peer disappears from the report"),
    )


@pytest.mark.parametrize("damage", ["flipped", "replayed", "malformed", "plaintext close"])
def test_invalid_record_closes_only_its_link(
    attacked: LabMesh, victim: LabHost, damage: str
) -> None:
    with RoguePeer(attacked, new_identity()) as rogue:
        if damage == "malformed":
            rogue.send(MessageType.PING, b"abc")
        else:
            rogue.protocol.send_record(pack_message(MessageType.PING, os.urandom(8)))
            sealed = bytearray(rogue.protocol.data_to_send())
            if damage == "flipped":
                sealed[-1] ^= 1
            elif damage == "replayed":
                sealed *= 2
            else:
                sealed = bytearray(frame(FrameKind.CLOSE, bytes((CloseCode.SHUTDOWN,))))
            rogue.connection.sendall(sealed)
        assert rogue.close_code() is CloseCode.PROTOCOL_ERROR
    wait_until_gone(victim, rogue)
    text = victim.log.read_text(errors="replace")
    assert len(re.findall(f"link lost peer={rogue.name.short} ", text)) == 1


def test_truncated_record_closes_only_its_link(attacked: LabMesh, victim: LabHost) -> None:
    with RoguePeer(attacked, new_identity()) as rogue:
        rogue.connection.sendall(b"\xff\xff\x03" + random_bytes(1000))
        rogue.connection.shutdown(socket.SHUT_WR)
        read_until_closed(rogue.connection)
    wait_until_gone(victim, rogue)


# Datagrams.


def assert_counted(
    attacked: LabMesh, victim: LabHost, reason: str, datagrams: Sequence[bytes]
) -> None:
    """Send datagrams to the victim; assert that exactly these are dropped for ``reason``.

    The victim must not respond to any of them.
    """
    before = dict(get_drops(victim))
    expected = before | {reason: before.get(reason, 0) + len(datagrams)}
    with udp_socket(attacked.underlay.hub) as udp:
        for datagram in datagrams:
            udp.sendto(datagram, (VICTIM, PORT))
        wait_until_equal(lambda: get_drops(victim), expected, 5, "the drops to be counted")
        assert_no_response(udp)


def assert_no_response(udp: socket.socket) -> None:
    udp.setblocking(False)
    with pytest.raises(BlockingIOError):
        udp.recv(2048)


def data_header(index: int = 1, counter: int = 1, kind: int = DatagramType.DATA) -> bytes:
    return HEADER.pack(kind, 0, 0, index, counter)


def random_index() -> int:
    return random.getrandbits(32)


INVALID_DATAGRAMS = {
    "empty": ("truncated", [b""] * 10),
    "shorter than a header": ("truncated", [random.randbytes(n) for n in range(1, 16)]),
    "unknown type": (
        "unknown_type",
        [data_header(kind=kind) + random.randbytes(kind) for kind in (0, 6, *range(9, 256))],
    ),
    "relayed for an unknown session": (
        "unknown_session",
        [data_header(random_index(), kind=7) + random.randbytes(n) for n in range(0, 1450, 10)],
    ),
    "connectivity check for an unknown session": (
        "unknown_session",
        [data_header(random_index(), kind=8) + random.randbytes(n) for n in range(0, 100, 5)],
    ),
    "data for an unknown session": (
        "unknown_session",
        [data_header(random_index()) + random.randbytes(n) for n in range(0, 1450, 10)],
    ),
    "unsolicited response": (
        "unknown_session",
        [data_header(random_index(), kind=2) + random.randbytes(n) for n in range(0, 100, 5)],
    ),
    "truncated initiation": (
        "bad_handshake",
        [data_header(kind=1) + random.randbytes(n) for n in range(0, 145, 4)],
    ),
    "garbage initiation": (
        "bad_mac",
        [data_header(kind=1) + random.randbytes(n) for n in (*range(145, 200, 4), 1400)],
    ),
    "unencrypted data for an unknown session": (
        "unknown_session",
        [data_header(random_index(), kind=5) + random.randbytes(n) for n in range(0, 100, 5)],
    ),
}


@pytest.mark.parametrize(("reason", "datagrams"), INVALID_DATAGRAMS.values(), ids=INVALID_DATAGRAMS)
def test_invalid_datagrams_are_counted_by_drop_reason(
    attacked: LabMesh, victim: LabHost, reason: str, datagrams: list[bytes]
) -> None:
    assert_counted(attacked, victim, reason, datagrams)


@pytest.fixture
def recorded(attacked: LabMesh, victim: LabHost) -> list[bytes]:
    """Capture data datagrams of live sessions that are addressed to the victim."""
    # A veth pair passes a UDP GSO batch whole, and a capture would take it for one datagram.
    attacked.underlay.hub.ip("link set port1 gso_max_segs 1")
    with Capture(attacked.underlay.hub, "port1") as capture:
        # The sender batches the datagrams of this burst.
        assert pings(attacked.hosts[1].namespace, victim.overlay_ipv4, "-c", "20", "-l", "20")

        def seen() -> list[bytes]:
            return [
                datagram.payload
                for datagram in find_datagrams(capture, DatagramType.DATA)
                if datagram.destination in get_underlay_addresses(victim)
            ]

        wait_until(lambda: len(seen()) >= 20, 10, "datagrams to record")
        return seen()


def find_datagrams(capture: Capture, *kinds: DatagramType) -> list[Datagram]:
    """Return the captured datagrams of the given types, in order and without duplicates."""
    found = {Datagram.from_frame(frame): None for frame in capture.frames()}
    return [datagram for datagram in found if datagram and datagram.payload[0] in kinds]


def get_underlay_addresses(host: LabHost) -> tuple[str, str]:
    return Underlay.ipv4(host.number), Underlay.ipv6(host.number)


def test_replayed_datagrams_are_counted_and_do_not_redirect_the_session(
    attacked: LabMesh, victim: LabHost, recorded: list[bytes]
) -> None:
    # Repeat, because a redirect only shows when the victim next sends a frame.
    for _ in range(50):
        assert_counted(attacked, victim, "replayed", recorded)


def flip_bit(datagram: bytes, at: int) -> bytes:
    changed = bytearray(datagram)
    changed[at] ^= 1 << random.randrange(8)
    return bytes(changed)


def test_datagrams_with_a_flipped_bit_are_counted(
    attacked: LabMesh, victim: LabHost, recorded: list[bytes]
) -> None:
    # Flags, reserved, counter, ciphertext and tag. Type and index are tested separately.
    offsets = (1, 2, 8, 15, 16, 40, -1)
    datagrams = [flip_bit(datagram, at) for datagram in recorded for at in offsets]
    assert_counted(attacked, victim, "bad_tag", datagrams)
    wrong_index = [flip_bit(datagram, 4) for datagram in recorded]
    assert_counted(attacked, victim, "unknown_session", wrong_index)


def test_truncated_or_extended_datagrams_are_counted(
    attacked: LabMesh, victim: LabHost, recorded: list[bytes]
) -> None:
    truncated = [recorded[0][:size] for size in range(16, len(recorded[0]))]
    assert_counted(attacked, victim, "bad_tag", truncated)
    assert_counted(attacked, victim, "bad_tag", [whole + b"\x00" for whole in recorded])


def test_handshake_from_an_unknown_peer_with_the_public_key_is_counted(
    attacked: LabMesh, victim: LabHost
) -> None:
    target = load_identity(victim)
    datagrams = [
        initiate(
            *(new_identity(), NETWORK_ID),
            peer=target.name,
            their_static=target.static.public,
            our_index=random_index(),
            handshake_counter=number,
            ciphers=DEFAULT_PREFERENCE,
            capabilities=0,
            ephemeral_secret=os.urandom(32),
            remote=Endpoint(VICTIM, PORT),
            now=0.0,
        ).datagram
        for number in range(20)
    ]
    assert_counted(attacked, victim, "unknown_peer", datagrams)


def find_completed_handshake(capture: Capture) -> Datagram:
    """Return a captured INITIATION that got a RESPONSE; either peer may be the initiator."""
    datagrams = find_datagrams(capture, DatagramType.INITIATION, DatagramType.RESPONSE)
    for number, first in enumerate(datagrams):
        if first.payload[0] == DatagramType.INITIATION:
            for response in datagrams[number:]:
                is_reverse = (response.destination, response.source) == (
                    first.source,
                    first.destination,
                )
                if is_reverse and response.payload[0] == DatagramType.RESPONSE:
                    return first
    raise AssertionError("no handshake got a response")


def test_replayed_handshake_gets_no_response(attacked: LabMesh) -> None:
    far = attacked.hosts[2]
    with Capture(attacked.underlay.hub) as capture:
        kill_node(far)
        attacked.start_node(far)
        attacked.wait_full_mesh(20)
        handshake = find_completed_handshake(capture)
    [host] = [
        host for host in attacked.hosts if handshake.destination in get_underlay_addresses(host)
    ]
    other = next(other for other in attacked.hosts if other is not host)
    with PingStream(other.namespace, host.overlay_ipv4) as stream:
        stream.first_reply_after(0, 5)
        attacker = ATTACKER_IPV6 if ":" in handshake.destination else ATTACKER
        with udp_socket(attacked.underlay.hub, attacker) as udp:
            expected = get_drops(host).get("old_stamp", 0) + 20
            for _ in range(20):
                udp.sendto(handshake.payload, (handshake.destination, PORT))
            wait_until(lambda: get_drops(host).get("old_stamp") == expected, 5, "the drops")
            assert_no_response(udp)
        stream.report_outage(MAX_GAP_S)


def test_flood_from_many_sources_does_not_grow_memory(attacked: LabMesh, victim: LabHost) -> None:
    hub = attacked.underlay.hub
    with contextlib.ExitStack() as stack:
        sources = [stack.enter_context(udp_socket(hub, ATTACKER)) for _ in range(200)]

        def flood(count: int) -> None:
            """Send garbage until the node has read ``count`` datagrams; the kernel drops many."""
            expected = count_received() + count
            while count_received() < expected:
                for number in range(1000):
                    # Cycle through the types, with fewer initiations as they cost the most.
                    kind = 1 if number % 50 == 0 else 2 + number % 3
                    datagram = bytes((kind,)) + random.randbytes(1400)
                    sources[number % len(sources)].sendto(datagram, (VICTIM, PORT))

        def count_received() -> int:
            return get_report(victim)["data_path"]["counters"]["datagrams_received"]

        flood(1000)  # Warm up the caches before measuring.
        before = memory_bytes(victim)
        flood(20_000)
        assert memory_bytes(victim) - before < MAX_GROWTH_BYTES
