// Draws lines. Colour is never the only cue: a failure is dashed and crossed out before its arrowhead, and an unhealthy
// link has its own dash pattern and a square at each host.

import { samplePoints } from "./routing.js";

// Above this number of traffic lines, the small ones fade, so that the large ones stand out.
const FEW_LINES = 40;
const LINK_DASHES = { note: [1.5, 5], warn: [11, 5], bad: [2, 4] };
const FAILURE_DASHES = [6, 4];
// The distance in pixels between a failure's cross and the end of its line.
const CROSS_DISTANCE = 20;
const MS_PER_PIXEL_OF_DOTS = 38;

/** Draw lines. `dotsAt` is the animation time of the client-to-server dots, or null to omit them. */
export function drawLines({ painter, camera }, lines, { isHighlighted, dotsAt = null }) {
  const { context } = painter;
  const isCrowded = lines.filter((line) => !line.level).length > FEW_LINES;
  for (const line of lines) {
    const legs = line.legs.map((leg) => toScreen(camera, leg));
    if (!legs.some((leg) => isInView(camera, leg.flat()))) continue;
    if (line.level) setTroubleStyle(painter, line);
    else setTrafficStyle(painter, line, { isHighlighted, isCrowded });
    for (const leg of legs) stroke(context, leg);
    if (isHighlighted) stroke(context, toScreen(camera, line.stubs));
    context.setLineDash([]);
    context.fillStyle = context.strokeStyle;
    const last = legs.at(-1).at(-1);
    if (line.isDirected) drawArrow(context, last, line.isIdle || line.hasEnded);
    else if (line.level) [legs[0][0][0], last[3]].forEach(({ x, y }) => context.fillRect(x - 6, y - 6, 12, 12));
    if (line.isFailure && !line.hasEnded) drawCross(context, last);
    if (dotsAt !== null && line.hasDots && !line.isIdle) drawDots(painter, legs[0], dotsAt);
  }
  context.setLineDash([]);
  context.globalAlpha = 1;
}

/** Draw the parts of the failures' lines that lie within blocks, which cover the other parts. */
export function drawStubs({ painter, camera, highlight }, lines) {
  for (const line of lines.filter(({ isFailure, stubs }) => isFailure && stubs.length > 0 && !highlight)) {
    Object.assign(painter.context, { strokeStyle: painter.colours[line.level], lineWidth: 1.5 });
    stroke(painter.context, toScreen(camera, line.stubs));
  }
}

const toScreen = (camera, curves) => curves.map((curve) => curve.map((point) => camera.toScreen(point)));

/** Return true if a curve may be visible. A Bézier curve lies within the hull of its control points. */
function isInView({ width, height }, points) {
  const spans = (axis, size) => points.some((point) => point[axis] >= 0) && points.some((point) => point[axis] <= size);
  return spans("x", width) && spans("y", height);
}

function setTrafficStyle({ context, colours }, { share, isFlow, isIdle }, { isHighlighted, isCrowded }) {
  const strength = isIdle ? 0 : Math.sqrt(Math.min(1, share));
  const faintest = isCrowded ? 0.07 : isIdle ? 0.2 : 0.36;
  context.strokeStyle = colours[isHighlighted ? "accent" : "fg"];
  context.globalAlpha = isHighlighted ? 0.45 + 0.5 * strength : faintest + (0.5 - faintest) * strength;
  context.lineWidth = (isCrowded || isIdle ? 0.8 : 1.2) + strength * (isFlow || !isCrowded ? 2.2 : 4);
  context.lineCap = "butt";
  context.setLineDash([]);
}

function setTroubleStyle({ context, colours }, { level, isFailure, isMinor, hasEnded }) {
  const lineWidth = isMinor ? 1.2 : isFailure ? 2.2 : 2.8;
  Object.assign(context, { strokeStyle: colours[level], globalAlpha: hasEnded ? 0.35 : 1, lineWidth });
  context.lineCap = level === "note" && !isFailure ? "round" : "butt";
  context.setLineDash(isFailure ? FAILURE_DASHES : LINK_DASHES[level]);
}

function stroke(context, curves) {
  context.beginPath();
  for (const [start, first, second, end] of curves) {
    context.moveTo(start.x, start.y);
    context.bezierCurveTo(first.x, first.y, second.x, second.y, end.x, end.y);
  }
  context.stroke();
}

function drawArrow(context, [, , control, { x, y }], isIdle) {
  const angle = Math.atan2(control.y - y, control.x - x);
  const length = 7 + context.lineWidth;
  context.globalAlpha = Math.max(isIdle ? 0.35 : 0.7, context.globalAlpha);
  context.beginPath();
  context.moveTo(x, y);
  for (const barb of [angle - 0.45, angle + 0.45]) {
    context.lineTo(x + length * Math.cos(barb), y + length * Math.sin(barb));
  }
  context.fill();
}

function drawCross(context, curve) {
  const end = curve[3];
  const points = samplePoints([curve], 3).reverse();
  const { x, y } = points.find((each) => Math.hypot(each.x - end.x, each.y - end.y) >= CROSS_DISTANCE) ?? points[0];
  context.lineWidth = 2.6;
  context.beginPath();
  for (const rise of [-5, 5]) {
    context.moveTo(x - 5, y - rise);
    context.lineTo(x + 5, y + rise);
  }
  context.stroke();
}

function drawDots({ context, colours }, curves, time) {
  context.setLineDash([0, 13]);
  context.lineDashOffset = -time / MS_PER_PIXEL_OF_DOTS;
  context.lineCap = "round";
  context.lineWidth = Math.max(1.3, context.lineWidth / 2);
  context.strokeStyle = colours.surface;
  context.globalAlpha = 1;
  stroke(context, curves);
  context.lineDashOffset = 0;
}
