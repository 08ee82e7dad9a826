"""The page's connection to the server: outages, timeouts, rejection and reverse proxies."""

import json
import re
import socket
import socketserver
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from urllib.parse import urlsplit

from playwright.sync_api import Page, expect

from meshnet.features.view.server.web import PAGE_DIRECTORY
from support import browser, sample_meshes
from support.browser import (
    expect_details,
    find_row,
    find_serious_violations,
    get_positions,
    rewind,
)
from support.emulated_mesh import EmulatedMesh, get_peer_name
from support.emulated_node import View

Show = Callable[..., Page]
StartView = Callable[[EmulatedMesh], View]


MAX_PAGE_BYTES = 300_000


def test_outage_links_to_other_views_and_page_reconnects(show: Show, start_view: StartView) -> None:
    view = start_view(sample_meshes.small())
    page = show(view, f"on={get_peer_name('birch')}", fake_clock=True, may_fail=True)
    expect(page.get_by_role("table", name="Labels").locator("td")).to_have_text(["site", "home"])
    before, address, banner = get_positions(page), page.url, page.locator("#outage")

    view.node.stop()
    expect(banner).to_contain_text(
        re.compile(r"ash, which .* has not responded since \d\d:\d\d:\d\d")
    )
    expect(banner).to_contain_text("Retrying in 2 s")
    page.clock.run_for(1000)
    expect(banner).to_contain_text("Retrying in 1 s")
    expect(banner.get_by_role("link")).to_have_text(["birch", "cedar"])
    expect(banner.get_by_role("link").first).to_have_attribute("href", "http://10.32.0.2:4040/")
    expect(page.locator("#live")).to_have_text("Disconnected")
    for wait_s in 4, 8, 8:
        browser.retry(page)
        expect(banner).to_contain_text(f"Retrying in {wait_s} s")
    expect(banner).to_contain_text("no node at")

    view.node.start()
    browser.wait_for_reconnect(page)
    expect_details(page, "Host", "birch")
    assert (get_positions(page), page.url) == (before, address)


def test_page_reloads_only_if_the_server_has_other_files(show: Show, small: View) -> None:
    page = show(small, f"on={get_peer_name('birch')}", fake_clock=True)
    snapshot = json.loads(small.snapshot())
    deliver = "(snapshot) => liveView.stream.handlers.snapshot(snapshot)"
    page.evaluate("window.isOldPage = true")
    page.evaluate(deliver, snapshot)
    page.clock.run_for(6000)
    expect_details(page, "Host", "birch")
    assert page.evaluate("window.isOldPage")
    with page.expect_navigation():
        page.evaluate(deliver, snapshot | {"build": snapshot["build"] + "0"})
        page.clock.run_for(5000)
    expect_details(page, "Host", "birch")
    assert not page.evaluate("window.isOldPage")


def test_idle_timeout_is_detected_and_stream_resumes(show: Show, small: View) -> None:
    page = show(small, fake_clock=True)
    page.clock.fast_forward(7900)
    expect(page.locator("#outage")).to_be_hidden()
    page.clock.fast_forward(8000)
    expect(page.locator("#outage")).to_contain_text("has not responded since")
    with page.expect_request(re.compile(r"/v1/live\?window=60&last_event_id=\w+-\d+&token=")):
        browser.wait_for_reconnect(page)


def test_page_opened_without_node_waits_for_it(show: Show, start_view: StartView) -> None:
    view = start_view(sample_meshes.small())
    page = show(view, fake_clock=True, may_fail=True)
    view.node.stop()
    expect(page.locator("#outage")).to_be_visible()
    page.reload()
    expect(page.locator("#outage")).to_contain_text("is not responding")
    expect(page.locator("#loading")).to_be_hidden()
    view.node.start()
    browser.wait_for_reconnect(page)
    browser.expect_healthy(page, hosts=3, containers=6)


def test_invalid_token_is_reported_and_reveals_no_data(show: Show, small: View) -> None:
    page = show(small, address=f"{small.address}0", may_fail=True, waits=False)
    expect(page.locator("#outage")).to_contain_text("token")
    expect(page.locator("#outage")).to_contain_text("meshnet view")
    assert "birch" not in page.content()
    assert find_serious_violations(page) == []


class _PrefixProxy(socketserver.StreamRequestHandler):
    """A reverse proxy that serves only the view, under /mesh/."""

    def handle(self) -> None:
        head = b"".join(iter(self.rfile.readline, b"\r\n")) if self.rfile.peek() else b""
        if not head.startswith(b"GET /mesh/"):
            self.wfile.write(b"HTTP/1.0 404 Not Found\r\n\r\n" if head else b"")
            return
        head = head.replace(b"/mesh/", b"/", 1).replace(b"keep-alive", b"close")
        with socket.create_connection(self.server.view) as view, suppress(ConnectionError):
            view.sendall(head + b"\r\n")
            while part := view.recv(65536):
                self.wfile.write(part)


def test_page_works_under_proxy_prefix(show: Show, small: View, stack: ExitStack) -> None:
    real = urlsplit(small.address)
    proxy = stack.enter_context(socketserver.ThreadingTCPServer(("127.0.0.1", 0), _PrefixProxy))
    proxy.view, proxy.daemon_threads = (real.hostname, real.port), True
    threading.Thread(target=proxy.serve_forever, args=(0.1,)).start()
    stack.callback(proxy.shutdown)

    address = f"http://127.0.0.1:{proxy.server_address[1]}/mesh/?{real.query}"
    page = show(small, "view=list", address=address)
    browser.expect_healthy(page, hosts=3, containers=6)
    find_row(page, "api").click()
    expect(page.locator("#panel polyline")).to_have_count(1)
    rewind(page, 60)
    expect(page.locator("#panel figure path")).to_have_count(1)
    assert page.url.startswith(f"{address}#view=list&on=")


def test_page_is_small_and_loads_nothing_from_other_origins(show: Show, small: View) -> None:
    page = show(small)
    loaded = page.evaluate("""["navigation", "resource"]
      .flatMap((type) => performance.getEntriesByType(type))
      .map((entry) => [entry.name, entry.encodedBodySize])""")
    origin = small.address.partition("?")[0]
    sizes = {name.removeprefix(origin).partition("?")[0]: size for name, size in loaded}
    sizes.pop("v1/live", None)
    # This also proves that the directory has no unused file.
    assert {name or "index.html" for name in sizes} == {
        path.name for path in PAGE_DIRECTORY.iterdir()
    }
    assert 0 < sum(sizes.values()) <= MAX_PAGE_BYTES
