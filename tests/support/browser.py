"""Drives the live view in Debian's chromium with playwright, and audits it with axe-core.

    with launch_chromium() as browser, open_page(browser, address) as page:
        expect_healthy(page, hosts=3, containers=6)

The helpers after `open_page` work on any mesh. They wait for conditions, never for a fixed time.
"""

import contextlib
import re
import shutil
import time
from collections.abc import Iterator
from functools import cache
from importlib.resources import files
from typing import Any, Literal

import pytest
from playwright.sync_api import Browser, Locator, Page, expect, sync_playwright

TIMEOUT_S = 45.0
"""Timeout for one condition. It is generous because other test tiers may occupy both cores."""
PHONE_WIDTH = 390

_MAX_PHONE_WIDTH = 760
# The headless shell is preferred: it needs half the CPU to open a page.
_PROGRAMS = ("chromium-headless-shell", "chromium", "chromium-browser")
_FLAGS = [
    "--disable-gpu",
    "--disable-lcd-text",
    "--disable-quic",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-proxy-server",
]
# The console also logs CSP violations, but its wording is not stable.
_LOG_CSP_VIOLATIONS = """
addEventListener("securitypolicyviolation", (event) =>
  console.error(`policy violated: ${event.violatedDirective} ${event.blockedURI}`));
"""
_FAILED_REQUEST = "Failed to load resource"
_RUN_AXE = """async () => {
  await Promise.allSettled(document.getAnimations().map((animation) => animation.finished));
  const options = {preload: false, resultTypes: ["violations"]};
  options.rules = {"target-size": {enabled: true}};
  return (await axe.run(document, options)).violations;
}"""


@contextlib.contextmanager
def launch_chromium() -> Iterator[Browser]:
    """Launch headless chromium without a GPU. Skip the test if it is not on the PATH."""
    program = next(filter(None, map(shutil.which, _PROGRAMS)), None)
    if program is None:
        pytest.skip("needs chromium")
    expect.set_options(timeout=1000 * TIMEOUT_S)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=program, args=_FLAGS)
        with contextlib.closing(browser):
            yield browser


@contextlib.contextmanager
def open_page(
    browser: Browser,
    address: str,
    *,
    width: int = 1280,
    height: int = 800,
    scheme: Literal["light", "dark"] = "light",
    reduced_motion: bool = True,
    forced_colours: bool = False,
    fake_clock: bool = False,
    may_fail: bool = False,
    waits: bool = True,
) -> Iterator[Page]:
    """Open the page with empty storage and, if ``waits`` is set, wait for its first snapshot.

    On exit, fail if the page threw, logged an error or violated its CSP; ``may_fail`` tolerates
    failed requests. Animations are off by default, as they are CPU-intensive. With ``fake_clock``,
    time is frozen and no frame is drawn until ``page.clock`` advances. A narrow page gets a touch
    screen.
    """
    context = browser.new_context(
        viewport={"width": width, "height": height},
        color_scheme=scheme,
        reduced_motion="reduce" if reduced_motion else "no-preference",
        forced_colors="active" if forced_colours else "none",
        has_touch=width <= _MAX_PHONE_WIDTH,
        permissions=["clipboard-read", "clipboard-write"],
    )
    with contextlib.closing(context):
        context.set_default_timeout(1000 * TIMEOUT_S)
        context.add_init_script(_LOG_CSP_VIOLATIONS)
        page, errors = context.new_page(), []
        page.on("pageerror", lambda error: errors.append(error.stack or error.message))
        page.on(
            "console",
            lambda message: errors.append(message.text) if message.type == "error" else None,
        )
        if fake_clock:
            page.clock.install(time=0)
            page.clock.pause_at(time.time())
        page.goto(address)
        try:
            if waits:
                wait_for_js(page, "document.body.dataset.state === 'live'")
            yield page
        finally:
            # Check this even if the test failed, because a page error is the likelier cause.
            unexpected = [each for each in errors if not (may_fail and _FAILED_REQUEST in each)]
            assert unexpected == [], unexpected


def wait_for_js(page: Page, expression: str, argument: object = None) -> Any:
    """Poll a JavaScript expression until it is truthy, and return its value.

    `Page.wait_for_function` needs `eval`, which the page's CSP forbids.
    """
    deadline = time.monotonic() + TIMEOUT_S
    while not (value := page.evaluate(expression, argument)):
        assert time.monotonic() < deadline, f"never true: {expression}"
        page.wait_for_timeout(40)
    return value


@cache
def _load_axe() -> str:
    return files("axe_playwright_python").joinpath("axe.min.js").read_text(encoding="utf-8")


def find_serious_violations(page: Page) -> list[str]:
    """Return the serious and critical accessibility violations that axe-core finds."""
    if not page.evaluate("'axe' in window"):
        page.evaluate(f"() => {{ {_load_axe()} }}")
    return [
        f"{found['id']}: {node['html']}: {node['failureSummary']}"
        for found in page.evaluate(_RUN_AXE)
        if found["impact"] in ("serious", "critical")
        for node in found["nodes"]
    ]


def get_positions(page: Page) -> dict[str, list[int]]:
    """Return the positions of the graph's blocks, by name."""
    return wait_for_js(
        page,
        "() => { const all = liveView.graph.getPositions(); return Object.keys(all).length && "
        "all }",
    )


def get_undimmed(page: Page, kind: Literal["blocks", "cells"]) -> set[str]:
    """Return the names of the blocks or cells that are not dimmed."""
    drawn = page.evaluate("liveView.graph.getContents()")[kind]
    return {each["name"] for each in drawn if each["isBright"]}


def get_pixel(page: Page, name: str) -> tuple[float, float]:
    """Return the window coordinates of the block, or else the cell, with this name."""
    get_positions(page)
    drawn, canvas = page.evaluate("liveView.graph.getContents()"), page.locator("#graph")
    pixel = next(each["pixel"] for each in drawn["blocks"] + drawn["cells"] if each["name"] == name)
    box = canvas.bounding_box()
    assert box is not None
    return box["x"] + pixel["x"], box["y"] + pixel["y"]


def rows(page: Page) -> Locator:
    return page.locator("#list tbody tr")


def find_row(page: Page, name: str) -> Locator:
    """Locate the header button of the list row with this name."""
    return page.locator("#list tbody th button").get_by_text(name, exact=True)


def troubles(page: Page) -> Locator:
    """Locate the messages of the active troubles."""
    return page.locator("#troubles .message")


def unfold_notes(page: Page) -> None:
    """Show the notes that the headline folds away beside a fault."""
    page.get_by_role("button", name=re.compile(r"^and \d+ notes?$")).click()


def expect_details(page: Page, kind: str, name: str | None = None) -> str:
    """Assert that the details panel shows an item of this kind, and return the item's name."""
    expect(page.locator("#panel")).to_be_visible()
    expect(page.locator("#panel header p")).to_contain_text(kind)
    if name is not None:
        expect(page.locator("#panel h2")).to_have_text(name)
    return page.locator("#panel h2").inner_text()


def overflows_horizontally(page: Page) -> bool:
    """Return True if the page or one of its panes overflows horizontally."""
    parts = "[document.documentElement, ...document.querySelectorAll('#list, #panel, #troubles')]"
    return bool(page.evaluate(f"{parts}.some((part) => part.scrollWidth > part.clientWidth + 1)"))


def rewind(page: Page, seconds: int) -> None:
    """Move the timeline back by ``seconds``, which must be a multiple of 5."""
    page.locator("#scrub").fill(str(-seconds))


def retry(page: Page) -> None:
    """Advance the fake clock through one reconnect backoff of a disconnected page."""
    wait_s = wait_for_js(page, "liveView.stream.outage?.waitS")
    page.clock.run_for(1000 * wait_s)
    wait_for_js(page, "!liveView.stream.outage || liveView.stream.outage.waitS > 0")


def wait_for_reconnect(page: Page) -> None:
    """Advance the fake clock through reconnect attempts until the page is live again."""
    deadline = time.monotonic() + TIMEOUT_S
    while page.evaluate("liveView.stream.outage"):
        assert time.monotonic() < deadline, page.locator("#outage").inner_text()
        retry(page)
    expect(page.locator("#outage")).to_be_hidden()
    expect(page.locator("#live")).to_have_text("Live")


def expect_healthy(page: Page, *, hosts: int, containers: int) -> None:
    """Assert that the header shows these totals and that there are no troubles."""
    expect(page.locator("#totals")).to_contain_text(
        re.compile(rf"^{hosts:,} hosts?\s+{containers:,} containers?\b")
    )
    expect(page.locator("#troubles")).to_have_text(re.compile("^Healthy"))
    expect(page.locator("#troubles li")).to_have_count(0)


def check_keyboard_navigation(page: Page) -> None:
    """Check keyboard navigation between and into hosts. Needs two hosts with containers."""
    get_positions(page)
    page.locator("#graph").focus()
    page.keyboard.press("ArrowRight")
    first = expect_details(page, "Host")
    page.keyboard.press("ArrowRight")
    expect(page.locator("#panel h2")).not_to_have_text(first)
    second = expect_details(page, "Host")
    page.keyboard.press("Enter")
    expect_details(page, "Container")
    expect(page.locator("#panel dl div", has_text=re.compile("^Host"))).to_contain_text(second)
    page.keyboard.press("Escape")
    expect_details(page, "Host", second)
    page.keyboard.press("Escape")
    expect(page.locator("#panel")).to_be_hidden()


def check_search(page: Page, query: str, *, containers: int) -> None:
    """Check that a search leaves only its matches undimmed, and that Escape clears it."""
    get_positions(page)
    everything = get_undimmed(page, "cells")
    page.keyboard.press("/")
    page.keyboard.type(query)
    expect(page.locator("#result-count")).to_have_text(re.compile(rf"^{containers} containers?$"))
    assert len(get_undimmed(page, "cells")) == containers < len(everything)
    page.keyboard.press("Escape")
    expect(page.locator("#find")).to_have_value("")
    assert get_undimmed(page, "cells") >= everything
    page.keyboard.press("Escape")
    expect(page.locator("#find")).not_to_be_focused()


def check_list(page: Page, *, count: int, first: str) -> None:
    """Check the list's row count and sorting, and that its selection carries over to the graph."""
    page.keyboard.press("v")
    expect(rows(page)).to_have_count(count)
    heading = page.locator("#list thead th").first
    heading.locator("button", has_text="Container").click()
    expect(heading).to_have_attribute("aria-sort", "ascending")
    expect(rows(page).first.locator("th button")).to_have_text(first)
    rows(page).first.locator("th button").click()
    expect_details(page, "Container", first)
    page.keyboard.press("v")
    expect(page.locator("#graph")).to_be_visible()
    get_positions(page)
    assert first in get_undimmed(page, "cells")
    assert len(get_undimmed(page, "cells")) < count


def check_groupings(page: Page, *, services: int, image: str) -> None:
    """Check grouping by service and image, also after a reload. Needs a selected container."""
    selected = expect_details(page, "Container")
    page.keyboard.press("g")
    expect(page).to_have_url(re.compile("by=service"))
    assert len(get_positions(page)) == services
    page.keyboard.press("g")
    expect(page).to_have_url(re.compile("by=image"))
    before = get_positions(page)
    assert image in before
    page.reload()
    expect_details(page, "Container", selected)
    expect(page.get_by_label("Group by")).to_have_value("image")
    assert get_positions(page) == before


def check_phone_layout(page: Page) -> None:
    """Check that a phone-sized page opens on the list, and shows details full-screen."""
    expect(page.locator("#list")).to_be_visible()
    expect(page.locator("#graph")).to_be_hidden()
    assert not overflows_horizontally(page)
    rows(page).first.tap()
    expect(page.locator("#panel")).to_be_visible()
    assert page.locator("#panel").bounding_box() == {"x": 0, "y": 0, **(page.viewport_size or {})}
    assert not overflows_horizontally(page)
    page.get_by_label("Close details").tap()
    expect(page.locator("#panel")).to_be_hidden()


def count_frames_after_hover(page: Page, name: str) -> int:
    """Count the frames drawn in the 1.5 s after a hover, excluding one per delta."""
    count = "liveView.graph.stats.frames - liveView.mesh().version"
    x, y = get_pixel(page, name)
    page.clock.run_for(100)
    before = page.evaluate(count)
    page.mouse.move(x, y)
    expect(page.locator("#tooltip")).to_contain_text(name)
    page.clock.run_for(1500)
    return int(page.evaluate(count) - before)
