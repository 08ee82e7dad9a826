"""The page with a few hosts: summary, graph, legend and single-host onboarding."""

import re
from collections.abc import Callable

import pytest
from playwright.sync_api import Page, expect

from support import browser, sample_meshes
from support.browser import (
    expect_details,
    find_row,
    find_serious_violations,
    get_pixel,
    get_positions,
    get_undimmed,
    rewind,
    wait_for_js,
)
from support.emulated_mesh import UPTIME_S, EmulatedMesh, get_peer_name
from support.emulated_node import View

Show = Callable[..., Page]
StartView = Callable[[EmulatedMesh], View]


def test_header_shows_totals_and_healthy_summary(show: Show, small: View) -> None:
    page = show(small)
    browser.expect_healthy(page, hosts=3, containers=6)
    expect(page.locator("#troubles")).to_have_text(
        "Healthy: all 3 hosts reach each other directly, and all traffic between them is encrypted."
    )
    expect(page.locator("#legend")).to_be_empty()
    expect(page).to_have_title("home, meshnet")


def test_keyboard_navigates_between_and_into_hosts(show: Show, small: View) -> None:
    browser.check_keyboard_navigation(show(small))


def test_selected_container_shows_inbound_and_outbound_flows(show: Show, small: View) -> None:
    page = show(small)
    wait_for_js(page, "liveView.mesh().traffic.length === 6")
    page.mouse.click(*get_pixel(page, "api"))
    expect_details(page, "Container", "api")
    assert get_undimmed(page, "cells") == {"api", "web", "postgres", "valkey"}
    calls = page.get_by_role("table", name="Outbound")
    expect(calls.locator("tr", has_text="postgres tcp/5432")).to_contain_text("direct")
    expect(calls.locator("tr", has_text="valkey tcp/6379")).to_contain_text("same host")
    expect(page.get_by_role("table", name="Inbound").locator("tbody tr")).to_have_text(
        [re.compile("^web tcp/8080")]
    )
    expect(page.locator("#panel figcaption")).to_contain_text("peak")


def test_flow_counts_once_in_each_total(show: Show, small: View) -> None:
    page = show(small)
    wait_for_js(page, "liveView.mesh().traffic.length === 6")
    sums = page.evaluate("""() => {
      const { hosts, endpoints, total } = liveView.mesh();
      const rates = [...hosts.values(), ...endpoints.values()].map((it) => [it.name, it.rate]);
      return { ...Object.fromEntries(rates), total };
    }""")
    # backup and postgres share a host, and every flow has one end in api, worker or backup.
    assert sums["cedar"] == sums["postgres"] > sums["backup"] > 0
    assert sums["total"] == sums["api"] + sums["worker"] + sums["backup"]


def test_graph_can_be_dragged_zoomed_and_fitted(show: Show, small: View) -> None:
    page = show(small, fake_clock=True)
    (x, y), (other_x, _) = get_pixel(page, "ash"), get_pixel(page, "cedar")
    page.mouse.move(x, y)
    page.mouse.down()
    page.mouse.move(x + 50, y - 30)
    page.mouse.up()
    assert get_pixel(page, "ash") == pytest.approx((x + 50, y - 30), abs=1)
    expect(page.locator("#panel")).to_be_hidden()
    page.keyboard.press("+")
    distance = get_pixel(page, "cedar")[0] - get_pixel(page, "ash")[0]
    assert distance == pytest.approx(1.4 * (other_x - x))
    page.get_by_role("button", name="Fit").click()
    page.clock.run_for(50)
    assert get_pixel(page, "ash") == pytest.approx((x, y))


def test_sparkline_is_fetched_at_most_every_five_seconds(show: Show, small: View) -> None:
    page, requests = show(small, "view=list", fake_clock=True), []
    page.on("request", lambda request: requests.append(request.url))
    find_row(page, "api").click()
    expect(page.locator("#panel polyline")).to_have_count(1)
    page.clock.fast_forward(4900)
    find_row(page, "api").click()
    with page.expect_request("**/at?*"):  # Request events arrive in order.
        rewind(page, 60)
    assert sum("/series?" in address for address in requests) == 1
    with page.expect_request("**/series?*"):
        page.clock.fast_forward(200)
        find_row(page, "api").click()


def test_layout_survives_reload_and_new_host(show: Show, start_view: StartView) -> None:
    view = start_view(sample_meshes.small())
    page = show(view)
    before = get_positions(page)
    view.mesh.add_host("alder", "192.0.2.13", "home")
    wait_for_js(page, "'alder' in liveView.graph.getPositions()")
    after = get_positions(page)
    assert after == {**before, "alder": after["alder"]}
    page.reload()
    assert get_positions(page) == after
    # With invalid storage, the layout is recomputed and alder sorts first.
    page.evaluate("for (const key of Object.keys(localStorage)) localStorage[key] = '{\"free\":1}'")
    page.reload()
    assert get_positions(page)["alder"] != after["alder"]


def test_overlapping_blocks_trigger_relayout(show: Show, start_view: StartView) -> None:
    view = start_view(sample_meshes.small())
    page = show(view, "by=service")
    wait_for_js(page, "liveView.mesh().traffic.length === 6")
    before = get_positions(page)
    assert before["web"][0] < before["api"][0] < before["postgres"][0]
    assert before["valkey"][0] == before["postgres"][0]
    for _ in range(60):
        view.mesh.add_container("postgres", "cedar")
    expect(page.locator("#totals")).to_contain_text("66 containers")
    after = get_positions(page)
    assert abs(after["valkey"][1] - after["postgres"][1]) > abs(
        before["valkey"][1] - before["postgres"][1]
    )


def test_new_services_are_appended_until_relayout_on_reload(
    show: Show, start_view: StartView
) -> None:
    view = start_view(sample_meshes.small())
    page = show(view, "by=service")
    before = get_positions(page)
    for number in range(7):
        with view.mesh.lock:
            name = view.mesh.add_container("web", "ash")
            view.mesh.change_container(name, labels={"app": f"job-{number}"})
    wait_for_js(page, "'job-6' in liveView.graph.getPositions()")
    after = get_positions(page)
    assert {name: after[name] for name in before} == before
    assert {after[name][0] for name in after.keys() - before.keys()} == {before["postgres"][0]}
    page.reload()
    assert get_positions(page)["job-6"][0] < get_positions(page)["postgres"][0]


def test_single_host_shows_join_instructions(show: Show, start_view: StartView) -> None:
    view = start_view(sample_meshes.alone())
    page = show(view)
    steps = page.locator("#onboarding li")
    expect(steps.first).to_have_text("Copy /etc/meshnet/password from ash to the second host.")
    page.get_by_role("button", name="Copy").click()
    command = wait_for_js(page, "navigator.clipboard.readText()")
    assert command.endswith(" 192.0.2.10")
    expect(page.locator(".command code")).to_have_text(command)
    assert find_serious_violations(page) == []

    view.mesh.change_network(file="", note="Write the password there.")
    expect(steps.first).to_have_text("Write the password there.")
    view.mesh.change_network(note="")
    expect(steps).to_have_count(1)
    view.mesh.add_host("birch", "192.0.2.11", "home")
    expect(page.locator("#onboarding")).to_be_hidden()
    assert set(get_positions(page)) == {"ash", "birch"}


def test_health_summary_reflects_link_states(show: Show, start_view: StartView) -> None:
    view = start_view(sample_meshes.small())
    line = show(view).locator("#troubles")
    view.mesh.change_link("ash", "birch", path="fastpath", encrypted=False, cipher="")
    expect(line).to_have_text(
        "Healthy: all 3 hosts reach each other directly, "
        "and 1 of 3 connections between hosts is not encrypted."
    )
    view.mesh.change_link("ash", "cedar", path="relay", via=get_peer_name("birch"))
    expect(line).to_contain_text("Healthy: 2 of 3 connections between hosts are direct,")
    view.mesh.lose_host("cedar", has_left=True)
    expect(line).to_have_text(
        "Healthy: both hosts reach each other directly, and no traffic between them is encrypted. "
        "1 host has left."
    )
    for loss, level in (5, "note"), (20, "warn"):
        view.mesh.change_link("ash", "birch", loss=loss / 100)
        expect(line).to_contain_text(f"{loss} % packet loss")
        expect(line.locator(f"li .icon.{level}")).to_have_count(1)
        assert line.evaluate("() => liveView.model().edges.map((e) => e.level).join('')") == level
    expect(line).not_to_contain_text("Healthy")
    view.mesh.lose_host("birch")
    expect(browser.troubles(line.page)).to_have_text([re.compile("^birch is unreachable")])
    expect(line).not_to_contain_text("Healthy")


def test_legend_distinguishes_no_traffic_from_no_sampling(
    show: Show, start_view: StartView
) -> None:
    view = start_view(sample_meshes.small(has_traffic=False))
    page = show(view)
    legend = page.locator("#legend")
    expect(legend).to_have_text(re.compile(r"^No traffic\. "))
    reason = "Its node runs with --no-sampling: remove that option."
    view.mesh.change_host("birch", blind=reason, measures_since=None)
    expect(legend).to_contain_text(f"Traffic is not sampled on birch. {reason}")
    expect(legend).to_contain_text("No traffic on the hosts that sample.")
    for host in "ash", "cedar":
        view.mesh.change_host(host, blind=reason, measures_since=None)
    expect(legend).to_have_text(f"Traffic is not sampled on ash, birch and cedar. {reason}")
    page.mouse.click(*get_pixel(page, "birch"))
    expect(page.locator("#panel .reason")).to_contain_text(reason)


def test_legend_explains_empty_search_results(show: Show, trouble: View) -> None:
    page = show(trouble, "find=nonesuch")
    expect(page.locator("#legend")).to_contain_text("matches “nonesuch”")
    get_positions(page)
    assert get_undimmed(page, "blocks") == set()
    page.locator("#find").fill("queue !db-2")
    expect(page.locator("#legend")).to_contain_text("have no traffic")
    assert get_undimmed(page, "cells") == {"queue-1"}
    page.locator("#find").fill("site=south objects")
    expect(page.locator("#legend")).to_have_text("Showing the traffic of the search results")
    assert get_undimmed(page, "cells") == {"objects-1", "objects-2"}


def test_unregistered_address_is_not_counted_as_container(
    show: Show, start_view: StartView
) -> None:
    mesh = sample_meshes.small()
    mesh.change_container("worker", kind="process", image="")
    mesh.change_container("postgres", addresses=(), ago_s=UPTIME_S)
    page = show(start_view(mesh), "view=list")
    find_row(page, "outside").first.click()
    name = expect_details(page, "Unregistered address")
    assert name in {f"outside on {host}" for host in mesh.records}
    browser.expect_healthy(page, hosts=3, containers=6)
    find_row(page, "worker").click()
    expect_details(page, "Process", "worker")
    page.keyboard.press("v")
    page.get_by_label("Group by").select_option("image")
    assert "no image" in get_positions(page)
