"""A configured peer that has left the mesh or was forgotten raises no alarm, across restarts."""

from meshnet.cli.lab.hosts import Underlay
from meshnet.client import Client
from netns.fixtures.attaching import Host, Site
from netns.fixtures.tools import wait_until
from support.matrix import deep_only
from support.troubles import list_own_troubles

SILENT = f"{Underlay.ipv4(1)}:7000"


def list_configured(host: Host) -> set[str]:
    return {row["address"] for row in Client(host.api).targets() if row["given"]}


@deep_only
def test_host_that_has_left_raises_no_alarm(site: Site) -> None:
    first = site.host(1)
    # The silent address is the control: once it is reported, the grace period has passed.
    online, offline = site.host(2, SILENT, target=1), site.host(3, SILENT, target=1)
    name = first.report()["name"]

    def knows(host: Host, count: int) -> bool:
        return len(host.report()["peers"]) == count

    wait_until(lambda: knows(online, 3) and knows(offline, 3), 30, "the mesh has formed")
    offline.stop()
    assert first.run_cli("reset", "--force").returncode == 0
    first.process.wait(30)
    offline.start()
    wait_until(lambda: knows(online, 2) and knows(offline, 2), 30, f"{name} has left")
    online.stop()
    online.start()
    for host in (online, offline):
        wait_until(lambda host=host: "no-answer" in host.troubles(), 60, "the control is reported")
    for host in (online, offline):
        report = host.report()
        assert [row["about"] for row in list_own_troubles(report) if row["about"]] == [SILENT]
        assert {row["address"] for row in report["connections"] if row["reason"]} == {SILENT}
    # A host that is reinstalled at the address is a member like any other.
    first.start()
    address = f"{Underlay.ipv4(1)}:6783"
    Client(first.api).connect([Underlay.ipv4(2)])
    Client(online.api).connect([address])
    wait_until(lambda: knows(online, 3), 30, "the host has rejoined")
    assert not any(row["has_left"] for row in Client(online.api).targets())


def test_forget_outlasts_a_reload_and_a_restart_until_connect(site: Site) -> None:
    host = site.host(2, SILENT)
    client = Client(host.api)
    client.forget([SILENT])
    client.reload()
    assert list_configured(host) == set()
    host.kill()
    host.start()
    assert list_configured(host) == set()
    client.connect([SILENT])
    host.kill()
    host.start()
    assert list_configured(host) == {SILENT}
