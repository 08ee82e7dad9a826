"""Which drops of plaintext make a node encrypt, although the route lookup permits plaintext."""

from ipaddress import ip_address

from meshnet.linux.plaintext_guard import DropHistory

PEER = {ip_address("192.0.2.2")}


def test_drop_without_a_change_of_the_routes_counts_at_once():
    assert DropHistory().find_lasting(PEER, has_changed=False, now=5.0) == PEER


def test_drops_that_briefly_outlast_the_poll_after_a_change_do_not_count():
    history = DropHistory()
    assert not history.find_lasting(PEER, has_changed=True, now=0.0)
    assert not history.find_lasting(PEER, has_changed=False, now=5.0)
    assert not history.find_lasting(set(), has_changed=False, now=10.0)
    assert history.find_lasting(PEER, has_changed=False, now=15.0) == PEER


def test_continuous_changes_do_not_hide_lasting_drops():
    history = DropHistory()
    found = [history.find_lasting(PEER, has_changed=True, now=now / 2) for now in range(10)]
    assert (found[1], found[-1]) == (set(), PEER)


def test_separate_changes_do_not_add_up():
    history = DropHistory()
    for now in range(0, 60, 10):
        assert not history.find_lasting(PEER, has_changed=True, now=now)
        assert not history.find_lasting(set(), has_changed=False, now=now + 5)
