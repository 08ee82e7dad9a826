"""Ten faults for the Compose example, and the steady traffic under which they are planted.

Each fault is a context manager that repairs it on exit. It yields the Unix time at which the fault
began, or an earlier one. The command that plants a fault may return much later.
"""

import contextlib
import itertools
import json
import os
import signal
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from meshnet.cli.lab.partitions import port_name
from netns.compose import ADDRESSES, list_replicas, visit, wait_for_backends
from netns.docker_cluster import map_concurrently
from netns.tools import wait_until
from support.browser import launch_chromium, open_page
from support.symptoms import Symptom
from support.view_client import run_view

_VISIT_INTERVAL_S = 0.5
_VISIT_TIMEOUT_S = 5.0
_LOSS_PERCENT = 20
_POLICY = """
[protect-db]
select = "service=db"
accept = [{ from = "service=api", ports = [6379] }]
"""


class SteadyVisitor(contextlib.ExitStack):
    """Requests the page from each proxy in turn, twice a second, however slow the responses are.

    ``outcomes`` holds the duration of each completed request, and its error or None.
    """

    def __init__(self, shop):
        super().__init__()
        self.outcomes = []
        self._client, self._stopping = shop.client, threading.Event()
        self._pool = self.enter_context(ThreadPoolExecutor(16))
        self.callback(self._pool.submit(self._run).result)
        self.callback(self._stopping.set)

    def wait_until_served(self):
        """Wait until a further request to each proxy has succeeded, without a failure between."""
        start, count = len(self.outcomes), len(ADDRESSES)

        def is_served():
            return [error for _, error in self.outcomes[start:][-count:]] == [None] * count

        wait_until(is_served, 120, "successful requests")

    def _run(self):
        for address in itertools.cycle(ADDRESSES):
            if self._stopping.wait(_VISIT_INTERVAL_S):
                return
            self._pool.submit(self._visit, address)

    def _visit(self, address):
        started_at, failure = time.monotonic(), None
        try:
            visit(self._client, address, timeout_s=_VISIT_TIMEOUT_S)
        except OSError as error:
            failure = str(error)
        self.outcomes.append((time.monotonic() - started_at, failure))


@contextlib.contextmanager
def kill_host(shop):
    """Isolate host-3, which then sends no FIN, RST or ARP reply, like a host without power."""
    started_at = time.time()
    shop.underlay.cut(3)
    try:
        yield started_at
    finally:
        shop.underlay.heal()


@contextlib.contextmanager
def stop_cache(shop):
    signalled_at = _stop_service(shop.hosts[0], "cache")
    try:
        yield signalled_at
    finally:
        shop.hosts[0].compose("--profile data start cache")


def use_wrong_port(shop):
    return _redeploy_web(shop, 'CACHE_PORT: "11211"', 'CACHE_PORT: "11212"')


def misspell_name(shop):
    return _redeploy_web(shop, "CACHE_HOST: cache.", "CACHE_HOST: cahce.")


@contextlib.contextmanager
def deny_by_policy(shop):
    """Apply a policy that admits only a service `api` to the database, and so omits `web`."""
    host, started_at = shop.hosts[0], time.time()
    host.check_output(f"echo '{_POLICY}' > /run/policy.toml; meshnet policy apply /run/policy.toml")
    try:
        yield started_at
    finally:
        host.check_output("meshnet policy rm protect-db")


@contextlib.contextmanager
def hang_replica(shop):
    """Stop the process of a replica on host-2, and wait until Docker reports it as unhealthy."""
    host = shop.hosts[1]
    replica = host.list_containers("web")[0]
    pid, since = int(host.inspect(replica, ".State.Pid")), time.time()
    os.kill(pid, signal.SIGSTOP)
    try:
        wait_until(
            lambda: host.inspect(replica, ".State.Health.Status") == "unhealthy", 90, "unhealthy"
        )
        yield _list_event_times(host, replica, "health_status", since)[-1]
    finally:
        os.kill(pid, signal.SIGCONT)


@contextlib.contextmanager
def exhaust_cpu_limit(shop):
    """Limit the database to a tenth of a core, and start a runaway job in its container."""
    host = shop.hosts[0]
    [db] = host.list_containers("db")
    job = "import os\nopen('/run/job', 'w').close()\nwhile os.path.exists('/run/job'): pass"
    marker = f"/proc/{host.inspect(db, '.State.Pid')}/root/run/job"
    host.check_output(f'docker update --cpus 0.1 {db} && docker exec -d {db} python3 -c "{job}"')
    try:
        wait_until(lambda: not host.run(f"test -e {marker}").returncode, 60, "the job's start")
        yield float(host.check_output(f"date -r {marker} +%s.%N"))
    finally:
        # `docker update` cannot remove a limit.
        host.check_output(f"rm -f {marker}; docker update --cpus $(nproc) {db}")


@contextlib.contextmanager
def stop_all_replicas(shop):
    times = map_concurrently(lambda host: _stop_service(host, "web"), shop.hosts)
    try:
        yield max(times)
    finally:
        map_concurrently(lambda host: host.compose("start web"), shop.hosts)
        wait_for_backends(shop, list_replicas(shop))


@contextlib.contextmanager
def drop_packets(shop):
    """Drop a fifth of the underlay's packets between host-1 and host-2, in both directions."""
    one, two, started_at = port_name(1), port_name(2), time.time()
    shop.underlay.hub.nft(
        "table bridge loss { chain c { type filter hook forward priority -200; "
        f"iifname . oifname {{ {one} . {two}, {two} . {one} }} "
        f"numgen random mod 100 < {_LOSS_PERCENT} drop; }}; }}\n"
    )
    try:
        yield started_at
    finally:
        shop.underlay.hub.nft("delete table bridge loss\n")


@contextlib.contextmanager
def listen_on_loopback(shop):
    """Redeploy memcached with the listen address of Debian's memcached.conf."""
    host, image = shop.hosts[0], "    image: memcached:1-alpine\n"
    command = "    command: [memcached, -u, root, -l, 127.0.0.1]\n"
    try:
        with host.edit_compose_file(image, image + command):
            host.compose("--profile data up -d --no-deps cache")
        yield _find_first_start(host, "cache")
    finally:
        host.compose("--profile data up -d --no-deps cache")


@contextlib.contextmanager
def _redeploy_web(shop, old, new):
    """Deploy a mistake in compose.yaml to host-2, as the first step of a rolling deployment."""
    host = shop.hosts[1]

    def deploy():
        host.compose("up -d --no-deps web")
        wait_for_backends(shop, list_replicas(shop))

    try:
        with host.edit_compose_file(old, new):
            deploy()
        yield _find_first_start(host, "web")
    finally:
        deploy()


def _stop_service(host, service):
    """Stop a service's containers, and return the time at which the last received SIGTERM."""
    containers, since = host.list_containers(service), time.time()
    host.compose(f"--profile data stop {service}")
    return max(_list_event_times(host, each, "kill", since)[0] for each in containers)


def _list_event_times(host, container, event, since):
    options = f"--since {since:.6f} --until {time.time():.6f} --format '{{{{.TimeNano}}}}'"
    output = host.check_output(f"docker events {options} -f container={container} -f event={event}")
    return [int(each) / 1e9 for each in output.split()]


def _find_first_start(host, service):
    """Return the time at which the runtime forked the first of a service's processes."""
    pids = [host.inspect(each, ".State.Pid") for each in host.list_containers(service)]
    # Field 22 of proc_pid_stat(5) is the start time, in clock ticks since the boot.
    stats = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids]
    booted_at = time.time() - time.clock_gettime(time.CLOCK_BOOTTIME)
    return booted_at + min(int(each[19]) for each in stats) / os.sysconf("SC_CLK_TCK")


class Fault(NamedTuple):
    """A fault, and what each tool must report for it.

    ``connection`` holds the arguments of `meshnet diagnose`, and ``cause`` the cause that it must
    name first. ``failure`` is a regular expression that one of `list_failures` must match.
    """

    plant: Callable
    symptom: Symptom
    connection: str = ""
    cause: str = ""
    failure: str = ""


# The first two are the sample for CI: they restart no container, and so take the least time.
FAULTS = {
    "denying-policy": Fault(
        deny_by_policy,
        Symptom(("web", "db", "protect-db"), "web -> db: denied"),
        "web@host-2 db:6379",
        "denied",
        "denied web -> .*db.*:6379",
    ),
    "cpu-limit": Fault(exhaust_cpu_limit, Symptom(("db", "CPU limit"), "db: CPU limit")),
    "dead-host": Fault(
        kill_host,
        Symptom(("host-3", "unreachable"), "web: host down"),
        "proxy@host-1 web:8000",
        "host-unreachable",
    ),
    # The cache has no VIP, so the next two faults concern a direct connection.
    "stopped-cache": Fault(
        stop_cache,
        Symptom(("web", "cache", "stopped"), "web -> cache"),
        "web@host-2 cache.shop.mesh.internal:11211",
        "stopped",
        "lookup web -> .*cache",
    ),
    "wrong-port": Fault(
        use_wrong_port,
        Symptom(("web", "cache", "11212", "refuse"), "web -> cache: refused tcp/11212"),
        "web@host-2 cache:11212",
        "no-listener",
        "refused web -> .*cache.*:11212",
    ),
    "misspelt-name": Fault(
        misspell_name,
        Symptom(("web", "cahce"), "web -> cahce"),
        "web@host-2 cahce.shop.mesh.internal:11211",
        "unknown-name",
        "lookup web -> cahce.shop.mesh.internal",
    ),
    "unhealthy-replica": Fault(
        hang_replica,
        Symptom(("web", "host-2", "unhealthy"), "web: unhealthy"),
        "proxy@host-1 web:8000",
        "unhealthy",
    ),
    "no-backends": Fault(
        stop_all_replicas,
        Symptom(("web", "no (ready )?backend"), "proxy -> web: no backend"),
        "proxy@host-1 web:8000",
        "no-backend",
        "no-backend proxy -> web.*:8000",
    ),
    "loopback-listener": Fault(
        listen_on_loopback,
        Symptom(("web", "cache", r"127\.0\.0\.1"), "web -> cache: refused tcp/11211"),
        "web@host-2 cache:11211",
        "loopback-only",
        "refused web -> .*cache.*:11211",
    ),
    "lossy-link": Fault(
        drop_packets,
        Symptom(("host-1", "host-2", "loss"), "host-1 - host-2: loss", by="host"),
        "web@host-2 db:6379",
        "loss",
    ),
}


def diagnose(shop, connection):
    """Return the cause that `meshnet diagnose` names first on host-1, or "" if it finds none."""
    result = shop.hosts[0].run(f"meshnet diagnose {connection} --json")
    assert result.stdout, result.stderr
    report = json.loads(result.stdout)
    return next((row["cause"] for row in report["checks"] if row["check"] == report["first"]), "")


def list_failures(shop):
    """Return the rows of `meshnet flows --failed` as ``OUTCOME SERVICE -> NAME:PORT``."""
    output = shop.hosts[0].check_output("meshnet flows --failed --since 15s --json")
    template = "{outcome} {source[service]} -> {destination[name]}:{port}"
    return [template.format_map(row) for row in json.loads(output)]


@contextlib.contextmanager
def open_view(shop, **options):
    """Serve the view from host-1, and yield its page. ``options`` are those of `open_page`."""
    with (
        run_view(shop.hosts[0].api) as view,
        launch_chromium() as chromium,
        open_page(chromium, view.address, **options) as page,
    ):
        yield page
