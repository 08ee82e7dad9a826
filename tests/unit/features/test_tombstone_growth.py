"""Ten years of daily deployments fit the limits, although tombstones are never collected.

A deployment has five services and a policy. docs/internals/services.md states these figures.
"""

import random
from collections import defaultdict

from meshnet.core.gossip.state.fragments import MAX_FRAGMENT_BYTES
from meshnet.core.gossip.state.merkle import get_entry_size
from meshnet.core.gossip.state.replica import MAX_TOTAL_BYTES
from meshnet.crdt.dots import Origin
from meshnet.crdt.record_map import RecordMap
from meshnet.features.services.definitions.records import Record, format_key, pack_record
from meshnet.features.services.definitions.registry import MAX_CHANNEL_BYTES, MAX_HOST_BYTES
from meshnet.features.services.model import ServiceId
from meshnet.features.services.syntax import build_definition
from meshnet.ids import PeerName
from support.matrix import sample

DAYS, SERVICES, MIB = 3653, 5, 1 << 20
HOSTS = [PeerName(bytes([number + 1]) * 16) for number in range(100)]
OPTIONS = pack_record(Record(build_definition(["80:8080"], check="http:/health")))
POLICY = bytes(500)


class Channel:
    """A permanent channel, with the entries of each writer's fragment."""

    def __init__(self):
        self._value, self._entries = RecordMap(), defaultdict(dict)

    def write(self, host, put=(), remove=()):
        delta = self._value.write(Origin(host, 1), dict(put), remove)
        self._value.apply(delta)
        self._entries[host] |= delta.to_entries(host)

    def measure(self):
        return [sum(map(get_entry_size, each.items())) for each in self._entries.values()]


def build_service(number, project):
    id_ = ServiceId(f"service-{number}", project, f"{project}_default")
    return {id_.key: OPTIONS, format_key(id_, f"10.32.100.{100 + number}"): b""}


def deploy_under_new_names(hosts):
    """Return the ten-year size of each fragment of the services, and of the policies."""
    services, policies, rng, days = Channel(), Channel(), random.Random(1), sample(range(DAYS), 50)
    for day in days:
        project = f"shop-{day:08}"
        deployment = [(services, build_service(number, project)) for number in range(SERVICES)]
        for channel, records in (*deployment, (policies, {project: POLICY})):
            channel.write(rng.choice(hosts), put=records)
            channel.write(rng.choice(hosts), remove=records)
    return [[size * DAYS / len(days) for size in each.measure()] for each in (services, policies)]


def test_new_names_fit_if_one_host_writes_them_all():
    [services], [policies] = deploy_under_new_names(HOSTS[:1])
    assert services < 5 * MIB < MAX_HOST_BYTES
    assert policies < 0.4 * MIB < MAX_FRAGMENT_BYTES


def test_new_names_fit_if_any_host_creates_or_removes_them():
    services, policies = deploy_under_new_names(HOSTS)
    assert sum(services) < 11 * MIB < MAX_CHANNEL_BYTES
    assert sum(policies) < 2.5 * MIB < MAX_TOTAL_BYTES - MAX_CHANNEL_BYTES


def test_stable_names_level_off_once_every_host_has_changed_them():
    services, policies, sizes = Channel(), Channel(), []
    for hosts in HOSTS, HOSTS, HOSTS[:5]:
        for host in hosts:
            services.write(host, build_service(0, "shop"))
            policies.write(host, {"shop": POLICY})
        sizes.append((sum(services.measure()), sum(policies.measure())))
    assert sizes[1] == sizes[2]
    assert SERVICES * sizes[2][0] < 12 * MIB < MAX_CHANNEL_BYTES
    assert sizes[2][1] < MIB < MAX_TOTAL_BYTES - MAX_CHANNEL_BYTES
