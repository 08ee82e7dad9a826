"""The Kubernetes API client and its reflector, against the mock API server.

The tests call `Reflector.run_once` themselves, so they never wait for its backoff.
"""

from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler

import pytest

from meshnet.errors import ConfigError
from meshnet.features.kubernetes.api.client import KubernetesApi
from meshnet.features.kubernetes.api.errors import ApiStatusError, ApiUnreachableError
from meshnet.features.kubernetes.api.helper import NODES
from meshnet.features.kubernetes.api.reflector import MAX_BACKOFF_S, Reflector
from support.kubernetes_api import MockApiServer
from support.kubernetes_objects import make_node, make_secret
from support.matrix import deep_only
from support.prerequisites import require_ipv6_loopback

SECRET = "/api/v1/namespaces/meshnet/secrets/meshnet"


class Mirror:
    """A reflector of Nodes, and its observer."""

    def __init__(self, server: MockApiServer, api: KubernetesApi, **options: float) -> None:
        self.reflector = Reflector(api, NODES, self, **options)
        self.records = self.reflector.records
        self.changes: list[tuple[str, bool]] = []
        self._server = server

    def run(self, during_watch: Callable[[], object] = lambda: None) -> float:
        """Run the reflector once. Its watch delivers the changes of ``during_watch``, and ends."""

        def before_call(call):
            previous(call)
            if call.verb == "watch":
                during_watch()

        previous, self._server.before_call = self._server.before_call, before_call
        try:
            return self.reflector.run_once()
        finally:
            self._server.before_call = previous

    def handle_change(self, key, record):
        self.changes.append((key, record is not None))

    def handle_list(self):
        pass

    def handle_status(self, status):
        pass


@pytest.fixture
def server(tmp_path) -> Iterator[MockApiServer]:
    with MockApiServer(tmp_path) as running:
        running.ends_idle_watches = True
        for name in "abcde":
            running.put(make_node(name, "192.0.2.1"))
        yield running


@pytest.fixture
def api(server) -> Iterator[KubernetesApi]:
    with KubernetesApi(server.url, server.credentials) as client:
        yield client


@pytest.fixture
def mirror(server, api) -> Mirror:
    return Mirror(server, api)


def test_list_is_paginated_and_the_watch_continues_it(server, mirror):
    server.max_page_objects = 2
    mirror.run(lambda: (server.delete("nodes", "a"), server.put(make_node("f"))))
    assert sorted(mirror.records) == list("bcdef")
    assert [int(call.query["limit"]) > 0 for call in server.find_calls("list", "nodes")] == [
        True
    ] * 3
    assert mirror.reflector.status.is_synced


def test_change_of_an_irrelevant_field_is_not_delivered(server, mirror):
    mirror.run()
    mirror.changes.clear()
    server.patch("nodes", "a", {"metadata": {"annotations": {"note": "line\u0085break"}}})
    server.put(make_node("b", "192.0.2.2"))
    mirror.run()
    assert mirror.changes == [("b", True)]
    assert mirror.reflector.status.failures == 0


def test_expired_continue_token_restarts_the_list_and_removes_nothing(server, mirror):
    mirror.run()
    server.delete("nodes", "a")
    server.compact()
    mirror.run()
    server.max_page_objects, server.before_call = 2, lambda call: server.compact()
    mirror.run()
    assert sorted(mirror.records) == list("abcde")
    assert not mirror.reflector.status.is_synced
    server.before_call = lambda call: None
    mirror.run()
    assert sorted(mirror.records) == list("bcde")


@pytest.mark.parametrize("is_event", [True, False], ids=["event", "status"])
def test_410_causes_a_relist_that_finds_missed_changes(server, mirror, is_event):
    server.is_gone_an_event = is_event
    mirror.run()
    server.delete("nodes", "a")
    server.delete("nodes", "b")
    recreated = server.put(make_node("b"))
    server.compact()
    mirror.changes.clear()
    mirror.run()
    assert not mirror.reflector.status.is_synced
    mirror.run()
    assert sorted(mirror.changes) == [("a", False), ("b", True)]
    assert mirror.records["b"].uid == recreated["metadata"]["uid"]


def test_bookmark_avoids_a_relist_after_compaction(server, mirror):
    mirror.run(lambda: (server.put(make_secret("x", "y")), server.send_bookmark("nodes")))
    server.compact()
    mirror.run(lambda: server.delete("nodes", "a"))
    assert "a" not in mirror.records
    assert len(server.find_calls("list", "nodes")) == 1


@pytest.mark.parametrize("verb", ["list", "watch"])
def test_429_delays_the_retry_as_requested(server, mirror, verb):
    server.fail(429, verb, times=1, retry_after_s=40)
    assert mirror.run() >= 40
    assert mirror.run() < 40
    assert (mirror.reflector.status.is_synced, mirror.reflector.status.lists) == (True, 1)


@deep_only
def test_long_outage_backs_off_with_jitter_and_removes_nothing(server, mirror):
    mirror.run()
    server.interrupt()
    server.delete("nodes", "a")
    delays = []
    while sum(delays) < 3600:
        delays.append(mirror.run())
    assert delays[0] < 1
    assert all(MAX_BACKOFF_S / 2 <= each <= MAX_BACKOFF_S for each in delays[10:])
    assert len(set(delays)) == len(delays)
    assert (len(mirror.records), mirror.reflector.status.is_synced) == (5, False)
    server.start()
    mirror.run()
    assert (len(mirror.records), mirror.reflector.status.error) == (4, "")


def test_silent_watch_is_replaced_without_a_relist(server, api):
    server.ends_idle_watches = False
    impatient = Mirror(server, api, idle_timeout_s=0.2)
    impatient.run()  # Only the client can end this watch.
    server.ends_idle_watches = True
    server.delete("nodes", "a")
    while "a" in impatient.records:
        impatient.run()
    assert impatient.reflector.status.lists == 1


def test_malformed_object_keeps_its_record_and_hides_no_other(server, mirror):
    server.put(make_node("broken") | {"status": {"addresses": 7}})
    mirror.run(lambda: (server.patch("nodes", "a", {"spec": "x"}), server.delete("nodes", "b")))
    assert sorted(mirror.records) == list("acde")
    assert mirror.reflector.status.malformed == 2


@pytest.mark.parametrize(
    "line", [b"<html>", b'{"type":"DELETED","object":3}', b'{"type":"\xff","object":{}}']
)
def test_undecodable_event_causes_a_relist(server, mirror, line):
    mirror.run(lambda: (server.inject("nodes", line), server.delete("nodes", "a")))
    mirror.run()
    assert (sorted(mirror.records), mirror.reflector.status.lists) == (list("bcde"), 2)


def test_rotated_token_and_ca_are_used_without_a_failure(server, mirror):
    mirror.run()
    server.rotate_token()
    server.rotate_ca()
    server.interrupt()
    server.start()
    mirror.run(lambda: server.delete("nodes", "a"))
    assert (len(mirror.records), mirror.reflector.status.failures) == (4, 0)


def test_server_with_an_unknown_certificate_gets_no_token(server, api):
    trusted = (server.credentials / "ca.crt").read_text()
    server.rotate_ca()
    (server.credentials / "ca.crt").write_text(trusted)
    with pytest.raises(ApiUnreachableError):
        api.request("GET", SECRET)
    assert server.calls == []


@pytest.mark.parametrize("name", ["token", "ca.crt"])
def test_unusable_credential_is_named(server, api, name):
    (server.credentials / name).write_text("not valid")
    with pytest.raises(ConfigError, match=name):
        api.request("GET", SECRET)


def test_update_with_a_stale_resource_version_conflicts(server, api):
    server.put(make_secret("meshnet", "meshnet"))
    secret = api.request("GET", SECRET)
    api.request("PUT", SECRET, secret | {"data": {"key": "YQ=="}})
    with pytest.raises(ApiStatusError) as raised:
        api.request("PUT", SECRET, secret | {"data": {"key": "Yg=="}})
    assert raised.value.status == 409


def test_connection_is_reused_until_the_server_closes_it(server, api):
    for _ in range(3):
        api.request("GET", "/api/v1/nodes/a")
    assert server.tls_context.session_stats()["accept"] == 1
    server.interrupt()
    server.start()
    assert api.request("GET", "/api/v1/nodes/a")["kind"] == "Node"


def test_abandoned_watch_does_not_affect_the_next_request(server, api):
    server.ends_idle_watches = False
    with api.watch("/api/v1/nodes", {"resourceVersion": "1"}, 10) as events:
        next(events)
    assert api.request("GET", "/api/v1/nodes/a")["kind"] == "Node"


def test_truncated_page_is_an_error(api, monkeypatch):
    def announce_more(handler, name, value):
        handler.close_connection = True
        send_header(handler, name, int(value) + 1 if name == "Content-Length" else value)

    send_header = BaseHTTPRequestHandler.send_header
    monkeypatch.setattr(BaseHTTPRequestHandler, "send_header", announce_more)
    with pytest.raises(ApiUnreachableError):
        api.read_page("/api/v1/nodes", {}, 10)


def test_proxy_variables_are_ignored(server, tmp_path, monkeypatch):
    with MockApiServer(tmp_path / "proxy") as proxy:
        for name in ("HTTPS_PROXY", "https_proxy", "ALL_PROXY"):
            monkeypatch.setenv(name, proxy.url)
        for name in ("NO_PROXY", "no_proxy"):
            monkeypatch.setenv(name, "10.96.0.0/12,fd00::/8")
        with KubernetesApi(server.url, server.credentials) as api:
            assert api.request("GET", "/api/v1/nodes/a")["kind"] == "Node"


def test_server_may_have_an_ipv6_address(tmp_path):
    require_ipv6_loopback()
    with (
        MockApiServer(tmp_path, host="::1") as server,
        KubernetesApi(server.url, server.credentials) as api,
    ):
        assert api.request("GET", "/api/v1/nodes")["items"] == []
