"""The usage that the live view shows for real runtimes' containers on cgroup v2."""

import os
from pathlib import Path

import pytest

from netns.fixtures.engines import IMAGE
from netns.view.test_usage import (  # noqa: F401
    BUSY,
    LISTENERS,
    MIB,
    is_throttled_at,
    lab,
    wait_for_container,
    wait_for_contents,
)
from support.guests import SHARE_VARIABLE
from support.matrix import deep_only

pytestmark = deep_only


@pytest.fixture(scope="module", autouse=True)
def _docker_without_iptables():
    """The guest's kernel lacks the nftables family that iptables-nft uses."""
    # The guest's root file system is an overlay that vanishes with it.
    (config := Path("/etc/docker/daemon.json")).parent.mkdir(exist_ok=True)
    config.write_text('{"iptables": false}')
    yield
    config.unlink()


@pytest.mark.parametrize("runtime", ["docker", "podman"])
def test_container_shows_its_usage_and_follows_an_update_of_its_limits(lab, runtime):  # noqa: F811
    host, view = lab.host, lab.view
    assert host.check_output("stat -f -c %T /sys/fs/cgroup") == "cgroup2fs\n"
    if runtime == "podman":
        host.check_output(f"docker save {IMAGE} | podman load")
        host.start("podman")
    # The guest's root file system is a tmpfs, whose pages would count towards the working set.
    (volume := Path(os.environ[SHARE_VARIABLE], runtime)).mkdir()
    options = f"--name {runtime} --network none --cpus 0.1 -m 64m -v {volume}:/www"
    host.check_output(f"{runtime} run -d {options} {BUSY} && meshnet attach {runtime}")
    item = wait_for_container(view, runtime, is_throttled_at(0.1), "throttling")
    assert (item["memory_limit"], item["restarts"]) == (64 * MIB, 0)
    wait_for_contents(view, item, {"busybox": 1, "httpd": 2}, LISTENERS)

    def has_new_memory_limit(item, _cpu, memory, _pressure):
        return item["memory_limit"] == 96 * MIB and 8 < memory / MIB < 16

    assert (volume / "a").stat().st_size == 24 * MIB
    host.check_output(f"{runtime} update --cpus 0.05 -m 96m {runtime}")
    wait_for_container(view, runtime, is_throttled_at(0.05), "the new CPU limit")
    wait_for_container(view, runtime, has_new_memory_limit, "the memory limit and the working set")
    host.check_output(f"{runtime} kill {runtime}")
