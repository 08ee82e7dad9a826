"""Regenerates docs/images/view-*.png. Run it as root:

cd tests && ../.venv/bin/python -m browser.screenshots
"""

import os
import tempfile
from pathlib import Path

from PIL import Image
from playwright.sync_api import expect

from netns.fixtures.compose_screenshots import deploy_and_capture
from support import sample_meshes
from support.browser import get_pixel, launch_chromium, open_page, wait_for_js
from support.emulated_node import run_view
from support.engines import find_unpacked
from support.tree import ROOT

MAX_BYTES = 200_000
SCREENSHOTS = {
    "view-small.png": "healthy-by-service-light.png",
    "view-trouble.png": "wrong-port-dark.png",
    "view-busy-dark.png": "busy.png",
}


def capture_busy_mesh(path: Path) -> None:
    with launch_chromium() as browser, run_view(sample_meshes.busy()) as view:
        view.wait_for_all_hosts()
        with open_page(browser, view.address, width=1440, height=860, scheme="dark") as page:
            wait_for_js(page, "liveView.mesh().history.total[0] > 0")
            page.mouse.click(*get_pixel(page, "osl-07"))
            expect(page.locator("#panel figcaption").first).to_contain_text("peak")
            page.mouse.move(0, 0)
            page.screenshot(path=path)


def main() -> None:
    # Debian 12's Compose names containers with underscores, unlike any current release.
    os.environ.setdefault("COMPOSE", str(find_unpacked("current-compose/docker-compose")))
    with tempfile.TemporaryDirectory(prefix="screenshots-") as directory:
        capture_busy_mesh(Path(directory, "busy.png"))
        deploy_and_capture(Path(directory), ["wrong-port"])
        for name, source in SCREENSHOTS.items():
            image = Image.open(Path(directory, source)).convert("RGB")
            # The default median cut would drop rare colours, such as the red of a trouble.
            image = image.quantize(method=Image.Quantize.MAXCOVERAGE, kmeans=1)
            image.save(ROOT / "docs/images" / name, optimize=True)
            size = (ROOT / "docs/images" / name).stat().st_size
            print(f"docs/{name}: {size} bytes")
            assert size < MAX_BYTES


if __name__ == "__main__":
    main()
