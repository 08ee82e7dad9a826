"""Cipher negotiation and the per-machine preference order."""

import itertools

import pytest
from nacl import bindings, exceptions

from meshnet.wire.ciphers import (
    CIPHERS,
    DEFAULT_PREFERENCE,
    LARGEST_TAG_BYTES,
    CipherId,
    choose,
    preference_here,
)

AEGIS, CHACHA = CipherId.AEGIS_128L, CipherId.CHACHA20_POLY1305


@pytest.mark.parametrize(
    ("theirs", "ours", "chosen"),
    [
        ([AEGIS, CHACHA], [AEGIS, CHACHA], AEGIS),
        ([CHACHA, AEGIS], [CHACHA, AEGIS], CHACHA),
        ([AEGIS, CHACHA], [CHACHA, AEGIS], CHACHA),
        ([CHACHA, AEGIS], [AEGIS, CHACHA], AEGIS),
        ([CHACHA], [AEGIS, CHACHA], CHACHA),
        ([AEGIS, CHACHA], [CHACHA], CHACHA),
        ([200, AEGIS], [AEGIS, CHACHA], AEGIS),
        ([200, 201, CHACHA, AEGIS], [AEGIS, CHACHA], CHACHA),
        ([AEGIS, AEGIS, CHACHA], [CHACHA, AEGIS], AEGIS),
    ],
)
def test_cipher_with_the_best_worse_rank_is_chosen(
    theirs: list[int], ours: list[CipherId], chosen: CipherId
) -> None:
    assert choose(theirs, ours) is chosen


@pytest.mark.parametrize("theirs", [[], [200, 0], [CHACHA]])
def test_no_cipher_is_chosen_without_a_common_one(theirs: list[int]) -> None:
    assert choose(theirs, [AEGIS]) is None


def test_cipher_ids_are_stable() -> None:
    assert {number.value: CIPHERS[number].name for number in CipherId} == {
        1: "ChaCha20-Poly1305",
        2: "AEGIS-128L",
    }
    assert set(DEFAULT_PREFERENCE) == set(CIPHERS)
    assert LARGEST_TAG_BYTES == 32


@pytest.fixture
def without_aes(monkeypatch: pytest.MonkeyPatch) -> tuple[CipherId, ...]:
    """Return the preference order of a host whose CPU has no AES instructions."""

    def refuse(*_: object) -> bytes:
        raise exceptions.UnavailableError("no AES instructions")

    monkeypatch.setattr(bindings, "crypto_aead_aes256gcm_encrypt", refuse)
    return preference_here()


def test_aegis_is_avoided_if_either_peer_lacks_aes_instructions(
    without_aes: tuple[CipherId, ...],
) -> None:
    assert without_aes[0] is CHACHA
    for theirs, ours in itertools.product((DEFAULT_PREFERENCE, without_aes), repeat=2):
        is_fast = theirs == ours == DEFAULT_PREFERENCE
        assert choose(theirs, ours) is (AEGIS if is_fast else CHACHA)


def test_aegis_only_peer_can_still_connect(without_aes: tuple[CipherId, ...]) -> None:
    assert choose([AEGIS], without_aes) is choose(without_aes, [AEGIS]) is AEGIS
