"""Property tests of cipher negotiation."""

from hypothesis import given

from meshnet.wire.ciphers import CipherId, choose
from support.strategies import CIPHER_LISTS

Ciphers = tuple[CipherId, ...]


@given(CIPHER_LISTS, CIPHER_LISTS)
def test_a_common_cipher_is_chosen_if_one_exists(one: Ciphers, two: Ciphers) -> None:
    chosen = choose(one, two)
    if set(one) & set(two):
        assert chosen in one
        assert chosen in two
    else:
        assert chosen is None


@given(CIPHER_LISTS, CIPHER_LISTS)
def test_worst_rank_of_the_choice_is_the_same_in_both_roles(one: Ciphers, two: Ciphers) -> None:
    forward, reverse = choose(one, two), choose(two, one)
    assert (forward is None) == (reverse is None)
    if forward is not None and reverse is not None:
        assert worse_rank(forward, one, two) == worse_rank(reverse, one, two)


@given(CIPHER_LISTS, CIPHER_LISTS)
def test_choice_minimises_the_worst_rank(one: Ciphers, two: Ciphers) -> None:
    chosen = choose(one, two)
    for other in set(one) & set(two):
        assert chosen is not None
        assert worse_rank(chosen, one, two) <= worse_rank(other, one, two)


@given(CIPHER_LISTS)
def test_equal_preferences_select_the_first_cipher(one: Ciphers) -> None:
    assert choose(one, one) == (one[0] if one else None)


def worse_rank(cipher: CipherId, one: Ciphers, two: Ciphers) -> int:
    return max(one.index(cipher), two.index(cipher))
