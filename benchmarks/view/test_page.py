"""Benchmarks the page in chromium without a GPU, with emulated meshes behind `meshnet view`.

The browser, the server and the emulated nodes share this machine's cores. The mesh of 40 hosts has
600 containers with their usage, and 60 failures.
"""

import contextlib
import time
from collections.abc import Iterator, Sequence
from statistics import median

import pytest
from playwright.sync_api import Browser, Page

from support import sample_meshes
from support.browser import get_positions, launch_chromium, open_page, wait_for_js
from support.emulated_node import run_view
from targets import check_target

pytestmark = pytest.mark.long

ROUNDS = 5
WINDOW = {"width": 1440, "height": 860, "reduced_motion": False}

# Measured by the page's clock, which starts at navigation.
FIRST_RENDER_MS = """(flows) => new Promise((resolve) => {
  const poll = () => {
    const isComplete = liveView.mesh()?.traffic.length >= flows && liveView.graph.stats.frames > 0;
    requestAnimationFrame(isComplete ? () => resolve(performance.now()) : poll);
  };
  poll();
})"""
HAS_TROUBLE = """[...document.querySelectorAll("#troubles .message")]
  .some((message) => message.textContent.includes("the disk is full"))"""
HAS_ALL_DATA = """() => {
  const { endpoints, failures } = liveView.mesh();
  return failures.size === 60 && [...endpoints.values()].filter((e) => e.usage).length === 600;
}"""
WATCH_FOR_TROUBLE = """() => {
  window.seenAt = null;
  const observer = new MutationObserver(() => {
    if (!HAS_TROUBLE) return;
    observer.disconnect();
    requestAnimationFrame(() => (window.seenAt = Date.now()));
  });
  const changes = { childList: true, characterData: true, subtree: true };
  observer.observe(document.getElementById("troubles"), changes);
}""".replace("HAS_TROUBLE", HAS_TROUBLE)
# Dispatches one input event per frame, like a user. A real pointerdown must start the drag.
GESTURE = """async ([kind, forMs]) => {
  const canvas = document.getElementById("graph");
  const { graph } = liveView;
  const whereIsOne = () => graph.getContents().blocks[0].pixel.x;
  const [before, startX, began] = [{ ...graph.stats }, whereIsOne(), performance.now()];
  let [passedMs, stepMs, movedBy] = [0, 0, 0];
  while (passedMs < forMs) {
    const turn = (2 * Math.PI * passedMs) / forMs;
    const at = { clientX: 700 + 150 * Math.sin(turn), clientY: 400 + 80 * Math.sin(2 * turn) };
    const deltaY = (passedMs < forMs / 2 ? -0.7 : 0.7) * stepMs;
    const drag = new PointerEvent("pointermove", { ...at, pointerId: 1 });
    canvas.dispatchEvent(kind === "drag" ? drag : new WheelEvent("wheel", { ...at, deltaY }));
    await new Promise(requestAnimationFrame);
    stepMs = performance.now() - began - passedMs;
    passedMs += stepMs;
    movedBy = Math.max(movedBy, Math.abs(whereIsOne() - startX));
  }
  if (movedBy < 10) throw new Error("the graph has not moved");
  const frames = graph.stats.frames - before.frames;
  return [(1000 * frames) / passedMs, (graph.stats.ms - before.ms) / frames];
}"""
# Includes the layout that a delta causes, but not the following frame.
TIME_DELTAS = """() => {
  const { handlers } = liveView.stream;
  const apply = handlers.delta;
  window.deltasMs = [];
  handlers.delta = (delta) => {
    const text = JSON.stringify(delta);
    const began = performance.now();
    apply(JSON.parse(text));
    document.body.getBoundingClientRect();
    if (delta.rates.length > 0) deltasMs.push(performance.now() - began);
  };
}"""


@pytest.fixture
def browser() -> Iterator[Browser]:
    with launch_chromium() as started:
        yield started


def report(
    label: str, values: Sequence[float], limit: float | None = None, *, is_minimum: bool = False
) -> None:
    label += f" ({min(values):.2f} to {max(values):.2f})"
    if limit is None:
        print(f"\n{label}: {median(values):.3g}")
    else:
        check_target(label, median(values), limit, is_minimum=is_minimum)


def measure_gesture(page: Page, kind: str) -> tuple[list[float], list[float]]:
    """Return the frame rate and the script time per frame (ms) for each round of a gesture."""
    rounds = []
    for _ in range(ROUNDS):
        page.get_by_role("button", name="Fit").click()
        page.wait_for_timeout(600)
        page.mouse.move(700, 400)
        if kind == "drag":
            page.mouse.down()
        rounds.append(page.evaluate(GESTURE, [kind, 2000]))
        if kind == "drag":
            page.mouse.up()
    return [rate for rate, _ in rounds], [took_ms for _, took_ms in rounds]


def test_time_to_first_render(browser: Browser) -> None:
    """Each round starts a new server, which subscribes to the node only when the page opens."""
    first_s, whole_s, second_s = [], [], []
    for _ in range(ROUNDS):
        with run_view(sample_meshes.busy_with_faults()) as view:
            with open_page(browser, view.address, waits=False, **WINDOW) as page:
                first_s.append(page.evaluate(FIRST_RENDER_MS, 0) / 1000)
                whole_s.append(page.evaluate(FIRST_RENDER_MS, 2400) / 1000)
            with open_page(browser, view.address, waits=False, **WINDOW) as page:
                second_s.append(page.evaluate(FIRST_RENDER_MS, 2400) / 1000)
    report("40 hosts: first render, s", first_s, 1.5)
    report("40 hosts: with all traffic, s", whole_s)
    report("40 hosts: with all traffic, second client, s", second_s)


def test_trouble_latency_and_gesture_frame_rate(browser: Browser) -> None:
    with run_view(sample_meshes.busy_with_faults()) as view, contextlib.ExitStack() as stack:
        view.wait_for_all_hosts()
        page = stack.enter_context(open_page(browser, view.address, **WINDOW))
        wait_for_js(page, HAS_ALL_DATA)
        seen_s = []
        for attempt in range(ROUNDS):
            wait_for_js(page, f"!{HAS_TROUBLE}")
            page.evaluate(WATCH_FOR_TROUBLE)
            page.wait_for_timeout(1000 + 450 * attempt)  # Vary the phase relative to the deltas.
            started_at = time.time()
            view.mesh.add_trouble("osl-07", "disk", "the disk is full")
            seen_s.append(wait_for_js(page, "seenAt") / 1000 - started_at)
            view.mesh.end_trouble("osl-07", "disk")
        report("40 hosts: new trouble displayed, s", seen_s, 1)
        for by, colour in ("host", ""), ("service", "cpu"):
            page.get_by_label("Group by").select_option(by)
            page.get_by_label("Colour by").select_option(colour)
            for kind in "drag", "zoom":
                rates, _ = measure_gesture(page, kind)
                report(
                    f"600 containers by {by}: {kind}, frames a second", rates, 30, is_minimum=True
                )


@pytest.mark.timeout(600)
def test_a_thousand_hosts(browser: Browser) -> None:
    with run_view(sample_meshes.thousand(), steps=12) as view:
        view.wait_for_all_hosts()
        with open_page(browser, view.address, may_fail=True, **WINDOW) as page:
            sizes = [len(view.snapshot()) / 1e6 for _ in range(ROUNDS)]
            report("1,000 hosts: snapshot, MB before gzip", sizes, 2)
            page.evaluate(TIME_DELTAS)
            for shown in "list", "graph":
                page.get_by_role("radio", name=shown).click()
                page.evaluate("deltasMs.length = 0")
                for count in range(1, ROUNDS + 1):
                    wait_for_js(page, f"deltasMs.length >= {count}")
                took_ms = page.evaluate("deltasMs")[:ROUNDS]
                report(f"1,000 hosts: a delta in the {shown}, ms", took_ms, 50)
            assert len(get_positions(page)) == 150
            for kind in "drag", "zoom":
                rates, took_ms = measure_gesture(page, kind)
                report(f"1,000 hosts: {kind}, ms a frame", took_ms, 16)
                report(f"1,000 hosts: {kind}, frames a second", rates)
