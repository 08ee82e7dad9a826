// The scene graph: a block per group and a cell per endpoint. Both outlive their data, so that they can fade out.

import { BLOCK_WIDTH, HEADER_HEIGHT, NOTE_HEIGHT, PADDING, ROW_HEIGHT, isSatellite } from "./layout.js";

const CELL_GAP = 1.5;
const TOGGLE_WIDTH = 13;
// Lower bound for the full-scale rate, so that a ping does not look like a flood.
const MIN_FULL_SCALE_RATE = 1e5;

/**
 * Blocks and cells are boxes {left, top, width, height} with `id`, `isGone` and an `opacity` from 0 to 1. A block also
 * has `group`, its centre {x, y}, `cells`, and the boxes `header` and `body`; a cell has `endpoint` and `block`.
 */
export class Scene {
  blocks = new Map();
  /** The current cells, by endpoint id. */
  cells = new Map();
  edges = [];
  flows = [];
  failures = [];
  /** The block of each endpoint, including those of collapsed blocks, which have no cells. */
  #blocksByEndpoint = new Map();

  constructor(by) {
    this.by = by;
  }

  update(model, placement) {
    const opacity = this.blocks.size === 0 ? 1 : 0;
    this.edges = model.edges;
    this.flows = model.flows;
    this.failures = model.failures;
    this.isRing = placement.shape.isRing;
    this.hasHeat = false;
    this.cells = new Map();
    this.#blocksByEndpoint = new Map();
    this.fullScaleRate = MIN_FULL_SCALE_RATE;
    markGone(this.blocks, (id) => !model.groups.has(id));
    for (const [id, group] of model.groups) {
      if (!this.blocks.has(id)) this.blocks.set(id, { id, cells: new Map(), opacity, isGone: false });
      this.#updateBlock(this.blocks.get(id), group, placement.spots.get(id), opacity);
    }
    this.present = [...model.groups.keys()].map((id) => this.blocks.get(id));
    const hosts = this.present.filter((block) => block.isHost);
    this.extent = {
      x: Math.max(1, ...hosts.map((block) => Math.abs(block.x))),
      y: Math.max(1, ...hosts.map((block) => Math.abs(block.y))),
    };
    this.sites = this.isRing ? computeSiteCentres(hosts) : [];
  }

  #updateBlock(block, group, { x, y, slots, columns, hasNote, height: fullHeight }, opacity) {
    const [left, top, width] = [x - BLOCK_WIDTH / 2, y - fullHeight / 2, BLOCK_WIDTH];
    const header = { left, top, width, height: HEADER_HEIGHT + (hasNote ? NOTE_HEIGHT : 0) };
    // A collapsed block keeps its top, so that its toggle stays under the pointer.
    const height = group.isCollapsed ? Math.min(fullHeight, header.height + ROW_HEIGHT + PADDING) : fullHeight;
    const body = slots.length > 0 ? { left, top: top + header.height, width, height: height - header.height } : header;
    Object.assign(block, { group, x, y: top + height / 2, left, top, width, height, columns, header, body });
    block.isHost = this.by === "host" && !isSatellite(group, this.by);
    for (const { id } of group.endpoints) this.#blocksByEndpoint.set(id, block);
    if (group.isCollapsed) {
      block.cells.clear();
      return;
    }

    const slotById = new Map(slots.map((id, slot) => [id, slot]));
    const columnWidth = (BLOCK_WIDTH - 2 * PADDING) / columns;
    const present = new Set(group.endpoints.map(({ id }) => id));
    markGone(block.cells, (id) => !present.has(id));
    for (const endpoint of group.endpoints) {
      if (!block.cells.has(endpoint.id)) block.cells.set(endpoint.id, { id: endpoint.id, block, opacity });
      const cell = block.cells.get(endpoint.id);
      cell.endpoint = endpoint;
      cell.slot = slotById.get(endpoint.id);
      cell.column = cell.slot % columns;
      cell.left = left + PADDING + cell.column * columnWidth;
      cell.top = body.top + Math.floor(cell.slot / columns) * ROW_HEIGHT;
      cell.width = columnWidth - (columns > 1 ? 2 * CELL_GAP : 0);
      cell.height = ROW_HEIGHT - CELL_GAP;
      this.cells.set(endpoint.id, cell);
      this.hasHeat ||= Boolean(endpoint.heat);
      this.fullScaleRate = Math.max(this.fullScaleRate, endpoint.rate);
    }
  }

  /** Return the block with this id, or the block that contains the endpoint with this id. */
  findBlock(id) {
    return this.blocks.get(id) ?? this.#blocksByEndpoint.get(id);
  }

  /** Return the id of the cell or block at `point`, or null. */
  at(point) {
    const block = this.present.find((each) => contains(each, point, 0));
    if (!block) return null;
    return (getCells(block).find((cell) => contains(cell, point, CELL_GAP)) ?? block).id;
  }

  /** Return the id of the block whose toggle is at `point`, if any. The toggle is the left end of the header. */
  findToggleAt(point) {
    const isHit = ({ left, top }) => contains({ left, top, width: TOGGLE_WIDTH, height: HEADER_HEIGHT }, point, 0);
    return this.present.find((block) => block.group.endpoints.length > 0 && isHit(block))?.id;
  }

  /** Return the id of the nearest cell (if `id` is a cell) or block in `direction`, for arrow-key navigation. */
  findNeighbour(id, direction) {
    const boxes = this.cells.has(id) ? getCells(this.cells.get(id).block) : this.present;
    const here = boxes.find((box) => box.id === id) ?? this.findBlock(id);
    if (!here) return boxes[0]?.id;
    const from = getCentre(here);
    let best = { id: here.id, cost: Infinity };
    for (const box of boxes) {
      const to = getCentre(box);
      const ahead = (to.x - from.x) * direction.x + (to.y - from.y) * direction.y;
      const aside = Math.abs((to.x - from.x) * direction.y + (to.y - from.y) * direction.x);
      const cost = ahead + 2.5 * aside;
      if (ahead > 1 && cost < best.cost) best = { id: box.id, cost };
    }
    return best.id;
  }

  getFirstCell(id) {
    const block = this.blocks.get(id);
    return block && getCells(block).sort((one, other) => one.slot - other.slot)[0]?.id;
  }
}

export function getCentre({ left, top, width, height }) {
  return { x: left + width / 2, y: top + height / 2 };
}

/** Start fading out the absent boxes, and drop those that were already absent, as a hidden tab draws no frames. */
function markGone(boxes, isAbsent) {
  for (const [id, box] of boxes) {
    if (box.isGone && isAbsent(id)) boxes.delete(id);
    box.isGone = isAbsent(id);
  }
}

const getCells = (block) => [...block.cells.values()].filter((cell) => !cell.isGone);

function contains({ left, top, width, height }, { x, y }, margin) {
  return x >= left && x <= left + width + margin && y >= top && y <= top + height + margin;
}

function computeSiteCentres(blocks) {
  const sums = new Map();
  for (const { x, y, group } of blocks) {
    if (!group.site) continue;
    const sum = sums.get(group.site) ?? { x: 0, y: 0, count: 0 };
    sums.set(group.site, { x: sum.x + x, y: sum.y + y, count: sum.count + 1 });
  }
  return [...sums].map(([name, { x, y, count }]) => ({ name, x: x / count, y: y / count }));
}
