"""Traffic resumes within two seconds of roaming, NAT rebinding or system suspend.

Every check also runs with its recovery mechanism disabled, and must then fail.
"""

from collections.abc import Callable

import pytest

from meshnet.core.datapath.rx import Receiver
from meshnet.core.datapath.tx import Transmitter
from meshnet.core.engine.engine import Engine
from meshnet.core.links import manager
from meshnet.core.links.manager import LinkManager
from meshnet.core.sessions import establishment, failure_detector, prober
from meshnet.core.sessions.establishment import SessionEstablisher
from meshnet.events import LinkLost, SessionLost, SessionMoved
from meshnet.ids import Endpoint
from meshnet.testing import Cluster, Host, Nat, NatRule, Transport
from support.clusters import STREAM_INTERVAL_S, announce_macs, form_mesh, stream
from support.matrix import deep_only
from support.samples import ethernet, mac

pytestmark = pytest.mark.slow

# The recovery target after an address change, a NAT rebinding or a resume from suspend.
HEALED_WITHIN_S = 2.0
OUTER, OTHER_OUTER = "198.51.100.1", "198.51.100.2"
NEW_ADDRESS = Endpoint("172.16.0.9", 6783)
SYMMETRIC = NatRule.ADDRESS_AND_PORT_DEPENDENT
NEVER_S = 1e9

Disabler = Callable[[pytest.MonkeyPatch], None]


def build_mesh(count: int, nats: dict[int, Nat] | None = None, **config) -> list[Host]:
    """Build a mesh in which all hosts dial the last one. ``nats`` places hosts behind NATs."""
    cluster = Cluster(seed=4, config=config)
    hosts = cluster.add_many(count)
    for number, nat in (nats or {}).items():
        cluster.put_behind(nat, hosts[number])
    form_mesh(hosts, within_s=15.0, settle_s=5.0, hub=-1)
    announce_macs(hosts)
    for host in hosts:
        host.events.clear()
    return hosts


def exchange_traffic(hosts: list[Host], one: int, other: int) -> None:
    stream(hosts[one], hosts[other], for_s=60.0)
    stream(hosts[other], hosts[one], for_s=60.0)
    hosts[0].cluster.run_for(3.0)


def wait_healed(*hosts: Host) -> None:
    """Assert that each host receives frames again in time, and almost all frames afterwards."""
    cluster = hosts[0].cluster
    started_at = cluster.now
    cluster.run_for(0.05)  # Let the frames in flight arrive.
    for host in hosts:
        host.frames.clear()
    cluster.run_until(lambda: all(host.frames for host in hosts), within_s=HEALED_WITHIN_S - 0.05)
    cluster.run_for(started_at + HEALED_WITHIN_S - cluster.now)
    for host in hosts:
        host.frames.clear()
    cluster.run_for(3.0)
    assert all(len(host.frames) > 3.0 / STREAM_INTERVAL_S * 0.95 for host in hosts)


def all_linked(hosts: list[Host]) -> bool:
    return all(len(host.engine.links.by_peer) == len(hosts) - 1 for host in hosts)


# Patches that each disable one recovery mechanism.


def no_path_change_handling(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Engine, "path_changed", lambda self, now: None)
    no_missed_probe_detection(patch)


def no_address_notification(patch: pytest.MonkeyPatch) -> None:
    """Disable both the kernel's address notification and failure detection."""
    patch.setattr(Host, "notice_move", lambda self: None)
    no_missed_probe_detection(patch)


def no_path_upgrade(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(establishment, "MIN_UPGRADE_BACKOFF_S", NEVER_S)


def no_roaming(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Receiver, "_roam", lambda self, session, source, counter: None)


def no_missed_probe_detection(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(failure_detector, "MISSED_PROBE_S", NEVER_S)


def no_reinitiation(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SessionEstablisher, "reinitiate", lambda self, pair, session, now: None)


def no_link_loss_notification(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        Transmitter, "send_part", lambda self, peer, part, now, expects_response=True: False
    )


def no_keepalive(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(prober, "KEEPALIVE_S", NEVER_S)


def no_link_suspicion(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LinkManager, "check_liveness", lambda self, link, now, wait_s=0.0: None)


# The properties that must hold.


def sessions_roam_immediately() -> None:
    hosts = build_mesh(4)
    exchange_traffic(hosts, 0, 1)
    hosts[0].cluster.move(hosts[0], NEW_ADDRESS, noticed=True)
    wait_healed(*hosts[:2])
    assert hosts[1].events_of(SessionMoved) == [SessionMoved(hosts[0].name, NEW_ADDRESS)]
    assert [host.events_of(SessionLost) for host in hosts] == [[]] * 4


def links_reconnect_after_roaming() -> None:
    for mover in range(4):
        hosts = build_mesh(4)
        cluster = hosts[0].cluster
        cluster.move(hosts[mover], NEW_ADDRESS, noticed=True)
        assert not hosts[mover].engine.links.by_peer
        cluster.run_until(lambda: all_linked(hosts), within_s=HEALED_WITHIN_S)  # noqa: B023
        cluster.run_for(30.0)
        assert all_linked(hosts)
        assert [host.events_of(SessionLost) for host in hosts] == [[]] * 4


def receive_only_host_roams() -> None:
    hosts = build_mesh(3)
    stream(hosts[1], hosts[0], for_s=60.0)
    hosts[0].cluster.run_for(3.0)
    hosts[0].cluster.move(hosts[0], NEW_ADDRESS, noticed=True)
    wait_healed(hosts[0])


def sender_roams_without_address_notification() -> None:
    hosts = build_mesh(3)
    exchange_traffic(hosts, 0, 1)
    hosts[0].cluster.move(hosts[0], NEW_ADDRESS)
    wait_healed(*hosts[:2])
    # The existing sessions roamed; new ones would have required losing these first.
    assert [host.events_of(SessionLost) for host in hosts[:2]] == [[], []]


def sender_survives_nat_rebinding() -> None:
    for outer in (OUTER, OTHER_OUTER):
        nat = Nat(OUTER, mapping=SYMMETRIC)
        hosts = build_mesh(3, {0: nat})
        exchange_traffic(hosts, 0, 2)
        nat.rebind(outer)
        wait_healed(hosts[0], hosts[2])
        assert hosts[2].events_of(SessionMoved)
        assert hosts[2].events_of(SessionLost) == []


def relayed_host_survives_nat_rebinding() -> None:
    nat = Nat(OUTER, mapping=SYMMETRIC)
    hosts = build_mesh(4, {0: nat, 1: Nat(OTHER_OUTER, mapping=SYMMETRIC)})
    exchange_traffic(hosts, 0, 1)
    nat.rebind(OUTER)
    wait_healed(*hosts[:2])


def receive_only_host_survives_nat_rebinding() -> None:
    nat = Nat(OUTER, mapping=SYMMETRIC)
    hosts = build_mesh(3, {0: nat})
    stream(hosts[2], hosts[0], for_s=60.0)
    hosts[0].cluster.run_for(3.0)
    nat.rebind(OTHER_OUTER)
    wait_healed(hosts[0])


def keepalives_refresh_nat_mapping() -> None:
    nat = Nat(OUTER, mapping=SYMMETRIC, expires_s=45.0)
    hosts = build_mesh(3, {0: nat}, nat_traversal=False)  # That has its own keepalives.
    hosts[0].cluster.run_for(100.0)
    assert [host.events_of(SessionMoved) for host in hosts] == [[]] * 3
    hosts[2].send(ethernet(mac(0), mac(2), b"still there?"))
    hosts[0].frames.clear()
    hosts[0].cluster.run_for(0.1)
    assert hosts[0].frames


def relayed_session_upgrades_after_roaming() -> None:
    hosts = build_mesh(
        3,
        {0: Nat(OUTER, mapping=SYMMETRIC), 1: Nat(OTHER_OUTER, mapping=SYMMETRIC)},
        nat_traversal=False,
    )
    one, other, _ = hosts
    cluster = one.cluster
    cluster.run_for(40.0)

    def paths() -> set[str]:
        return {
            row["path"]
            for host in (one, other)
            for row in host.engine.reports.connections()
            if row["peer"] in (str(one.name), str(other.name))
        }

    assert paths() == {"relay"}
    cluster.put_behind(None, one)
    cluster.move(one, NEW_ADDRESS, noticed=True)
    cluster.run_until(lambda: paths() == {"direct"}, within_s=HEALED_WITHIN_S)


def datagram_from_lost_peer_triggers_handshake() -> None:
    hosts = one, other = build_mesh(2, tcp_fallback=False)
    one.cluster.cut(one, other, only=Transport.UDP)
    stream(hosts[1], hosts[0], for_s=1.3)
    one.cluster.run_for(1.3)
    assert one.name not in other.peers
    one.cluster.mend()
    one.send(ethernet(mac(1), mac(0), b"encrypted with the abandoned keys"))
    # This is sooner than the sender's own failure detector would react.
    one.cluster.run_until(lambda: one.name in other.peers, within_s=failure_detector.SILENT_S)


def host_behind_nat_rejoins_after_suspend() -> None:
    hosts = build_mesh(3, {0: Nat(OUTER, mapping=SYMMETRIC, expires_s=10.0)})
    one = hosts[0]
    stream(hosts[2], hosts[0], for_s=3.0)
    one.cluster.run_for(1.0)
    one.sleep_for(8.0)
    one.cluster.run_for(8.0)
    wait_meshed(hosts)


def wait_meshed(hosts: list[Host]) -> None:
    cluster = hosts[0].cluster
    cluster.run_until(lambda: cluster.meshed() and all_linked(hosts), within_s=HEALED_WITHIN_S)


PROPERTIES: list[tuple[Callable[[], None], Disabler]] = [
    (sessions_roam_immediately, no_roaming),
    (links_reconnect_after_roaming, no_link_suspicion),
    (receive_only_host_roams, no_address_notification),
    (sender_roams_without_address_notification, no_roaming),
    (sender_survives_nat_rebinding, no_roaming),
    (
        relayed_host_survives_nat_rebinding,
        no_link_loss_notification,
    ),
    (receive_only_host_survives_nat_rebinding, no_missed_probe_detection),
    (keepalives_refresh_nat_mapping, no_keepalive),
    (
        relayed_session_upgrades_after_roaming,
        no_path_upgrade,
    ),
    (datagram_from_lost_peer_triggers_handshake, no_reinitiation),
    (host_behind_nat_rejoins_after_suspend, no_path_change_handling),
]


NAMES = [check.__name__ for check, _ in PROPERTIES]


@pytest.fixture(autouse=True)
def rare_keepalives(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make keepalives rare, so that recovery cannot depend on one that happens to be due."""
    monkeypatch.setattr(prober, "PROBE_INTERVAL_S", 30.0)
    monkeypatch.setattr(prober, "KEEPALIVE_S", 30.0)
    monkeypatch.setattr(manager, "LINK_KEEPALIVE_S", 24.0)


@pytest.mark.parametrize("check", [check for check, _ in PROPERTIES], ids=NAMES)
def test_roaming_property_holds(check: Callable[[], None]) -> None:
    check()


@deep_only(
    cases=[
        "sessions_roam_immediately",
        "sender_roams_without_address_notification",
        "sender_survives_nat_rebinding",
        "relayed_host_survives_nat_rebinding",
    ]
)
@pytest.mark.parametrize(("check", "disable"), PROPERTIES, ids=NAMES)
def test_roaming_property_fails_without_its_mechanism(
    check: Callable[[], None], disable: Disabler, monkeypatch: pytest.MonkeyPatch
) -> None:
    disable(monkeypatch)
    with pytest.raises(AssertionError):
        check()


@deep_only(cases=["5.0-True", "20.0-False", "20.0-True", "600.0-False"])
@pytest.mark.parametrize("moves", [False, True])
@pytest.mark.parametrize("sleep_s", [5.0, 20.0, 600.0])
def test_host_rejoins_after_suspend(sleep_s: float, moves: bool) -> None:
    hosts = build_mesh(5)
    one, *others = hosts
    cluster = one.cluster
    stream(hosts[1], hosts[0], for_s=10.0)
    cluster.run_for(2.0)
    one.sleep_for(sleep_s)
    cluster.run_for(sleep_s - 1.0)
    if moves:
        cluster.move(one, NEW_ADDRESS, noticed=True)
    cluster.run_for(1.0)
    wait_meshed(hosts)
    # No other peer was declared dead, either by the suspended host or by the others.
    for other in others:
        assert {event.peer for event in other.events_of(SessionLost)} <= {one.name}
        assert {event.peer for event in other.events_of(LinkLost)} <= {one.name}
