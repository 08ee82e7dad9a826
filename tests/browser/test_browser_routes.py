"""The page draws a subnet route as a box beside its gateway, with the addresses in use."""

import pytest
from playwright.sync_api import expect

from meshnet.features.view.facts import NameFact
from support import sample_meshes
from support.browser import expect_details, get_pixel, get_positions, troubles, wait_for_js

OFFICE, IDLE, NAS = "192.168.1.0/24", "2001:db8:5::/64", "192.168.1.5"


@pytest.mark.parametrize("by", ["host", "service"])
def test_route_has_a_box_with_its_addresses_and_follows_a_failover(start_view, show, by):
    mesh = sample_meshes.small()
    client = mesh.containers["web"].host
    first, standby = sorted(mesh.records.keys() - {client})
    for prefix in OFFICE, IDLE:
        for host, gateway in (first, first), (standby, standby), (client, first):
            mesh.set_route(host, prefix, gateway)
    mesh.add_routed_flow("web", NAS, first, 445)
    mesh.inventory.now["name/nas"] = NameFact("nas", (NAS,))
    page = show(start_view(mesh), f"by={by}")
    wait_for_js(page, f"liveView.graph.getContents().cells.some((each) => each.name === '{NAS}')")
    positions = get_positions(page)
    assert {OFFICE, IDLE} <= positions.keys()
    assert by != "host" or positions[OFFICE][0] == positions[first][0]
    page.mouse.click(*get_pixel(page, NAS))
    expect_details(page, "Routed address", NAS)
    page.get_by_label("Close details").click()
    page.locator("#find").fill("nas")
    page.locator("#find").press("Enter")
    expect_details(page, "Routed address", NAS)
    expect(page.locator("#panel dl")).to_contain_text("nas")
    page.locator("#panel").get_by_text(OFFICE).click()
    expect_details(page, "Subnet route", OFFICE)
    gateway = page.locator("#panel dl div:has(dt:text-is('Gateway')) dd")
    expect(gateway).to_have_text(first)

    mesh.set_route(client, OFFICE, standby)
    mesh.add_trouble(client, "route-failover", f"the route has failed over to {standby}", OFFICE)
    expect(gateway).to_have_text(standby)
    expect(troubles(page).first).to_contain_text(standby)
