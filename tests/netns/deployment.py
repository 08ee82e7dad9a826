"""Two hosts that are configured as `meshnet install` does it, with every feature in use.

    outside (no node) ---+------------------- underlay -------------------+
                      host 1: api, web, published            host 2: db, stranger

A policy admits only `api` on host 1 to `db`. The service `to-db` leads to `db`, and `to-web`, which
is published, to `web`.
"""

import concurrent.futures
import contextlib
import os
import re
import threading
from functools import partial

from meshnet.cli.lab.hosts import Underlay
from meshnet.settings.options import EXIT_REPLACED
from netns.attaching import AUTO
from netns.balancing import create_service, start_backend
from netns.policies import attach_labelled, post_policy, wait_in_force
from netns.routing import publish
from netns.services import TIMEOUT_S, Backend
from netns.tools import MARKER_BYTES, PASSWORD, tcp_connection, wait_until
from support.flow_cache import warm_up
from support.guests import IS_GUEST

PORT = 8080
PUBLISHED_SERVICE = (Underlay.ipv4(2), 8000)
POLICY = f"""
[db]
select = "role=db"
accept = [{{ from = "role=api,host=host-1", ports = [{PORT}, "{PORT}/udp", 5432, "5432/udp"] }}]
"""
_EXCHANGE_INTERVAL_S = 0.1


class Deployment:
    """The deployment on a `Site`. The nodes must report ``path`` for their connection."""

    def __init__(self, site, path, *options):
        self.site, self.path, self.outside = site, path, site.underlay.hosts[2]
        self.expected_warnings = ()
        """The ids of the troubles that a test has caused on purpose."""
        self.hosts = self.start_hosts(*AUTO, *options)
        self.wait_for_path()

    def start_hosts(self, *options):
        (password := self.site.directory / "password").write_text(PASSWORD)
        password.chmod(0o600)
        options += ("--password-file", str(password))
        return self.site.host(1, *options), self.site.host(2, *options, target=1)

    def start_workloads(self):
        """Start the containers, and create the policy and the services."""
        site, (one, two) = self.site, self.hosts
        self.api = attach_labelled(one, site.box(), name="api", role="api")
        self.web = start_backend(site, one, site.box(), "web")
        self.db = start_backend(site, two, site.box(), "db")
        self.stranger = attach_labelled(two, site.box(), name="stranger")
        self.published = publish(site, one)
        site.enter_context(Backend(self.published, "published", 80))
        post_policy(one, POLICY)
        wait_in_force(self.hosts)
        self.db_vips = create_service(self.hosts, "to-db", "role=db")
        ports = [f"{PUBLISHED_SERVICE[1]}:80"]
        self.web_vips = create_service(self.hosts, "to-web", "role=web", publish=ports)

    def list_paths(self):
        return [row["path"] for host in self.hosts for row in host.report()["connections"]]

    def wait_for_path(self):
        try:
            wait_until(lambda: self.list_paths() == [self.path] * 2, TIMEOUT_S, self.path)
        except AssertionError as error:
            error.add_note("\n".join(host.log_text() for host in self.hosts))
            raise

    def list_warnings(self):
        """Return the nodes' log lines above the level info."""
        lines = (line for host in self.hosts for line in host.log_text().splitlines())
        warnings = (line for line in lines if re.match(r"\S+ (warning|error) ", line))
        # The files of a guest are in memory, so this warning is correct.
        expected = "the state may not last", *self.expected_warnings
        if IS_GUEST:  # It reads modules and programs from the host, which takes real time.
            expected += ("feature still starting",)
        return [line for line in warnings if not any(each in line for each in expected)]


def take_over(host):
    """Replace a host's node as an upgrade does, and wait until the predecessor has exited."""
    predecessor, options = host.process, host.options
    host.options += ("--take-over",)
    try:
        host.start()
        assert predecessor.wait(TIMEOUT_S) == EXIT_REPLACED, host.log_text()
        host.wait_up()
    finally:
        host.options = options
        predecessor.kill()
        predecessor.wait()


class Conversations(contextlib.ExitStack):
    """Long-lived TCP connections to `Backend` servers, each of which keeps sending ``marker``.

    ``targets`` has a client, an address and a port for each connection.
    """

    def __init__(self, targets):
        super().__init__()
        self.marker, self._rounds = os.urandom(MARKER_BYTES), 0
        self._connections = [
            self.enter_context(tcp_connection(client, *at, 90)) for client, *at in targets
        ]
        self._lock, self._stopped = threading.Lock(), threading.Event()
        pool = self.enter_context(concurrent.futures.ThreadPoolExecutor(1))
        self._running = pool.submit(self._run)
        self.callback(self._stopped.set)

    def check(self):
        """Wait for a new reply on each connection. Raises the error of one that has failed."""
        goal = self._rounds + 2
        wait_until(lambda: self._rounds >= goal or self._running.done(), 90, "replies")
        if self._running.done():
            self._running.result()

    def warm_up(self, hosts, count):
        """Put the first ``count`` connections into the flow caches of ``hosts``."""
        with self._lock:
            warm_up(hosts, *(partial(self._exchange, [each]) for each in self._connections[:count]))

    def _run(self):
        while not self._stopped.wait(_EXCHANGE_INTERVAL_S):
            with self._lock:
                self._exchange(self._connections)
            self._rounds += 1

    def _exchange(self, connections):
        for connection in connections:
            connection.sendall(self.marker)
        for connection in connections:
            assert connection.recv(1024), f"{connection} was closed"
