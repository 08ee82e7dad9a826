"""`meshnet attach` and `detach` for several processes in one network namespace."""

import contextlib
import os
import subprocess

import pytest

from meshnet.client import Client
from meshnet.features.attach.operations import attach, detach
from netns.fixtures.attaching import AUTO
from netns.fixtures.tools import devices, wait_until


class Process(contextlib.AbstractContextManager):
    """A process in ``box`` with its own host name and /etc/hosts."""

    def __init__(self, box, directory, hostname):
        (etc := directory / hostname).mkdir()
        self.hosts, self.original = etc / "hosts", f"127.0.0.1 localhost\n172.17.0.2 {hostname}\n"
        self.hosts.write_text(self.original)
        script = f"echo {hostname} > /proc/sys/kernel/hostname && mount --bind {etc} /etc"
        command = box.command("unshare", "-mu", "sh", "-c", f"{script} && echo && exec cat")
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self._process.stdout.readline() == b"\n"
        self.pid = str(self._process.pid)

    def resolve(self, name):
        command = ["nsenter", "-t", self.pid, "-m", "-n", "getent", "ahostsv4", name]
        return {
            line.split()[0] for line in subprocess.check_output(command, text=True).splitlines()
        }

    def __exit__(self, *_):
        self._process.__exit__(None, None, None)


@pytest.fixture
def lab(site):
    if os.geteuid():
        pytest.skip("not on this machine: root")
    host, box = site.host(1, *AUTO), site.box()
    main, sidecar = (site.enter_context(Process(box, site.directory, n)) for n in ("one", "two"))
    client = Client(host.api)
    box.addresses = attach(client, main.pid, [], ["main"])["addresses"]
    assert attach(client, sidecar.pid, [], ["sidecar"])["addresses"] == box.addresses
    return host, client, box, main, sidecar


def get_names(host, box):
    row = host.get_endpoints()[box.address]
    return {*row["names"], row["hostname"]}


def test_address_remains_until_the_last_process_leaves_even_across_a_node_restart(lab):
    host, client, box, main, sidecar = lab
    assert get_names(host, box) == {"main", "one", "sidecar", "two"}
    assert main.resolve("one") == sidecar.resolve("two") == {box.address}
    host.call_api("POST", "dns/add", name="extra", targets=["main"])
    attach(client, sidecar.pid, [], ["proxy"])
    assert get_names(host, box) == {"main", "one", "proxy", "two", "extra"}

    host.stop()
    host.start()
    for _ in range(2):
        assert detach(client, main.pid, [])["addresses"] == []
        assert box.reaches(host.address())
    assert host.get_endpoints()[box.address]["names"] == ["proxy", "two", "extra"]
    assert (main.hosts.read_text(), sidecar.resolve("two")) == (main.original, {box.address})

    assert detach(client, sidecar.pid, [])["addresses"] == box.addresses
    assert (devices(box), sidecar.hosts.read_text()) == ({"lo"}, sidecar.original)
    wait_until(lambda: box.address not in host.get_allocations(), 10, "the release")


def test_process_that_is_detached_while_the_node_is_stopped_loses_only_its_names(lab):
    host, _, box, main, sidecar = lab
    host.stop()
    assert host.run_cli("detach", main.pid).returncode == 0
    assert (main.hosts.read_text(), sidecar.resolve("two")) == (main.original, {box.address})
    host.start()
    wait_until(lambda: "main" not in get_names(host, box), 30, "the withdrawal of the name")
    assert ("sidecar" in get_names(host, box), box.reaches(host.address())) == (True, True)


def test_reset_restores_the_files_of_every_process(lab):
    host, _, _, *processes = lab
    assert host.run_cli("reset", "--force").returncode == 0
    assert [each.hosts.read_text() for each in processes] == [each.original for each in processes]


def test_attach_publishes_64_names_and_reports_one_that_dns_cannot_serve(site):
    host, box = site.host(1, *AUTO), site.box()
    names = [f"{n}-{'x' * 45}" for n in range(64)]
    result = attach(Client(host.api), str(box.pid), [], [*names, "localhost"], dns=False)
    [warning] = result["warnings"]
    assert "'localhost'" in warning
    assert host.call_api("GET", "dns/lookup", name=names[-1])


def test_process_that_has_exited_does_not_keep_the_namespace_attached(lab):
    _, client, box, main, sidecar = lab
    main.__exit__()
    assert detach(client, sidecar.pid, [])["addresses"] == box.addresses
    assert devices(box) == {"lo"}


def test_detaching_the_namespace_itself_detaches_all_of_its_processes(lab):
    _, client, box, *processes = lab
    assert (
        detach(client, f"/proc/{box.pid}/task/{box.pid}/ns/net", [])["addresses"] == box.addresses
    )
    assert [each.hosts.read_text() for each in processes] == [each.original for each in processes]
