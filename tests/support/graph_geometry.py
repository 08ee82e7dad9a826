"""Checks the geometry of the live view's graph, from the canvas calls of one real frame."""

import itertools
import json
from dataclasses import dataclass

from playwright.sync_api import Page

from support.browser import get_positions

Box = tuple[float, float, float, float]
"""Left, top, right and bottom, in pixels."""

# Blocks and labels are the only rounded rectangles, and each precedes its text. Lines are the only
# Bézier curves. A `hashchange` event redraws everything, including the cached lines.
_RECORD_FRAME = """async () => {
  const prototype = CanvasRenderingContext2D.prototype;
  const originals = {};
  let [plates, lines, points, pen] = [[], [], [], null];
  const spies = {
    setTransform() {
      if (this.canvas.isConnected) plates = [];
      else lines = [];
    },
    roundRect: (x, y, width, height) => plates.push([[x, y, x + width, y + height], []]),
    fillText(text, x, y) {
      const ink = this.measureText(text);
      const box = [x - ink.actualBoundingBoxLeft, y - ink.actualBoundingBoxAscent,
                   x + ink.actualBoundingBoxRight, y + ink.actualBoundingBoxDescent];
      plates.at(-1)[1].push([text, box]);
    },
    beginPath: () => (points = []),
    moveTo: (...point) => (pen = point),
    bezierCurveTo(...to) {
      for (let step = 0; step <= 100; step++) {
        const [t, u] = [step / 100, 1 - step / 100];
        points.push([0, 1].map((i) =>
          u ** 3 * pen[i] + 3 * u * t * (u * to[i] + t * to[i + 2]) + t ** 3 * to[i + 4]));
      }
    },
    stroke() {
      if (points.length > 0 && !this.canvas.isConnected) lines.push(points);
    },
  };
  for (const [name, spy] of Object.entries(spies)) {
    originals[name] = prototype[name];
    prototype[name] = function (...values) {
      spy.apply(this, values);
      return originals[name].apply(this, values);
    };
  }
  dispatchEvent(new HashChangeEvent("hashchange", { newURL: location.href }));
  await new Promise(requestAnimationFrame);
  Object.assign(prototype, originals);
  const blocks = liveView.graph.getContents().blocks.length;
  // The canvas changes its size with the headline, so this must belong to the same frame.
  const { width, height } = document.querySelector("#graph");
  const viewport = [0, 0, width / devicePixelRatio, height / devicePixelRatio];
  return JSON.stringify({ plates, lines, blocks, viewport });
}"""


@dataclass
class _Plate:
    """A block or a label, and the texts on it."""

    box: Box
    texts: list[tuple[str, Box]]

    def __str__(self) -> str:
        return " ".join(text for text, _ in self.texts)


def _record_frame(page: Page) -> tuple[list[_Plate], list[_Plate], list[list[list[float]]], Box]:
    """Return the blocks, the labels, the points of each line, and the viewport."""
    get_positions(page)
    frame = json.loads(page.evaluate(_RECORD_FRAME))
    plates = [_Plate(*plate) for plate in frame["plates"]]
    assert len(plates) >= frame["blocks"], "some blocks are outside the viewport"
    return plates[: frame["blocks"]], plates[frame["blocks"] :], frame["lines"], frame["viewport"]


def _overlap(one: Box, other: Box) -> bool:
    return all(max(one[i], other[i]) < min(one[i + 2], other[i + 2]) for i in (0, 1))


def _contains(box: Box, x: float, y: float, margin: float = 0) -> bool:
    return box[0] - margin < x < box[2] + margin and box[1] - margin < y < box[3] + margin


def read_labels(page: Page) -> list[str]:
    """Return the text of each label that the graph draws on a line."""
    return [str(label).replace(" · ", " ") for label in _record_frame(page)[1]]


def read_blocks(page: Page) -> list[str]:
    """Return the text that the graph draws on each block."""
    return [str(block) for block in _record_frame(page)[0]]


def measure_width_share(page: Page) -> float:
    """Return the fraction of the viewport's width that the blocks and labels span."""
    blocks, labels, _, viewport = _record_frame(page)
    edges = [x for plate in blocks + labels for x in plate.box[::2]]
    return (max(edges) - min(edges)) / viewport[2]


def find_graph_defects(page: Page) -> list[str]:
    """Describe each overlap, each label at the edge, and each line behind an unrelated block."""
    blocks, labels, lines, viewport = _record_frame(page)
    plates = blocks + labels
    defects = [
        f"'{one}' overlaps '{other}'"
        for one, other in itertools.combinations(plates, 2)
        if _overlap(one.box, other.box)
    ]
    defects += [
        f"'{label}' touches the edge of the viewport"
        for label in labels
        if not all(_contains(viewport, *corner, -6) for corner in (label.box[:2], label.box[2:]))
    ]
    for plate in plates:
        defects += [
            f"the text '{one}' overlaps '{other}'"
            for (one, box), (other, other_box) in itertools.combinations(plate.texts, 2)
            if _overlap(box, other_box)
        ]
        defects += [
            f"the text '{text}' protrudes from '{plate}'"
            for text, box in plate.texts
            if not (_contains(plate.box, *box[:2], 1) and _contains(plate.box, *box[2:], 1))
        ]
    for points, block in itertools.product(lines, blocks):
        is_related = any(_contains(block.box, x, y, 4) for x, y in (points[0], points[-1]))
        if not is_related and any(_contains(block.box, x, y) for x, y in points):
            defects.append(f"a line runs behind '{block}'")
    return defects
