"""Names, labels, images and troubles are untrusted. The page must render them as plain text."""

import re
from collections.abc import Callable, Iterator

import pytest
from playwright.sync_api import Page, expect

from support.browser import (
    expect_details,
    find_row,
    get_pixel,
    get_positions,
    rows,
    wait_for_js,
)
from support.emulated_mesh import EmulatedMesh, Service
from support.emulated_node import View, run_view

Show = Callable[..., Page]


def build_payload(field: str) -> str:
    """Return a string that would break an unescaped attribute, tag, placeholder or id."""
    return f"""{field}"'><x-evil onclick=a>,{{0}}&lt;:</b>"""


HOST, OTHER, SERVICE, IMAGE = map(build_payload, ("host", "other", "service", "image"))


@pytest.fixture(scope="module")
def view() -> Iterator[View]:
    labels = {
        "app": SERVICE,
        build_payload("key"): build_payload("value"),
        "__proto__": "x",
        "markup": "<hr>",
    }
    services = {
        build_payload("name"): Service(IMAGE, [HOST], {"__proto__": (80, 10)}, labels),
        "__proto__": Service("constructor", [OTHER]),
    }
    hosts = [(HOST, "192.0.2.1", build_payload("site")), (OTHER, "192.0.2.2", "__proto__")]
    mesh = EmulatedMesh(build_payload("network"), HOST, hosts, services)
    mesh.change_host(OTHER, blind=build_payload("blind"), version=build_payload("version"))
    mesh.change_link(HOST, OTHER, reason=build_payload("reason"), cipher=build_payload("cipher"))
    remedy = {"advice": build_payload("advice"), "command": build_payload("command")}
    mesh.add_trouble(HOST, build_payload("kind"), build_payload("text"), ago_s=60, **remedy)
    with run_view(mesh) as running:
        yield running


def expect_plain_text(page: Page, selector: str, *texts: str) -> None:
    for text in texts:
        expect(page.locator(selector)).to_contain_text(text)
    assert page.locator("x-evil, hr, [onclick]").count() == 0


def test_escaped_in_header_troubles_legend_and_timeline(show: Show, view: View) -> None:
    page = show(view, fake_clock=True)
    expect_plain_text(page, "#header", build_payload("network"), HOST)
    expect_plain_text(
        page, "#troubles", f"{HOST}: {build_payload('text')}.", build_payload("advice")
    )
    expect_plain_text(page, "#legend", OTHER, build_payload("blind"))
    expect(page.locator("#markers button")).to_have_attribute("title", re.compile(re.escape(HOST)))
    page.locator("#troubles .copy").click()
    assert wait_for_js(page, "navigator.clipboard.readText()") == build_payload("command")
    page.locator("#find").fill(build_payload("query"))
    expect_plain_text(page, "#legend", build_payload("query"))
    page.clock.fast_forward(8000)
    expect_plain_text(page, "#outage", HOST, OTHER)


def test_escaped_in_lists_and_details(show: Show, view: View) -> None:
    page = show(view, "view=list")
    expect_plain_text(page, "#list", build_payload("name"), SERVICE, IMAGE, HOST, "__proto__")
    find_row(page, build_payload("name")).click()
    expect_plain_text(
        page, "#panel", build_payload("key") + build_payload("value"), "__proto__x", IMAGE
    )
    page.keyboard.press("g")
    expect_plain_text(page, "#list", build_payload("site"))
    find_row(page, OTHER).click()
    expect_plain_text(
        page, "#panel", build_payload("version"), build_payload("blind"), build_payload("cipher")
    )
    page.keyboard.press("g")
    rows(page).click()
    expect_plain_text(page, "#panel", build_payload("reason"), build_payload("cipher"), HOST, OTHER)


@pytest.mark.parametrize(
    ("by", "caller", "called"), [("service", SERVICE, "__proto__"), ("image", IMAGE, "constructor")]
)
def test_escaped_in_tooltips_groups_and_url(
    show: Show, view: View, by: str, caller: str, called: str
) -> None:
    page = show(view, f"by={by}")
    wait_for_js(page, "liveView.mesh().traffic.length")
    page.mouse.move(*get_pixel(page, build_payload("name")))
    expect_plain_text(page, "#tooltip", build_payload("name"), IMAGE, HOST)
    page.mouse.click(*get_pixel(page, called))
    expect_details(page, by.title(), called)
    page.get_by_role("table", name="Inbound").get_by_role("button").first.click()
    expect_details(page, by.title(), caller)
    expect(page.locator("#panel figcaption")).to_contain_text("peak")
    page.get_by_role("table", name="Outbound").get_by_role("button").last.click()
    page.reload()
    expect_details(page, "Traffic", f"{caller} → {called}")
    expect_plain_text(page, "#panel", build_payload("name"))


def test_commands_of_a_node_are_code_and_names_keep_their_backticks(
    show: Show, start_view: Callable[[EmulatedMesh], View]
) -> None:
    hosts = [("ash", "192.0.2.1", ""), ("birch", "192.0.2.2", "")]
    mesh = EmulatedMesh("home", "ash", hosts, {"web": Service("web", ["birch"])})
    command = build_payload("command").replace("{0}", "")
    text = f"Run `{command}` <hr>."
    mesh.change_host("birch", blind=text)
    mesh.add_trouble("birch", "disk", text, ago_s=60, advice=text)
    mesh.add_trouble("birch", "fan", "the fan has stopped", ago_s=60, advice=text, command="ls")
    mesh.fail("lookup", "web", "a`b`c", detail="NXDOMAIN")
    page = show(start_view(mesh), "view=list")
    expect_plain_text(page, "#troubles", "resolve a`b`c")
    expect(page.locator("#troubles code")).to_have_text([command] * 3)
    expect(page.locator("#legend code")).to_have_text([command])
    find_row(page, "web").click()
    expect(page.locator("#panel .reason code")).to_have_text([command])
    page.locator("#panel dd").get_by_role("button", name="birch").click()
    expect_details(page, "Host", "birch")
    expect(page.locator("#panel code")).to_have_text([command] * 4)
    expect_plain_text(page, "#panel", f"Run {command} <hr>.")


def test_invalid_url_options_are_ignored(show: Show, small: View) -> None:
    page = show(
        small,
        "view=__proto__&by=constructor&rows=x&on=traffic:[1&__proto__=1&only=label:[&window=7&colour=toString",
    )
    assert set(get_positions(page)) == {"ash", "birch", "cedar"}
    expect(page.locator("#panel")).to_be_hidden()


def test_escaped_in_the_toolbar_and_its_url(show: Show, view: View) -> None:
    page = show(view)
    page.locator("#filter summary").click()
    key, value = build_payload("key"), build_payload("value")
    for label, name in (key, value), ("__proto__", "x"):
        page.get_by_label("Group by").select_option(label=label)
        assert set(get_positions(page)) >= {name}
        page.get_by_label("Filter by").select_option(label=label)
        page.get_by_role("checkbox", name=name, exact=True).click()
    expect_plain_text(page, "#filter", key)
    page.reload()
    expect_plain_text(page, "#filtered", f"{key}: {value}", "__proto__: x", "1 of 2 containers")
    assert set(get_positions(page)) == {"x"}
