"""A node with its API helper process against the mock API server: pods, Events and health."""

import asyncio
import contextlib
import json
import os
import signal
from collections.abc import AsyncIterator
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

import pytest
from click.testing import CliRunner
from prometheus_client.parser import text_string_to_metric_families

from meshnet.cli.render import create_console, render_details
from meshnet.containers.labels import POD_NAME, POD_NAMESPACE, POD_UID
from meshnet.features import endpoints, ipam, kubernetes
from meshnet.features.attach.commands import ps
from meshnet.features.endpoints import Entry
from meshnet.features.kubernetes import event_queue, health, lifecycle, node_status, pods
from meshnet.features.kubernetes.api.errors import ApiStatusError, ApiUnreachableError
from meshnet.features.kubernetes.cluster import Cluster
from meshnet.features.kubernetes.pods import run_pod_metadata
from meshnet.features.metrics.exposition import MetricsFormatter
from meshnet.node.feature_supervisor import FeatureSupervisor
from meshnet.settings.core import STATE_DIR
from meshnet.troubles import Trouble
from support import polling
from support.kubernetes_api import MockApiServer
from support.kubernetes_objects import make_namespace, make_node, make_pod
from support.local_mesh import local_mesh
from support.local_node import run_api, run_features

FEATURES = [ipam.FEATURE, endpoints.FEATURE, kubernetes.FEATURE]


class Running(NamedTuple):
    node: FeatureSupervisor
    cluster: Cluster

    def find_troubles(self, id_: str) -> list[str]:
        return [each.text for each in self.node.mesh.troubles.current() if each.id == id_]


@pytest.fixture
def server(tmp_path, monkeypatch):
    tasks = (node_status.run_events, node_status.run_network_condition, run_pod_metadata)
    monkeypatch.setattr(lifecycle, "_TASKS", tasks)
    monkeypatch.setattr(event_queue, "HOLD_DOWN_S", 0.0)
    for name in ("_OUTAGE_GRACE_S", "_DENIAL_GRACE_S", "_RUNTIME_GRACE_S"):
        monkeypatch.setattr(health, name, 0.0)
    for name in ("_MIN_BACKOFF_S", "_MAX_BACKOFF_S", "_MIN_PATCH_INTERVAL_S"):
        monkeypatch.setattr(node_status, name, 0.05)
    with MockApiServer(tmp_path) as running:
        running.put(make_node("n1", "192.0.2.1"))
        running.put(make_node("n2", "192.0.2.2"))
        running.put(make_namespace("shop"))
        yield running


until = partial(polling.until, timeout_s=30)


@contextlib.asynccontextmanager
async def run_node(server: MockApiServer, directory: Path) -> AsyncIterator[Running]:
    settings = {
        STATE_DIR.name: directory / "state",
        kubernetes.NODE_NAME.name: "n1",
        kubernetes.API_SERVER.name: server.url,
        kubernetes.CREDENTIALS.name: server.credentials,
    }
    async with local_mesh() as mesh, run_features(mesh, FEATURES, settings) as node:
        assert await node.wait_ready() == ""
        routes = node.routes | {("GET", "/v1/attach"): list_no_detached}
        async with run_api(mesh, directory / "api.sock", routes=routes):
            yield Running(node, await node.shared(kubernetes.provide_cluster).started())


async def list_no_detached(_request):
    return {"gone": {}}


async def run_ps(directory: Path, *options: str) -> str:
    arguments = ["--api", str(directory / "api.sock"), *options]
    result = await asyncio.to_thread(CliRunner().invoke, ps, arguments, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


def list_events(server: MockApiServer, text: str) -> dict[str, int]:
    """Return the counts of the Events whose message contains ``text``, by type."""
    found = server.list_objects("events")
    return {each["type"]: each["count"] for each in found if text in each["message"]}


def get_conditions(server: MockApiServer) -> dict[str, str]:
    conditions = server.get("nodes", "n1")["status"]["conditions"]
    return {each["type"]: each["status"] for each in conditions}


@pytest.mark.slow
def test_pod_is_listed_with_its_metadata_and_label_changes_follow(server, tmp_path):
    labels = {"app": "web", "pod-template-hash": "5d9c7b"}
    owner, image = "ReplicaSet/web-5d9c7b", "registry.example/web:2"
    pod = make_pod("web-x", "n1", namespace="shop", image=image, owner=owner, labels=labels)
    uid = server.put(pod)["metadata"]["uid"]
    server.put(make_pod("elsewhere", "n2"))
    identity = (POD_NAME, "web-x"), (POD_NAMESPACE, "shop"), (POD_UID, uid)
    entry = Entry("port/cni/1", "container", b"", (ip_address("192.0.2.9"),), (), identity)

    async def test():
        async with run_node(server, tmp_path) as (node, cluster):
            await until(lambda: cluster.watches["pods"].is_synced)
            assert list(cluster.pods) == ["shop/web-x"]
            registry = await node.shared(endpoints.endpoints_of).start()
            await registry.put(entry)
            await until(lambda: registry.get(entry.id).image)
            (line,) = (each for each in (await run_ps(tmp_path)).splitlines() if "web-x" in each)
            listed = ["shop", "Deployment/web", image, "app=web,pod-template-hash=5d9c7b"]
            assert line.split()[-4:] == listed

            server.patch("pods", "web-x", {"metadata": {"labels": {"app": None, "x": "y"}}}, "shop")
            await until(lambda: ("x", "y") in registry.get(entry.id).labels)
            (row,) = (
                each for each in json.loads(await run_ps(tmp_path, "--json")) if "pod" in each
            )
            assert (row["pod"], row["namespace"], row["workload"]) == ("web-x", *listed[:2])
            assert "app" not in row["labels"]

    asyncio.run(test())


def test_runtime_without_a_pod_network_is_a_trouble(server, tmp_path):
    def set_not_ready(message):
        node = make_node("n1", "192.0.2.1")
        node["status"]["conditions"] = [{"type": "Ready", "status": "False", "message": message}]
        server.put(node)

    async def test():
        async with run_node(server, tmp_path) as running:
            find = partial(running.find_troubles, "kubernetes-runtime-not-ready")
            set_not_ready("container runtime network not ready: NetworkReady=false reason:Example")
            await until(find)
            assert "reason:Example" in find()[0]
            set_not_ready("PLEG is not healthy")
            await until(lambda: not find())

    asyncio.run(test())


@pytest.mark.slow
def test_only_a_running_pod_without_an_interface_is_a_trouble(server, tmp_path, monkeypatch):
    monkeypatch.setattr(pods, "UNATTACHED_DELAY_S", 0.0)
    phases = {"attached": "Running", "stale": "Running", "new": "Pending", "done": "Succeeded"}
    for name, phase in phases.items():
        server.put(make_pod(name, "n1", namespace="shop", uid=name) | {"status": {"phase": phase}})
    leaving = make_pod("leaving", "n1", deletionTimestamp="2026-01-01T00:00:00Z")
    server.put(leaving | {"status": {"phase": "Running"}})
    entry = Entry("port/cni/1", "container", labels=((POD_UID, "attached"),))

    async def test():
        async with run_node(server, tmp_path) as (node, _):

            def list_commands() -> list[str]:
                troubles = node.mesh.troubles.current()
                return [
                    each.command for each in troubles if each.id == "kubernetes-pods-unattached"
                ]

            await (await node.shared(endpoints.endpoints_of).start()).put(entry)
            await until(lambda: list_commands() == ["kubectl -n shop delete pod stale"])
            server.delete("pods", "stale", "shop")
            await until(lambda: not list_commands())

    asyncio.run(test())


@pytest.mark.slow
def test_records_outlast_an_outage_and_a_restart_of_the_helper(server, tmp_path):
    async def test():
        async with run_node(server, tmp_path) as running:
            node, cluster = running
            await until(lambda: cluster.is_synced)
            server.interrupt()
            server.delete("nodes", "n2")
            await until(lambda: running.find_troubles("kubernetes-api-unavailable"))
            os.kill(cluster.helper.report()["pid"], signal.SIGKILL)
            await until(lambda: cluster.helper.report()["starts"] == 2)
            with pytest.raises(ApiUnreachableError):
                await cluster.request("GET", "/api/v1/nodes/n1")
            assert (sorted(cluster.nodes), cluster.is_synced) == (["n1", "n2"], False)

            server.start()
            async for _ in cluster.changes():
                if cluster.is_synced:
                    break
            assert list(cluster.nodes) == ["n1"]
            with pytest.raises(ApiStatusError) as raised:
                await cluster.request("GET", "/api/v1/nodes/n2")
            assert raised.value.status == 404
            await until(lambda: not running.find_troubles("kubernetes-api-unavailable"))
            await until(lambda: len(list_events(server, "kubernetes-api-unavailable")) == 2)

            await until(lambda: all(each.is_synced for each in cluster.watches.values()))
            text = MetricsFormatter(node.features).format(node.report())
            families = text_string_to_metric_families(text)
            (objects,) = (each for each in families if each.name == "meshnet_kubernetes_objects")
            counts = {each.labels["resource"]: each.value for each in objects.samples}
            assert counts == {"nodes": 1, "pods": 0, "namespaces": 1, "networkpolicies": 0}
            change = {"step": "offer", "paused": True, "applied": 17, "nodes": 19}
            with (
                cluster.reporters.subscribe(lambda: {"key_change": change}),
                (console := create_console()).capture() as status,
            ):
                console.print(render_details(node.report()))
            assert server.url in status.get()
            assert "17 of 19" in status.get()

    asyncio.run(asyncio.wait_for(test(), 100))


@pytest.mark.slow
def test_trouble_is_an_event_on_the_node_and_the_network_condition_stays_false(server, tmp_path):
    server.fail(429, "create", "events", times=1)
    unavailable = {"status": {"conditions": [{"type": "NetworkUnavailable", "status": "True"}]}}
    expected = {"Ready": "True", "NetworkUnavailable": "False"}

    async def test():
        async with run_node(server, tmp_path) as (node, _):
            trouble = Trouble("disk", "the disk is full")
            node.mesh.troubles.tell("test", [trouble])
            await until(lambda: list_events(server, trouble.text) == {"Warning": 1})
            node.mesh.troubles.tell("test", [])
            await until(lambda: list_events(server, trouble.text) == {"Warning": 1, "Normal": 1})
            node.mesh.troubles.tell("test", [trouble])
            await until(lambda: list_events(server, trouble.text) == {"Warning": 2, "Normal": 1})
            for event in server.list_objects("events"):
                assert event["involvedObject"].items() >= {("kind", "Node"), ("name", "n1")}

            await until(lambda: get_conditions(server) == expected)
            server.patch("nodes", "n1", unavailable)
            await until(lambda: get_conditions(server) == expected)

    asyncio.run(test())


def test_refreshed_event_has_the_current_text_of_its_trouble(server, tmp_path, monkeypatch):
    monkeypatch.setattr(event_queue, "REFRESH_INTERVAL_S", 0.05)
    monkeypatch.setattr(event_queue, "WINDOW_S", 0.0)

    async def test():
        async with run_node(server, tmp_path) as (node, _):
            for text in ("the disk is full", "the disk is read-only"):
                node.mesh.troubles.tell("test", [Trouble("disk", text)])
                await until(lambda text=text: "Warning" in list_events(server, text))

    asyncio.run(test())


@pytest.mark.slow
def test_trouble_that_a_restart_has_ended_is_resolved(server, tmp_path, monkeypatch):
    monkeypatch.setattr(event_queue, "REDETECTION_S", 0.0)
    trouble = Trouble("typo", "a variable is misspelt")
    (tmp_path / "state").mkdir()
    stored = tmp_path / "state" / node_status.WARNINGS_FILE

    async def test():
        async with run_node(server, tmp_path) as (node, _):
            node.mesh.troubles.tell("test", [trouble])
            await until(lambda: stored.exists() and b"typo" in stored.read_bytes())
        assert list_events(server, trouble.text) == {"Warning": 1}
        async with run_node(server, tmp_path):
            await until(lambda: "Normal" in list_events(server, trouble.text))

    asyncio.run(test())


@pytest.mark.slow
def test_missing_permissions_and_a_rejected_token_are_named(server, tmp_path):
    for verb, resource in [("list", "pods"), ("patch", "nodes/status"), ("create", "events")]:
        server.fail(403, verb, resource)
    server.fail(403, "list", "networkpolicies")

    async def test():
        async with run_node(server, tmp_path) as running:

            def names_all_resources():
                texts = " ".join(running.find_troubles("kubernetes-forbidden"))
                resources = "pods", "nodes/status", "events", "networkpolicies"
                return all(resource in texts for resource in resources)

            await until(names_all_resources)
            # The two watches share a trouble, and are denied in either order.
            assert len(running.find_troubles("kubernetes-forbidden")) == 3
            server.faults.clear()
            await until(lambda: not running.find_troubles("kubernetes-forbidden"))
            server.token = "another"
            server.interrupt()
            server.start()
            await until(lambda: running.find_troubles("kubernetes-unauthorized"))

    asyncio.run(test())


def test_node_is_ready_without_the_api_server(server, tmp_path):
    server.interrupt()

    async def test():
        async with run_node(server, tmp_path) as (node, cluster):
            assert node.is_ready
            assert not cluster.is_synced

    asyncio.run(test())
