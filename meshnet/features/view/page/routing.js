// Line routing, in graph units. A route is a list of cubic Bézier curves, each an array of four points.
//
// Blocks stand in columns. A line leaves and enters a block horizontally, bends in the channels between the columns,
// and passes a column in a lane between two of its blocks. Only the ring of a large mesh has lines through its centre.

import { BLOCK_WIDTH } from "./layout.js";

// The distance between the ends of two lines at one anchor, between two lanes, and between a lane and a block.
const PORT_PITCH = 7;
const LANE_PITCH = 13;
const CLEARANCE = 9;
const SAMPLES = 32;

/**
 * Set `legs` on each line, one route for each pair of consecutive `stops`. A stop is {block, anchor}, where `anchor` is
 * the box within the block at which the line ends. `stubs` are the parts that lead to a cell inside a block.
 */
export function routeLines(scene, lines) {
  const legs = lines.flatMap((line) => {
    Object.assign(line, { legs: [], stubs: [] });
    return line.stops.slice(1).map((stop, index) => ({ line, ends: [{ ...line.stops[index] }, { ...stop }] }));
  });
  const sideways = legs.filter((leg) => !crossesRing(scene, leg));
  for (const leg of sideways) chooseSides(scene, leg);
  spreadEnds(sideways);
  const lanes = new Lanes(scene.isRing ? [] : scene.present);
  // The order must not depend on the rates, or lines would swap lanes.
  legs.sort((one, other) => getSpan(one) - getSpan(other) || (one.line.key < other.line.key ? -1 : 1));
  for (const { line, ends } of legs) {
    const [start, end] = ends;
    if (!start.side) line.legs.push([routeThroughCentre(scene, start.block, end.block)]);
    else line.legs.push(start.side === end.side ? [routeArc(start, end)] : lanes.route(start, end));
    line.stubs.push(...ends.flatMap(routeStub));
  }
  return lines;
}

/** Return the point at parameter `t` (0 to 1) on a cubic Bézier curve. */
function getPointAt([start, first, second, end], t) {
  const rest = 1 - t;
  const mix = (axis) =>
    rest ** 3 * start[axis] + 3 * rest * t * (rest * first[axis] + t * second[axis]) + t ** 3 * end[axis];
  return { x: mix("x"), y: mix("y") };
}

/** Return points along `curves`, about `spacing` apart. */
export function samplePoints(curves, spacing) {
  return curves.flatMap((curve) => {
    const length = curve.slice(1).reduce((sum, { x, y }, at) => sum + Math.hypot(x - curve[at].x, y - curve[at].y), 0);
    const count = Math.ceil(length / spacing) || 1;
    return Array.from({ length: count }, (_, index) => getPointAt(curve, (index + 0.5) / count));
  });
}

// The legs of a relayed line keep their order, because only a line with one leg has a span.
const getSpan = ({ line, ends }) => (line.stops.length > 2 ? 0 : Math.abs(ends[0].block.x - ends[1].block.x));

function crossesRing(scene, { line, ends: [start, end] }) {
  return scene.isRing && !line.isFlow && start.block !== end.block && start.block.isHost && end.block.isHost;
}

/** Set each end's `side`, which is 1 for the right and -1 for the left of its block, and its `x`. */
function chooseSides(scene, { ends: [start, end] }) {
  const dx = end.block.x - start.block.x;
  if (Math.abs(dx) > BLOCK_WIDTH) {
    [start.side, end.side] = [Math.sign(dx), -Math.sign(dx)];
  } else {
    // An arc within a block takes the outer side, where fewer lines end.
    const outward = start.block.x < 0 ? -1 : 1;
    start.side = end.side = scene.by === "host" && start.block !== end.block ? -outward : outward;
  }
  for (const each of [start, end]) each.x = each.block.x + each.side * (BLOCK_WIDTH / 2 + 0.5);
}

/** Set each end's `y`. Ends that share an anchor are stacked in the order of their far ends, to avoid crossings. */
function spreadEnds(legs) {
  const stacks = new Map();
  for (const { line, ends } of legs) {
    ends.forEach((end, index) => {
      const key = `${end.x} ${end.anchor.top} ${end.anchor.height}`;
      const far = ends[1 - index];
      const rise = far.anchor.top + far.anchor.height / 2 - end.anchor.top - end.anchor.height / 2;
      if (!stacks.has(key)) stacks.set(key, []);
      stacks.get(key).push({ end, slope: rise / (Math.abs(far.x - end.x) + 1), key: line.key });
    });
  }
  for (const stack of stacks.values()) {
    stack.sort((one, other) => one.slope - other.slope || (one.key < other.key ? -1 : 1));
    const { top, height } = stack[0].end.anchor;
    const pitch = Math.min(PORT_PITCH, height / stack.length);
    stack.forEach(({ end }, index) => (end.y = top + height / 2 + (index - (stack.length - 1) / 2) * pitch));
  }
}

/** Return the curve from a block's border to a cell that does not adjoin it, if `end` needs one. */
function routeStub({ anchor, block, side, x, y }) {
  if (!side || !anchor.endpoint || anchor.column === (side < 0 ? 0 : block.columns - 1)) return [];
  // The stub runs in the gap below the row, so that it does not strike through other cells.
  const [inner, below] = [side < 0 ? anchor.left : anchor.left + anchor.width, anchor.top + anchor.height + 0.75];
  const turn = { x: x - side * 4, y: below };
  return [bend({ x, y }, turn), bend(turn, { x: inner, y: below })];
}

/** Return a curve that is horizontal at both ends and stays within the rectangle that they span. */
function bend(start, end) {
  const x = (start.x + end.x) / 2;
  return [start, { x, y: start.y }, { x, y: end.y }, end];
}

/** Return an arc between two ends in one column. It is narrower than a channel. */
function routeArc(start, end) {
  const x = start.x + start.side * Math.min(56, 20 + 0.25 * Math.abs(end.y - start.y));
  return [start, { x, y: start.y }, { x: x + end.x - start.x, y: end.y }, end];
}

function routeThroughCentre({ extent }, from, to) {
  const [start, end] = [from, to].map(({ x, y, width, height }) => {
    const isAtTopOrBottom = Math.abs(y) / extent.y > Math.abs(x) / extent.x;
    const normal = isAtTopOrBottom ? { x: 0, y: -Math.sign(y) } : { x: -Math.sign(x), y: 0 };
    return { x: x + normal.x * (width / 2 + 1), y: y + normal.y * (height / 2 + 1), normal };
  });
  const depth = 16 + 0.42 * Math.hypot(start.x - end.x, start.y - end.y);
  const inside = ({ x, y, normal }) => ({ x: x + normal.x * depth, y: y + normal.y * depth });
  return [start, inside(start), inside(end), end];
}

/** Routes lines around blocks, and gives each line its own lane through a column. */
class Lanes {
  #blocks;
  /** The lanes in use: {x, y}, where x is the centre of the column. */
  #taken = [];

  constructor(blocks) {
    this.#blocks = blocks;
  }

  /** Return the curves from `start` to `end`. Each detour splits the span at a column, so the recursion ends. */
  route(start, end) {
    const curve = bend(start, end);
    const obstacle = this.#findObstacle(curve);
    if (!obstacle) return [curve];
    const share = (obstacle.x - start.x) / (end.x - start.x);
    const y = this.#takeLane(obstacle.x, start.y + share * (end.y - start.y));
    const reach = (Math.sign(end.x - start.x) * BLOCK_WIDTH) / 2;
    const [entry, exit] = [obstacle.x - reach, obstacle.x + reach].map((x) => ({ x, y }));
    return [...this.route(start, entry), bend(entry, exit), ...this.route(exit, end)];
  }

  #findObstacle(curve) {
    const [left, right] = [Math.min(curve[0].x, curve[3].x), Math.max(curve[0].x, curve[3].x)];
    const between = this.#blocks.filter((block) => block.left > left && block.left + block.width < right);
    if (between.length === 0) return null;
    // The curve is monotonic, so the rectangle between two samples contains it.
    for (let index = 1, from = curve[0]; index <= SAMPLES; index++) {
      const to = getPointAt(curve, index / SAMPLES);
      const isNear = (block, axis, size) =>
        Math.abs(block[axis] - (from[axis] + to[axis]) / 2) < (size + Math.abs(to[axis] - from[axis]) + CLEARANCE) / 2;
      const hit = between.find((block) => isNear(block, "x", block.width) && isNear(block, "y", block.height));
      if (hit) return hit;
      from = to;
    }
    return null;
  }

  /** Reserve the free lane nearest to `preferred` in the column at `x`, and return its y. */
  #takeLane(x, preferred) {
    const isInColumn = (each) => Math.abs(each.x - x) < BLOCK_WIDTH;
    const spans = [
      ...this.#blocks.filter(isInColumn).map(({ y, height }) => ({ y, reach: height / 2 + CLEARANCE })),
      ...this.#taken.filter(isInColumn).map(({ y }) => ({ y, reach: LANE_PITCH })),
    ];
    const [y] = [preferred, ...spans.flatMap((span) => [span.y - span.reach, span.y + span.reach])]
      .filter((candidate) => spans.every((span) => Math.abs(candidate - span.y) > span.reach - 0.01))
      .sort((one, other) => Math.abs(one - preferred) - Math.abs(other - preferred));
    this.#taken.push({ x, y });
    return y;
  }
}
