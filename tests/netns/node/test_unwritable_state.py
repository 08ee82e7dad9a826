"""A node on a full or read-only disk restarts, forwards, withdraws containers and recovers."""

import contextlib
import subprocess

import pytest

from meshnet.errors import ApiError
from meshnet.settings.options import EXIT_REPLACED
from netns.fixtures.tools import wait_until
from support.matrix import deep_only


def mount(*arguments):
    subprocess.run(["mount", *arguments], check=True)


def fill(disk):
    with contextlib.suppress(OSError):
        (disk / "ballast").write_bytes(bytes(2**21))


@pytest.mark.parametrize("fault", ["read-only", pytest.param("full", marks=deep_only)])
def test_node_runs_without_its_disk_across_a_restart_and_a_takeover(site, fault):
    disk = site.directory / "2" / "state"
    disk.mkdir(parents=True)
    mount("-t", "tmpfs", "-o", "size=1m,mode=700", "tmpfs", disk)
    site.callback(subprocess.run, ["umount", "--lazy", disk], check=True)
    other, host = site.pair("--take-over")
    client = other.attach(site.box())
    web, old = host.attach(site.box()), host.attach(site.box())
    assert client.reaches(web.address, 30)
    name = host.report()["name"]

    host.kill()
    fill(disk) if fault == "full" else mount("-o", "remount,ro", disk)
    host.start()
    assert host.trouble("disk")
    assert client.reaches(web.address, 30)
    assert old.address in other.get_endpoints()
    old.run("ip", "link", "delete", "ethmesh")
    wait_until(lambda: old.address not in other.get_endpoints(), 30, "the withdrawal")
    if fault == "read-only":  # A full disk accepts appends within a file's last block.
        with pytest.raises(ApiError):
            host.call_api("POST", "ipam/allocate", id="refused")

    predecessor = host.process
    site.callback(predecessor.kill)
    host.start()
    assert predecessor.wait(60) == EXIT_REPLACED
    host.wait_up()
    assert host.report()["name"] == name
    assert host.trouble("disk")
    assert client.reaches(web.address, 30)
    wait_until(lambda: old.address not in other.get_endpoints(), 30, "the withdrawal")

    (disk / "ballast").unlink() if fault == "full" else mount("-o", "remount,rw", disk)
    assert client.reaches(host.attach(site.box()).address, 30)
    wait_until(lambda: "disk" not in host.troubles(), 30, "the end of the trouble")
    assert other.troubles() == {}
