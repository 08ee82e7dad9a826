"""The page with 40 hosts and 600 containers: search, list, groupings and a rollout."""

import re
from collections.abc import Callable

from playwright.sync_api import Page, expect

from support import browser
from support.browser import (
    get_positions,
    rewind,
    wait_for_js,
)
from support.emulated_node import View

Show = Callable[..., Page]


def test_search_dims_non_matching_containers(show: Show, busy: View) -> None:
    page = show(busy)
    browser.expect_healthy(page, hosts=40, containers=600)
    expect(page.locator("#legend")).to_contain_text(
        re.compile(r"the 100 busiest of \d+ connections, \d+ % of the traffic")
    )
    browser.check_search(page, "payments", containers=16)


def test_list_and_groupings_agree_and_survive_reload(show: Show, busy: View) -> None:
    page = show(busy)
    browser.check_list(page, count=600, first="accounts-1")
    browser.check_groupings(page, services=27, image="postgres:15")


def test_no_block_moves_while_containers_are_replaced(show: Show, busy: View) -> None:
    page = show(busy, fake_clock=True)

    def slots() -> dict[str, int]:
        cells = page.evaluate("liveView.graph.getContents().cells")
        return {
            cell["name"]: cell["slot"] for cell in cells if cell["name"] in busy.mesh.containers
        }

    before, expected = get_positions(page), slots()
    for number in range(1, 6):
        old = f"thumbs-{number}"
        new = busy.mesh.replace_container(old)
        expected[new] = expected.pop(old)
        wait_for_js(
            page, "(name) => liveView.graph.getContents().cells.some((c) => c.name === name)", new
        )
        page.clock.fast_forward(5200)
        assert get_positions(page) == before
    assert slots() == expected
    # Playback of a time with other containers does not change the layout either.
    rewind(page, 870)  # api-1 exists until 9 minutes before the module's first test.
    wait_for_js(page, "liveView.graph.getContents().cells.some((cell) => cell.name === 'api-1')")
    page.locator("#live").click()
    assert (get_positions(page), slots()) == (before, expected)


def test_group_of_all_containers_has_a_sparkline(show: Show, busy: View) -> None:
    page = show(busy, "view=list&on=project:")
    expect(page.locator("#panel figcaption").first).to_contain_text("peak")


# Scrolls to the middle, and returns the shown and the actual rate of each row in the viewport.
_SCROLL_AND_READ_RATES = """async () => {
  const { formatRate } = await import("./format.js");
  const list = document.getElementById("list");
  list.scrollTop = list.scrollHeight / 2;
  list.dispatchEvent(new Event("scroll"));
  const isVisible = ({ top }) => top > 0 && top < innerHeight;
  return [...list.querySelectorAll("tbody tr")]
    .filter((row) => isVisible(row.getBoundingClientRect()))
    .map((row) => [row.lastChild.textContent, liveView.mesh().endpoints.get(row.dataset.value)])
    .map(([shown, { rate, mean }]) => [shown, formatRate(rate || mean)]);
}"""


def test_rows_are_current_when_scrolled_into_view(show: Show, busy: View) -> None:
    page = show(busy, "view=list")
    total = wait_for_js(page, "liveView.mesh().total")
    wait_for_js(page, "(total) => liveView.mesh().total !== total", total)
    shown, actual = zip(*page.evaluate(_SCROLL_AND_READ_RATES), strict=True)
    assert len(shown) > 10
    assert shown == actual
