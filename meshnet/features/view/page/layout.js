// Pure functions that compute block sizes and positions, in graph units.

export const BLOCK_WIDTH = 104;
export const HEADER_HEIGHT = 18;
export const ROW_HEIGHT = 10.5;
export const NOTE_HEIGHT = 8;
export const PADDING = 4;

/** Up to this number of groups, ghosts aside, the layout leaves room for lanes and labels. */
export const FEW_GROUPS = 12;

// [maximum number of cells, columns]
const GRIDS = [
  [10, 2],
  [18, 3],
  [32, 4],
  [50, 6],
  [Infinity, 8],
];
const OUTLINE_POINTS = 2880;
// The vertical distance between blocks, and the width of the channel between two columns.
const SPACING = {
  few: { minGap: 32, maxGap: 52, minChannel: 80 },
  many: { minGap: 20, maxGap: 20, minChannel: 64 },
};
const MAX_CHANNEL = 170;
const MAX_COLUMNS = 7;
// Lines must detour around a split column, so a split has to enlarge the graph by this factor.
const MIN_SPLIT_GAIN = 1.15;
const SWEEPS = 6;

export const clamp = (min, value, max) => Math.min(max, Math.max(min, value));

/** Return true if a group stands apart from the grouping's own: a failure's target, or a subnet route. */
export const isSatellite = ({ isGhost, service, gateways }, by) =>
  Boolean(isGhost || (by !== "service" && (service || gateways)));

/** Return the number of cells up to which a block lists them in one column, in a graph of `count` blocks. */
export function getMaxRows(count) {
  if (count > FEW_GROUPS) return 5;
  return count > 3 ? 10 : 18;
}

/** Return the {columns, height} of a block. */
export function computeGrid(cells, maxRows, hasNote) {
  const columns = Math.min(Math.ceil(cells / maxRows) || 1, GRIDS.find(([max]) => cells <= max)[1]);
  const rows = Math.ceil(cells / columns);
  return { columns, height: HEADER_HEIGHT + (hasNote ? NOTE_HEIGHT : 0) + rows * ROW_HEIGHT + PADDING };
}

/**
 * Return {points, step} for few hosts: `taken` points clockwise on a ring, and spares at the bottom. The points stand
 * in columns that are `step` apart, as routing.js requires.
 */
export function layoutSmallRing(taken, aspect, blockHeight) {
  const { minGap, minChannel } = SPACING.few;
  const count = taken + Number(taken > 2);
  let perSide = count > 10 ? 3 : 1 + Number(count > 6);
  // A portrait screen has room for the names of only two columns.
  if (aspect < 1) perSide = Math.ceil(count / 2);
  const perRow = Math.max(0, Math.ceil(count / 2) - perSide);
  const pitch = blockHeight + minGap;
  const rowY = Math.max(((perSide - 1) * pitch) / 2 + minGap, blockHeight / 2 + 1.5 * minGap);
  const channel = ((2 * rowY + blockHeight) * aspect - BLOCK_WIDTH) / (perRow + 1) - BLOCK_WIDTH;
  const step = BLOCK_WIDTH + clamp(minChannel + 20, channel, MAX_CHANNEL);
  const centre = (index, length) => index - (length - 1) / 2;
  const half = [
    ...Array.from({ length: perSide }, (_, at) => ({ x: (-step * (perRow + 1)) / 2, y: -pitch * centre(at, perSide) })),
    ...Array.from({ length: perRow }, (_, at) => ({ x: step * centre(at, perRow), y: -rowY })),
  ];
  return { points: [...half, ...half.map(({ x, y }) => ({ x: -x, y: -y }))], step };
}

/** Return {points, step} for many hosts: `taken` points clockwise on a ring, then about 5 % spares at the bottom. */
export function layoutLargeRing(taken, aspect, blockHeight) {
  const spare = Math.ceil(taken / 20);
  const count = taken + spare;
  const [width, height] = [BLOCK_WIDTH + 10, blockHeight + 9];
  const outline = superellipse(aspect, 8);

  // Measure the arc length in blocks, which are wider than they are high.
  const distances = [0];
  for (let index = 1; index < outline.length; index++) {
    const [from, to] = [outline[index - 1], outline[index]];
    const step = Math.max(Math.abs(to.x - from.x) / width, Math.abs(to.y - from.y) / height);
    distances.push(distances.at(-1) + step);
  }
  const length = distances.at(-1);
  const scale = Math.max(count / length, height * 1.15, (width * 1.4) / aspect);
  const points = Array.from({ length: count }, (_, index) => {
    const share = ((index + (spare + 1) / 2) / count) % 1;
    const { x, y } = outline[distances.findIndex((distance) => distance >= share * length)];
    return { x: x * scale, y: y * scale };
  });
  return { points, step: BLOCK_WIDTH + MAX_CHANNEL };
}

/** Sample a superellipse clockwise from the bottom. A higher power is more rectangular. */
function superellipse(aspect, power) {
  return Array.from({ length: OUTLINE_POINTS + 1 }, (_, index) => {
    const angle = Math.PI / 2 + (index / OUTLINE_POINTS) * 2 * Math.PI;
    const [cos, sin] = [Math.cos(angle), Math.sin(angle)];
    const radius = (Math.abs(cos / aspect) ** power + Math.abs(sin) ** power) ** (-1 / power);
    return { x: cos * radius, y: sin * radius };
  });
}

/**
 * Compute a layered layout with clients left of their servers. `calls` are {a, b}, the most important first. Return
 * {points, step}: a point for each id in `heights`, and the distance between the columns.
 */
export function layoutColumns(heights, calls, aspect, isFew) {
  const { minGap, maxGap, minChannel } = SPACING[isFew ? "few" : "many"];
  const ids = [...heights.keys()];
  const ranks = assignRanks(ids, calls);
  // A longer chain of calls is folded, so that some consecutive ranks share a column.
  const fold = Math.min(1, MAX_COLUMNS / (Math.max(...ranks.values()) + 1));
  const byRank = Array.from({ length: MAX_COLUMNS }, () => []);
  for (const id of ids) byRank[Math.floor(ranks.get(id) * fold)].push(id);
  reduceCrossings(byRank, calls);
  for (const column of byRank) column.sort((one, other) => ranks.get(one) - ranks.get(other));
  const getHeight = (column, gap) => column.reduce((sum, id) => sum + heights.get(id) + gap, -gap);
  const getMinHeight = (columns) => Math.max(...columns.map((column) => getHeight(column, minGap)));
  const getExtent = (columns) => Math.max(getMinHeight(columns) * aspect, columns.length * (BLOCK_WIDTH + minChannel));
  // Split long columns, which occur when there are few edges.
  const all = (isFew ? [6, 5, 4, 3] : [Math.max(8, Math.ceil(Math.sqrt(2 * ids.length)))])
    .map((maxLength) => byRank.flatMap((column) => split(column, maxLength)))
    .reduce((best, next) => (MIN_SPLIT_GAIN * getExtent(next) < getExtent(best) ? next : best));

  const minHeight = getMinHeight(all);
  const channel = (minHeight * aspect - BLOCK_WIDTH) / (all.length - 1 || 1) - BLOCK_WIDTH;
  const step = BLOCK_WIDTH + clamp(minChannel, channel, MAX_CHANNEL);
  const height = ((all.length - 1) * step + BLOCK_WIDTH) / aspect;
  const points = new Map();
  all.forEach((column, index) => {
    const gap = clamp(minGap, (0.85 * height - getHeight(column, 0)) / (column.length - 1 || 1), maxGap);
    let top = -getHeight(column, gap) / 2;
    for (const id of column) {
      points.set(id, { x: (index - (all.length - 1) / 2) * step, y: top + heights.get(id) / 2 });
      top += heights.get(id) + gap;
    }
  });
  return { points, step };
}

/** Return the free position nearest to `point` in its column, for a block of this height. */
export function placeNear(point, height, blocks) {
  const column = blocks.filter((block) => Math.abs(block.x - point.x) < BLOCK_WIDTH);
  const getReach = (block) => (block.height + height) / 2 + SPACING.few.minGap;
  const [y] = [point.y, ...column.flatMap((block) => [block.y + getReach(block), block.y - getReach(block)])]
    .filter((candidate) => column.every((block) => Math.abs(candidate - block.y) > getReach(block) - 0.01))
    .sort((one, other) => Math.abs(one - point.y) - Math.abs(other - point.y));
  return { x: point.x, y };
}

export function overlaps(one, other, gap = 0) {
  return Math.abs(one.x - other.x) < BLOCK_WIDTH && Math.abs(one.y - other.y) < (one.height + other.height) / 2 + gap;
}

/** Rank each id by its longest chain of clients. A call that would close a cycle is ignored. */
function assignRanks(ids, calls) {
  const servers = new Map(ids.map((id) => [id, []]));
  const ranks = new Map(ids.map((id) => [id, 0]));
  const reaches = (from, to) => {
    const seen = new Set([from]);
    for (const id of seen) servers.get(id).forEach((server) => seen.add(server));
    return seen.has(to);
  };
  const raise = (id, rank) => {
    if (ranks.get(id) >= rank) return;
    ranks.set(id, rank);
    for (const server of servers.get(id)) raise(server, rank + 1);
  };
  for (const { a, b } of calls) {
    if (ranks.get(b) <= ranks.get(a) && reaches(b, a)) continue;
    servers.get(a).push(b);
    raise(b, ranks.get(a) + 1);
  }
  // Place a pure client next to its nearest server instead of at the far left.
  for (const [id, own] of servers) {
    if (ranks.get(id) === 0 && own.length > 0) ranks.set(id, Math.min(...own.map((server) => ranks.get(server))) - 1);
  }
  return ranks;
}

/** Reduce edge crossings by sorting each column by its neighbours' mean row (barycentre heuristic). */
function reduceCrossings(allColumns, edges) {
  const rows = new Map(allColumns.flat().map((id, index) => [id, index]));
  const neighbours = new Map([...rows.keys()].map((id) => [id, []]));
  for (const { a, b } of edges) {
    neighbours.get(a).push(b);
    neighbours.get(b).push(a);
  }
  const getBarycentre = (id) => {
    const near = neighbours.get(id);
    return near.length > 0 ? near.reduce((sum, other) => sum + rows.get(other), 0) / near.length : rows.get(id);
  };
  for (let sweep = 0; sweep < SWEEPS; sweep++) {
    for (const column of allColumns) {
      const barycentres = new Map(column.map((id) => [id, getBarycentre(id)]));
      column.sort((one, other) => barycentres.get(one) - barycentres.get(other));
      column.forEach((id, index) => rows.set(id, (index - (column.length - 1) / 2) * 10));
    }
  }
}

/** Split `items` into the fewest equal chunks of at most `maxLength` items. */
function split(items, maxLength) {
  const count = Math.ceil(items.length / maxLength);
  const length = Math.ceil(items.length / count);
  return Array.from({ length: count }, (_, index) => items.slice(index * length, (index + 1) * length));
}
