"""Hole punching through real nftables gateways of each kind."""

import time

import pytest

from netns.fixtures.paths import (
    NAT_PAIRS,
    explain,
    is_traversable,
    start_nat_lab,
    wait_for_path,
)
from netns.fixtures.takeover import take_over
from netns.fixtures.tools import PingStream, Transfer, assert_no_traceback, meshnet, wait_until
from support.limits import report_measurement
from support.matrix import deep_only, sample

SAMPLE = [("masquerade", "masquerade"), ("restricted", "symmetric")]
TRAVERSABLE = list(dict.fromkeys([*SAMPLE, *filter(is_traversable, NAT_PAIRS)]))


def wait_for_kinds(one, other, kinds) -> None:
    expected = [kind.replace("masquerade", "port-restricted") for kind in kinds]

    def are_known() -> bool:
        explained = explain(one, other)
        return [explained[side]["kind"] for side in ("local_nat", "remote_nat")] == expected

    wait_until(are_known, 30, "the kinds of both NATs")


def count(host, name: str) -> int:
    return host.report()["data_path"]["counters"][name]


@pytest.mark.timed
@pytest.mark.timeout(300)
@pytest.mark.parametrize("kinds", sample(TRAVERSABLE, len(SAMPLE)), ids="/".join)
def test_path_becomes_direct_and_again_after_a_nat_forgets(kinds):
    with start_nat_lab(kinds) as mesh:
        hub, one, other = mesh.hosts
        for host in mesh.hosts:
            host.wait_up(60)
        start = time.monotonic()
        wait_for_path(one, other, "direct")
        report_measurement("seconds until direct", time.monotonic() - start, 5)
        wait_for_kinds(one, other, kinds)
        for host in sample((other, one), 1):
            with PingStream(one.namespace, other.overlay_ipv4) as stream:
                stream.wait_for_reply()
                mesh.underlay.rebind(host.number)
                start = time.monotonic()
                wait_for_path(one, other, "direct")
            label = f"seconds until direct after the NAT of {host.nickname} forgets"
            report_measurement(label, time.monotonic() - start, 10)
        relayed, sent = count(hub, "datagrams_relayed"), count(one, "datagrams_sent")
        with Transfer(one, other):
            wait_until(lambda: count(one, "datagrams_sent") > sent + 5000, 60, "a transfer")
        assert count(hub, "datagrams_relayed") - relayed < 100
        for host in mesh.hosts:
            assert_no_traceback(host.log.read_text())


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "kinds", sample([pair for pair in NAT_PAIRS if not is_traversable(pair)], 1), ids="/".join
)
def test_incompatible_nats_stay_relayed_with_the_reason(kinds):
    with start_nat_lab(kinds) as mesh:
        _, one, other = mesh.hosts
        wait_for_path(one, other, "relay")
        wait_for_kinds(one, other, kinds)
        wait_until(lambda: explain(one, other)["remote_nat"]["addresses"], 30, "a finished round")
        output = meshnet("explain", other.nickname, "--api", one.api).stdout
        for term in ("nat_incompatible", "symmetric", f"{mesh.underlay.ipv4(other.number)}:"):
            assert term in output


@deep_only
@pytest.mark.timed
@pytest.mark.timeout(300)
def test_punched_path_returns_after_upgrades():
    with start_nat_lab(("masquerade", "masquerade")) as mesh:
        hub, one, other = mesh.hosts
        wait_for_path(one, other, "direct")
        for host in (other, hub):
            with PingStream(one.namespace, other.overlay_ipv4) as stream:
                stream.wait_for_reply()
                take_over(mesh, host)
                wait_for_path(one, other, "direct")
                stream.report_outage(2, label=f"outage at the upgrade of {host.nickname}")
