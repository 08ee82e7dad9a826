"""The details panel and the lists, on an application with one fault of each kind."""

import re
from collections.abc import Callable, Iterator

import pytest
from playwright.sync_api import Locator, Page, expect

from meshnet.features.view import Listener
from meshnet.features.view.facts import (
    HOST,
    MACHINE,
    Backend,
    MachineFact,
    Process,
    ServiceFact,
    ServicePort,
)
from meshnet.features.view.usage_log import Usage
from support import sample_meshes
from support.browser import (
    PHONE_WIDTH,
    expect_details,
    find_row,
    find_serious_violations,
    overflows_horizontally,
    rewind,
    rows,
)
from support.emulated_node import View, run_view

Show = Callable[..., Page]

MARKUP = "\"'><x-evil onclick=a>{0}&lt;"
DIGEST = "4e" * 32


@pytest.fixture(scope="module")
def shop() -> Iterator[View]:
    """Serve the application with namesakes, a past, an idle flow and markup in every new text."""
    mesh = sample_meshes.application()
    for name in "proxy-1", "proxy-2":
        mesh.change_container(name, names=("proxy",))
    labels = {"com.docker.compose.service": "cache", "hash": DIGEST, f"key{MARKUP}": MARKUP}
    mesh.change_container("cache", labels=labels | {"tier": "data"})
    mesh.records["birch"].facts.now[MACHINE] = MachineFact(4, 8 << 30, "6.1.0", f"error{MARKUP}")
    birch = mesh.records["birch"].facts.now
    birch[HOST] = birch[HOST].replaced(routes=(f"192.168.1.0/24 via office{MARKUP}",))
    backends = (Backend("10.99.0.1", "terminating", f"reason{MARKUP}"),)
    ports = (ServicePort("udp", 53, 5353),)
    mesh.inventory.now["service/other"] = ServiceFact(
        "ns/other", f"service{MARKUP}", "ns", True, ("10.96.0.9",), ports, backends
    )
    mesh.usage["cedar", "web-3"] = Usage(0, None, 0)
    mesh.change_container("web-3", labels={"board": "pi"})
    mesh.fail("denied", "agent", "cache", 11211, f"policy{MARKUP}")
    mesh.fail("lookup", "agent", f"name{MARKUP}", detail="SERVFAIL")
    # Without a change log, all of the above is the initial state.
    for store in mesh.inventory, *(record.facts for record in mesh.records.values()):
        store.change_log.changes.clear()

    facts = mesh.records["cedar"].facts
    restarted = facts.now["container/db"].replaced(
        restarts=1,
        processes=(Process(f"process{MARKUP}", 3),),
        listeners=(
            Listener("tcp", "0.0.0.0", 6379),
            Listener("tcp", "::1", 6379),
            Listener("udp", "::1", 53),
        ),
    )
    facts.put("container/db", restarted, mesh.now() - 90)
    for flow in mesh._flows["ash"]:
        if flow.client.name == "agent":
            flow.until = mesh.now() - 20
    with run_view(mesh, steps=36) as view:
        yield view


def get_property(page: Page, name: str) -> Locator:
    return page.locator(f"#panel dl div:has(dt:text-is('{name}')) dd")


def expect_properties(page: Page, expected: dict[str, str | re.Pattern[str]]) -> None:
    for name, value in expected.items():
        expect(get_property(page, name)).to_have_text(value)


def get_table(page: Page, title: str) -> Locator:
    return page.locator("#panel").get_by_role("table", name=title, exact=True)


def expect_cells(page: Page, title: str, *cells: str) -> None:
    expect(get_table(page, title).locator("td")).to_have_text(list(cells))


def get_chart(page: Page, title: str) -> Locator:
    return page.locator(f"#panel figure:has([aria-label^='{title} '])")


def choose_rows(page: Page, name: str) -> None:
    page.get_by_role("radio", name=name).click()


def expect_no_markup(page: Page) -> None:
    assert page.locator("x-evil, [onclick]").count() == 0


def test_container_and_host_show_usage_contents_and_labels(show: Show, shop: View) -> None:
    page = show(shop, "view=list")
    cache = rows(page).filter(has_text="memcached").locator("td")
    expect(cache).to_contain_text(["CPU limit", "tcp/11211", "2", "2", "10 %", "57 MiB"])
    find_row(page, "cache").click()
    expect_properties(page, {"Status": "CPU limit", "Restarts": "2", "Project": "shop"})
    expect(get_chart(page, "CPU")).to_contain_text("10 %limit 10 %")
    expect(get_chart(page, "Memory")).to_contain_text("57 MiBlimit 256 MiB")
    expect(get_chart(page, "Throttled")).to_contain_text("80 %")
    # The CPU line lies on its limit, and covers only the 3 minutes that have samples.
    points = (get_chart(page, "CPU").locator("polyline").get_attribute("points") or "").split()
    limit = get_chart(page, "CPU").locator("line").get_attribute("y1")
    assert {point.split(",")[1] for point in points} == {limit}
    assert 450 < int(points[0].split(",")[0]) < 750
    expect_cells(page, "Processes", "memcached", "2")
    expect_cells(page, "Labels", f"key{MARKUP}", MARKUP, "tier", "data")
    expect(page.locator("#panel")).not_to_contain_text(DIGEST)
    page.get_by_role("button", name="Show 2 runtime labels").click()
    expect_cells(page, "Runtime labels", "com.docker.compose.service", "cache", "hash", DIGEST)
    expect_no_markup(page)
    assert find_serious_violations(page) == []
    assert not overflows_horizontally(page)

    get_table(page, "Labels").get_by_role("button", name="data").click()
    expect_details(page, "Label tier", "data")
    expect_properties(page, {"CPU": "10 %", "Memory": "57 MiB", "Restarts": "2"})
    expect(get_chart(page, "Traffic")).to_contain_text("peak")

    find_row(page, "worker").click()
    expect_cells(page, "Listening ports", "tcp/9000", "127.0.0.1 loopback only")
    expect(page.locator("#panel .reason")).to_contain_text(f"Error{MARKUP}.")
    get_property(page, "Host").get_by_role("button").click()
    expect_details(page, "Host", "birch")
    expect_properties(page, {"Kernel": "6.1.0", "Routes": f"192.168.1.0/24 via office{MARKUP}"})
    expect(get_chart(page, "Load")).to_contain_text("1.80on 4 CPUs")
    expect(get_chart(page, "Memory")).to_contain_text("1.9 GiBof 8 GiB")
    expect(page.locator("#panel .usage polyline")).to_have_count(3)
    expect(page.locator("#panel .reason")).to_contain_text(f"Error{MARKUP}.")
    expect_no_markup(page)


def test_unknown_memory_is_omitted_and_the_cpu_shown(show: Show, shop: View) -> None:
    page = show(shop, "view=list")
    find_row(page, "web-3").click()
    expect(get_chart(page, "CPU")).to_contain_text("0 %")
    expect(get_chart(page, "Memory")).to_have_count(0)
    get_table(page, "Labels").get_by_role("button", name="pi").click()
    expect_details(page, "Label board", "pi")
    expect_properties(page, {"CPU": "0 %"})
    expect(get_property(page, "Memory")).to_have_count(0)


def test_items_have_the_level_of_their_headline_entry(show: Show, shop: View) -> None:
    page = show(shop, "view=list&window=300")
    page.get_by_role("button", name=re.compile(r"and \d+ more")).click()
    expected = {
        "web-3": ("web-3 is unhealthy", "unhealthy", "warning"),
        "web-1": ("web-1 cannot connect", "cannot connect", "error"),
        "worker": ("worker cannot resolve", "cannot resolve", "error"),
        "db": ("db restarted", "restarted", "note"),
    }
    for name, (headline, status, level) in expected.items():
        row = rows(page).filter(has=page.locator(f"th button:text-is('{name}')"))
        expect(row.locator("td").first).to_have_text(status)
        for item in row, page.locator("#troubles li", has_text=headline):
            expect(item.locator(".icon")).to_have_attribute("aria-label", level)
    page.evaluate("location.hash = 'view=picture&by=service&window=300'")
    levels = "[...liveView.model().groups.values()].map((group) => [group.name, group.level])"
    expect(page.locator("#graph")).to_be_visible()
    # A group is not marked for its members' failed connections, as their target is at fault.
    found = dict(page.evaluate(levels))
    assert [found[name] for name in ("search", "web", "proxy")] == ["bad", "warn", ""]


def test_replay_shows_past_processes_ports_and_flows(show: Show, shop: View) -> None:
    page = show(shop, "view=list&window=300")
    find_row(page, "db").click()
    agent = get_table(page, "Inbound").locator("tr", has_text="agent tcp/6379")
    expect(agent).to_have_text(re.compile(r"\d\skb/s\s*idle \d+ (s|min)$"))
    expect_properties(page, {"Restarts": "1"})
    expect_cells(page, "Processes", f"process{MARKUP}", "3")
    expect_cells(page, "Listening ports", "tcp/6379", "0.0.0.0, ::1", "udp/53", "::1 loopback only")
    expect_no_markup(page)

    restarted_at, *_ = shop.mesh.records["cedar"].facts.change_log.changes[-1]
    restart_age_s = shop.mesh.now() - restarted_at
    rewind(page, 5 * round(restart_age_s / 5) + 30)
    expect_properties(page, {"Restarts": "0"})
    expect_cells(page, "Processes", "redis", "2")
    expect_cells(page, "Listening ports", "tcp/6379", "0.0.0.0")
    expect(agent).to_have_text(re.compile(r"\d\skb/s$"))
    expect(get_chart(page, "CPU").locator(".sparkline path")).to_have_count(1)
    page.locator("#live").click()
    expect_cells(page, "Processes", f"process{MARKUP}", "3")


def test_service_shows_vip_backends_and_clients(show: Show, shop: View) -> None:
    page = show(shop, "view=list&rows=services")
    web = rows(page).filter(has_text="10.34.0.1").locator("td")
    expect(web).to_contain_text(["2 of 3 ready", "shop", "10.34.0.1", "tcp/8000", "2", "Mb/s"])
    find_row(page, f"service{MARKUP}.ns").click()
    expect_details(page, "Kubernetes Service")
    expect_properties(page, {"Cluster IP": "10.96.0.9", "Ports": "udp/53 → 5353"})
    expect_cells(page, "Backends", "10.99.0.1", f"terminating reason{MARKUP}")
    expect_no_markup(page)

    find_row(page, "search").click()
    expect(page.locator("#panel .reason")).to_contain_text("No backends")
    expect(get_table(page, "Failures")).to_contain_text("web-2 → search")

    find_row(page, "web").click()
    expect_properties(page, {"Status": "2 of 3 ready", "VIP": "10.34.0.1", "Ports": "tcp/8000"})
    unhealthy = get_table(page, "Backends").locator("tbody tr").first
    expect(unhealthy.locator("td")).to_have_text(["web-3 10.33.0.5", "unhealthy"])
    expect(get_table(page, "Clients").locator("td")).to_contain_text(["proxy", "tcp/8000"])
    unhealthy.get_by_role("button").click()
    expect_properties(page, {"Status": "unhealthy"})
    client = re.compile("^proxy on (ash|birch) tcp/8000 via web$")
    expect(get_table(page, "Inbound").locator("td").first).to_have_text(client)
    page.locator("#find").fill("10.34.0.2")
    expect(rows(page).locator("th button")).to_have_text(["search"])


def test_failure_shows_its_cause_and_remedy_and_lists_obey_the_filter(
    show: Show, shop: View
) -> None:
    page = show(shop, "view=list&rows=failures", scheme="dark")
    expect(rows(page)).to_have_count(7)
    for text in f"policy{MARKUP}", f"name{MARKUP}":
        rows(page).filter(has_text=text).click()
        expect(page.locator("#panel dl")).to_contain_text(text)
        expect_no_markup(page)
    expect_details(page, "Failed look-up")
    expect_properties(page, {"Response": "SERVFAIL"})

    find_row(page, "proxy on birch").click()
    expect_details(page, "Failed connection", "proxy on birch → db")
    expected = {
        "Outcome": re.compile(r"^\s*denied"),
        "Client": "proxy on birch",
        "Target": "db on cedar",
        "Port": "tcp/6379",
        "Policy": "db-only",
        "Count": re.compile(r"^1\d\d within 1 min$"),
        "Last": re.compile(r"^[\d:]{8}, \d+ s ago$"),
    }
    expect_properties(page, expected)
    expect(page.locator("#panel .trouble")).to_contain_text("allow it in that policy")
    expect(page.locator("#panel .copy")).to_have_text("meshnet diagnose 10.33.0.2 10.33.0.7:6379")
    assert find_serious_violations(page) == []

    names = rows(page).locator("th button")
    page.locator("#find").fill("refused !9000")
    expect(names).to_have_text(["web-1"])
    expect(page.locator("#result-count")).to_have_text("1 failure")
    expect(page.locator("#legend")).to_be_empty()
    page.evaluate("location.hash = 'view=list&rows=failures&only=service:worker'")
    expect(names).to_have_text(["worker"])
    for list_name, expected_names in ("Containers", ["worker"]), ("Hosts", ["birch"]):
        choose_rows(page, list_name)
        expect(names).to_have_text(expected_names)
    choose_rows(page, "Services")
    expect(page.locator("#empty")).to_have_text("No services match the filter.")

    page.set_viewport_size({"width": PHONE_WIDTH, "height": 800})
    page.evaluate("location.hash = 'view=list&rows=failures&on=target:cahce.shop.mesh.internal'")
    expect_details(page, "Unresolved name", "cahce.shop.mesh.internal")
    expect(get_table(page, "Failures")).to_contain_text("worker → cahce")
    assert not overflows_horizontally(page)


def test_error_of_a_node_is_shown_as_a_sentence(show, small):
    page = show(small)
    render = """async (text) => {
      const { renderError } = await import("./sections.js");
      const { element, render } = await import("./markup.js");
      render(element("gap"), renderError("Heading", text));
      return element("gap").firstChild.innerHTML;
    }"""
    expected = "<b>Heading</b> Run <code>ss &lt;b&gt;</code>."
    assert page.evaluate(render, "run `ss <b>`") == expected
