"""Only a user that had a port before it was published keeps it."""

import asyncio

from meshnet.features.services.balancer.published import (
    BOOT_GRACE_S,
    RESTART_GRACE_S,
    EarlierUsers,
    PortUser,
    name_user,
)
from meshnet.testing import MemoryState

DAEMON, OTHER = PortUser("root"), PortUser("nobody")
SSHD = PortUser(name_user(0))


def test_an_earlier_user_may_restart_but_not_return_after_the_grace_period():
    users = EarlierUsers()
    assert users.update(b"a", {DAEMON}, set(), 0) == [DAEMON]
    assert users.update(b"a", {OTHER}, set(), 1) == [DAEMON]
    assert users.update(b"a", {DAEMON, OTHER}, set(), 2) == [DAEMON]
    assert users.update(b"a", {OTHER}, set(), 2 + RESTART_GRACE_S) == []
    assert users.update(b"a", {DAEMON}, set(), 3 + RESTART_GRACE_S) == []


def test_the_order_outlasts_a_restart_of_the_node_but_not_the_publication():
    state, before, after = MemoryState(), EarlierUsers(), EarlierUsers()
    before.load(state, 0)
    for key, present in {b"taken": {DAEMON}, b"free": set(), b"removed": set()}.items():
        before.update(key, present, set(), 0)
    asyncio.run(before.save({b"taken", b"free"}))
    after.load(state.next_life(), 100)
    assert after.update(b"taken", set(), set(), 99) == [DAEMON]
    assert after.update(b"free", {OTHER, SSHD}, set(), 99) == []
    assert after.update(b"removed", {OTHER}, set(), 99) == [OTHER]


def test_roots_daemon_that_boots_after_the_node_keeps_a_port_without_a_record():
    users = EarlierUsers()
    for key in (b"ssh", b"late"):
        assert users.update(key, set(), set(), 10) == []
    assert users.update(b"ssh", {SSHD, OTHER}, set(), 20) == [SSHD]
    assert users.update(b"ssh", {SSHD}, set(), BOOT_GRACE_S) == [SSHD]
    assert users.update(b"late", {SSHD}, set(), BOOT_GRACE_S) == []
