"""The live view in chromium, on three hosts with containers and real traffic.

The tests form one scenario and depend on their order. tests/browser covers larger meshes.
"""

import math
import re
import time
from types import SimpleNamespace
from unittest import mock

import pytest
from playwright.sync_api import expect

from meshnet.cli.lab.hosts import Underlay, terminate
from meshnet.cli.lab.partitions import port_name
from meshnet.containers.labels import ContainerDescription
from meshnet.containers.targets import Target
from meshnet.features.attach import operations
from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.tools import list_listening_sockets, wait_until
from support import browser
from support.browser import expect_details, get_positions, open_page, troubles, wait_for_js
from support.view_client import run_view

pytestmark = pytest.mark.timeout(300)

CONTAINERS = {
    "web-1": (1, "site/web:2.1"),
    "worker": (1, "site/api:2.1"),
    "web-2": (2, "site/web:2.1"),
    "api": (2, "site/api:2.1"),
    "postgres": (3, "postgres:15"),
    "backup": (3, "<img src=x onerror=alert(1)>"),
}


def attach_container(lab, name, number, image):
    """Attach a network namespace as a container with the given name and image."""
    box = lab.site.box()
    description = ContainerDescription(image=image)
    target = Target.process(str(box.pid)).replaced(
        kind="container", id=name, name=name, description=description, resolv_conf=None, hosts=None
    )
    with mock.patch.object(operations, "find_target", return_value=target):
        return lab.hosts[number - 1].attach(box)


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    """Provide a lab that starts with one host."""
    with Site(tmp_path_factory.mktemp("p")) as site, browser.launch_chromium() as chromium:
        made = SimpleNamespace(site=site, chromium=chromium)
        # On a kernel without ESP, the default `--fastpath auto` is a trouble.
        options = *AUTO, "--password", "correct horse battery staple", "--fastpath", "off"
        made.hosts = [site.host(1, *options)]
        with run_view(made.hosts[0].api) as made.view:
            yield made


@pytest.fixture(scope="module")
def page(lab):
    with open_page(lab.chromium, lab.view.address, may_fail=True) as page:
        yield page


def test_single_host_shows_join_command_and_then_new_hosts(lab, page):
    page.get_by_role("button", name="Copy").click()
    assert wait_for_js(page, "navigator.clipboard.readText()").endswith(f" {Underlay.ipv4(1)}")
    options = lab.hosts[0].options[:6]
    lab.hosts += [lab.site.host(n, *options, "--view", ":4040", target=1) for n in (2, 3)]
    lab.boxes = {name: attach_container(lab, name, *how) for name, how in CONTAINERS.items()}
    browser.expect_healthy(page, hosts=3, containers=6)
    expect(page.locator("#troubles")).to_contain_text("all 3 hosts reach each other directly")
    # The relayed trouble has a 30 s grace period, so block UDP now for a later test.
    two, three = port_name(2), port_name(3)
    lab.site.underlay.hub.nft(
        "table bridge firewall { chain c { type filter hook forward priority -200; "
        "meta l4proto udp "
        f"iifname . oifname {{ {two} . {three}, {three} . {two} }} drop; }}; }}\n"
    )


def test_details_show_flows_and_rates(lab, page):
    web, api = lab.boxes["web-1"], lab.boxes["api"]
    lab.site.callback(terminate, [api.start("iperf3", "--server", "--port", "8080")])
    wait_until(lambda: ":8080" in list_listening_sockets(api), 10, "the iperf3 server")
    assert web.reaches(api.address, 20)
    client = web.start("iperf3", "-c", api.address, "-p", "8080", "-b", "20M", "-t", "300")
    lab.site.callback(terminate, [client])
    page.keyboard.press("v")
    for name, title, other in (("web-1", "Outbound", "api"), ("api", "Inbound", "web-1")):
        browser.find_row(page, name).click()
        expect_details(page, "Container", name)
        flows = page.get_by_role("table", name=re.compile("^(In|Out)bound$"))
        expect(flows).to_have_attribute("aria-label", title)
        row = re.compile(rf"^\s*{other} tcp/8080.*(1[89]|2[012])\sMb/s\s*$", re.DOTALL)
        # The ping above stays listed for the window.
        expect(flows.locator("tbody tr").filter(has_not_text="icmp")).to_have_text([row])
    page.get_by_label("Close details").click()
    page.keyboard.press("v")


def test_keyboard_search_list_and_groupings(lab, page):
    browser.check_keyboard_navigation(page)
    browser.check_search(page, "site/web", containers=2)
    browser.check_list(page, count=6, first="api")
    assert browser.find_serious_violations(page) == []
    browser.check_groupings(page, services=5, image="postgres:15")
    assert CONTAINERS["backup"][1] in get_positions(page)
    page.goto(lab.view.address)


def test_relayed_pair_shows_reason_and_highlights_hosts(page):
    expect(troubles(page)).to_have_text([re.compile("host-1")])
    troubles(page).click()
    expect_details(page, "Connection")
    expect(page.locator("#panel .reason")).to_contain_text(re.compile("relaying.*UDP", re.DOTALL))
    expect(page.locator("#panel dl")).to_contain_text("via host-1")
    assert browser.get_undimmed(page, "blocks") == {"host-1", "host-2", "host-3"}
    page.get_by_label("Close details").click()


def test_no_block_moves_while_a_container_is_replaced(lab, page):
    before = get_positions(page)
    lab.boxes.pop("web-2").close()
    lab.boxes["web-3"] = attach_container(lab, "web-3", *CONTAINERS["web-2"])
    expect(page.locator("#markers [title*='web: 1 container replaced']")).to_have_count(1)
    assert (get_positions(page), "web-3" in browser.get_undimmed(page, "cells")) == (before, True)


def test_phone_layout_and_reduced_motion(lab):
    with open_page(lab.chromium, lab.view.address, width=browser.PHONE_WIDTH) as phone:
        browser.check_phone_layout(phone)
    with open_page(lab.chromium, lab.view.address, fake_clock=True) as still:
        still.clock.run_for(100)
        assert browser.count_frames_after_hover(still, "web-1") <= 3


def test_lost_host_matches_status_and_is_up_in_playback(lab, page):
    lab.hosts[2].kill()
    killed_at = time.monotonic()
    expect(troubles(page).first).to_contain_text("host-3 is unreachable")
    expect(troubles(page).first).to_contain_text("its 2 containers")
    trouble = lab.hosts[0].trouble("peer-lost")
    expect(page.locator("#troubles")).to_contain_text(trouble["advice"])
    page.get_by_role("button", name=trouble["command"]).click()
    assert wait_for_js(page, "navigator.clipboard.readText()") == "meshnet rmpeer host-3"
    troubles(page).first.click()
    state = page.locator("#panel dd").first
    expect(state).to_contain_text("down")
    browser.rewind(page, 5 * math.ceil((time.monotonic() - killed_at) / 5 + 1))
    expect(state).to_contain_text("up")
    expect(page.locator("#troubles")).not_to_contain_text("host-3 is unreachable")
    expect(page.locator("#timestamp")).to_contain_text(" ago")
    page.get_by_role("button", name="Back to live").click()
    expect(state).to_contain_text("down")
    expect(troubles(page).first).to_contain_text("host-3 is unreachable")


def test_page_survives_node_restart_and_links_to_another_view(lab, page):
    before, banner = (get_positions(page), page.url), page.locator("#outage")
    lab.hosts[0].kill()
    expect(banner).to_contain_text(re.compile("host-1, which .* has not responded since"))
    expect(banner).to_contain_text(re.compile(r"Retrying in \d+ s"))
    other_url = lab.hosts[1].call_api("GET", "view")["address"].partition("?token=")[0]
    expect(banner.get_by_role("link", name="host-2")).to_have_attribute("href", other_url)
    lab.hosts[0].start()
    expect(page.locator("#live")).to_have_text("Live")
    expect(page.locator("#totals")).to_contain_text("2 of 3 hosts 4 of 6 containers")
    expect_details(page, "Host", "host-3")
    assert (get_positions(page), page.url) == before
