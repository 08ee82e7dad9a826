"""Accessibility of the page: keyboard, small screens, reduced motion and colour schemes."""

from collections.abc import Callable

import pytest
from playwright.sync_api import Page, expect

from support import browser, sample_meshes
from support.browser import (
    PHONE_WIDTH,
    expect_details,
    find_row,
    find_serious_violations,
    get_positions,
    overflows_horizontally,
    rows,
    troubles,
    unfold_notes,
    wait_for_js,
)
from support.emulated_mesh import EmulatedMesh, get_peer_name
from support.emulated_node import View
from support.graph_geometry import read_blocks

Show = Callable[..., Page]
StartView = Callable[[EmulatedMesh], View]


# The smallest hit target among visible controls. A list row is the target for its button, and a
# label for its checkbox.
SMALLEST_TARGET = """() => Math.min(
  ...[...document.querySelectorAll("button, input, select, summary")]
  .filter((control) => control.checkVisibility())
  .map((control) => (control.closest("#list tbody tr, label") ?? control).getBoundingClientRect())
  .flatMap((box) => [box.width, box.height]))"""
GRAPH_CORNER_COLOUR = """() => {
  const pixel = document.getElementById("graph").getContext("2d").getImageData(1, 1, 1, 1).data;
  return `rgb(${pixel.slice(0, 3).join(", ")})`;
}"""


def get_colour_tokens(page: Page) -> dict[str, str]:
    names = ["bg", "surface", "fg", "fg-2", "field", "accent", "accent-2", "bad", "warn", "note"]
    read = "(name) => getComputedStyle(document.body).getPropertyValue(`--${name}`)"
    return dict(zip(names, page.evaluate(f"(names) => names.map({read})", names), strict=True))


def contrast(*colours: str) -> float:
    """Compute the contrast ratio of two colours, as defined by WCAG 2.2."""

    def luminance(colour: str) -> float:
        parts = [part / 255 for part in bytes.fromhex(colour.removeprefix("#"))]
        linear = [c / 12.92 if c <= 0.04045 else ((c + 0.055) / 1.055) ** 2.4 for c in parts]
        return 0.2126 * linear[0] + 0.7152 * linear[1] + 0.0722 * linear[2]

    darker, lighter = sorted(map(luminance, colours))
    return (lighter + 0.05) / (darker + 0.05)


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_axe_finds_no_serious_violations(show: Show, trouble: View, scheme: str) -> None:
    page = show(trouble, f"on={get_peer_name('edge-1')}", scheme=scheme)
    unfold_notes(page)
    expect(troubles(page)).to_have_count(5)
    assert find_serious_violations(page) == []
    page.keyboard.press("v")
    find_row(page, "cron").click()
    assert find_serious_violations(page) == []
    assert page.evaluate(SMALLEST_TARGET) >= 24

    # axe cannot inspect the canvas, so check the contrast of the colours it is drawn with.
    tokens = get_colour_tokens(page)
    for background in "bg", "surface":
        for text in "fg", "fg-2", "accent", "bad", "warn", "note":
            assert contrast(tokens[text], tokens[background]) >= 4.5, (text, background)
        assert contrast(tokens["field"], tokens[background]) >= 3


def test_axe_passes_help_and_disconnected_page_and_detects_a_violation(
    show: Show, small: View
) -> None:
    page = show(small, f"view=list&on={get_peer_name('ash')}", fake_clock=True)
    page.clock.fast_forward(8000)
    expect(page.locator("#outage")).to_be_visible()
    # axe needs a running clock, and the page must not reconnect in the meantime.
    page.evaluate("liveView.stream.open = () => {}")
    page.clock.resume()
    assert find_serious_violations(page) == []
    page.keyboard.press("?")
    assert find_serious_violations(page) == []
    page.evaluate("document.querySelector('#help button').textContent = ''")
    assert [found.partition(":")[0] for found in find_serious_violations(page)] == ["button-name"]


def test_graph_follows_colour_scheme_and_forced_colours(show: Show, small: View) -> None:
    page = show(small)
    wait_for_js(page, f"({GRAPH_CORNER_COLOUR})() === 'rgb(243, 245, 244)'")
    page.emulate_media(color_scheme="dark")
    wait_for_js(page, f"({GRAPH_CORNER_COLOUR})() === 'rgb(15, 21, 20)'")
    page.emulate_media(color_scheme="light", forced_colors="active")
    wait_for_js(page, f"({GRAPH_CORNER_COLOUR})() === 'rgb(255, 255, 255)'")


def test_tab_reaches_every_control_with_visible_focus(show: Show, trouble: View) -> None:
    page = show(trouble)
    expect(troubles(page)).to_have_count(4)
    focused = """() => {
      const node = document.activeElement;
      return [node.id || node.dataset.action || node.localName, getComputedStyle(node).outline];
    }"""
    reached: list[str] = []
    while "scrub" not in reached:
        page.keyboard.press("Tab")
        name, outline = page.evaluate(focused)
        assert "solid 2px" in outline, name
        reached.append(name)
        assert len(reached) < 30
    assert reached[:2] == ["find", "setOption"]
    assert reached[-10:-5] == ["by", "colour", "window", "summary", "collapse"]
    assert [reached.count(each) for each in ("goToTrouble", "copy", "toggleTroubles")] == [4, 2, 1]
    assert reached[-5:] == ["graph", "zoomOut", "fit", "zoomIn", "scrub"]
    page.keyboard.press("Home")
    expect(page.locator("#timestamp")).to_contain_text("15 min ago")
    page.keyboard.press("Escape")
    expect(page.locator("#live")).to_have_text("Live")


def test_list_and_details_work_by_keyboard_and_restore_focus(show: Show, small: View) -> None:
    page = show(small, fake_clock=True)
    page.get_by_role("radio", name="Graph").focus()
    page.keyboard.press("ArrowRight")
    expect(page.get_by_role("radio", name="List")).to_be_focused()
    table = page.get_by_role("table", name="Containers")
    expect(table.get_by_role("columnheader")).to_have_count(8)
    expect(table.get_by_role("rowheader")).to_have_count(6)
    for key in *["Tab"] * 4, "Enter", *["Tab"] * 8, "ArrowDown", "Enter":
        page.keyboard.press(key)
    expect_details(page, "Container", "backup")
    expect(page.locator("#announcer")).to_have_text("Container backup")
    for key in "Enter", "Escape":
        page.get_by_label("Close details").focus()
        page.keyboard.press(key)
        expect(page.locator("#panel")).to_be_hidden()
        expect(find_row(page, "backup")).to_be_focused()
        page.keyboard.press("Enter")


def test_row_order_is_stable_for_ten_seconds_and_while_focused(
    show: Show, start_view: StartView
) -> None:
    view = start_view(sample_meshes.small(has_traffic=False))
    page = show(view, "view=list", fake_clock=True)
    page.get_by_role("button", name="Container", exact=True).click()
    names = rows(page).locator("th button")
    view.mesh.add_container("api", "ash")
    expect(names).to_have_text(["api", "backup", "postgres", "valkey", "web", "worker", "api-2"])

    find_row(page, "web").focus()
    page.clock.fast_forward(10_000)
    view.mesh.replace_container("backup")
    browser.wait_for_reconnect(page)  # The clock jump triggered the stream's idle timeout.
    expect(names).to_have_text(
        ["api", "backup", "postgres", "valkey", "web", "worker", "api-2", "backup-2"]
    )
    expect(page.locator("#list .removed th button")).to_have_text("backup")
    page.clock.fast_forward(60_000)
    browser.wait_for_reconnect(page)
    expect(names).to_have_text(["api", "postgres", "valkey", "web", "worker", "api-2", "backup-2"])
    page.locator("#find").focus()
    expect(names).to_have_text(["api", "api-2", "backup-2", "postgres", "valkey", "web", "worker"])


def test_single_character_shortcuts_can_be_disabled(show: Show, small: View) -> None:
    page = show(small)
    for key in "?", "Shift+Tab", "Space", "Escape":
        page.keyboard.press(key)
    page.reload()
    get_positions(page)
    page.keyboard.press("v")
    expect(page.locator("#graph")).to_be_visible()
    page.keyboard.press("?")
    expect(page.get_by_label("single-character")).not_to_be_checked()


def test_phone_opens_on_list_with_full_screen_details(show: Show, trouble: View) -> None:
    page = show(trouble, width=PHONE_WIDTH)
    expect(troubles(page)).to_have_count(4)
    browser.check_phone_layout(page)
    troubles(page).first.tap()
    expect(page.locator("#panel")).to_be_focused()
    expect(page.locator("#panel .copy")).to_have_text("meshnet rmpeer db-2")
    assert page.evaluate(SMALLEST_TARGET) >= 44
    assert find_serious_violations(page) == []


def test_back_closes_the_details_on_a_phone(show: Show, small: View) -> None:
    page = show(small, width=PHONE_WIDTH)
    address = page.url
    for close in page.go_back, page.get_by_label("Close details").tap, page.go_back:
        rows(page).first.tap()
        expect(page.locator("#panel")).to_be_visible()
        close()
        expect(page.locator("#panel")).to_be_hidden()
        expect(page).to_have_url(address)
    page.go_back()
    assert page.url == "about:blank"


def test_phone_graph_opens_with_names_and_zoom_buttons(show: Show, trouble: View) -> None:
    page = show(trouble, "view=picture", width=PHONE_WIDTH)
    expect(page.get_by_label("Zoom in")).to_be_in_viewport(ratio=1)
    get_positions(page)
    assert any("cron" in text or "cache" in text for text in read_blocks(page))


def test_no_horizontal_overflow(show: Show, trouble: View) -> None:
    page = show(trouble, "view=list")
    expect(troubles(page)).to_have_count(4)
    # The second size is a 1280 by 800 window at 200 % zoom.
    for width, height in (320, 640), (640, 400), (800, 600):
        page.set_viewport_size({"width": width, "height": height})
        for key in "gggggv":
            assert not overflows_horizontally(page), width
            page.keyboard.press(key)
        page.locator("#graph").press("ArrowRight")
        expect_details(page, "Host")
        assert not overflows_horizontally(page), width
        page.get_by_label("Close details").click()
        page.keyboard.press("v")


def test_hover_does_not_animate_with_reduced_motion(show: Show, small: View) -> None:
    page = show(small, fake_clock=True)
    wait_for_js(page, "liveView.mesh().traffic.length")
    assert browser.count_frames_after_hover(page, "api") <= 3


def test_hover_animation_stops_after_five_seconds(show: Show, small: View) -> None:
    page = show(small, fake_clock=True, reduced_motion=False, width=800, height=500)
    wait_for_js(page, "liveView.mesh().traffic.length")
    assert browser.count_frames_after_hover(page, "api") > 50
    page.clock.fast_forward(4000)
    assert browser.count_frames_after_hover(page, "api") <= 3
