"""The page with more than 150 hosts: it opens on the list, and search finds omitted items."""

import re
from collections.abc import Callable

from playwright.sync_api import Page, expect

from support import browser
from support.browser import (
    expect_details,
    find_row,
    find_serious_violations,
    get_positions,
    rows,
    wait_for_js,
)
from support.emulated_node import View

Show = Callable[..., Page]


def test_list_opens_first_and_is_virtualised(show: Show, large: View) -> None:
    page = show(large)
    browser.expect_healthy(page, hosts=170, containers=1020)
    expect(page.locator("#legend")).to_contain_text("20 hosts with 120 containers")
    expect(page.locator("#list table")).to_have_attribute("aria-rowcount", "901")
    assert 20 < rows(page).count() < 100

    page.locator("#list").evaluate("(list) => list.scrollTo(0, list.scrollHeight / 2)")
    expect(page.locator("#list [aria-rowindex='460']")).to_be_in_viewport()
    page.locator("#list [aria-rowindex='460'] button").focus()
    page.keyboard.press("End")
    expect(page.locator("#list [aria-rowindex='901'] button")).to_be_focused()
    expect(page.locator("#list [aria-rowindex='901']")).to_be_in_viewport()
    assert rows(page).count() < 100
    # axe reports a row that has scrolled partly under the sticky header as too small a target.
    page.locator("#list").evaluate("""(list) => {
        const edge = list.querySelector("thead th").getBoundingClientRect().bottom;
        const rows = [...list.querySelectorAll("tbody tr")];
        const boxes = rows.map((row) => row.getBoundingClientRect());
        list.scrollBy(0, boxes.find((box) => box.bottom > edge).top - edge);
    }""")
    assert find_serious_violations(page) == []


def test_graph_shows_150_hosts_and_reports_the_omitted(show: Show, large: View) -> None:
    page = show(large, "view=picture")
    expect(page.locator("#legend")).to_contain_text(re.compile("the 150 hosts .* omits 20 hosts"))
    wait_for_js(page, "liveView.mesh().traffic.length === 300")
    assert set(get_positions(page)) == {f"node-{number}" for number in range(1, 151)}


def test_omitted_containers_are_searchable_and_have_details(show: Show, large: View) -> None:
    page = show(large, "rows=hosts")
    expect(rows(page)).to_have_count(170)
    find_row(page, "node-170").click()
    page.get_by_role("button", name="List its 6 containers").click()
    expect(page.locator("#result-count")).to_have_text("6 containers")
    expect(rows(page)).to_have_count(6)
    find_row(page, "spare-20").click()
    expect_details(page, "Container", "spare-20")
    expect(page.locator("#panel")).to_contain_text("shop/spare:1")

    page.locator("#find").fill("idle")
    expect(page.locator("#result-count")).to_have_text("680 containers")
    expect(page.locator("#legend")).to_contain_text("of 680 containers")
    expect_details(page, "Container", "spare-20")
