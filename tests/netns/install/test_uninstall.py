"""`meshnet uninstall` with running containers, and the units that support them under systemd."""

import json
import os
import pty
import re
import shlex
import subprocess
import sys

import pytest

from netns.fixtures import engines, systemd
from netns.fixtures.bare_host import COMMAND
from netns.fixtures.engines import IMAGE, RuntimeHost
from netns.fixtures.systemd import SystemdHost
from netns.fixtures.tools import wait_until
from support.former_release import LAST_RELEASE, unpack
from support.matrix import deep_only

pytestmark = pytest.mark.timeout(400)

PLUGIN = "curl -sf --unix-socket /run/docker/plugins/meshnet.sock -d {} x"
NETWORK = json.dumps({"NetworkID": "1"})
UNIT = "meshnet-docker-standby"
FAILING_UNIT = """[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh -c 'test -e /run/started'
[Install]
WantedBy=default.target
"""
# Lists ids, start times and states as podman 4.3 does, with the only container to start last.
PODMAN = """#!/bin/sh
[ "$1" = ps ] || { echo "$2" >> /run/started; exit; }
echo "stopped $(date +%s) Exited (0) 1 second ago"
echo "new -62135596800 Created"
echo "running 1000 Up 2 years ago"
echo "down 1000 Exited (137) 2 minutes ago"
"""


def run_at_terminal(host, line, typed):
    """Run a shell command line on a terminal with the input ``typed``; return status and output."""
    controller, terminal = pty.openpty()
    with open(controller, "r+b", buffering=0) as screen:  # noqa: PTH123
        screen.write(typed)
        command = [*host.nsenter_prefix(), "env", "-u", "DOCKER_HOST", "sh", "-c", line]
        status = subprocess.call(command, stdin=terminal, stdout=terminal, stderr=terminal)
        os.close(terminal)
        return status, screen.read(65536).decode()


@pytest.mark.skipif(bool(engines.find_skip_reason()), reason=engines.find_skip_reason())
def test_uninstall_names_the_containers_asks_and_removes_the_docker_networks(site):
    host = site.bare_host(1, RuntimeHost)
    host.check_output(f"{COMMAND} install --docker")
    host.start("dockerd")
    host.import_docker_image()
    host.check_output("meshnet docker network && docker network create foreign")
    host.check_output(f"docker run -d --name shop-db --network mesh {IMAGE}")
    host.check_output(f"docker create --name dormant --network mesh {IMAGE}")
    host.check_output("ip netns add box && meshnet attach box --name cache")

    status, output = run_at_terminal(host, "meshnet uninstall", b"n\n")
    assert status == 1
    assert "cache, shop-db" in output
    assert host.run("meshnet uninstall").returncode == 1
    assert host.get_endpoints("cache")

    # Without the node and its standby, as after a reboot.
    host.kill_standbys()
    host.check_output("kill -9 $(cut -d ' ' -f 1 /run/meshnet.pid)")
    status, output = run_at_terminal(host, "meshnet uninstall", b"y\n")
    assert status == 0, output
    assert "box, shop-db" in output
    assert "vethm" not in output.replace("removed vethm", "")
    networks = host.check_output("docker network ls --format '{{.Name}}'").split()
    assert ("mesh" in networks, "foreign" in networks) == (False, True)
    assert host.check_output("docker ps --format '{{.Names}}'") == "shop-db\n"
    assert "meshnet" not in host.check_output("ls -A /run/docker/plugins")
    assert host.list_standbys() == []


@deep_only
@pytest.mark.skipif(bool(engines.find_skip_reason()), reason=engines.find_skip_reason())
def test_standby_outlives_the_uninstall_while_a_docker_network_remains(site):
    host = site.bare_host(1, RuntimeHost)
    host.check_output(f"{COMMAND} install --docker")
    host.start("dockerd")
    host.import_docker_image()
    host.check_output(f"meshnet docker network && docker run -d --network mesh {IMAGE}")
    host.check_output("meshnet uninstall --yes --keep-state")
    wait_until(host.has_plugin, 30, "the standby")
    host.stop("dockerd")
    host.kill_standbys()
    host.check_output("meshnet uninstall --yes && test ! -e /etc/meshnet")
    wait_until(host.has_plugin, 30, "the standby")
    host.start("dockerd")
    assert "retrying in" not in (host.directory / "dockerd.log").read_text(errors="replace")
    host.check_output("meshnet uninstall --yes && test ! -e /opt/meshnet")
    assert "mesh" not in host.check_output("docker network ls")
    wait_until(lambda: not host.list_standbys(), 30, "the standby's exit")


@deep_only
def test_systemd_runs_the_standby_and_keeps_the_locks_across_upgrade_and_rollback(site):
    if reason := systemd.find_skip_reason():
        pytest.skip(f"not on this machine: {reason}")
    host = site.bare_host(1, SystemdHost)
    former = f"cd {unpack(LAST_RELEASE, site.directory / 'former')} && {sys.executable} -m meshnet"

    def get_responder():
        """Tell the two apart by a malformed release, which only the standby acknowledges."""
        response = host.run(f"{PLUGIN}/NetworkDriver.DeleteEndpoint").stdout
        return response and ("node" if "Err" in json.loads(response) else "standby")

    host.check_output(f"{former} install --docker")
    assert host.check_output(f"{COMMAND} install").count("(build ") == 2
    assert json.loads(host.check_output("meshnet install --json"))["changed"] == []
    host.check_output("touch /run/meshnet/netns-1.lock")
    for _ in range(2):
        assert get_responder() == "node"
        host.check_output("systemctl stop meshnet")
        wait_until(lambda: get_responder() == "standby", 30, "the standby")
        host.check_output("systemctl start meshnet")
    host.check_output("test -e /run/meshnet/netns-1.lock")

    # Docker is not running, and has a network.
    host.check_output(f"{PLUGIN.replace('{}', shlex.quote(NETWORK))}/NetworkDriver.CreateNetwork")
    host.check_output(f"meshnet uninstall --keep-state && systemctl is-enabled {UNIT}")
    wait_until(lambda: get_responder() == "standby", 30, "the standby")

    host.check_output(f"{former} install")
    assert get_responder() == "node"
    host.check_output("systemctl stop meshnet")
    wait_until(lambda: get_responder() == "standby", 30, "the standby of the last release")
    host.check_output("systemctl start meshnet")
    host.check_output(f"{PLUGIN.replace('{}', shlex.quote(NETWORK))}/NetworkDriver.DeleteNetwork")
    host.check_output(f"{COMMAND} uninstall")
    assert "meshnet" not in host.check_output("find /etc/systemd /run/docker /run/meshnet* || true")


def test_late_node_starts_only_the_podman_containers_that_have_not_run_since_boot(site):
    if reason := systemd.find_skip_reason():
        pytest.skip(f"not on this machine: {reason}")
    host = site.bare_host(1, SystemdHost)
    host.check_output(
        f"cat > /etc/systemd/system/podman-restart.service <<'END'\n{FAILING_UNIT}END"
    )
    podman = "/usr/local/bin/podman"
    host.check_output(f"rm -f {podman}; cat > {podman} <<'END'\n{PODMAN}END\nchmod +x {podman}")
    host.check_output("systemctl enable podman-restart && ! systemctl start podman-restart")
    host.check_output(f"{COMMAND} install")
    assert wait_until(lambda: host.run("cat /run/started").stdout, 30, "the start") == "down\n"
    wait_until(
        lambda: not host.run("systemctl list-units -q 'run-*.service'").stdout, 30, "the end"
    )
    host.check_output("systemctl is-failed podman-restart")
    host.check_output(f"sed -i '/Exited/d; /Created/d' {podman} && systemctl restart meshnet")
    wait_until(
        lambda: not host.run("systemctl is-active podman-restart").returncode, 30, "the unit"
    )


def test_recreated_namespace_is_listed_by_ps_and_loses_the_mesh_dns_server_at_uninstall(site):
    def list_commands():
        return re.findall("meshnet attach .*", host.check_output("meshnet ps"))

    def find_server(name):
        return host.run(f"grep ^nameserver /etc/netns/{name}/resolv.conf").stdout

    host, names = site.bare_host(1), ("web", "db", "old")
    host.check_output(f"{COMMAND} install && for n in {' '.join(names)}; do ip netns add $n; done")
    host.check_output("meshnet attach web --name shop && meshnet attach db && meshnet attach old")
    host.check_output("for n in web db old; do ip netns del $n; done")
    host.check_output("ip netns add web && ip netns add db")
    expected = ["meshnet attach web --name=shop", "meshnet attach db"]
    wait_until(lambda: list_commands() == expected, 30, "the commands that reattach")
    host.check_output("meshnet detach db")
    assert (list_commands(), find_server("db")) == (expected[:1], "")

    # To this host, `db` now looks like a namespace that another node has attached.
    host.check_output("cp -r /etc/netns/web /etc/netns/db")
    host.check_output("ip -n db link add ethmesh type veth peer name other")
    host.check_output("meshnet uninstall --yes")
    assert [name for name in names if find_server(name)] == ["db"]
