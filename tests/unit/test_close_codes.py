"""Every close code, exchanged in both directions between a real engine and a scripted peer."""

from collections.abc import Callable

import pytest

from meshnet.core.links.manager import HANDSHAKE_TIMEOUT_S, LINK_TIMEOUT_S
from meshnet.errors import CloseCode
from meshnet.events import LinkLost, LinkRefused
from meshnet.wire.identity import Identity
from meshnet.wire.link import FrameKind, LinkClosed, LinkConfig
from meshnet.wire.messages import MessageType
from meshnet.wire.tokens import Token
from support.link_pair import LinkEnd, frame, hello
from support.rosters import OWNER, RosterPeer, create_locked_engine
from support.samples import ALICE, BOB, CAROL, NETWORK_ID, OTHER_PSK, PSK, link_config
from support.scripted_peer import ENGINE_AT, ScriptedPeer, create_engine

OWN_INCARNATION, OTHER_INCARNATION = 7, 8

# Each case makes the engine close one link, and returns the scripted peer at its other end.


def connect_inbound(config: LinkConfig) -> ScriptedPeer:
    """Return a scripted peer that has dialled the engine."""
    peer = ScriptedPeer(create_engine())
    peer.end = LinkEnd.dialler(config)
    return peer.dial()


def connect_outbound(config: LinkConfig) -> ScriptedPeer:
    """Return a scripted peer that the engine has dialled."""
    peer = ScriptedPeer(create_engine(life=OWN_INCARNATION))
    peer.engine.connect(peer.at.host, peer.at.port, peer.now)
    peer.drain()
    peer.end = LinkEnd.listener(config)
    return peer.open_link(target_id=peer.dials[0].target_id)


def establish_link() -> ScriptedPeer:
    peer = ScriptedPeer(create_engine()).dial()
    assert peer.established()
    return peer


def send_unauthenticated(data: bytes) -> ScriptedPeer:
    """Return an unauthenticated connection that has sent only ``data``."""
    peer = ScriptedPeer(create_engine())
    peer.engine.link_opened(peer.link, peer.at, None, peer.now)
    peer.send_raw_bytes(data)
    return peer


def other_network() -> ScriptedPeer:
    return send_unauthenticated(hello(network=b"another!"))


def other_version() -> ScriptedPeer:
    return send_unauthenticated(hello(lowest=2, highest=3))


def wrong_password() -> ScriptedPeer:
    return connect_inbound(link_config(BOB, psk=OTHER_PSK))


def bad_identity() -> ScriptedPeer:
    # The payload holds Carol's public key, but the handshake uses Bob's Noise key.
    return connect_inbound(
        LinkConfig(BOB.replaced(public_key=CAROL.public_key), NETWORK_ID, (PSK,))
    )


def self_connection() -> ScriptedPeer:
    return connect_outbound(link_config(ALICE, life=OWN_INCARNATION))


def same_identity() -> ScriptedPeer:
    return connect_outbound(link_config(ALICE, life=OTHER_INCARNATION))


def duplicate_link() -> ScriptedPeer:
    first = establish_link()
    second = first.add_peer(BOB)
    second.end = LinkEnd.dialler(link_config(BOB), seed=2, serial=2)
    second.dial()
    assert second.established()
    return first


def protocol_error() -> ScriptedPeer:
    peer = establish_link()
    peer.send_record(b"\x01short")
    return peer


def protocol_error_during_handshake() -> ScriptedPeer:
    return send_unauthenticated(hello() + b"\0\0")


def timeout() -> ScriptedPeer:
    peer = establish_link()
    peer.wait(LINK_TIMEOUT_S + 0.1)
    return peer


def timeout_during_handshake() -> ScriptedPeer:
    peer = send_unauthenticated(hello())
    peer.wait(HANDSHAKE_TIMEOUT_S + 0.1)
    return peer


def shutdown() -> ScriptedPeer:
    peer = establish_link()
    peer.engine.stop(peer.now)
    peer.drain()
    return peer


def shutdown_during_handshake() -> ScriptedPeer:
    peer = send_unauthenticated(hello())
    peer.engine.stop(peer.now)
    peer.drain()
    return peer


def too_many_links() -> ScriptedPeer:
    first = ScriptedPeer(create_engine(conn_limit=1)).dial()
    second = first.add_peer(CAROL).dial()
    assert first.established()
    return second


def unneeded_link() -> ScriptedPeer:
    """Request pruning on seven links; the engine closes those beyond its degree of four."""
    first = ScriptedPeer(create_engine(degree=4)).dial()
    more = (Identity.of_seed(bytes((number,)) * 32) for number in range(1, 7))
    guests = [first, *(first.add_peer(peer).dial() for peer in more)]
    first.wait(0.1)
    for peer in guests:
        peer.send_message(MessageType.UNNEEDED, b"")
    assert sum(peer.established() for peer in guests) >= 4
    return next(peer for peer in guests if peer.closed())


def not_a_member() -> ScriptedPeer:
    return RosterPeer(create_locked_engine(), CAROL).dial().send_credential()


def join_deferred() -> ScriptedPeer:
    """Present a token whose invitation has not reached the engine."""
    peer = RosterPeer(create_locked_engine(), CAROL).dial()
    return peer.send_join(Token(OWNER, bytes(32))).send_credential()


# (code, whether it is sent encrypted, case), as in the table of wire.md section 3.3.
CASES: list[tuple[CloseCode, bool, Callable[[], ScriptedPeer]]] = [
    (CloseCode.OTHER_NETWORK, False, other_network),
    (CloseCode.OTHER_VERSION, False, other_version),
    (CloseCode.WRONG_PASSWORD, False, wrong_password),
    (CloseCode.BAD_IDENTITY, False, bad_identity),
    (CloseCode.SELF, False, self_connection),
    (CloseCode.SAME_IDENTITY, False, same_identity),
    (CloseCode.DUPLICATE_LINK, True, duplicate_link),
    (CloseCode.PROTOCOL_ERROR, True, protocol_error),
    (CloseCode.PROTOCOL_ERROR, False, protocol_error_during_handshake),
    (CloseCode.TIMEOUT, True, timeout),
    (CloseCode.TIMEOUT, False, timeout_during_handshake),
    (CloseCode.SHUTDOWN, True, shutdown),
    (CloseCode.SHUTDOWN, False, shutdown_during_handshake),
    (CloseCode.TOO_MANY_LINKS, True, too_many_links),
    (CloseCode.UNNEEDED_LINK, True, unneeded_link),
    (CloseCode.NOT_A_MEMBER, True, not_a_member),
    (CloseCode.JOIN_DEFERRED, True, join_deferred),
]


@pytest.mark.parametrize(
    ("code", "encrypted", "case"), CASES, ids=[case.__name__ for _, _, case in CASES]
)
def test_close_code_is_the_last_frame_sent(
    code: CloseCode, encrypted: bool, case: Callable[[], ScriptedPeer]
) -> None:
    peer = case()
    assert peer.closed()
    if encrypted:
        assert peer.end.closed == [LinkClosed(code, code.text, authenticated=True)]
    else:
        assert peer.received_bytes.endswith(frame(FrameKind.CLOSE, bytes((code,))))
        [refused] = [event for event in peer.events if isinstance(event, LinkRefused)]
        assert (refused.code, refused.by_peer) == (code, False)


def test_every_code_has_a_case() -> None:
    assert {code for code, _, _ in CASES} == set(CloseCode)


@pytest.mark.parametrize("code", CloseCode)
def test_plaintext_close_code_is_attributed_to_the_remote_end(
    code: CloseCode,
) -> None:
    peer = ScriptedPeer(create_engine())
    peer.engine.connect(peer.at.host, peer.at.port, peer.now)
    peer.drain()
    peer.engine.link_opened(peer.link, peer.at, peer.dials[0].target_id, peer.now)
    peer.send_raw_bytes(hello() + frame(FrameKind.CLOSE, bytes((code,))))
    assert peer.closed()
    [refused] = [event for event in peer.events if isinstance(event, LinkRefused)]
    assert refused == LinkRefused(peer.at, True, code.text, code, by_peer=True)


@pytest.mark.parametrize("code", CloseCode)
def test_encrypted_close_code_closes_the_link_with_its_text(
    code: CloseCode,
) -> None:
    peer = establish_link()
    peer.end.protocol.close(code)
    peer.pump()
    assert peer.closed()
    [lost] = [event for event in peer.events if isinstance(event, LinkLost)]
    assert lost == LinkLost(BOB.name, code.text)


def test_unknown_close_code_is_a_protocol_error() -> None:
    peer = ScriptedPeer(create_engine())
    peer.engine.link_opened(peer.link, ENGINE_AT, None, peer.now)
    peer.send_raw_bytes(hello() + frame(FrameKind.CLOSE, b"\xc8"))
    [refused] = [event for event in peer.events if isinstance(event, LinkRefused)]
    assert (refused.code, refused.by_peer) == (CloseCode.PROTOCOL_ERROR, True)
    assert "200" in refused.reason
