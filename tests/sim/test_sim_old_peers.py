"""A peer of release 0.4 or earlier is refused, and leaves no lasting trouble behind."""

import pytest

from meshnet.core.discovery.backoff import REJECTED_DELAY_S
from meshnet.core.engine.config import EngineConfig
from meshnet.core.engine.diagnostics import find_troubles
from meshnet.core.engine.explain import explain_peer
from meshnet.core.engine.symptoms import Symptoms
from meshnet.core.topology.records import MANY_CHANNELS, PeerRecord
from meshnet.errors import CloseCode
from meshnet.events import LinkEstablished, LinkRefused
from meshnet.report import ExplainCause
from meshnet.testing import Cluster

OLD = {"version": "0.4.0"}


@pytest.fixture
def cluster(monkeypatch):
    """Return a cluster in which a host with the settings `OLD` publishes the record of 0.4."""
    describe = EngineConfig.description.fget

    def describe_by_version(config):
        description = describe(config)
        omitted = MANY_CHANNELS if config.version == OLD["version"] else 0
        return description.replaced(capabilities=description.capabilities & ~omitted)

    monkeypatch.setattr(EngineConfig, "description", property(describe_by_version))
    return Cluster()


def list_troubles(host):
    return [each.id for each in find_troubles(host.engine.parts, Symptoms(), host.cluster.now)]


def connect(cluster, dialler):
    new, old = cluster.add("new"), cluster.add("old", **OLD)
    if dialler == "new":
        new.connect(old)
    else:
        old.connect(new)
    cluster.run_for(5)
    return new, old


each_dialler = pytest.mark.parametrize("dialler", ["new", "old"])


@each_dialler
def test_old_peer_is_refused_and_dialled_rarely(cluster, dialler):
    new, old = connect(cluster, dialler)
    links, refusals = len(new.events_of(LinkEstablished)), len(new.events_of(LinkRefused))
    cluster.run_for(20 * REJECTED_DELAY_S)
    assert (new.reached, old.reached, list_troubles(new)) == (set(), set(), ["peer-too-old"])
    assert len(new.events_of(LinkEstablished)) == links
    # The dialler has a configured and a discovered target, and the listener a discovered one.
    assert 0 < len(new.events_of(LinkRefused)) - refusals <= 3 * 21
    if dialler == "old":
        assert old.events_of(LinkRefused)[-1].code is CloseCode.OTHER_VERSION
        assert list_troubles(old) == ["link-refused"]


@each_dialler
def test_upgraded_host_is_accepted_and_refused_again_after_a_rollback(cluster, dialler):
    new, old = connect(cluster, dialler)
    cluster.run_for(60)
    old.stop()
    old.start(version="0.5.0")
    cluster.run_until(cluster.meshed, within_s=REJECTED_DELAY_S + 5)
    cluster.run_for(5)
    assert list_troubles(new) == []

    old.stop()
    old.start(**OLD)
    cluster.run_for(REJECTED_DELAY_S + 5)
    assert (new.reached, list_troubles(new)) == (set(), ["peer-too-old"])


@pytest.mark.parametrize("restarts", [False, True])
def test_record_of_a_stopped_old_peer_is_not_reported_as_too_old(cluster, restarts):
    new, old = connect(cluster, "old")
    old.crash()
    if restarts:
        new.stop()
        new.start()
    cluster.run_for(1 if restarts else 61)
    assert new.engine.parts.records[old.name].predates_last_release
    assert "peer-too-old" not in list_troubles(new)


def test_old_peer_behind_a_tolerant_neighbour_gets_no_session(cluster, monkeypatch):
    """A host of 0.5 links to both releases, and passes on the records of each."""
    new, old = cluster.add("new", discovery=False), cluster.add("old", discovery=False, **OLD)
    relay = cluster.add("relay", discovery=False)
    is_too_old = PeerRecord.predates_last_release.fget

    def is_too_old_for_new_host(record):
        return is_too_old(record) and record is new.engine.parts.records.get(record.name)

    monkeypatch.setattr(PeerRecord, "predates_last_release", property(is_too_old_for_new_host))
    for host in (old, new):
        host.connect(relay)
    cluster.run_for(120)
    assert (relay.reached, list_troubles(new)) == ({new.name, old.name}, ["peer-too-old"])
    assert new.reached == {relay.name}
    [cause] = explain_peer(new.engine.parts, old.name, cluster.now)
    assert cause["cause"] == ExplainCause.LINK_REFUSED
