"""What the page shows before any click: the verdict, faults before notes, and the grouping."""

import re
from collections.abc import Iterator
from itertools import pairwise

import pytest
from playwright.sync_api import expect

from support import sample_meshes
from support.browser import (
    PHONE_WIDTH,
    expect_details,
    find_serious_violations,
    rows,
    troubles,
    unfold_notes,
    wait_for_js,
)
from support.emulated_mesh import EmulatedMesh, get_peer_name
from support.emulated_node import View, run_view
from support.graph_geometry import read_blocks


def add_note(mesh: EmulatedMesh, *hosts: str) -> None:
    for host in hosts:
        mesh.add_trouble(host, "kernel-feature-missing", "the kernel lacks ESP", ago_s=60)


@pytest.fixture(scope="module")
def dead_host() -> Iterator[View]:
    """Serve a mesh with a note on two hosts, whose third host has died 15 s after that note."""
    mesh = sample_meshes.wiki_with_dead_host()
    add_note(mesh, "host-1", "host-2")
    remedy = {"advice": "Start it.", "command": "meshnet rmpeer host-3"}
    mesh.add_trouble("host-1", "peer-lost", "lost", get_peer_name("host-3"), ago_s=45, **remedy)
    with run_view(mesh) as running:
        yield running


def test_mesh_with_only_notes_is_healthy(show, start_view):
    mesh = sample_meshes.small()
    add_note(mesh, "ash", "birch")
    page = show(start_view(mesh))
    expect(troubles(page)).to_contain_text(["ESP"])
    expect(page.locator("#troubles")).to_have_text(re.compile("^Healthy"))
    expect(page).to_have_title("home, meshnet")


def test_note_leaves_the_headline_to_a_fault(show, dead_host):
    page = show(dead_host)
    expect(troubles(page)).to_have_text([re.compile("^host-3")])
    expect(page.locator("#troubles")).not_to_contain_text("Healthy")
    assert page.locator("#troubles li").first.bounding_box()["width"] > 0.8 * 1280
    unfold_notes(page)
    expect(troubles(page)).to_have_text([re.compile("^host-3"), re.compile("ESP")])


def test_header_does_not_count_a_dead_host_or_its_containers(show, dead_host):
    expect(show(dead_host).locator("#totals")).to_contain_text("2 of 3 hosts 14 of 20 containers")


def test_rates_in_narrow_blocks_have_units(show, small):
    page = show(small, width=800, height=600)
    wait_for_js(page, "liveView.mesh().traffic.length === 6")
    units = re.findall(r"\d\s(\S+)", " ".join(read_blocks(page)))
    assert set(units) == {"Mb/s"}


def test_phone_shows_remedy_and_dead_containers_without_scrolling(show, dead_host):
    page = show(dead_host, width=PHONE_WIDTH, height=844)
    expect(page.get_by_role("button", name="meshnet rmpeer host-3")).to_be_in_viewport()
    expect(rows(page).first).to_contain_text("host down")
    expect(rows(page).first).to_be_in_viewport()
    assert find_serious_violations(page) == []
    page.get_by_role("button", name="Host", exact=True).tap()
    expect(rows(page).first).to_contain_text("host-1")


def test_close_markers_merge_into_one_of_the_worst_level(show, dead_host):
    page = show(dead_host, width=PHONE_WIDTH)
    marker = page.locator("#markers [title*='host-3 down']")
    expect(marker).to_have_attribute("title", re.compile("kernel feature missing"))
    expect(marker.locator(".icon.bad")).to_be_visible()
    boxes = [each.bounding_box() for each in page.locator("#markers button").all()]
    assert all(one["x"] + one["width"] <= other["x"] for one, other in pairwise(boxes))


def test_mesh_with_services_opens_by_service_unless_the_url_needs_hosts(show, dead_host):
    page = show(dead_host)
    grouping = page.get_by_label("Group by")
    expect(grouping).to_have_value("service")
    grouping.select_option("host")
    page.reload()
    expect(grouping).to_have_value("host")

    page = show(dead_host, f"on={get_peer_name('host-2')}")
    expect_details(page, "Host", "host-2")
    expect(page.get_by_label("Group by")).to_have_value("host")
