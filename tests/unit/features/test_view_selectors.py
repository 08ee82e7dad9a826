"""The selectors of the live view's traffic series."""

import pytest

from meshnet.containers.labels import POD_NAMESPACE, POD_UID, POD_WORKLOAD
from meshnet.features.view.model.selectors import compile_selectors
from meshnet.features.view.model.services import Services
from support.view_records import FakeCluster


@pytest.fixture(scope="module")
def state():
    cluster = FakeCluster("ash")
    for number, namespace in enumerate(("shop", "default")):
        labels = {POD_UID: "u", POD_NAMESPACE: namespace, POD_WORKLOAD: "Deployment/api"}
        cluster.add("ash", f"api-{namespace}", f"10.32.1.{number}", labels=labels)
    for number, project in enumerate(("shop", "blog")):
        labels = {"app": "web", "tier": f"x,db,{project}"}
        cluster.add("ash", f"web-{project}", f"10.32.2.{number}", project=project, labels=labels)
    cluster.add("ash", "db", "10.32.3.1")
    cluster.sync()
    built = cluster.build_state()
    Services(built)
    for host in built.hosts.values():
        host["labels"] = {"site": "ams", "tier": "host"}
    return built


@pytest.mark.parametrize(
    ("selector", "names"),
    [
        ("db,web-blog", "db web-blog"),
        ("service:web", "web-blog web-shop"),
        ("service:web.shop", "web-shop"),
        ("service:api", "api-default"),
        ("project:shop", "web-shop"),
        ("project:", "api-default api-shop db"),
        ("namespace:shop", "api-shop"),
        ("workload:shop/Deployment/api", "api-shop"),
        ('label:["tier","x,db,shop"]', "web-shop"),
        ('label:["tier","host"]', "api-default api-shop db"),
        ('label:["app",""]', "api-default api-shop db"),
        ('label:["tier"]', ""),
        ('label:"ab"', ""),
        pytest.param("label:" + "[" * 5000, "", id="nested"),
    ],
)
def test_selector_matches_the_members_of_its_group(state, selector, names):
    matches = compile_selectors(state, [selector])
    assert sorted(e["name"] for e in state.endpoints.values() if matches(e)) == names.split()
