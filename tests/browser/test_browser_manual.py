"""The search of the manual's site (`make docs`)."""

import runpy
import subprocess
import sys
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from types import SimpleNamespace

import pytest
from playwright.sync_api import expect

from support.browser import PHONE_WIDTH, overflows_horizontally
from support.prerequisites import require
from support.tree import ROOT

BUILD = ROOT / "tools/manual/build.py"
# Each question has a word that its answer lacks, or that many other sections have.
ANSWERS = {
    "Can I go back to the previous version?": "upgrades/#rollback",
    "Where can I find the logs?": "guides/troubleshooting/#read-the-logs",
    "block traffic between my apps": "guides/policy/#block-traffic-between-applications",
    "Why is the network sluggish?": "guides/troubleshooting/#traffic-is-relayed-slow-or-lossy",
    "How do I get notified when a key changes?": "guides/library/#share-a-map",
    "How do I add a second server?": "guides/getting-started/#add-a-host",
}


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    """Serve the site below a path prefix, as GitHub Pages does."""
    require("npm", "npm", "--version")
    root = tmp_path_factory.mktemp("manual")
    subprocess.run([sys.executable, BUILD, root / "site"], check=True)
    handler = partial(SimpleHTTPRequestHandler, directory=root)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/site/"
        server.shutdown()


@pytest.fixture
def open_manual(show, address):
    return partial(
        show, SimpleNamespace(address=address, wait_for_all_hosts=lambda: None), waits=False
    )


def search(page, query):
    """Type a query, and return the links of its results."""
    box, links = page.locator("#manual-search input"), page.locator("#manual-search li a")
    box.fill("")
    expect(links).to_have_count(0)
    box.fill(query)
    expect(links.first).to_be_visible()
    return links


def test_search_ignores_stop_words_and_inflection_and_prefers_guides(open_manual, address):
    page = open_manual()
    links = search(page, "How should I go about evicting hosts?")
    expect(links.first).to_contain_text("evict", ignore_case=True)
    assert links.first.get_attribute("href").startswith(f"{address}docs/guides/membership/")
    requests = page.evaluate("performance.getEntriesByType('resource').map((each) => each.name)")
    assert all(each.startswith(address) for each in requests), requests
    links.get_by_text("Evict a host", exact=True).first.click()
    expect(page).to_have_url(f"{address}docs/guides/membership/#evict-a-host")


def test_ordinary_questions_find_their_answers_among_three_results(open_manual, address):
    page = open_manual()
    for question, answer in ANSWERS.items():
        urls = search(page, question).evaluate_all("(links) => links.map((each) => each.href)")
        assert f"{address}docs/{answer}" in urls[:3], question


def test_search_works_by_keyboard_at_the_width_of_a_phone(open_manual, address):
    page = open_manual(address=f"{address}docs/guides/membership/", width=PHONE_WIDTH)
    links = page.locator("#manual-search li a")
    page.keyboard.press("/")
    page.keyboard.type("evict a host")
    expect(links.first).to_contain_text("Evict a host")
    assert not overflows_horizontally(page)
    assert links.first.bounding_box()["x"] >= 0
    page.keyboard.press("ArrowDown")
    expect(links.first).to_be_focused()
    page.keyboard.press("Escape")
    expect(links.first).to_be_hidden()

    page.keyboard.press("/")
    page.keyboard.press("Enter")
    expect(page).to_have_url(f"{address}docs/guides/membership/#evict-a-host")
    expect(links.first).to_be_hidden()


def test_build_fails_if_a_question_names_a_missing_section():
    list_search_documents = runpy.run_path(str(BUILD))["list_search_documents"]
    sections = [{"location": "docs/", "title": "Contents", "text": ""}]
    with pytest.raises(SystemExit, match="docs/#renamed"):
        list(list_search_documents(sections, {"docs/#renamed": "Where is it?"}))
