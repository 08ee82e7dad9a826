"""The search of the manual's site (`make docs`)."""

import subprocess
import sys
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from types import SimpleNamespace

from playwright.sync_api import expect

from support.tree import ROOT


def test_search_ignores_stop_words_and_inflection_and_prefers_guides(stack, show, tmp_path):
    site = tmp_path / "site"
    subprocess.run([sys.executable, ROOT / "tools/manual/build.py", site], check=True)
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path)
    server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), handler))
    Thread(target=server.serve_forever, daemon=True).start()
    stack.callback(server.shutdown)
    address = f"http://127.0.0.1:{server.server_port}/site/"
    page = show(SimpleNamespace(address=address, wait_for_all_hosts=lambda: None), waits=False)

    page.locator("#manual-search input").fill("How should I go about evicting hosts?")
    links = page.locator(".pagefind-ui__result-link")
    expect(links.first).to_contain_text("evict", ignore_case=True)
    assert links.first.get_attribute("href").startswith("/site/docs/guides/membership/")
    requests = page.evaluate("performance.getEntriesByType('resource').map((each) => each.name)")
    assert all(each.startswith(address) for each in requests), requests
    links.get_by_text("Evict a host", exact=True).first.click()
    expect(page).to_have_url(f"{address}docs/guides/membership/#evict-a-host")
