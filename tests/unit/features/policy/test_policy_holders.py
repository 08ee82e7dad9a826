"""Which host holds an address that several endpoint records list."""

from ipaddress import ip_address

import pytest

from meshnet.features.policy.binding.holders import Holders
from meshnet.features.policy.binding.stored import load_pins, load_seniors, save_seniors
from meshnet.ids import mac_of
from support.samples import identity, mac

US, HONEST, LIAR = (identity(number).name for number in (1, 2, 3))
ADDRESS = ip_address("10.32.0.5").packed


class Receiver:
    """A host that sees claims to one address, whose owner in IPAM is ``owner``."""

    def __init__(self, owner=None, seniors=(), address=ADDRESS):
        self.owner, self.address, self.holder = owner, address, None
        self.holders = Holders(US, lambda _: self.owner, dict(seniors))

    def settle(self, absent=()):
        for address in self.holders.list_unsettled():
            self.holder = self.holders.settle(address, absent)
        return self.holder

    def claim(self, *hosts):
        for host in hosts:
            self.holders.replace_claims(host, (), [self.address])
        return self.settle()

    def withdraw(self, host):
        self.holders.replace_claims(host, [self.address], ())
        return self.settle()


@pytest.mark.parametrize("address", [ADDRESS, mac(7)])
def test_earlier_holder_keeps_its_address_until_it_withdraws(address):
    receiver = Receiver(address=address)
    assert [receiver.claim(HONEST), receiver.claim(LIAR)] == [HONEST, HONEST]
    assert receiver.holders.list_losses() == {LIAR: {address}}
    assert receiver.withdraw(HONEST) == LIAR
    assert not receiver.holders.list_losses()
    assert receiver.withdraw(LIAR) is None
    assert not receiver.holders.seniors
    assert not receiver.holders.list_unsettled()


def test_rewritten_record_keeps_its_seniority():
    receiver = Receiver()
    receiver.claim(HONEST)
    receiver.claim(LIAR)
    receiver.holders.replace_claims(HONEST, [ADDRESS], [ADDRESS])
    assert receiver.settle() == HONEST


def test_forged_ownership_does_not_beat_seniority():
    receiver = Receiver(owner=HONEST)
    receiver.claim(HONEST)
    receiver.owner = LIAR
    assert receiver.claim(LIAR) == HONEST


def test_listing_an_address_before_its_owner_allocates_it_earns_no_seniority():
    receiver = Receiver(owner=HONEST)
    assert [receiver.claim(LIAR), receiver.claim(HONEST)] == [LIAR, HONEST]


def test_record_that_precedes_its_ownership_earns_seniority_with_it():
    receiver = Receiver(owner=US)
    receiver.claim(HONEST)
    receiver.owner = HONEST
    receiver.settle()
    receiver.owner = LIAR
    assert receiver.claim(LIAR) == HONEST


@pytest.mark.parametrize(
    ("receiver", "expected"),
    [
        (Receiver(owner=HONEST), HONEST),
        (Receiver(address=mac_of(HONEST)), HONEST),
        (Receiver(owner=LIAR, seniors={ADDRESS: HONEST}), HONEST),
        (Receiver(owner=US), None),
        (Receiver(), None),
        (Receiver(address=mac(7)), None),
    ],
)
def test_receiver_that_sees_both_claims_at_once(receiver, expected):
    assert receiver.claim(LIAR, HONEST) == expected
    assert receiver.holders.list_losses().keys() == {LIAR, HONEST} - {expected}


def test_absent_holder_yields_only_until_it_returns():
    receiver = Receiver()
    receiver.claim(HONEST)
    receiver.claim(LIAR)
    absences = {HONEST}, {HONEST, LIAR}, {HONEST}, ()
    assert [receiver.settle(each) for each in absences] == [LIAR, HONEST, LIAR, HONEST]


def test_absence_of_the_other_claimant_earns_no_seniority():
    receiver = Receiver()
    receiver.claim(LIAR, HONEST)
    assert [receiver.settle({HONEST}), receiver.settle()] == [LIAR, None]


def test_host_trusts_its_own_records():
    receiver = Receiver(owner=LIAR)
    assert [receiver.claim(LIAR), receiver.claim(US)] == [LIAR, US]


def test_stored_senior_that_lists_nothing_is_forgotten():
    receiver = Receiver(seniors={ADDRESS: HONEST})
    receiver.settle()
    assert (receiver.holders.seniors, receiver.holders.has_new_seniors) == ({}, True)


def test_seniors_survive_in_their_file_unless_it_is_damaged(tmp_path):
    path = tmp_path / "holders" / "snapshot"
    seniors = {ADDRESS: HONEST, mac(7): HONEST, ip_address("fd00::1").packed: LIAR}
    save_seniors(path, seniors)
    assert (load_seniors(path), load_pins(path)) == (seniors, {mac(7): HONEST})
    path.write_bytes(path.read_bytes()[:-3])
    assert load_seniors(path) == {}
    save_seniors(path, {})
    assert not path.exists()
