"""Saves screenshots of the live view for the Compose example, healthy and with each fault.

Run it as root:

    cd tests && ../.venv/bin/python -m netns.compose_screenshots DIRECTORY [FAULT]...
"""

import sys
import tempfile
from pathlib import Path

from netns.attaching import Site
from netns.compose import deploy_shop, wait_until_serving
from netns.compose_faults import FAULTS, SteadyVisitor, open_view
from support.browser import expect_healthy
from support.engines import add_unpacked_to_environment
from support.graph_geometry import find_graph_defects
from support.symptoms import expect_symptom, set_options
from support.troubles import MAY_LACK_ESP

# The edges of one fault leave the graph after this time, and so miss the next one's screenshot.
_WINDOW_S = 15
# Within this time, every replica has met the fault.
_SETTLE_S = 6
_CONTAINERS = 11


def save_screenshots(page, path):
    """Save the page in both themes, as PATH-light.png and PATH-dark.png."""
    for scheme in ("dark", "light"):
        page.emulate_media(color_scheme=scheme)
        page.wait_for_timeout(500)
        page.screenshot(path=f"{path}-{scheme}.png")
    assert find_graph_defects(page) == [], path


def capture(shop, directory, names):
    directory.mkdir(parents=True, exist_ok=True)
    with SteadyVisitor(shop), open_view(shop, width=1440, height=860) as page:
        page.wait_for_timeout(1000 * _WINDOW_S)
        for by in ("host", "service"):
            set_options(page, by=by, window=_WINDOW_S)
            expect_healthy(page, hosts=3, containers=_CONTAINERS)
            save_screenshots(page, directory / f"healthy-by-{by}")
        for name in names:
            fault = FAULTS[name]
            set_options(page, by=fault.symptom.by, window=_WINDOW_S)
            with fault.plant(shop):
                expect_symptom(page, fault.symptom)
                page.wait_for_timeout(1000 * _SETTLE_S)
                save_screenshots(page, directory / name)
            expect_healthy(page, hosts=3, containers=_CONTAINERS)


def deploy_and_capture(directory, names):
    add_unpacked_to_environment()
    with tempfile.TemporaryDirectory(prefix="shop-") as scratch, Site(Path(scratch), 4) as site:
        shop = deploy_shop(site, options="--fastpath off" * MAY_LACK_ESP)
        wait_until_serving(shop)
        capture(shop, directory, names)


def main():
    if len(sys.argv) < 2 or not FAULTS.keys() >= set(sys.argv[2:]):
        sys.exit(f"{__doc__}\nFaults: {', '.join(FAULTS)}")
    deploy_and_capture(Path(sys.argv[1]), sys.argv[2:] or FAULTS)


if __name__ == "__main__":
    main()
