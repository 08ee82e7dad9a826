"""The live view's inventory lists a cluster's Services, through the real API helper process."""

import asyncio
from contextlib import AsyncExitStack
from functools import partial

import pytest

from meshnet.features.kubernetes.cluster import open_cluster
from meshnet.features.kubernetes.service_watch import ServiceWatch
from meshnet.features.view import kubernetes_services
from meshnet.features.view.facts import Backend, ServicePort
from meshnet.features.view.record import FactStore
from support import polling
from support.kubernetes_api import MockApiServer


def make_service(name: str, **spec: object) -> dict:
    return {"kind": "Service", "metadata": {"name": name, "namespace": "shop"}, "spec": spec}


def make_slice(name: str, port: int, *endpoints: tuple[str, str, dict]) -> dict:
    labels = {"kubernetes.io/service-name": name.partition("-")[0]}
    return {
        "kind": "EndpointSlice",
        "metadata": {"name": name, "namespace": "shop", "labels": labels},
        "ports": [{"name": "http", "port": port}],
        "endpoints": [
            {"targetRef": {"uid": uid}, "addresses": [address], "conditions": conditions}
            for uid, address, conditions in endpoints
        ],
    }


until = partial(polling.until, timeout_s=30)


@pytest.mark.slow
def test_services_are_watched_only_for_a_view(tmp_path, monkeypatch):
    monkeypatch.setattr(kubernetes_services, "_LIST_TIMEOUT_S", 30)
    ports, facts = [{"name": "http", "port": 80, "targetPort": "web"}], FactStore()
    leaving = "c", "10.32.0.3", {"ready": False, "serving": True, "terminating": True}

    def list_states() -> dict[str, str]:
        return {each.address: each.state for each in facts.get("service/shop/web").backends}

    async def main(server: MockApiServer) -> None:
        server.put(make_service("web", clusterIPs=["10.96.0.5", "fd00::5"], ports=ports))
        server.put(make_service("db", clusterIPs=["None"]))
        server.put(make_service("mail", type="ExternalName", externalName="mail.example"))
        server.put(make_slice("web-1", 8000, ("a", "10.32.0.1", {})))
        server.put(make_slice("web-2", 8000, ("b", "10.32.0.2", {"ready": False}), leaving))
        server.put(make_slice("web-6", 8000, ("a", "fd01::1", {})))
        async with (
            open_cluster("n1", server.url, server.credentials, ["nodes"]) as cluster,
            AsyncExitStack() as stack,
        ):
            watch = ServiceWatch(cluster)
            stack.enter_context(cluster.on_message.subscribe(watch.handle_message))
            tracker = kubernetes_services.KubernetesServiceTracker(watch, facts)
            await until(lambda: cluster.is_synced)
            assert not server.find_calls("list", "services")
            async with tracker.track():
                web = facts.get("service/shop/web")
                assert (web.name, web.scope, web.is_kubernetes) == ("web", "shop", True)
                assert web.addresses == ("10.96.0.5", "fd00::5")
                assert web.ports == (ServicePort("tcp", 80, 8000),)
                assert list_states() == {
                    "10.32.0.1": "ready",
                    "10.32.0.2": "unready",
                    "10.32.0.3": "terminating",
                }
                assert facts.get("service/shop/db").addresses == ()
                external = Backend("mail.example", "ready", "ExternalName")
                assert facts.get("service/shop/mail").backends == (external,)
                server.delete("endpointslices", "web-1", "shop")
                server.delete("endpointslices", "web-6", "shop")
                await until(lambda: list_states() == {"10.32.0.2": "unready", "10.32.0.3": "ready"})
                server.stall_watches()
                server.delete("services", "db", "shop")
                await cluster.helper.restart()
                await until(lambda: facts.get("service/shop/db") is None)
                assert facts.get("service/shop/mail")
            assert not facts.keys()
            server.fail(403, "list", "services")
            async with tracker.track():
                assert [each.id for each in watch.iter_troubles()] == ["kubernetes-forbidden"]
                assert cluster.is_synced
            assert not list(watch.iter_troubles())

    with MockApiServer(tmp_path) as server:
        asyncio.run(main(server))
