// Places and draws the labels of lines. A label never overlaps a block or another label. Traffic for which no room is
// left loses its rate, and then its label; a failure or an unhealthy link gets a leader to the nearest free place.
//
// Text does not scale with the zoom level, so labels are placed in pixels. A placed label is {line, rows, width,
// height, centre, foot}, where `centre` and `foot` (its point on the line) are in graph units.

import { samplePoints } from "./routing.js";
import { bySeverity } from "./severity.js";

// Above these numbers of lines, labels would be clutter.
const MAX_TRAFFIC_LABELS = 48;
const MAX_TROUBLE_LABELS = 40;
// Among more problems than this, a minor failure is labelled only while it is highlighted.
const FEW_TROUBLES = 2;
// The arcs within one block run too close together to tell more labels apart. A highlight shows the others.
const MAX_LABELLED_ARCS = 3;
const STYLES = { traffic: { size: 11, weight: 500 }, trouble: { size: 12, weight: 650 } };
// The remaining constants are in pixels, except for ARC_ROOM.
const ROW_HEIGHT = 13;
const ICON_WIDTH = 17;
const SPACING = 7;
const MARGIN = 2;
const VIEWPORT_MARGIN = 8;
// Labels keep this distance from the ends of lines, where the arrowheads are.
const END_MARGIN = { traffic: 8, trouble: 22 };
const LEADER_LENGTHS = [12, 26, 44, 70, 110, 170, 260];
const DIRECTIONS = [[0, -1], [0, 1], [1, 0], [-1, 0], [1, -1], [1, 1], [-1, -1], [-1, 1]];
// The costs of a place: for each point of another line that it hides, for standing beside its line, for each fallback
// to a more compact text, and for lying at the end of its line instead of the middle.
const COSTS = { hidden: 1, beside: 5, compact: 5, offCentre: 5 };
const ARC_ROOM = { traffic: 36, trouble: 64 };

const isArc = ({ stops }) => stops[0].block === stops[1].block;
const isAlert = (line) => line.level && !line.hasEnded;
const getKind = (line) => (isAlert(line) ? "trouble" : "traffic");

/** Return the boxes, in graph units, that the lines and the labels beside arcs need in addition to the blocks. */
export function getLabelRoom(lines) {
  return lines.flatMap((line) => {
    const curves = line.legs.flat();
    const [start, control, , end] = curves[0];
    if (start.side && start.side === end.side) {
      return [{ left: control.x + start.side * ARC_ROOM[getKind(line)], top: start.y, width: 0, height: 0 }];
    }
    return curves.slice(1).map(([{ x, y }]) => ({ left: x, top: y, width: 0, height: 0 }));
  });
}

/** Place the labels of those `lines` that have none among the labels `kept`, and return the new labels. */
export function placeLabels({ painter, camera, scene, highlight }, lines, kept = []) {
  const labelsAll = lines === highlight?.lines || lines.filter((line) => line.level).length <= FEW_TROUBLES;
  const troubled = lines.filter((line) => line.level && (labelsAll || !line.isMinor));
  const countArcs = ({ stops }) =>
    lines.filter((line) => isArc(line) && line.stops[0].block === stops[0].block).length;
  const traffic = lines.filter((line) => !line.level && !(isArc(line) && countArcs(line) > MAX_LABELLED_ARCS));
  // Traffic is ordered by its key, because labels would jump if they followed the rates.
  const byKey = (one, other) => one.isIdle - other.isIdle || (one.key < other.key ? -1 : 1);
  const labelled = [
    ...troubled.sort(bySeverity).slice(0, MAX_TROUBLE_LABELS),
    ...(traffic.length <= MAX_TRAFFIC_LABELS ? traffic.sort(byKey) : []),
  ];
  const board = new Board(camera);
  for (const block of scene.present) {
    const [width, height] = [block.width * camera.scale, block.height * camera.scale];
    board.reserve({ ...camera.toScreen(block), width, height });
  }
  for (const label of kept) board.reserve({ ...label, ...camera.toScreen(label.centre) });
  const unlabelled = lines.filter((line) => isAlert(line) && !troubled.includes(line));
  for (const line of unlabelled.slice(0, MAX_TROUBLE_LABELS)) board.addLine(line);
  const pointsByLine = new Map(labelled.map((line) => [line, board.addLine(line)]));

  return labelled.flatMap((line) => {
    if (kept.some((label) => label.line === line)) return [];
    const place = findPlace(board, line, pointsByLine.get(line), measureForms(painter, line));
    if (!place) return [];
    board.reserve(place);
    return [{ ...place, line, centre: camera.toGraph(place), foot: camera.toGraph(place.foot) }];
  });
}

/** Return the forms {rows, width, height, isPartial} of a line's label, from the widest to the most compact. */
function measureForms(painter, line) {
  const { words, level } = line;
  // A text of one part wraps at its last space.
  const forms = [[words.join(" · ")], words.length > 1 ? words : words[0].split(/ (?=\S+$)/)];
  if (!level) forms.push([words[0]]);
  return forms.map((rows, index) => {
    const width = Math.min(280, Math.max(...rows.map((row) => painter.measure(row, STYLES[getKind(line)]))));
    const [padX, padY] = isAlert(line) ? [ICON_WIDTH + 10, 7] : [6, 1];
    return { rows, width: width + padX, height: rows.length * ROW_HEIGHT + padY, isPartial: index === 2 };
  });
}

function findPlace(board, line, points, forms) {
  const search = (candidateForms, getOffsets) => {
    let best = null;
    candidateForms.forEach((form, rank) => {
      const offsets = getOffsets(form);
      points.forEach((foot, index) => {
        const base = COSTS.compact * rank + COSTS.offCentre * Math.abs((2 * index + 1) / points.length - 1);
        for (const [dx, dy] of offsets) {
          let cost = base + (dx || dy ? COSTS.beside : 0);
          if (cost >= best?.cost) continue;
          const box = { x: foot.x + dx, y: foot.y + dy, width: form.width, height: form.height };
          if (!board.isFree(box)) continue;
          cost += COSTS.hidden * board.countHidden(box, line);
          if (!(cost >= best?.cost)) best = { ...box, rows: form.rows, foot, cost };
        }
      });
    });
    return best;
  };
  const around = (distance, directions) => (form) =>
    directions.map(([x, y]) => [x * (form.width / 2 + distance), y * (form.height / 2 + distance)]);
  const onOrBeside = (form) => [[0, 0], ...around(MARGIN, DIRECTIONS.slice(0, 4))(form)];
  const whole = forms.filter((form) => !form.isPartial);
  let place = search(whole, onOrBeside);
  for (const length of line.level ? LEADER_LENGTHS : LEADER_LENGTHS.slice(0, 1)) {
    place ??= search(whole, around(length, DIRECTIONS));
  }
  return place ?? search(forms.slice(whole.length), onOrBeside);
}

/** Tracks what occupies the viewport: boxes {x, y, width, height} around their centres, and the points of lines. */
class Board {
  #camera;
  #boxes = [];
  /** {x, y, line} by column of pixels, so that a query reads only the nearby points. */
  #strips = [];

  constructor(camera) {
    this.#camera = camera;
  }

  reserve(box) {
    this.#boxes.push(box);
  }

  /** Record a line, reserve its ends, and return its visible points. */
  addLine(line) {
    const camera = this.#camera;
    const curves = line.legs.flat().map((curve) => curve.map((point) => camera.toScreen(point)));
    const isVisible = ({ x, y }) => x > 0 && x < camera.width && y > 0 && y < camera.height;
    const points = samplePoints(curves, SPACING).filter(isVisible);
    for (const point of points) (this.#strips[Math.floor(point.x / SPACING)] ??= []).push({ ...point, line });
    this.reserve({ ...curves.at(-1)[3], width: 2 * END_MARGIN[getKind(line)], height: 6 });
    return points;
  }

  isFree({ x, y, width, height }) {
    const fits = (centre, size, limit) => Math.min(centre, limit - centre) >= size / 2 + VIEWPORT_MARGIN;
    const isApart = (box) =>
      Math.abs(box.x - x) >= (box.width + width) / 2 + MARGIN ||
      Math.abs(box.y - y) >= (box.height + height) / 2 + MARGIN;
    return fits(x, width, this.#camera.width) && fits(y, height, this.#camera.height) && this.#boxes.every(isApart);
  }

  /** Count the points that `box` would hide. Those of its own line count only if the line is short. */
  countHidden({ x, y, width, height }, own) {
    const isShort = isArc(own);
    let count = 0;
    for (let strip = Math.floor((x - width / 2) / SPACING); strip <= (x + width / 2) / SPACING; strip++) {
      for (const point of this.#strips[strip] ?? []) {
        const isHidden = Math.abs(point.y - y) < height / 2 && Math.abs(point.x - x) < width / 2;
        if (isHidden && (isShort || point.line !== own)) count += point.line.level ? 3 : 1;
      }
    }
    return count;
  }
}

export function drawLabels({ painter, camera, highlight }, labels) {
  const { context, colours } = painter;
  const getColour = (line) => line.level || (highlight ? "accent" : "fg-2");
  const getAlpha = (line) => (highlight && !highlight.lines.includes(line) ? 0.55 : line.isIdle ? 0.8 : 1);
  // All leaders come first, so that none crosses a label.
  for (const { line, centre, foot } of labels) {
    const [from, to] = [camera.toScreen(foot), camera.toScreen(centre)];
    Object.assign(context, { strokeStyle: colours[getColour(line)], lineWidth: 1, globalAlpha: 0.7 * getAlpha(line) });
    context.beginPath();
    context.moveTo(from.x, from.y);
    context.lineTo(to.x, to.y);
    context.stroke();
  }
  for (const { line, rows, width, height, centre } of labels) {
    const { x, y } = camera.toScreen(centre);
    const [left, top, colour] = [x - width / 2, y - height / 2, getColour(line)];
    Object.assign(context, { fillStyle: colours[isAlert(line) ? "surface" : "bg"], globalAlpha: 1 });
    context.beginPath();
    context.roundRect(left, top, width, height, 4);
    context.fill();
    context.globalAlpha = getAlpha(line);
    if (isAlert(line)) {
      Object.assign(context, { strokeStyle: colours[colour], lineWidth: 1.5 });
      context.stroke();
      painter.drawIcon(line.level, left + 11, y, 13);
    }
    const indent = isAlert(line) ? ICON_WIDTH : 0;
    const style = { ...STYLES[getKind(line)], colour, align: "center" };
    rows.forEach((row, index) => {
      const baseline = y + 4 + (index - (rows.length - 1) / 2) * ROW_HEIGHT;
      painter.drawText(row, x + indent / 2, baseline, width - indent - 4, style);
    });
  }
  context.globalAlpha = 1;
}

/** Return the id of the selectable line whose label is at `point`, if any. */
export function findLabelAt(labels, point, scale) {
  const isHit = ({ centre, width, height }) =>
    Math.abs(point.x - centre.x) * scale < width / 2 && Math.abs(point.y - centre.y) * scale < height / 2;
  return labels.find(isHit)?.line.ids[0];
}
