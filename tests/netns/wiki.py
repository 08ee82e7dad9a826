"""Runs wiki_project, an application of real clustered servers, on three Docker hosts."""

import contextlib
import itertools
import json
import os
import shutil
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

from netns import compose, engines
from netns.bare_host import COMMAND
from netns.compose import ADDRESSES, ComposeHost, visit
from netns.docker_cluster import map_concurrently
from netns.engines import BUSYBOX
from netns.tools import PASSWORD, wait_until
from support.troubles import MAY_LACK_ESP

HOSTS = (1, 2, 3)

_TREE = Path(sys.prefix, "application").resolve()
_TIMEOUT_S = 240
_IMAGE = f"""set -e
mkdir -p /opt/wiki && cd /opt/wiki && mkdir -m 755 box etc && mkdir -m 1777 data tmp
for each in bin lib lib64; do ln -s usr/$each $each; done
cp {BUSYBOX} box && for each in awk ip wget; do ln -s busybox box/$each; done
printf 'root:x:0:0::/:/bin/sh\\npostgres:x:70:70::/data:/bin/sh\\n' > etc/passwd
tar -c . | docker import -c 'ENV PATH=/box:{_TREE}/conda/bin:{_TREE}/debian/usr/bin:/usr/bin' - wiki
"""
# Deletes the state that does not survive a power loss.
_RESET = """
for link in $(ip -o link | grep -oE ' (mesh|docker|veth)[^:@ ]*[:@]' | tr -d :@); do
  ip link delete $link
done
nft flush ruleset
grep -oE ' /(run|var/lib)/(docker|containerd)/[^ ]*' /proc/mounts | sort -r | xargs -r umount -l
rm -rf --one-file-system /run/meshnet* /run/docker* /run/containerd
"""


def find_skip_reason():
    """Return the reason to skip the application's tests, or "" if they can run."""
    is_fetched = (_TREE / ".complete").exists()
    reason = compose.find_skip_reason() or engines.find_skip_reason(needs_current=True)
    return reason or ("" if is_fetched else "needs tools/application.sh")


class WikiHost(ComposeHost):
    """A Docker host whose Compose project is the wiki."""

    def prepare(self, number):
        """Start dockerd beside the installed node, and create the image, network and project."""
        shutil.rmtree(self._project)
        shutil.copytree(Path(__file__).with_name("wiki_project"), self._project)
        variables = f"HOST={number}\nTREE={_TREE}\n" + "COMPOSE_PROFILES=data\n" * (number == 1)
        (self._project / ".env").write_text(variables)
        self.use_current_docker()
        self.start("dockerd")
        self.check_output(f"{_IMAGE}\nmeshnet docker network")

    def compose(self, arguments):
        return self.check_output(f"cd {self._project} && docker-compose {arguments}")

    def list_containers(self, service):
        return super().list_containers(service, "wiki")

    def get_address(self, service):
        """Return the mesh address of this host's container of a service."""
        [container] = self.list_containers(service)
        return self.inspect(container, ".NetworkSettings.Networks.mesh.IPAddress")

    def fetch_json(self, service, port, path):
        url = f"http://{self.get_address(service)}:{port}{path}"
        return json.loads(self.check_output(f"curl -sSf --noproxy '*' -m 10 {url}"))

    def power_off(self):
        """Kill the host's daemons and containers, so that none of them can clean up."""
        containers = self.inspect("$(docker ps -q)", ".State.Pid").split()
        self.kill("dockerd")
        wait_until(lambda: not _kill_all(self._list_daemons()), 60, "the daemons' exit")
        _kill_all([int(pid) for pid in containers if pid != "0"])
        self.check_output(_RESET)

    def boot(self):
        self.check_output("meshnet install")
        self.start("dockerd")

    def _list_daemons(self):
        """Return the PIDs in this host's private mount namespace, except that of its holder."""
        pids = set()
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if (process / "ns/mnt").samefile(f"/proc/{self._holder.pid}/ns/mnt"):
                    pids.add(int(process.name))
        return pids - {self._holder.pid}


def _kill_all(pids):
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    return pids


def deploy_wiki(site):
    """Start the wiki on the first three hosts of ``site``; the fourth is the visitors' machine."""
    hosts = [site.bare_host(number, WikiHost) for number in HOSTS]
    (password := site.directory / "password").write_text(PASSWORD)
    options = f"--docker --password-file {password}" + " --fastpath off" * MAY_LACK_ESP
    for number, host in enumerate(hosts, 1):
        peer = ADDRESSES[0] if number > 1 else ""
        host.check_output(f"{COMMAND} install {options} --nickname host-{number} {peer}")
    map_concurrently(lambda number: hosts[number - 1].prepare(number), HOSTS)
    map_concurrently(lambda host: host.compose("up -d"), hosts)
    return SimpleNamespace(hosts=hosts, client=site.underlay.hosts[3], underlay=site.underlay)


@contextlib.contextmanager
def lose_power(wiki, number):
    """Keep a host without power during the block, and boot it afterwards."""
    wiki.underlay.cut(number)
    wiki.hosts[number - 1].power_off()
    try:
        yield
    finally:
        wiki.underlay.heal(number)
        wiki.hosts[number - 1].boot()


def request_page(wiki, number):
    """Return the API's response through a host's Traefik. Raises OSError on any failure."""
    return visit(wiki.client, ADDRESSES[number - 1], 80, timeout_s=20)


@contextlib.contextmanager
def send_requests(wiki):
    """Send one request a second during the block, to each host in turn, and ignore the outcome."""
    stopping, numbers = threading.Event(), itertools.cycle(HOSTS)

    def run():
        while not stopping.wait(1):
            pool.submit(request_page, wiki, next(numbers))

    with ThreadPoolExecutor(32) as pool:
        pool.submit(run)
        try:
            yield
        finally:
            stopping.set()


def wait_until_healthy(wiki, numbers=HOSTS):
    """Wait until each cluster consists of exactly the given hosts, and all of them serve pages."""
    hosts = [wiki.hosts[number - 1] for number in numbers]
    for check in (_check_etcd, _check_redis, _check_alertmanager, _check_prometheus):
        _retry(check, hosts)
    for number in numbers:
        _retry(_check_pages, wiki, number, {f"api-{each}" for each in numbers})


def _retry(check, *arguments):
    """Repeat a check until it passes. After the timeout, let it raise its error."""

    def has_passed():
        with contextlib.suppress(AssertionError, OSError, ValueError):
            check(*arguments)
            return True
        return False

    try:
        wait_until(has_passed, _TIMEOUT_S, check.__name__, poll_s=2)
    except AssertionError:
        check(*arguments)


def _check_etcd(hosts):
    for host in hosts:
        health = host.fetch_json("etcd", 2379, "/health")
        assert health["health"] == "true", health


def _check_redis(hosts):
    def query(host, service, command):
        return host.check_output(
            f"timeout 10 {_TREE}/conda/bin/redis-cli -h {host.get_address(service)} {command}"
        )

    states = "".join(query(host, "redis", "info replication") for host in hosts)
    assert states.count("role:master") == 1, states
    assert states.count("master_link_status:up") == len(hosts) - 1, states
    for host in hosts:
        quorum = query(host, "sentinel", "-p 26379 sentinel ckquorum wiki")
        assert quorum.startswith(f"OK {len(hosts)} "), quorum
        # A Sentinel promotes only a replica that it has discovered.
        replicas = query(host, "sentinel", "-p 26379 sentinel replicas wiki")
        assert replicas.count("flags\nslave\n") >= len(hosts) - 1, replicas


def _check_alertmanager(hosts):
    expected = {f"{host.get_address('alertmanager')}:9094" for host in hosts}
    for host in hosts:
        peers = host.fetch_json("alertmanager", 9093, "/api/v2/status")["cluster"]["peers"]
        assert {each["address"] for each in peers} == expected, peers


def _check_prometheus(hosts):
    targets = hosts[0].fetch_json("prometheus", 9090, "/api/v1/targets")["data"]["activeTargets"]
    found = sorted((each["labels"]["job"], each["health"]) for each in targets)
    assert found == [(job, "up") for job in ("alertmanager", "api", "etcd") for _ in hosts], found


def _check_pages(wiki, number, replicas):
    served = {request_page(wiki, number)["replica"] for _ in range(3 * len(replicas))}
    assert served == replicas, served
