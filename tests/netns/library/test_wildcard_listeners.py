"""Library peers with a wildcard listener link to each other on a LAN without a default route."""

import json
import sys

import pytest

from meshnet.cli.lab.hosts import Underlay
from netns.fixtures.attaching import Site
from support.former_release import LAST_RELEASE
from support.polling import eventually

PROGRAM = """
import asyncio, json, logging, os, pathlib, signal, sys
from meshnet import Mesh, MeshConfig

async def main(path, listen, *peers):
    path, connects = pathlib.Path(path), []
    logging.basicConfig(filename=path.with_suffix(".log"), level=logging.WARNING)

    def record_connect(event, arguments):
        if event == "socket.connect" and arguments[0].type == 1:  # SOCK_STREAM
            connects.append(arguments[1][0])

    sys.addaudithook(record_connect)
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    access = {"open": True} if hasattr(MeshConfig(), "open") else {}  # Release 0.5 lacks it.
    config = MeshConfig(nickname=path.stem, listen=listen, peers=peers, **access)
    async with Mesh(config) as mesh:
        while True:
            links = [c for c in mesh.report()["connections"] if c["state"] == "established"]
            status = {"links": sorted(each["nickname"] for each in links), "connects": connects}
            status["hosts"] = [each.host for each in mesh.advertised]
            path.with_suffix(".new").write_text(json.dumps(status))
            os.replace(path.with_suffix(".new"), path)
            await asyncio.sleep(0.2)

asyncio.run(main(*sys.argv[1:]))
"""


class Program:
    """A library peer on host ``number``, which writes its status to a file."""

    def __init__(self, site, number, name, listen, *peers, release=()):
        self.name, self._path = name, site.directory / f"{name}.json"
        command = (*release, sys.executable, "-c", PROGRAM, str(self._path), listen, *peers)
        self._process = site.enter_context(site.underlay.hosts[number - 1].start(*command))
        site.callback(self._process.kill)
        eventually(lambda: self.read("links"))

    def read(self, key):
        assert self._path.exists()
        return json.loads(self._path.read_text())[key]

    def read_warnings(self):
        return self._path.with_suffix(".log").read_text()

    def expect(self, key, *values):
        def check():
            assert sorted(self.read(key)) == sorted(values), self.name

        eventually(check)

    def stop(self):
        self._process.terminate()
        self._process.wait()


def expect_full_mesh(*programs):
    for program in programs:
        program.expect("links", *(each.name for each in programs if each is not program))


def test_peers_of_both_families_survive_their_first_peer_and_a_new_address(site):
    first = Program(site, 1, "first", ":6783")
    b = Program(site, 2, "b", ":6783", Underlay.ipv4(1))
    c = Program(site, 3, "c", ":0", f"[{Underlay.ipv6(1)}]:6783")
    expect_full_mesh(first, b, c)
    first.expect("hosts", Underlay.ipv4(1), Underlay.ipv6(1))
    first.stop()
    expect_full_mesh(b, c)

    new = Underlay.ipv4(9)
    site.underlay.hosts[1].ip("addr flush dev eth0", f"addr add {new}/24 dev eth0")
    Program(site, 1, "d", ":0", new)
    b.expect("hosts", new)


@pytest.mark.parametrize("is_former_release", [False, True])
def test_loopback_workers_survive_their_first_peer_with_another_host(site, is_former_release):
    first = Program(site, 1, "first", ":6783")
    workers = [Program(site, 1, name, ":0", "127.0.0.1") for name in ("w1", "w2")]
    expect_full_mesh(first, *workers)
    workers[0].expect("hosts", "127.0.0.1")

    release = site.unpack_release(LAST_RELEASE) if is_former_release else ()
    remote = Program(site, 2, "remote", ":6783", Underlay.ipv4(1), release=release)
    workers.append(Program(site, 1, "w3", ":0", "[::1]:6783"))
    expect_full_mesh(first, remote, *workers)
    first.stop()
    expect_full_mesh(remote, *workers)
    for worker in workers:
        worker.expect("hosts", Underlay.ipv4(1))
    assert remote.read_warnings() == ""


def test_other_hosts_do_not_dial_a_loopback_address(site):
    first = Program(site, 1, "first", ":6783")
    Program(site, 1, "local", "127.0.0.1:7000", "127.0.0.1")
    first.expect("links", "local")
    remote = Program(site, 2, "remote", ":6783", Underlay.ipv4(1))
    remote.expect("links", "first", "local")
    first.stop()
    remote.expect("links", "local")
    worker = Program(site, 2, "worker", ":0", "127.0.0.1")
    worker.expect("links", "local", "remote")
    assert "127.0.0.1" not in remote.read("connects")
    assert worker.read("connects").count("127.0.0.1") == 1  # That is its configured peer.


def test_link_local_address_is_not_advertised(site):
    for number, host in enumerate(site.underlay.hosts[:2], 1):
        host.ip(f"addr add fe80::{number}/64 dev eth0 nodad")
    first = Program(site, 1, "first", ":6783")
    b = Program(site, 2, "b", ":0", "[fe80::1%eth0]:6783")
    expect_full_mesh(first, b)
    assert first.read("hosts") == b.read("hosts") == []
    c = Program(site, 3, "c", "0.0.0.0:0", Underlay.ipv4(1))
    expect_full_mesh(first, b, c)
    b.expect("hosts", Underlay.ipv4(2))


def test_workers_link_to_a_node_and_to_a_peer_behind_nat(scratch):
    with Site(scratch, behind_nat=[3]) as site:
        first = site.host(1, "--mtu", "1376")
        workers = [Program(site, 1, name, ":0", "localhost") for name in ("w1", "w2")]
        workers[0].expect("hosts", Underlay.ipv4(1))
        node = site.host(2, "--mtu", "1376", target=1)
        advertised = node.report()["addresses"]
        hidden = Program(site, 3, "hidden", ":6783", Underlay.ipv4(1))
        hidden.expect("links", "host-1", "host-2", "w1", "w2")
        first.kill()
        workers[0].expect("links", "host-2", "hidden", "w2")
        assert node.report()["addresses"] == advertised
        assert "127.0.0.1" not in node.log_text() + str(hidden.read("connects"))
        assert hidden.read_warnings() == workers[0].read_warnings() == ""
