"""A link can rekey at any point in the stream without losing or reordering records."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.errors import CloseCode, RemoteProtocolError
from meshnet.wire import link, noise
from meshnet.wire.key_lifetime import REJECT_AFTER_S, REKEY_AFTER_S
from meshnet.wire.link import FrameKind, LinkState
from support.link_pair import LinkEnd, create_link_pair, frame, pump
from support.samples import ALICE, BOB, CAROL, OTHER_PSK, PSK, link_config

DUE = REKEY_AFTER_S + 5.1


def established() -> tuple[LinkEnd, LinkEnd]:
    dialler, listener = create_link_pair(link_config(ALICE), link_config(BOB))
    assert dialler.protocol.state is listener.protocol.state is LinkState.ESTABLISHED
    return dialler, listener


def keys(end: LinkEnd) -> set[bytes]:
    send, receive = end.protocol._send, end.protocol._receive
    assert send is not None
    assert receive is not None
    return {send.key, receive.key}


def kinds(stream: bytes) -> list[int]:
    found = []
    while stream:
        size = 2 + int.from_bytes(stream[:2], "big")
        found.append(stream[2])
        stream = stream[size:]
    return found


def test_dialler_rekeys_when_due_and_both_ends_get_new_keys() -> None:
    dialler, listener = established()
    before = keys(dialler)
    assert REKEY_AFTER_S <= dialler.protocol.next_deadline() <= REKEY_AFTER_S + 5
    assert dialler.protocol.rekey_if_due(REKEY_AFTER_S - 0.1)
    assert dialler.protocol.data_to_send() == b""
    assert dialler.protocol.rekey_if_due(DUE)
    pump(dialler, listener, now=DUE)
    assert keys(dialler) == keys(listener)
    assert not before & keys(dialler)
    for end, other in ((dialler, listener), (listener, dialler)):
        end.protocol.send_record(b"by new keys")
        pump(end, other, now=DUE)
        assert other.records == [b"by new keys"]
        assert end.error is None
    assert dialler.protocol.next_deadline() >= DUE + REKEY_AFTER_S
    assert listener.protocol.next_deadline() == DUE + REJECT_AFTER_S


def test_listener_never_initiates_a_rekey() -> None:
    dialler, listener = established()
    assert listener.protocol.rekey_if_due(DUE)
    assert listener.protocol.data_to_send() == b""
    assert dialler.protocol.rekey_if_due(DUE)
    assert dialler.protocol.rekey_if_due(DUE + 1)
    assert kinds(dialler.protocol.data_to_send()) == [FrameKind.REKEY]


def test_receiving_data_triggers_a_due_rekey() -> None:
    dialler, listener = established()
    before = keys(dialler)
    listener.protocol.send_record(b"late")
    pump(listener, dialler, now=DUE)
    assert dialler.records == [b"late"]
    assert not before & keys(dialler)


def test_frame_count_in_either_direction_triggers_a_rekey() -> None:
    for busy in ("_send", "_receive"):
        dialler, listener = established()
        before = keys(dialler)
        other = "_receive" if busy == "_send" else "_send"
        for end, direction in ((dialler, busy), (listener, other)):
            getattr(end.protocol, direction).counter = link.REKEY_AFTER_FRAMES
        assert dialler.protocol.rekey_if_due(1.0)
        pump(dialler, listener, now=1.0)
        assert not before & keys(listener)
        assert keys(dialler) == keys(listener)


@pytest.mark.slow
@given(st.integers(0, 2**32), st.integers(1, 30))
def test_records_stay_intact_and_ordered_across_rekeys(seed: int, renewals: int) -> None:
    rng = random.Random(seed)
    dialler, listener = established()
    sent: dict[int, list[bytes]] = {0: [], 1: []}
    ends = (dialler, listener)
    pipes = [b"", b""]
    seen = {frozenset(keys(dialler))}
    for _ in range(renewals * 10):
        which = rng.randrange(2)
        action = rng.randrange(4)
        if action == 0:
            record = rng.randbytes(rng.randrange(1, 90))
            sent[which].append(record)
            ends[which].protocol.send_record(record)
        elif action == 1:
            # The other calls use time 0, so a rekey is due again after each one.
            assert dialler.protocol.rekey_if_due(DUE)
        else:
            pipes[which] += ends[which].protocol.data_to_send()
            size = rng.randrange(len(pipes[which]) + 1)
            ends[1 - which].receive(pipes[which][:size])
            pipes[which] = pipes[which][size:]
        seen.add(frozenset(keys(dialler)))
    for which in (0, 1, 0, 1, 0, 1, 0, 1):
        ends[1 - which].receive(pipes[which] + ends[which].protocol.data_to_send())
        pipes[which] = b""
    assert dialler.error is listener.error is None
    assert listener.records == sent[0]
    assert dialler.records == sent[1]
    assert keys(dialler) == keys(listener)
    assert all(not one & other for one in seen for other in seen if one is not other)


def test_expired_keys_neither_send_nor_receive_at_either_end() -> None:
    for which in (0, 1):
        ends = established()
        end, other = ends[which], ends[1 - which]
        other.protocol.send_record(b"too late")
        late = other.protocol.data_to_send()
        end.receive(late, REJECT_AFTER_S)
        assert end.records == []
        assert end.error is not None
        assert (str(end.error), end.error.code) == (link.KEYS_EXPIRED, CloseCode.TIMEOUT)
        assert end.protocol.state is LinkState.CLOSED
        assert end.protocol.data_to_send() == b""
        assert not other.protocol.rekey_if_due(REJECT_AFTER_S)
        assert other.protocol.data_to_send() == b""


def test_exhausted_keys_close_the_link() -> None:
    dialler, _ = established()
    assert dialler.protocol._send is not None
    dialler.protocol._send.counter = link.MAX_FRAMES
    assert not dialler.protocol.rekey_if_due(1.0)


def test_no_key_and_counter_pair_is_used_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    seen: set[tuple[bytes, int]] = set()
    encrypt = noise.CipherState.encrypt

    def watched(state: noise.CipherState, ad: bytes, plaintext: bytes) -> bytes:
        if ad[2:3] in (bytes((FrameKind.RECORD,)), bytes((FrameKind.REKEY,))) and len(ad) == 3:
            assert (state.key, state.counter) not in seen
            seen.add((state.key, state.counter))
        return encrypt(state, ad, plaintext)

    monkeypatch.setattr(noise.CipherState, "encrypt", watched)
    dialler, listener = established()
    for iteration in range(1, 20):
        now = iteration * DUE
        for end in (dialler, listener):
            end.protocol.send_record(b"text")
        assert dialler.protocol.rekey_if_due(now)
        pump(dialler, listener, now=now)
    assert len(dialler.records) == len(listener.records) == 19
    # The dialler's last sending key has encrypted only its confirmation.
    assert len({key for key, _ in seen}) == 2 * 19 + 1


# Password changes during a link's lifetime.


def rekey(dialler: LinkEnd, listener: LinkEnd) -> None:
    dialler.protocol.rekey_if_due(DUE)
    pump(dialler, listener, now=DUE)


def test_rekey_uses_the_current_psks() -> None:
    dialler, listener = established()
    dialler.protocol.use_psks((PSK, OTHER_PSK))
    listener.protocol.use_psks((OTHER_PSK,))
    before = keys(dialler)
    rekey(dialler, listener)
    assert dialler.error is listener.error is None
    assert not before & keys(listener)


def test_rekey_with_a_removed_password_reports_wrong_password() -> None:
    dialler, listener = established()
    listener.protocol.use_psks((OTHER_PSK,))
    rekey(dialler, listener)
    assert dialler.close_code is CloseCode.WRONG_PASSWORD
    assert listener.closed == [] or listener.close_code is CloseCode.WRONG_PASSWORD


def test_peer_with_a_removed_password_cannot_extend_its_link() -> None:
    # It can signal the key switch under the old key, but cannot prove that it has the new one.
    dialler, listener = established()
    listener.protocol.use_psks((OTHER_PSK,))
    assert dialler.protocol.rekey_if_due(DUE)
    listener.receive(dialler.protocol.data_to_send(), DUE)
    listener.receive(sealed(dialler, b""), DUE)
    assert listener.protocol.next_deadline() == REJECT_AFTER_S
    assert listener.protocol.rekey_if_due(REJECT_AFTER_S - 1)
    assert not listener.protocol.rekey_if_due(REJECT_AFTER_S)


def test_key_age_starts_at_the_response_not_the_confirmation() -> None:
    dialler, listener = established()
    assert dialler.protocol.rekey_if_due(DUE)
    listener.receive(dialler.protocol.data_to_send(), DUE)
    dialler.receive(listener.protocol.data_to_send(), DUE)
    listener.receive(dialler.protocol.data_to_send(), DUE + 9)
    assert listener.protocol.next_deadline() == DUE + REJECT_AFTER_S
    assert listener.records == []


# Invalid rekey messages.


def provoke(end: LinkEnd, data: bytes) -> RemoteProtocolError:
    end.receive(data)
    assert end.error is not None
    assert end.protocol.state is LinkState.CLOSED
    return end.error


def sealed(end: LinkEnd, plaintext: bytes) -> bytes:
    end.protocol._send_sealed(FrameKind.REKEY, plaintext)
    return end.protocol.data_to_send()


def test_unencrypted_rekey_is_rejected() -> None:
    _, listener = established()
    assert provoke(listener, frame(FrameKind.REKEY, bytes(96))).code is CloseCode.PROTOCOL_ERROR


def test_rekey_before_establishment_is_rejected() -> None:
    dialler = LinkEnd.dialler(link_config(ALICE))
    listener = LinkEnd.listener(link_config(BOB))
    listener.receive(dialler.protocol.data_to_send())
    assert provoke(listener, frame(FrameKind.REKEY, bytes(96))).code is CloseCode.PROTOCOL_ERROR


@pytest.mark.parametrize("message", [b"", b"\x09" * 96, b"short"])
def test_invalid_rekey_initiation_is_rejected(message: bytes) -> None:
    dialler, listener = established()
    assert provoke(listener, sealed(dialler, message)).code is CloseCode.PROTOCOL_ERROR


def test_unsolicited_rekey_response_is_rejected() -> None:
    dialler, listener = established()
    assert provoke(dialler, sealed(listener, bytes(48))).code is CloseCode.PROTOCOL_ERROR


def test_forged_rekey_response_is_rejected() -> None:
    dialler, listener = established()
    assert dialler.protocol.rekey_if_due(DUE)
    assert provoke(dialler, sealed(listener, bytes(48))).code is CloseCode.WRONG_PASSWORD


def test_nested_rekey_is_rejected() -> None:
    dialler, listener = established()
    assert dialler.protocol.rekey_if_due(DUE)
    listener.receive(dialler.protocol.data_to_send())
    assert provoke(listener, sealed(dialler, b"\x09" * 96)).code is CloseCode.PROTOCOL_ERROR


def test_another_identity_cannot_take_over_a_link_by_rekeying() -> None:
    dialler, listener = established()
    dialler.protocol._config = dialler.protocol._config.replaced(identity=CAROL)
    assert dialler.protocol.rekey_if_due(DUE)
    assert provoke(listener, dialler.protocol.data_to_send()).code is CloseCode.BAD_IDENTITY


def test_rekey_is_bound_to_its_link() -> None:
    (dialler, listener), (elsewhere, _) = (
        established(),
        create_link_pair(link_config(ALICE, life=5), link_config(BOB)),
    )
    dialler.protocol._handshake_hash = elsewhere.protocol._handshake_hash
    assert dialler.protocol.rekey_if_due(DUE)
    sent = dialler.protocol.data_to_send()
    assert provoke(listener, sent).code is CloseCode.PROTOCOL_ERROR
