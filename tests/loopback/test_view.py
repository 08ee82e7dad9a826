"""`meshnet view` and ``--view`` with real nodes: access control, streaming and subscriptions."""

import asyncio
import contextlib
import json
import signal
import socket
import subprocess
import sys
import time
import zlib
from functools import partial
from types import SimpleNamespace

import pytest

from meshnet import Mesh, MeshConfig
from meshnet.client import Client
from meshnet.errors import ApiError
from meshnet.features.view.server import watch
from support import polling
from support.former_release import environment_of_release
from support.matrix import deep_only
from support.node_process import LOCAL, environment, node, node_command
from support.view_client import ViewClient, run_view

wait_for = partial(polling.block_until, timeout_s=30, poll_s=0.05)


def run_cli(*args, **variables):
    command = [sys.executable, "-m", "meshnet", *map(str, args)]
    env = environment() | variables
    return subprocess.run(command, capture_output=True, text=True, env=env, timeout=60, check=False)


@pytest.fixture(scope="module")
def two(tmp_path_factory):
    """Provide two nodes: ``ash`` with `meshnet view`, and ``birch`` with a persistent view."""
    one, other = tmp_path_factory.mktemp("a"), tmp_path_factory.mktemp("b")
    nodes = SimpleNamespace(ash=Client(one / "api.sock"), birch=Client(other / "api.sock"))
    domain = "--dns-domain", "corp.test"
    with node(one, "--nickname", "ash", *domain):
        nodes.address = nodes.ash.report()["listen"]
        options = ("--nickname", "birch", "--label", "site = a, b", "--view", LOCAL, nodes.address)
        with node(other, *domain, *options), run_view(nodes.ash.path) as nodes.view:
            yield nodes


@pytest.mark.parametrize("path", ["/v1/live", "/v1/live/at", "/v1/live/series", "/v1/live/find"])
@pytest.mark.parametrize("token", ["", "0" * 48, "ä"])
def test_data_routes_require_token(two, path, token):
    with two.view.open_response(path, token=token) as response:
        assert (response.status, json.load(response)["code"]) == (403, "wrong_token")


@pytest.mark.parametrize(
    ("host", "status"),
    [
        ("localhost:8000", 200),
        ("[::1]:9", 200),
        ("10.32.0.1", 200),
        ("ash.mesh.internal", 200),
        ("ash.corp.test", 200),
        ("Ash.host.corp.test.:4040", 200),
        ("birch.corp.test", 403),
        (socket.gethostname().upper(), 200),
        ("evil.example:4040", 403),
        ("127.0.0.1.evil.example", 403),
        ("[", 403),
        ("", 403),
    ],
)
def test_host_header_allows_tunnels_and_rejects_foreign_names(two, host, status):
    with two.view.open_response("/", {"Host": host}) as response:
        assert response.status == status
        assert "default-src 'self'" in response.headers["Content-Security-Policy"]
        assert response.headers["Referrer-Policy"] == "no-referrer"


@pytest.mark.slow
def test_name_in_the_view_option_is_allowed_with_the_dns_domain(tmp_path):
    with node(tmp_path, "--nickname", "ash", "--view", "localhost:0"):
        client = Client(tmp_path / "api.sock")
        view = ViewClient(wait_for(lambda: client.call("GET", "/v1/view")["address"], "the view"))
        with view.open_response("/", {"Host": "localhost.mesh.internal"}) as response:
            assert response.status == 200


def test_invalid_token_on_index_returns_403_with_page(two):
    with two.view.open_response("/", token="old") as response:
        assert (response.status, response.headers.get_content_type()) == (403, "text/html")


@deep_only
def test_graceful_shutdown_is_distinguished_from_crash(two, tmp_path):
    def host(state, name):
        return state.named("hosts").get(name, {})

    for name, signum in (("stopped", signal.SIGTERM), ("killed", signal.SIGKILL)):
        command = node_command(tmp_path / name, "--nickname", name, "--no-discovery", two.address)
        with subprocess.Popen(command, stderr=subprocess.DEVNULL, env=environment()) as process:
            try:
                two.view.wait_for(lambda s, name=name: host(s, name).get("version"), "the host")
            finally:
                process.send_signal(signum)
    state = two.view.wait_for(lambda s: host(s, "killed")["state"] == "gone", "the host is down")
    assert [host(state, name).get("left") for name in ("stopped", "killed")] == [True, None]
    two.ash.rmpeer(["stopped", "killed"])
    two.view.wait_for(lambda s: set(s.named("hosts")) == {"ash", "birch"}, "their removal")


@pytest.mark.slow
def test_remote_labels_links_and_troubles_are_shown(two):
    state = two.view.wait_for(
        lambda state: len(state.trouble_messages()) == 2 and state.items["links"], "both hosts"
    )
    assert state.named("hosts")["birch"]["labels"] == {"site": "a, b"}
    [link] = state.items["links"].values()
    assert {state.name(link["a"]), state.name(link["b"])} == {"ash", "birch"}
    [trouble] = two.birch.report()["troubles"]
    assert f"birch: {trouble['text']}." in state.trouble_messages()
    assert {each["todo"] for each in state.items["troubles"].values()} == {trouble["advice"]}


def test_gzip_stream_is_flushed_after_each_event(two):
    with two.view.open_response("/v1/live", {"Accept-Encoding": "gzip"}) as response:
        assert response.headers["X-Accel-Buffering"] == "no"
        decompressor, output = zlib.decompressobj(31), b""
        while not (b"event: snapshot" in output and output.endswith(b"}\n\n")):
            output += decompressor.decompress(response.read1())


def test_known_event_id_resumes_and_unknown_one_gets_snapshot(two):
    with contextlib.closing(two.view.events()) as events:
        (event_id, name, snapshot), second = next(events), next(events)
    assert (name, second[1], second[2]["seq"] > snapshot["seq"]) == ("snapshot", "delta", True)
    with contextlib.closing(two.view.events(last_event_id=event_id)) as events:
        assert next(events) == second
    with contextlib.closing(two.view.events(last_event_id="other-1")) as events:
        assert next(events)[1] == "snapshot"


def test_invalid_query_is_rejected_with_400(two):
    for path, query in (
        ("at", {"t": "noon"}),
        ("at", {"t": 1000 * time.time()}),
        ("series", {}),
        ("find", {"q": "x" * 1001}),
    ):
        with two.view.open_response(f"/v1/live/{path}", **query) as response:
            assert (response.status, json.load(response)["code"]) == (400, "bad_request")


def test_peer_without_view_support_is_shown_with_hint(two):
    async def test():
        config = MeshConfig(listen=LOCAL, nickname="old", peers=[two.address], discovery=False)
        async with Mesh(config) as mesh:
            state = await asyncio.to_thread(
                two.view.wait_for, lambda s: "blind" in s.named("hosts").get("old", {}), "the peer"
            )
            mesh.leave()
        assert "no node" in state.named("hosts")["old"]["blind"]

    asyncio.run(test())


@pytest.mark.slow
def test_persistent_view_has_own_token_and_is_linked_from_other_hosts(two):
    address = run_cli("view", "--lasting", "--api", two.birch.path).stdout.strip()
    assert ViewClient(address).token != two.view.token
    assert ViewClient(address).now().rest["self"] == two.birch.report()["name"]
    with ViewClient(address).open_response("/", {"Host": "birch.corp.test"}) as response:
        assert response.status == 200
    link, _, token = address.partition("?token=")
    two.view.wait_for(lambda s: s.named("hosts")["birch"].get("page") == link, "the link")
    assert two.ash.call("GET", "/v1/view?host=birch")["address"] == link
    with contextlib.closing(two.ash.follow("/v1/view/records")) as events:
        texts = map(json.dumps, events)
        assert token not in next(text for text in texts if link in text)
    refused = run_cli("view", "--lasting", "--api", two.ash.path)
    assert (refused.returncode, "--view :4040" in refused.stderr) == (1, True)


@deep_only
def test_hosts_are_subscribed_only_while_page_is_open(tmp_path, monkeypatch):
    monkeypatch.setattr(watch, "IDLE_TIMEOUT_S", 0.5)
    ash, birch = (Client(tmp_path / name / "api.sock") for name in "ab")

    def watchers():
        return [client.report()["view"]["watchers"] for client in (ash, birch)]

    async def test():
        watcher = watch.NodeWatcher(ash)
        await watcher.ready()
        async with contextlib.aclosing(watcher.open_stream().feed.follow().parts) as parts:
            await anext(parts)
            await asyncio.to_thread(wait_for, lambda: watchers() == [1, 1], "both subscribed")
        await asyncio.to_thread(wait_for, lambda: watchers() == [0, 0], "both unsubscribed")
        assert watcher.has_ended

    with node(tmp_path / "a"), node(tmp_path / "b", ash.report()["listen"]):
        assert watchers() == [0, 0]
        asyncio.run(test())
        assert not [row for row in ash.report()["channels"] if "view" in row["name"]]


@pytest.mark.slow
def test_stream_ends_with_node_and_recovers_after_restart(tmp_path):
    with contextlib.ExitStack() as stack:
        with node(tmp_path):
            view = stack.enter_context(run_view(tmp_path / "api.sock"))
            events = stack.enter_context(contextlib.closing(view.events()))
            event_id = next(events)[0]
        assert {name for _, name, _ in events} <= {"delta"}
        with view.open_response("/v1/live") as response:
            assert (response.status, "no node at" in json.load(response)["error"]) == (502, True)
        with node(tmp_path), contextlib.closing(view.events(last_event_id=event_id)) as events:
            assert next(events)[1] == "snapshot"


@pytest.mark.slow
def test_token_is_not_on_browser_command_line(two, tmp_path):
    browser = tmp_path / "browser"
    browser.write_text(f'#!/bin/sh\n{{ echo "$1"; cat "${{1#file://}}"; echo; }} > {tmp_path}/said')
    browser.chmod(0o755)
    command = [sys.executable, "-m", "meshnet", "view", "--port", "0", "--api", two.ash.path]
    env = environment() | {"DISPLAY": ":0", "BROWSER": str(browser)}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=env) as process:
        try:
            client, output = ViewClient(process.stdout.readline().strip()), tmp_path / "said"
            wait_for(lambda: output.exists() and output.read_text().count("\n") == 2, "the browser")
        finally:
            process.terminate()
    argument, content = output.read_text().splitlines()
    assert (client.token in argument, client.address in content) == (False, True)


@deep_only
def test_default_port_is_4040_or_next_free(two):
    with run_view(two.ash.path, port=None) as first, run_view(two.ash.path, port=None) as second:
        assert 4040 <= first.port < second.port < 4140
        assert first.now().rest["self"] == second.now().rest["self"]


def test_wall_clock_step_ends_subscription(two, monkeypatch):
    async def test():
        watcher = watch.NodeWatcher(two.ash)
        await watcher.ready()
        later = SimpleNamespace(monotonic=time.monotonic, time=lambda: time.time() + 3600)
        monkeypatch.setattr(watch, "time", later)
        await asyncio.to_thread(wait_for, lambda: watcher.has_ended, "the watcher has ended")

    asyncio.run(test())


@pytest.mark.slow
def test_missing_node_or_busy_port_gives_one_line_error(two, tmp_path):
    for args, expected in (
        (("--api", tmp_path / "none"), "no node at"),
        (("--api", two.ash.path, "--port", two.view.port), "--port"),
    ):
        result = run_cli("view", *args)
        assert (result.returncode, result.stderr.count("\n"), expected in result.stderr) == (
            1,
            1,
            True,
        )


@deep_only
def test_token_stored_by_commit_a04c550_is_preserved(tmp_path):
    client = Client(tmp_path / "api.sock")

    def token():
        with contextlib.suppress(ApiError):
            return client.call("GET", "/v1/view")["address"].partition("token=")[2]

    old_environment = environment_of_release("a04c550")
    command = node_command(tmp_path, "--view", LOCAL)
    with subprocess.Popen(command, stderr=subprocess.DEVNULL, env=old_environment) as process:
        try:
            stored = wait_for(token, "the token")
        finally:
            process.terminate()
    with node(tmp_path, "--view", LOCAL):
        assert wait_for(token, "the token") == stored


@pytest.mark.slow
def test_busy_port_is_a_trouble_until_freed(tmp_path):
    client = Client(tmp_path / "api.sock")

    def troubles():
        return {row["id"] for row in client.report()["troubles"]}

    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        with node(tmp_path, "--view", f"127.0.0.1:{port}"):
            wait_for(lambda: "view-not-listening" in troubles(), "the trouble")
            other.close()
            wait_for(lambda: client.report()["view"]["listen"] == f"127.0.0.1:{port}", "the view")
            assert "view-not-listening" not in troubles()


@pytest.mark.slow
@pytest.mark.parametrize("label", ["site", "=ams", "a=\x1b", "a=" + "b" * 300])
def test_invalid_label_is_rejected(tmp_path, label):
    command = node_command(tmp_path, "--label", label)
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (result.returncode, "such as site=ams" in result.stderr) == (2, True)
