"""The graph's geometry and labels, on seeded random applications with cycles and failures."""

import json
import random
from collections.abc import Callable
from typing import Any

import pytest
from playwright.sync_api import Page

from support.browser import get_pixel, get_positions, wait_for_js
from support.emulated_node import View
from support.graph_geometry import find_graph_defects, read_labels
from support.matrix import IS_DEEP, seeds

Show = Callable[..., Page]
Json = dict[str, Any]

# A seed's remainder determines the number of services, so 11 consecutive seeds cover each size.
SIZES = range(11) if IS_DEEP else (0, 5, 10)


def generate_application(base: Json, seed: int) -> Json:
    """Return a snapshot with 2 to 12 services. Service n is called by an earlier one."""
    draw, count = random.Random(seed), 2 + seed % 11
    hosts = [
        {**base["hosts"][0], "id": f"host-{n}", "name": f"h{n}"}
        for n in range(draw.randint(2, count))
    ]
    replicas = [
        [
            {
                **base["things"][0],
                "id": f"c{n}-{r}",
                "name": f"shop-app{n}-{r}",
                "kind": "container",
                "service": f"app{n}",
                "host": draw.choice(hosts)["id"],
                "health": draw.choice(["healthy"] * 9 + ["unhealthy"]),
            }
            for r in range(draw.choice([1, 1, 1, 2, 3]))
        ]
        for n in range(count)
    ]
    calls = [(draw.randrange(n), n) for n in range(1, count)]
    calls += [(draw.randrange(count), draw.randrange(count)) for _ in range(count // 2)]
    flows = [
        {"from": client["id"], "to": draw.choice(replicas[b])["id"], "port": 8000 + b}
        for a, b in calls
        for client in replicas[a]
    ]
    things = [thing for service in replicas for thing in service]
    one, other = draw.sample(things, 2)
    failure = {"proto": "tcp", "port": 6380, "detail": "", "count": 3, "active": True}
    failure["level"] = "bad"
    failures = [
        {"outcome": "refused", "from": one["id"], "to": other["id"], "target": "10.32.0.9"},
        {
            "outcome": "unanswered",
            "from": draw.choice(things)["id"],
            "to": "",
            "target": "10.9.9.9",
        },
    ]
    link = {**base["links"][0], "a": "host-0", "b": "host-1", "loss": 0.09, "lossy": True}
    return {
        **base,
        "network": f"random-{seed}",
        "self": "host-0",
        "hosts": hosts,
        "things": things,
        "links": [link],
        "flows": [{**flow, "n": n, "proto": "tcp"} for n, flow in enumerate(flows)],
        "rates": [x for n in range(len(flows)) for x in (n, 10 ** draw.uniform(3, 7), 0)],
        "means": [],
        "failures": [
            {**failure, **each, "id": f"failure-{n}", "last": base["at"]}
            for n, each in enumerate(failures)
        ],
    }


def deliver(page: Page, snapshot: Json) -> None:
    """Show ``snapshot``, ignore the server's deltas, and wait until old blocks have faded."""
    page.evaluate(
        """async (snapshot) => {
          liveView.stream.handlers.delta = () => {};
          liveView.stream.handlers.snapshot(snapshot);
          await new Promise(requestAnimationFrame);
        }""",
        snapshot,
    )


@pytest.mark.timeout(900)
@pytest.mark.parametrize(("by", "scheme"), [("service", "light"), ("host", "dark")])
@pytest.mark.parametrize("batch", seeds(1, first=0))
def test_nothing_overlaps_and_every_problem_is_labelled(
    show: Show, small: View, by: str, scheme: str, batch: int
) -> None:
    page = show(small, f"by={by}", scheme=scheme, width=1440, height=860)
    base = json.loads(small.snapshot())
    for seed in (11 * batch + each for each in SIZES):
        snapshot = generate_application(base, seed)
        deliver(page, snapshot)
        assert find_graph_defects(page) == [], seed
        labels = read_labels(page)
        assert {"refused tcp/6380", "unanswered tcp/6380"} <= set(labels), seed
        if by == "host":
            assert "9 % loss h0 \N{EN DASH} h1" in labels, seed
        else:
            assert any(label.startswith("tcp/8001 ") for label in labels), seed
        before = get_positions(page)
        deliver(page, {**snapshot, "failures": [], "rates": snapshot["rates"][:-3]})
        assert get_positions(page).items() <= before.items(), seed


def test_scene_drops_removed_boxes_without_drawing_a_frame(show: Show, small: View) -> None:
    """A hidden tab receives deltas for days, but no animation frames."""
    sizes = show(small).evaluate("""async () => {
      const [{ Scene }, { Placement }] = await Promise.all(
        ["./scene.js", "./placement.js"].map((path) => import(path)));
      const [scene, placement] = [new Scene("service"), new Placement()];
      for (let n = 0; n < 50; n++) {
        const entry = (id) => [id, { id, endpoints: [{ id: `${id} ${n}`, rate: 0 }] }];
        const groups = new Map(["web", `job-${n}`].map(entry));
        const model = { by: "service", groups, edges: [], flows: [], failures: [] };
        placement.assign(model, { width: 800, height: 600 });
        scene.update(model, placement);
      }
      return [scene.blocks.size, scene.blocks.get("web").cells.size];
    }""")
    assert sizes == [3, 2]


def test_blocks_collapse_by_keyboard_and_expand_by_mouse(show: Show, small: View) -> None:
    page = show(small, "by=service")
    has_cell = "liveView.graph.getContents().cells.some((cell) => cell.name === 'web')"
    page.mouse.click(*get_pixel(page, "web"))
    page.keyboard.press("Space")
    wait_for_js(page, f"!{has_cell}")
    page.keyboard.press("Escape")
    assert find_graph_defects(page) == []
    (x, y), (next_x, _) = get_pixel(page, "web"), get_pixel(page, "api")
    positions = get_positions(page)
    scale = (next_x - x) / (positions["api"][0] - positions["web"][0])
    # The toggle is at the left end of a header, which is 104 units wide.
    page.mouse.click(x - 45 * scale, y)
    wait_for_js(page, has_cell)


def test_text_is_truncated_to_any_width_instead_of_condensed(show: Show, small: View) -> None:
    excess = show(small).evaluate("""async () => {
      const { Painter, readTheme } = await import("./painter.js");
      const painter = new Painter(document.createElement("canvas"));
      painter.begin({ width: 200, height: 20 }, readTheme(document.querySelector("canvas")));
      const excess = [];
      painter.context.fillText = (text, x, y, maxWidth) =>
        excess.push(painter.context.measureText(text).width - maxWidth);
      for (const text of ["client-kbv4p", "w-kbv4p", "db-0"]) {
        for (let w = 14; w < 100; w++) painter.drawText(text, 0, 0, w, { size: 12 });
      }
      return excess;
    }""")
    assert max(excess) <= 0
