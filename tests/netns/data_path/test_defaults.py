"""The user-space path passes the contract to which the tier `vm` holds the fast path."""

import socket

from netns.fixtures.defaults import DefaultsContract
from support.flow_cache import CACHE_OFF
from support.matrix import deep_only


# Other tests of this tier cover each feature on this path.
@deep_only
class TestUserSpace(DefaultsContract):
    path, protocol = "direct", socket.IPPROTO_UDP

    @classmethod
    def prepare(cls, site):
        return ("--fastpath", "off")


@deep_only
class TestUserSpaceWithoutCache(TestUserSpace):
    @classmethod
    def prepare(cls, site):
        return (*super().prepare(site), CACHE_OFF)
