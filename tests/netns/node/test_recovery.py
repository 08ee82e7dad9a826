"""A node's start: damaged state files, readiness, and the error of a start that fails."""

import os
import signal
import socket
from ipaddress import ip_address

import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.errors import ApiError
from meshnet.store.identity import SPARE_FILE
from netns.fixtures.attaching import AUTO, Host, Site
from netns.fixtures.tools import NODE, get_error_line, node_arguments, udp_socket, wait_until

SMALL_RANGE = ("--ipalloc-range", "10.50.0.0/27")


def truncate(host: Host, *names: str, kept: float = 0.0) -> None:
    for name in names:
        path = host.directory / "state" / name
        os.truncate(path, int(path.stat().st_size * kept))


def allocate_all(host: Host, prefix: str) -> set[str]:
    """Allocate every address that the host can get, and return them."""
    found: set[str] = set()
    while True:
        try:
            id_ = f"{prefix}-{len(found)}"
            found.add(host.call_api("POST", "ipam/allocate", id=id_, timeout_s=0.3)["address"])
        except ApiError:
            return found


def list_damaged(host: Host) -> set[str]:
    return {row["about"] for row in host.list_troubles("state-damaged")}


def test_node_rebuilds_its_state_with_every_file_but_the_spare_key_empty(site: Site) -> None:
    one, two = site.pair()
    box = one.attach(site.box(), names=["db"])
    name, address, remote = one.report()["name"], one.address(), two.address()
    wait_until(lambda: box.address in two.get_endpoints(), 30, "the container is listed")
    one.kill()
    state = one.directory / "state"
    files = {str(path.relative_to(state)) for path in state.rglob("*") if path.is_file()}
    truncate(one, *(files := files - {SPARE_FILE, "lock"}))
    one.start()
    wait_until(lambda: one.call_api("GET", "ipam")["owners"], 30, "the owners are known again")
    assert (one.report()["name"], one.address()) == (name, address)
    assert box.reaches(remote, 30)
    assert one.attach(site.box()).address not in (box.address, address, remote)
    wait_until(lambda: two.call_api("GET", "dns/lookup", name="db"), 30, "the name resolves")
    assert list_damaged(one) == files
    for path in state.rglob("*.damaged"):
        path.unlink()
    assert list_damaged(one) == set()


@pytest.mark.parametrize(
    ("names", "kept", "can_allocate"),
    [
        (["journal"], 0.0, True),
        (["journal"], 0.3, True),
        (["identity", SPARE_FILE], 0.0, False),
        (["identity", SPARE_FILE, "journal", "ipam-owners/journal"], 0.0, False),
    ],
)
def test_isolated_host_with_damaged_state_allocates_no_address_of_another(
    site: Site, names: list[str], kept: float, can_allocate: bool
) -> None:
    one, two = site.pair(*SMALL_RANGE)
    theirs = {two.address()}
    theirs |= {two.call_api("POST", "ipam/allocate", id=f"b{n}")["address"] for n in range(5)}
    one.kill()
    two.kill()
    truncate(one, *names, kept=kept)
    one.start()
    ours = allocate_all(one, "a")
    assert bool(ours) == can_allocate
    assert ours.isdisjoint(theirs)
    assert list_damaged(one) == set(names)


@pytest.mark.parametrize("index", [0, 1])
def test_host_avoids_the_addresses_whose_allocations_it_has_lost(site: Site, index: int) -> None:
    host = site.pair()[index]

    def allocate(prefix: str) -> set[str]:
        ids = (f"{prefix}{number}" for number in range(4))
        return {host.call_api("POST", "ipam/allocate", id=id_)["address"] for id_ in ids}

    lost = allocate("a")
    host.kill()
    truncate(host, "ipam/journal")
    host.start()
    assert allocate("b").isdisjoint(lost)


def test_readiness_follows_the_address_and_names_an_unreachable_peer(site: Site) -> None:
    namespace, path = site.underlay.hosts[0], site.directory / "notify"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.settimeout(60)
        manager.bind(str(path))
        options = *node_arguments(site.directory), *AUTO, Underlay.ipv4(2)
        node = namespace.start("env", f"NOTIFY_SOCKET={path}", *NODE, *options)
        site.callback(node.wait)
        site.callback(node.kill)
        wait_until((site.directory / "api.sock").exists, 30, "the node has bound its socket")
        node.send_signal(signal.SIGHUP)  # A reload must not signal readiness early.
        messages = "".join(iter(lambda: manager.recv(4096).decode(), "READY=1"))
        node.send_signal(signal.SIGSTOP)
    listed = namespace.run("ip", "-brief", "addr", "show", "meshbr0", "scope", "global").stdout
    addresses = [each.partition("/")[0] for each in listed.split()[2:]]
    assert any(ip_address(each).version == 4 for each in addresses)
    for address in addresses:
        udp_socket(namespace, address).close()
    assert "STATUS=" in messages
    assert Underlay.ipv4(2) in messages


def test_status_shows_why_the_node_fails_until_it_starts(site: Site) -> None:
    host = Host(site.underlay.hosts[0], site.directory / "1", *AUTO)
    without_tun = "unshare", "--mount", "sh", "-c", 'mount -t tmpfs none /dev/net; exec "$@"', "-"
    failed = host.namespace.run(*without_tun, *NODE, *node_arguments(host.directory))
    error = get_error_line(failed, 1).removeprefix("meshnet.node: ").strip()
    assert "--device /dev/net/tun" in error
    assert error in get_error_line(host.run_cli("status"), 1)
    with host:
        assert host.stop() == 0
    assert error not in get_error_line(host.run_cli("status"), 1)


def test_new_mesh_drops_nothing_and_lists_versions(site: Site) -> None:
    one, two = site.pair()
    assert one.attach(site.box()).reaches(two.address(), 30)
    for host in (one, two):
        report = host.report()
        assert "no_session" not in report["data_path"]["drops"]
        assert [row["version"] for row in report["peers"]] == [report["version"]] * 2
    assert two.run_cli("peers").stdout.count(report["version"] + "\n") == 2
