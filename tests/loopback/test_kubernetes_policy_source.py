"""The cluster's facts and the admission of pods, with the API helper and the mock API server."""

import asyncio
import contextlib
import os
import signal
import threading

import pytest

from meshnet.features.kubernetes.api.errors import KubernetesError
from meshnet.features.kubernetes.api.messages import list_resources
from meshnet.features.kubernetes.cluster import open_cluster
from meshnet.features.kubernetes.policy import lifecycle
from meshnet.features.kubernetes.policy.source import PolicySource
from meshnet.features.policy import NAMESPACE, NETWORK_POLICY, NODE, POD
from support.kubernetes_api import MockApiServer
from support.kubernetes_hosts import wait_until
from support.kubernetes_objects import make_namespace, make_network_policy, make_node, make_pod

POLICIES = "networkpolicies"
NODES = {"peer": ("192.0.2.1",)}


class Service:
    """A policy service that records its facts. A new stream replaces them once it is complete."""

    def __init__(self, cluster, had_policies):
        self.cluster = cluster
        self.source = PolicySource(cluster, lambda: NODES, lambda: None, had_policies=had_policies)
        self.admit = lifecycle.PodAdmission(cluster, self.source).admit
        self.facts, self.snapshots, self.changes = {}, [], []

    async def run(self):
        while True:
            facts = {}
            async for fact in self.source.stream():
                if fact is None:
                    self.facts = facts
                    self.snapshots.append(set(facts))
                    continue
                if facts is self.facts:
                    self.changes.append((fact.key, fact.value is not None))
                facts[fact.kind, fact.key] = fact.value
                if fact.value is None:
                    del facts[fact.kind, fact.key]

    async def wait_for_failures(self, *resources):
        await wait_until(lambda: all(self.cluster.watches[each].error for each in resources))


@pytest.fixture
def server(tmp_path):
    with MockApiServer(tmp_path) as running:
        running.put(make_node("n1", "192.0.2.1"))
        running.put(make_namespace("default"))
        running.put(make_pod("remote", "n2", uid="remote"))
        yield running


@contextlib.asynccontextmanager
async def run_service(server, *, had_policies=False):
    resources = list_resources(has_network_policy=True)
    async with open_cluster("n1", server.url, server.credentials, resources) as cluster:
        service = Service(cluster, had_policies)
        task = asyncio.create_task(service.run())
        try:
            with cluster.on_message.subscribe(service.source.handle_message):
                yield service
        finally:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task


@pytest.mark.slow
def test_no_fact_vanishes_in_a_relist_or_in_a_restart_of_the_helper(server):
    server.max_page_objects = 1
    for name in ("a", "b", "c"):
        server.put(make_network_policy(name, {}))
    expected = {(NAMESPACE, "default"), (POD, "remote"), (NODE, "peer")}

    async def test():
        async with run_service(server) as service:
            await wait_until(lambda: service.snapshots)
            assert service.snapshots == [
                expected | {(NETWORK_POLICY, f"default/{n}") for n in "abc"}
            ]

            server.interrupt()
            server.delete(POLICIES, "a", "default")
            server.put(make_network_policy("b", ["not", "a", "spec"]))
            server.put(make_network_policy("d", {}))
            server.compact()
            server.start()
            await wait_until(lambda: len(service.changes) >= 3)
            assert service.changes == [
                ("default/d", True),
                ("default/b", True),
                ("default/a", False),
            ]

            fault, before = server.fail(500, "list", "pods"), set(service.facts)
            os.kill(service.cluster.helper.report()["pid"], signal.SIGKILL)
            await wait_until(lambda: service.cluster.helper.report()["starts"] == 2)
            await wait_until(lambda: service.cluster.watches["pods"].status == 500)
            assert service.source.has_policies
            server.faults.remove(fault)
            await wait_until(lambda: len(service.snapshots) == 2)
            assert (service.snapshots[1], len(service.changes)) == (before, 3)

    asyncio.run(test())


@pytest.mark.slow
def test_pod_waits_for_a_first_policy_that_a_watch_in_backoff_has_missed(server, monkeypatch):
    monkeypatch.setattr(lifecycle, "WATCH_TIMEOUT_S", 30.0)
    monkeypatch.setattr(lifecycle, "POD_TIMEOUT_S", 30.0)

    async def test():
        async with run_service(server) as service:
            await wait_until(lambda: service.snapshots and service.cluster.is_watching(POLICIES))
            await service.admit("unknown")  # Without a policy, nothing waits for the pod.

            server.fail(503, resource=POLICIES, times=2, retry_after_s=300)
            server.end_watches()
            await service.wait_for_failures(POLICIES)
            server.put(make_network_policy("first", {}, "shop"))
            admitted = asyncio.create_task(service.admit("new"))
            await wait_until(lambda: (NETWORK_POLICY, "shop/first") in service.facts)
            server.put(make_pod("new", "n1", namespace="shop", uid="new"))
            await wait_until(lambda: (POD, "new") in service.facts)
            assert not admitted.done()
            server.put(make_namespace("shop"))
            await admitted
            assert (NAMESPACE, "shop") in service.facts

            monkeypatch.setattr(lifecycle, "POD_TIMEOUT_S", 0.01)
            await service.admit("static")

            # In an outage, the last known policies hold. But pods must not outrun their policies.
            server.interrupt()
            await service.wait_for_failures(POLICIES, "pods")
            await service.admit("new")
            server.fail(403, resource=POLICIES)
            server.start()
            monkeypatch.setattr(lifecycle, "WATCH_TIMEOUT_S", 0.0)
            monkeypatch.setattr(lifecycle, "_RETRY_INTERVAL_S", 0.05)
            await wait_until(lambda: service.cluster.is_watching("pods"))
            with pytest.raises(KubernetesError):
                await service.admit("new")

    asyncio.run(test())


def test_known_pod_does_not_wait_for_an_api_server_that_hangs(server):
    server.put(make_network_policy("a", {}))
    server.put(make_pod("known", "n1", uid="known"))
    resumed = threading.Event()

    async def test():
        async with run_service(server) as service:
            await wait_until(lambda: service.snapshots)
            server.interrupt()
            await service.wait_for_failures(POLICIES, "pods")
            server.before_call = lambda _: resumed.wait(60)
            server.start()
            await service.admit("known")

    try:
        asyncio.run(test())
    finally:
        resumed.set()


def test_service_port_resolves_to_the_target_port_of_each_ready_backend(server):
    def put(kind, name, namespace, **fields):
        server.put({"kind": kind, "metadata": {"name": name, "namespace": namespace}, **fields})

    ports = [{"name": "web", "port": 80}, {"name": "dns", "port": 80, "protocol": "UDP"}]
    for namespace, spec in (("shop", {"ports": ports}), ("headless", {"clusterIP": "None"})):
        put("Service", "db", namespace, spec=spec)
        for n in (1, 2):
            targets = [{"name": "web", "port": 8080 + n}, {"name": "dns", "port": 53}]
            unready = {"addresses": ["10.0.0.9"], "conditions": {"ready": False}}
            fields = {"ports": targets, "endpoints": [{"addresses": [f"10.0.0.{n}"]}, unready]}
            put("EndpointSlice", f"db-{n}", namespace, addressType="IPv4", **fields)

    async def test():
        async with run_service(server) as service:
            resolve = service.source.list_backends
            assert await resolve("shop/db", "tcp", 80) == [("10.0.0.1", 8081), ("10.0.0.2", 8082)]
            assert await resolve("headless/db", "tcp", 7) == [("10.0.0.1", 7), ("10.0.0.2", 7)]
            assert await resolve("shop/db", "tcp", 8081) == await resolve("shop/x", "tcp", 80) == []
            queries = [call.query for call in server.find_calls("list", "endpointslices")]
            assert queries == [{"labelSelector": "kubernetes.io/service-name=db"}] * 2

    asyncio.run(test())


@pytest.mark.slow
@pytest.mark.parametrize("had_policies", [False, True, None])
def test_start_during_an_outage_admits_pods_only_if_there_were_no_policies(server, had_policies):
    server.interrupt()

    async def test():
        async with run_service(server, had_policies=had_policies) as service:
            await service.wait_for_failures(POLICIES, "pods")
            is_admitted = had_policies is False
            with contextlib.nullcontext() if is_admitted else pytest.raises(KubernetesError):
                await service.admit("new")
            assert service.snapshots == ([set()] if is_admitted else [])
            server.start()
            await wait_until(lambda: (POD, "remote") in service.facts)
            assert not service.source.has_policies
            await service.admit("new")

    asyncio.run(test())


@pytest.mark.slow
def test_policy_without_valid_metadata_fails_the_watch_and_deletes_nothing(server):
    server.put(make_network_policy("a", {}))

    async def test():
        async with run_service(server) as service:
            await wait_until(lambda: service.snapshots and service.cluster.is_watching(POLICIES))
            with server.changed:
                server.delete(POLICIES, "a", "default")
                server.put(make_network_policy("a", {}, namespace=7))
                server.compact()
            await wait_until(lambda: service.cluster.watches[POLICIES].malformed)
            await service.wait_for_failures(POLICIES)
            assert (NETWORK_POLICY, "default/a") in service.facts

    asyncio.run(test())
