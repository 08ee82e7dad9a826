"""The live view says why a Kubernetes Service has no backends."""

import pytest

from meshnet.containers.labels import POD_NAMESPACE, POD_UID
from meshnet.features.view.facts import ServiceFact
from meshnet.features.view.model.cluster_state import INVENTORY
from support.view_records import FakeCluster


@pytest.mark.parametrize(
    ("app", "health", "is_removed", "reason"),
    [
        ("db", "healthy", False, ", because its selector matches no pod"),
        ("db", "healthy", True, ", because db-0.shop has stopped"),
        ("db", "starting", False, ""),
        ("web", "healthy", False, ""),
        ("web", "healthy", True, ""),
    ],
)
def test_outage_is_explained_by_the_pods_of_the_same_name(app, health, is_removed, reason):
    cluster, labels = FakeCluster("n1"), {POD_NAMESPACE: "shop", POD_UID: "u", "app": app}
    cluster.add("n1", "db-0.shop", "10.32.0.2", labels=labels, health=health)
    service = ServiceFact("shop/db", "db", "shop", True, ("10.96.0.9",))
    cluster.put(INVENTORY, "service/shop/db", service)
    cluster.advance(1)
    if is_removed:
        cluster.put(INVENTORY, "thing/n1/db-0.shop", None)
    [message] = cluster.build_page_state().trouble_messages()
    assert message.endswith(f" has no ready backend{reason}.")


def test_a_dead_host_is_not_blamed_on_the_selector():
    cluster, labels = FakeCluster("n1", "n2"), {POD_NAMESPACE: "shop", POD_UID: "u", "app": "db"}
    cluster.add("n2", "db-0.shop", "10.32.0.2", labels=labels, health="healthy")
    service = ServiceFact("shop/db", "db", "shop", True, ("10.96.0.9",))
    cluster.put(INVENTORY, "service/shop/db", service)
    cluster.advance(1)
    cluster.lose("n2")
    [outage] = (m for m in cluster.build_page_state().trouble_messages() if "backend" in m)
    assert "unreachable" in outage
