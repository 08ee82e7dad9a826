"""The live view describes Kubernetes pods."""

from playwright.sync_api import expect

from meshnet.containers.labels import POD_NAMESPACE, POD_UID, POD_WORKLOAD
from support.browser import expect_details, rows
from support.emulated_mesh import EmulatedMesh, Service


def test_pod_is_found_by_namespace_and_shows_its_workload(start_view, show):
    labels = {POD_NAMESPACE: "shop", POD_UID: "u", POD_WORKLOAD: "Deployment/web", "tier": "front"}
    services = {"web": Service("web:2", ["n1"], labels=labels), "db": Service("db:1", ["n1"])}
    mesh = EmulatedMesh("pods", "n1", [("n1", "192.0.2.1", "")], services)
    labels["pod-template-hash"] = "6d4cf56db6"
    mesh.change_container("web", names=("web-6d4cf56db6-x2k4q.shop",), labels=labels)
    # A link from 3f6db9c names the service without its namespace.
    page = show(start_view(mesh), "by=service&on=service:web")
    expect_details(page, "Service", "web.shop")
    pods = "liveView.model().groups.get('service:web.shop').endpoints"
    assert page.evaluate(f"{pods}.map((pod) => pod.label)") == ["web-x2k4q"]
    page.keyboard.press("v")
    page.locator("#find").fill("namespace=shop")
    expect(rows(page)).to_have_count(1)
    rows(page).first.locator("th button").click()
    expect_details(page, "Pod")
    expected = {
        "Namespace": "shop",
        "Workload": "Deployment/web",
        "Service": "web.shop",
        "Image": "web:2",
    }
    for name, value in expected.items():
        expect(page.locator(f"#panel dl div:has(dt:text-is('{name}')) dd")).to_have_text(value)
    expect(page.get_by_role("table", name="Labels").locator("td")).to_have_text(["tier", "front"])
