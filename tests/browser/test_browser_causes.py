"""The page for a clustered Compose application on three hosts, at the size of a laptop's screen."""

from playwright.sync_api import expect

from support import sample_meshes
from support.browser import expect_details, find_serious_violations, troubles, wait_for_js
from support.graph_geometry import find_graph_defects, measure_width_share, read_blocks, read_labels
from support.symptoms import set_options

SIZE = {"width": 1440, "height": 900}


def check_readability(page):
    for by in "host", "service":
        set_options(page, by=by, window=300)
        wait_for_js(page, "(by) => liveView.model()?.by === by", by)
        assert find_graph_defects(page) == []
        assert [text for text in read_blocks(page) if "…" in text] == []
        assert measure_width_share(page) > 0.75
    [redis] = (text for text in read_blocks(page) if "redis" in text)
    assert {"host-1", "host-2", "host-3"} <= set(redis.split())


def test_healthy_application_is_readable_and_offers_its_own_labels_first(show, start_view):
    page = show(start_view(sample_meshes.wiki()), "window=300", **SIZE)
    check_readability(page)
    assert sum("tcp/2380" in label for label in read_labels(page)) == 1
    labels = page.locator("#by optgroup option").all_text_contents()
    assert labels == ["tier", "site", "com.docker.compose.service"]


def test_each_cause_has_one_headline_and_symptoms_recede(show, start_view):
    view = start_view(sample_meshes.wiki_with_dead_host())
    page = show(view, "window=300", **SIZE)
    expect(page.locator(".symptom")).to_have_count(2)
    expect(troubles(page)).to_contain_text("host-3 is unreachable")
    expect(page).to_have_title("(1) wiki, meshnet")
    check_readability(page)
    assert [label for label in read_labels(page) if not label.startswith("tcp/")] == []

    view.mesh.fail("denied", "api-2", "db", 5432, "protect-db")
    expect(troubles(page)).to_contain_text(["host-3", "protect-db"])
    expect(troubles(page)).to_have_count(2)
    check_readability(page)
    assert any("protect-db" in label for label in read_labels(page))

    page.get_by_role("button", name="13 symptoms").click()
    expect(page.locator(".symptom")).to_have_count(13)
    assert find_serious_violations(page) == []
    page.locator(".symptom").last.click()
    expect_details(page, "Fail")
