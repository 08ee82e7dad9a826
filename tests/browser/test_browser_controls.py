"""The toolbar's controls, and how the headline works together with them."""

import re
from collections.abc import Callable, Iterator
from urllib.parse import parse_qs, urlsplit

import pytest
from playwright.sync_api import Page, expect

from support import sample_meshes
from support.browser import (
    PHONE_WIDTH,
    expect_details,
    find_serious_violations,
    get_positions,
    get_undimmed,
    overflows_horizontally,
    rewind,
    rows,
    troubles,
    wait_for_js,
)
from support.emulated_mesh import UPTIME_S
from support.emulated_node import View, run_view
from support.symptoms import set_options

Show = Callable[..., Page]

EVERYTHING = {"proxy-1", "proxy-2", "web-1", "web-2", "web-3", "worker", "db", "cache", "agent"}


@pytest.fixture(scope="module")
def shop() -> Iterator[View]:
    mesh = sample_meshes.application()
    labels = {"io.kubernetes.pod.namespace": "data", "meshnet.workload": "redis"}
    mesh.change_container("db", ago_s=UPTIME_S, labels=labels)
    # A second failure between the same ends shares the edge of the first.
    mesh.fail("refused", "web-1", "db", 6381)
    with run_view(mesh) as running:
        yield running


def read_fragment(page: Page) -> dict[str, list[str]]:
    return parse_qs(urlsplit(page.evaluate("location.href")).fragment)


def get_cells(page: Page) -> set[str]:
    return set(page.evaluate("liveView.graph.getContents().cells.map((cell) => cell.name)"))


def get_members(page: Page) -> dict[str, list[str]]:
    """Return the names of the containers in each group that has any."""
    groups = page.evaluate("""[...liveView.model().groups.values()]
      .map(({ name, endpoints }) => [name, endpoints.map((each) => each.name)])""")
    return {name: members for name, members in groups if members}


def toggle_value(page: Page, by: str, name: str) -> None:
    page.get_by_label("Filter by").select_option(by)
    page.get_by_role("checkbox", name=name, exact=True).click()


def test_grouping_colour_and_collapsing_survive_a_reload(show: Show, shop: View) -> None:
    page = show(shop)
    expected = {
        "Service": ("web", ["web-1", "web-2", "web-3"]),
        "Image": ("web:2", ["web-1", "web-2", "web-3", "worker"]),
        "Project": ("shop", sorted(EVERYTHING)),
        "Namespace": ("data", ["db"]),
        "Workload": ("data/redis", ["db"]),
        "com.docker.compose.service": ("proxy", ["proxy-1", "proxy-2"]),
    }
    for title, (group, members) in expected.items():
        page.get_by_label("Group by").select_option(label=title)
        assert get_members(page)[group] == members
        assert group in get_positions(page)

    texts = {
        "Health": "unhealthy",
        "Restarts": "2 restarts",
        "CPU": "10 %",
        "Memory": "57 MiB",
        "Processes": "2 processes",
        "Listening ports": "tcp/11211",
        "Host load": r"load \d\.\d\d",
        "Host version": r"\d.*",
    }
    is_drawn = """(pattern) => [...liveView.model().groups.values()].some(({ endpoints }) =>
      endpoints.some(({ heat }) => heat && new RegExp(`^${pattern}$`).test(heat.text)))"""
    for title, pattern in texts.items():
        page.get_by_label("Colour by").select_option(label=title)
        wait_for_js(page, is_drawn, pattern)
        expect(page.locator("#legend")).to_contain_text(title)

    page.get_by_role("button", name="Collapse all").click()
    assert get_cells(page) == set()
    page.locator("#graph").press("ArrowRight")
    page.locator("#graph").press("Space")
    expanded = get_cells(page)
    assert expanded in [set(members) for members in get_members(page).values()]
    page.reload()
    expect(page.get_by_label("Group by")).to_have_value("label:com.docker.compose.service")
    expect(page.get_by_label("Colour by")).to_have_value("version")
    assert get_cells(page) == expanded
    page.get_by_role("button", name="Collapse all").click()
    page.get_by_role("button", name="Expand all").click()
    assert get_cells(page) == EVERYTHING
    assert "collapsed" not in read_fragment(page)


def test_window_and_choices_follow_the_mesh(show: Show, small: View) -> None:
    page = show(small)
    expect(page.locator("#by > option")).to_have_text(["Host", "Service", "Image"])
    expect(page.locator("#colour option")).to_have_text(["None", "Host version"])
    expect(page.get_by_label("Hide system containers")).to_be_hidden()
    # Typing in a drop-down list is not a shortcut.
    page.get_by_label("Window").press("v")
    expect(page.locator("#graph")).to_be_visible()

    assert page.evaluate("liveView.mesh().window") == 60
    page.get_by_label("Window").select_option(label="5 min")
    wait_for_js(page, "liveView.mesh().window === 300")
    assert read_fragment(page) == {"window": ["300"]}
    rewind(page, 120)
    is_past = "(s) => liveView.mesh().at < Date.now() / 1000 - 100 && liveView.mesh().window === s"
    wait_for_js(page, is_past, 300)
    set_options(page, window=15, colour="cpu", at=read_fragment(page)["at"][0])
    wait_for_js(page, is_past, 15)
    # A shared URL may name a choice for which this mesh has no data.
    expect(page.get_by_label("Colour by")).to_have_value("cpu")


def test_filter_removes_items_and_says_so(show: Show, shop: View) -> None:
    page = show(shop, scheme="dark")
    notice = page.locator("#filtered")
    expect(page).to_have_title(re.compile(r"^\(8\)"))
    expect(notice).to_be_hidden()
    positions = get_positions(page)
    assert "denied tcp/6379 by db-only" in page.evaluate(
        "liveView.model().failures.map((f) => f.text)"
    )
    page.get_by_label("Hide system containers").check()
    assert get_cells(page) == EVERYTHING - {"agent"}
    page.locator("#filter summary").press("Enter")
    toggle_value(page, "service", "web")
    toggle_value(page, "service", "db")
    assert get_cells(page) == {"web-1", "web-2", "web-3", "db"}
    toggle_value(page, "host", "cedar")
    assert get_cells(page) == {"web-3", "db"}
    expect(notice).to_contain_text("The filter shows 2 of 9 containers. 7 troubles are outside it.")
    expect(troubles(page)).to_have_count(4)
    assert find_serious_violations(page) == []
    page.keyboard.press("Escape")
    expect(page.locator("#filter summary")).to_be_focused()
    expect(page.get_by_label("Filter by")).to_be_hidden()

    page.reload()
    page.locator("#find").fill("web")
    expect(page.locator("#result-count")).to_have_text("1 container")
    page.locator("#find").fill("")
    page.get_by_role("radio", name="List").click()
    expect(rows(page)).to_have_count(2)
    page.get_by_role("button", name="Remove filter Host: cedar").click()
    expect(rows(page)).to_have_count(4)
    page.get_by_role("radio", name="Graph").click()
    page.get_by_role("button", name="Clear filter").click()
    expect(notice).to_be_hidden()
    assert read_fragment(page) == {"view": ["picture"]}
    assert get_positions(page) == positions
    set_options(page, only="service:nonesuch")
    expect(notice).to_contain_text("0 of 9 containers")
    page.locator("#graph").press("ArrowRight")
    assert page.evaluate("liveView.graph.getPositions()") == {}


def test_clicking_a_trouble_reveals_its_subject(show: Show, shop: View) -> None:
    page = show(shop, "by=image&only=service:db&only=project:shop&system=hide&collapsed=*")
    expect(page).to_have_title(re.compile(r"^\(8\)"))
    page.get_by_role("button", name="and 4 more").click()
    troubles(page).filter(has_text="unhealthy").click()
    expect_details(page, "Container", "web-3")
    assert "web-3" in get_undimmed(page, "cells")
    kept = read_fragment(page)
    assert (kept["by"], kept["only"], kept["system"]) == (["image"], ["project:shop"], ["hide"])

    for port in "6380", "6381":
        set_options(page, only="service:cache")
        expect(page.locator("#panel")).to_be_hidden()
        troubles(page).filter(has_text=port).click()
        expect(page.locator("#panel")).to_contain_text(f"tcp/{port}")
        expect(page.locator("#troubles [aria-current=true]")).to_contain_text(port)
        assert get_undimmed(page, "cells") == {"web-1", "db"}


def test_headline_states_omitted_failures_and_reveals_a_service(show: Show, small: View) -> None:
    page = show(small, fake_clock=True)
    headline = page.locator("#troubles")
    # The stream's own deltas would overwrite the injected ones.
    inject = """(delta) => {
      window.applyDelta ??= liveView.stream.handlers.delta;
      liveView.stream.handlers.delta = () => {};
      applyDelta({ at: liveView.mesh().at, ...delta });
    }"""
    service = {"id": "s", "name": "mail", "group": "mail", "scope": "", "kubernetes": True}
    service |= {"system": False, "addresses": [], "ports": [], "backends": [], "level": ""}
    omitted = {"hosts": 0, "things": 0, "flows": 0, "rate": 0, "failures": 1200}
    page.evaluate(inject, {"left_out": omitted})
    expect(headline).to_have_text("The page omits 1,200 failures of connections or look-ups.")
    trouble = {"id": "t", "level": "bad", "since": 0, "about": ["s"], "text": "{0}!", "todo": ""}
    page.evaluate(inject, {"services": {"put": [service]}, "troubles": {"put": [trouble]}})
    expect(headline).to_contain_text("omits 1,200 failures")
    troubles(page).click()
    expect_details(page, "Service", "mail")
    expect(page.locator("#panel .trouble")).to_have_text("mail!")
    assert "mail" in get_positions(page)


def test_phone_discloses_the_options(show: Show, shop: View) -> None:
    page = show(shop, "view=picture&system=hide", width=PHONE_WIDTH)
    expect(page.locator("#filtered")).to_be_visible()
    expect(page.get_by_label("Window")).to_be_hidden()
    page.get_by_role("button", name="Options").tap()
    page.get_by_label("Group by").select_option("label:com.docker.compose.config-hash")
    page.locator("#filter summary").tap()
    page.get_by_role("checkbox", name="4e4e").tap()
    expect(page.locator("#filtered")).to_contain_text("7 of 9")
    assert not overflows_horizontally(page)
    assert find_serious_violations(page) == []
    troubles(page).first.tap()
    expect(page.locator("#toolbar")).to_have_js_property("inert", True)


def test_pasted_link_survives_a_redraw_before_its_event(show: Show, shop: View) -> None:
    page = show(shop)
    page.evaluate("""() => {
      location.hash = "by=image";
      history.replaceState(null, "", location.pathname + location.search); // As a redraw does.
    }""")
    expect(page.get_by_label("Group by")).to_have_value("image")
    assert read_fragment(page) == {"by": ["image"]}
