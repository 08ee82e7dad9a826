"""The troubles banner and timeline playback."""

import re
from collections.abc import Callable

import pytest
from playwright.sync_api import Page, Route, expect

from meshnet.features.view.failure_log import Failure
from support import sample_meshes
from support.browser import (
    PHONE_WIDTH,
    expect_details,
    get_undimmed,
    rewind,
    troubles,
    unfold_notes,
    wait_for_js,
    wait_for_reconnect,
)
from support.emulated_mesh import UPTIME_S, EmulatedMesh, get_peer_name
from support.emulated_node import View
from support.graph_geometry import read_labels

Show = Callable[..., Page]
StartView = Callable[[EmulatedMesh], View]

APPLY_DELTA = "(delta) => liveView.stream.handlers.delta({ at: liveView.mesh().at, ...delta })"


def test_troubles_are_sorted_by_severity_then_age(show: Show, trouble: View) -> None:
    page = show(trouble)
    unfold_notes(page)
    expect(troubles(page)).to_contain_text(
        ["db-2 is unreachable", "both use", "wrong password", "9 % packet loss", "web-1"]
    )
    expect(troubles(page)).to_have_count(5)
    expect(page).to_have_title("(4) shop-test, meshnet")


def test_clicking_trouble_shows_reason_and_highlights_subjects(show: Show, trouble: View) -> None:
    page = show(trouble, "by=service")
    unfold_notes(page)
    expect(troubles(page)).to_have_count(5)
    troubles(page).last.click()
    expect_details(page, "Connection")
    expect(page.locator("#panel .reason")).to_contain_text("relaying")
    expect(page.locator("#panel dl")).to_contain_text("via web-1")
    assert get_undimmed(page, "blocks") == {"web-3", "build-1", "web-1"}
    troubles(page).nth(1).click()
    expect_details(page, "Container")
    assert get_undimmed(page, "cells") >= {"cron", "cache-2"}


def test_clicking_command_copies_it(show: Show, trouble: View) -> None:
    page = show(trouble)
    page.get_by_role("button", name="meshnet rmpeer db-2").click()
    assert wait_for_js(page, "navigator.clipboard.readText()") == "meshnet rmpeer db-2"
    # Simulate plain HTTP, where there is no Clipboard API.
    page.evaluate("Object.defineProperty(navigator, 'clipboard', { value: undefined })")
    page.get_by_role("button", name="meshnet explain store-1").click()
    assert wait_for_js(page, "getSelection().toString()") == "meshnet explain store-1"


def test_playback_shows_unreachable_host_as_up(show: Show, start_view: StartView) -> None:
    mesh = sample_meshes.trouble()
    mesh.change_network(since=mesh.now() - 700, ago_s=UPTIME_S)
    page = show(start_view(mesh), f"on={get_peer_name('db-2')}")
    state = page.locator("#panel dd").first
    expect(state).to_contain_text("down")
    expect(page.locator("#markers [title*='db-2 down']")).to_have_count(1)
    rewind(page, 300)
    expect(page.locator("#timestamp")).to_contain_text("5 min ago")
    expect(state).to_contain_text("up")
    expect(page.locator("#troubles")).not_to_contain_text("db-2")
    expect(page.locator("#legend")).to_be_empty()
    rewind(page, 900)
    expect(page.locator("#gap")).to_be_visible()
    for hidden in "#troubles", "#graph", "#panel", "#totals":
        expect(page.locator(hidden)).to_be_hidden()
    page.get_by_role("button", name="Back to live").click()
    expect(state).to_contain_text("down")
    expect(troubles(page).first).to_contain_text("db-2 is unreachable")
    expect(page.locator("#live")).to_have_text("Live")


def test_scrubbing_coalesces_requests_and_drops_late_response(show: Show, trouble: View) -> None:
    page = show(trouble, fake_clock=True)
    held: list[Route] = []
    page.route("**/v1/live/at?*", lambda route: held.append(route))
    for seconds in range(850, 900, 10):
        rewind(page, seconds)
    page.locator("#live").click()
    while not held:
        page.wait_for_timeout(40)
    [first] = held
    with page.expect_request_finished(lambda request: "/at?" in request.url):
        first.continue_()
    # That snapshot has no troubles. The page has processed it by the next delta.
    version = page.evaluate("liveView.mesh().version")
    wait_for_js(page, "(before) => liveView.mesh().version > before", version)
    expect(troubles(page)).to_have_count(4)
    assert len(held) == 1


def test_new_trouble_is_announced_and_resolved_one_is_struck_through(
    show: Show, start_view: StartView
) -> None:
    view = start_view(sample_meshes.small())
    page = show(view, fake_clock=True)
    view.mesh.add_trouble("birch", "disk", "the disk is full", advice="Make room.")
    expect(troubles(page)).to_have_text(["birch: the disk is full."])
    expect(page.locator("#announcer")).to_have_text("New trouble: birch: disk")
    view.mesh.end_trouble("birch", "disk")
    resolved = page.locator("#troubles s")
    expect(resolved).to_have_text("birch: the disk is full.")
    note = {"id": "n", "level": "note", "rank": 99, "since": 0, "about": [], "text": "Active."}
    page.evaluate(APPLY_DELTA, {"troubles": {"put": [note]}})
    expect(page.locator("#troubles li")).to_contain_text(["Active.", "Resolved."])
    page.evaluate(APPLY_DELTA, {"troubles": {"gone": ["n"]}})
    page.clock.fast_forward(9900)
    expect(resolved).to_have_count(2)
    page.clock.fast_forward(100)
    expect(page.locator("#troubles")).to_contain_text("Healthy")


def test_failure_that_has_ended_says_so_and_offers_no_remedy(
    show: Show, start_view: StartView
) -> None:
    mesh = sample_meshes.small()
    failure = Failure("refused", "tcp", *(mesh.containers[n].address for n in ("web", "api")), 81)
    mesh.records["ash"].failures.add(failure, 3, mesh.now() - 30)
    page = show(start_view(mesh), "window=300")
    entry = page.locator("#troubles li.ended")
    expect(entry).to_contain_text("web could not connect to api")
    expect(entry.locator("p")).to_have_text(re.compile(r"^Ended: the last failure was .* ago\.$"))
    assert "refused tcp/81 ended" in read_labels(page)
    assert page.evaluate("liveView.model().failures.map((each) => each.level)") == ["note"]


def test_more_than_five_troubles_collapse_to_four(show: Show, start_view: StartView) -> None:
    mesh = sample_meshes.small()
    for number in range(7):
        mesh.add_trouble("ash", f"kind-{number}", f"fault {number}", ago_s=70 - 10 * number)
    page = show(start_view(mesh))
    more = page.get_by_role("button", name="and 3 more")
    expect(more).to_be_visible()
    expect(troubles(page)).to_have_text([f"ash: fault {number}." for number in (6, 5, 4, 3)])
    more.click()
    expect(troubles(page)).to_have_count(7)
    troubles(page).last.click()
    expect(page.locator("#panel .trouble")).to_have_count(7)


def test_trouble_without_visible_subject_has_its_own_details(show: Show, small: View) -> None:
    page = show(small, fake_clock=True)
    # No current trouble produces such an item, so inject it.
    page.evaluate("""() => {
      const trouble = { level: "warn", since: 0, todo: "", mark: "odd" };
      const put = [
        { ...trouble, id: "a", about: [], text: "{{0}} is {0}.", todo: "Wait." },
        { ...trouble, id: "b", about: ["ab".repeat(16)], text: "{0} is away.", since: -1 },
      ];
      liveView.stream.handlers.delta({ at: liveView.mesh().at, troubles: { put } });
    }""")
    expect(troubles(page)).to_have_text(["{0} is {0}.", "abababab is away."])
    troubles(page).first.click()
    expect_details(page, "Trouble", "odd")
    expect(page.locator("#panel")).to_contain_text("Wait.")


def test_relayed_link_that_has_lost_a_probe_is_only_a_note(
    show: Show, start_view: StartView
) -> None:
    mesh = sample_meshes.small()
    mesh.change_link("ash", "birch", ago_s=5, path="relay", via=get_peer_name("cedar"), loss=0.25)
    page = show(start_view(mesh), "view=list&rows=links")
    expect(page.locator("#list .icon.note")).to_have_count(1)
    expect(page.locator(".icon.warn")).to_have_count(0)


def test_only_a_direct_path_is_marked_as_lossy(show: Show, start_view: StartView) -> None:
    mesh = sample_meshes.small()
    mesh.change_link("ash", "birch", ago_s=5, path="", loss=0.25)
    mesh.change_link("ash", "cedar", ago_s=5, state="retrying", path="", loss=0.25)
    mesh.change_link("birch", "cedar", ago_s=5, path="fastpath", loss=0.25)
    page = show(start_view(mesh), f"view=list&rows=links&on={get_peer_name('ash')}")
    expect(troubles(page)).to_have_count(1)
    expect(page.locator("#list .icon.warn")).to_have_count(1)
    expect(page.get_by_role("table", name="Connections", exact=True)).to_contain_text("25")
    expect(page.locator("#panel .warn")).to_have_count(0)
    page.evaluate("(id) => { location.hash = `on=${id}`; }", get_peer_name("cedar"))
    expect(page.locator("#panel strong.warn")).to_have_count(1)


def test_note_that_continues_on_other_hosts_is_not_resolved(
    show: Show, start_view: StartView
) -> None:
    mesh = sample_meshes.small()
    for host, ago_s in ("birch", 60), ("ash", 50), ("cedar", 40):
        mesh.add_trouble(host, "kernel-feature-missing", "the kernel lacks ESP", ago_s=ago_s)
    page = show(start_view(mesh), fake_clock=True)
    expect(troubles(page)).to_contain_text(["birch"])
    mesh.end_trouble("birch", "kernel-feature-missing")
    expect(troubles(page)).not_to_contain_text(["birch"])
    assert page.locator("#troubles li").count() == 1


def test_trouble_of_a_lost_host_is_not_resolved(show: Show, start_view: StartView) -> None:
    mesh = sample_meshes.small()
    mesh.add_trouble("birch", "disk", "the disk is full", ago_s=60)
    mesh.add_trouble("birch", "relayed", "frames are relayed", get_peer_name("ash"), ago_s=60)
    mesh.change_container("api", health="unhealthy", ago_s=60)
    page = show(start_view(mesh), fake_clock=True)
    unfold_notes(page)
    expect(troubles(page)).to_have_count(3)
    # The stream of a dead host ends before the mesh declares that host unreachable.
    with mesh.lock:
        record = mesh.records.pop("birch")
    expect(troubles(page)).to_have_text(["api is unhealthy."])
    with mesh.lock:
        mesh.records["birch"] = record
        mesh.lose_host("birch")
    expect(troubles(page)).to_contain_text(["birch is unreachable"])
    assert page.locator("#troubles li").count() == 1

    # The other hosts witness the return, even before the record of birch arrives.
    with mesh.lock:
        mesh.add_host("birch", "192.0.2.11", "home")
        del mesh.records["birch"]
    expect(page.locator("#troubles s")).to_contain_text(["birch is unreachable"])


def test_trouble_is_not_resolved_by_a_restart_of_the_serving_node(
    show: Show, start_view: StartView
) -> None:
    mesh = sample_meshes.small()
    mesh.add_trouble("birch", "disk", "the disk is full", ago_s=60)
    mesh.add_trouble("cedar", "fan", "the fan has stopped", ago_s=60)
    view = start_view(mesh)
    page = show(view, fake_clock=True, may_fail=True)
    expect(troubles(page)).to_have_count(2)
    view.node.stop()
    expect(page.locator("#outage")).to_be_visible()
    # The record of birch is late, and the new node of cedar has not yet raised its trouble.
    del mesh.records["birch"]
    mesh.change_host("cedar", since=mesh.now() + 1)
    mesh.end_trouble("cedar", "fan")
    view.node.start()
    wait_for_reconnect(page)
    expected = "No known faults, but the view has no report from birch."
    expect(page.locator("#troubles")).to_have_text(expected)


@pytest.mark.parametrize(("server", "resolved"), [("db", 0), ("cache", 1)])
def test_failure_that_changes_its_id_is_resolved_only_if_its_ends_change(
    show: Show, small: View, server: str, resolved: int
) -> None:
    page = show(small, fake_clock=True)
    failure = {"level": "bad", "since": 0, "text": "It fails.", "mark": "web: unanswered"}
    first = failure | {"id": "a", "about": ["syn", "web", "db"]}
    second = failure | {"id": "b", "about": ["arp", "web", server]}
    page.evaluate(APPLY_DELTA, {"troubles": {"put": [first]}})
    page.evaluate(APPLY_DELTA, {"troubles": {"put": [second], "gone": ["a"]}})
    assert page.locator("#troubles s").count() == resolved


def test_replay_that_fails_is_repeated_when_the_stream_returns(
    show: Show, start_view: StartView
) -> None:
    view = start_view(sample_meshes.trouble())
    page = show(view, may_fail=True)
    marker = page.locator("#markers [title*='db-2 down']")
    expect(marker).to_be_visible()
    view.node.stop()
    expect(page.locator("#outage")).to_be_visible()
    marker.click()
    expect(page.locator("#gap")).to_contain_text("The page could not load")
    view.node.start()
    expect(page.locator("#gap")).to_be_hidden()
    assert page.evaluate("Date.now() / 1000 - liveView.mesh().at > 150")
    expect(troubles(page).first).to_contain_text("db-2")


@pytest.mark.parametrize(("width", "gesture"), [(1280, "click"), (PHONE_WIDTH, "tap"), (1280, "")])
def test_marker_replays_its_fault(show: Show, trouble: View, width: int, gesture: str) -> None:
    page = show(trouble, width=width)
    marker = page.locator("#markers [title*='db-2 down']")
    if gesture:
        getattr(marker, gesture)()
    else:
        marker.press("Enter")
    wait_for_js(page, "Date.now() / 1000 - liveView.mesh().at > 150")
    expect(troubles(page).first).to_contain_text("db-2")


def test_url_keeps_the_replayed_time_and_the_order(show: Show, trouble: View) -> None:
    page = show(trouble, "view=list")
    page.get_by_role("button", name="Container", exact=True).click()
    rewind(page, 300)
    time = wait_for_js(page, "Date.now() / 1000 - liveView.mesh().at > 250 && liveView.mesh().at")
    page.reload()
    wait_for_js(page, "(time) => window.liveView?.mesh()?.at === time", time)
    expect(page.locator("#list thead th").first).to_have_attribute("aria-sort", "ascending")
    page.evaluate("(time) => { location.hash = `at=${time - 1000}`; }", time)
    expect(page.locator("#gap")).to_be_visible()
    page.locator("#live").click()
    expect(troubles(page).first).to_contain_text("db-2")
    assert "at=" not in page.url
