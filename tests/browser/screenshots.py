"""Regenerates docs/images/view-*.png: ``cd tests && ../.venv/bin/python -m
browser.screenshots``."""

from __future__ import annotations

import io

from PIL import Image
from playwright.sync_api import Page, expect

from support import emulated_mesh
from support.browser import get_pixel, launch_chromium, open_page, troubles, wait_for_js
from support.emulated_mesh import run_view
from support.tree import ROOT

MAX_BYTES = 200_000


def select_nothing(page: Page) -> None:
    """Leave the page without a selection."""


def select_the_relay(page: Page) -> None:
    expect(troubles(page)).to_have_count(5)
    troubles(page).last.click()


def select_a_host(page: Page) -> None:
    page.mouse.click(*get_pixel(page, "osl-07"))
    expect(page.locator("#panel figcaption").first).to_contain_text("peak")


SCREENSHOTS = {
    "view-small.png": (emulated_mesh.small, select_nothing, {"width": 1280, "height": 600}),
    "view-trouble.png": (emulated_mesh.trouble, select_the_relay, {}),
    "view-busy-dark.png": (emulated_mesh.busy, select_a_host, {"scheme": "dark"}),
}


def main() -> None:
    with launch_chromium() as browser:
        for name, (mesh, prepare, options) in SCREENSHOTS.items():
            with run_view(mesh()) as view:
                view.wait_for_all_hosts()
                window = {"width": 1440, "height": 860, **options}
                with open_page(browser, view.address, **window) as page:
                    wait_for_js(page, "liveView.mesh().history.total[0] > 0")
                    prepare(page)
                    page.mouse.move(0, 0)
                    image = Image.open(io.BytesIO(page.screenshot())).convert("RGB")
            # The default median cut would drop rare colours, such as the red of a trouble.
            image = image.quantize(method=Image.Quantize.MAXCOVERAGE, kmeans=1)
            image.save(ROOT / "docs/images" / name, optimize=True)
            size = (ROOT / "docs/images" / name).stat().st_size
            print(f"docs/{name}: {size} bytes")
            assert size < MAX_BYTES


if __name__ == "__main__":
    main()
