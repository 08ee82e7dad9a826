// Stable placement: a block keeps its position and a cell its slot across updates and reloads. A full relayout happens
// only if no free position is left, a block has grown into its neighbour, or the page opens on a mesh that has little
// in common with the stored layout. A single block moves once, if its first line would point from right to left.

import { BLOCK_WIDTH, FEW_GROUPS, ROW_HEIGHT, computeGrid, getMaxRows, isSatellite, overlaps } from "./layout.js";
import { layoutColumns, layoutLargeRing, layoutSmallRing, placeNear } from "./layout.js";
import { load, save } from "./storage.js";

// Positions retained for absent blocks, so that a restarted host gets its old position back.
const MAX_ABSENT = 200;
// Hosts report their flows one by one for this long after the page opens.
const WARM_UP_MS = 4000;
// In a small graph, a growing block must leave room for a line between itself and its neighbour.
const MIN_LANE_GAP = 18;
const SATELLITE_STEP = 2 * BLOCK_WIDTH;

/** The block positions and cell slots for one grouping of one network. */
export class Placement {
  /**
   * {x, y, height, columns, room, slots, isArranged, isLinked} by group id, as stored in localStorage. `room` is the
   * reserved height. `isLinked` is true once the group has had a client or a server.
   */
  spots = new Map();
  /** The distance between columns, the rows per block, and whether the blocks form a large ring instead of columns. */
  shape = { step: 0, maxRows: 5, isRing: false };
  /** Unused ring positions: {x, y, room}. */
  #free = [];
  /** The number of edges from which the column layout was computed. */
  #edgeCount = 0;
  #warmUntil = 0;
  #isJustLoaded = false;
  #storageKey = null;
  #hasChanged = false;

  static load(network, by) {
    const placement = new Placement();
    placement.#storageKey = `places ${by} ${network}`;
    const stored = load(placement.#storageKey);
    placement.#isJustLoaded = isValidLayout(stored);
    if (placement.#isJustLoaded) placement.#restore(stored);
    else placement.#warmUntil = performance.now() + WARM_UP_MS;
    return placement;
  }

  /** Return an unpersisted copy, so that playback does not alter the live layout. */
  copy() {
    const placement = new Placement();
    placement.#restore(structuredClone(this.#serialise()));
    return placement;
  }

  /** Assign a position to each group of `model`, and a slot to each endpoint. `viewport` is {width, height}. */
  assign(model, viewport) {
    const groups = [...model.groups.values()];
    if (groups.length === 0) return;
    const calls = getCalls(model);
    if (this.#isJustLoaded && this.#isOutdated(groups, calls)) this.spots.clear();
    this.#isJustLoaded = false;
    this.#releaseMisplaced(calls);
    const added = groups.filter((group) => this.spots.get(group.id)?.x === undefined);
    const placed = groups.map((group) => this.spots.get(group.id)).filter((spot) => spot?.x !== undefined);
    for (const { id } of added) this.spots.set(id, { slots: this.spots.get(id)?.slots ?? [] });
    for (const group of groups) this.#assignSlots(this.spots.get(group.id), group);

    const isWarmingUp = this.#edgeCount === 0 || performance.now() < this.#warmUntil;
    const hasMoreEdges = isWarmingUp && calls.length > this.#edgeCount;
    const fits = placed.length > 0 && !hasMoreEdges && this.#addAll(added, placed, model);
    if (!fits || hasOverlap(placed)) this.#arrange(model, calls, viewport);
    for (const spot of calls.flatMap(({ a, b }) => [this.spots.get(a), this.spots.get(b)])) {
      this.#hasChanged ||= !spot.isLinked;
      spot.isLinked = true;
    }

    if (this.#hasChanged) {
      const absent = [...this.spots.keys()].filter((id) => !model.groups.has(id));
      for (const id of absent.slice(0, -MAX_ABSENT)) this.spots.delete(id);
      if (this.#storageKey) save(this.#storageKey, this.#serialise());
    }
    this.#hasChanged = false;
  }

  /** Return true if most groups are newer than the layout, most of its groups are gone, or most calls are newer. */
  #isOutdated(groups, calls) {
    const arranged = groups.filter(({ id }) => this.spots.get(id)?.isArranged).length;
    const planned = [...this.spots.values()].filter((spot) => spot.isArranged).length;
    return 2 * arranged < Math.max(groups.length, planned) || calls.length > 2 * this.#edgeCount;
  }

  /** Release the position of each block whose first call does not point to the right. */
  #releaseMisplaced(calls) {
    for (const { a, b } of calls) {
      const [client, server] = [this.spots.get(a), this.spots.get(b)];
      if (!(client?.x >= server?.x)) continue;
      delete [server, client].find((spot) => !spot.isLinked)?.x;
    }
  }

  /** Give each new endpoint the first vacant slot. A block grows if it has none, and never shrinks. */
  #assignSlots(spot, { endpoints, note, service }) {
    const present = new Set(endpoints.map((endpoint) => endpoint.id));
    const assigned = new Set(spot.slots);
    let slot = 0;
    for (const id of present) {
      if (assigned.has(id)) continue;
      while (present.has(spot.slots[slot])) slot++;
      spot.slots[slot] = id;
      this.#hasChanged = true;
    }
    spot.hasNote ||= Boolean(note || service);
    Object.assign(spot, computeGrid(spot.slots.length, this.shape.maxRows, spot.hasNote));
  }

  /** Place new groups without moving others. Return false if one does not fit. */
  #addAll(added, placed, model) {
    for (const group of added) {
      const spot = this.spots.get(group.id);
      const isInRing = model.by === "host" && !isSatellite(group, model.by);
      const reserved = this.#free.map((free) => ({ ...free, height: free.room }));
      const point = isInRing
        ? this.#takeFreePoint(model)
        : placeNear(this.#findPreferredPoint(group.id, placed, model), spot.height, [...placed, ...reserved]);
      if (!point) return false;
      Object.assign(spot, { x: point.x, y: point.y, room: point.room ?? spot.height, isInRing });
      for (const [other, absent] of this.spots) {
        if (!model.groups.has(other) && overlaps(absent, spot)) this.spots.delete(other);
      }
      placed.push(spot);
      this.#hasChanged = true;
    }
    return true;
  }

  /** Return the point right of a block's clients, or left of its servers, or else below the last column. */
  #findPreferredPoint(id, placed, model) {
    const { step } = this.shape;
    const lines = [...model.edges, ...model.failures];
    const findPlaced = (ids) => ids.map((each) => this.spots.get(each)).filter((spot) => spot.x !== undefined);
    const clients = findPlaced(lines.filter(({ b }) => b === id).map(({ a }) => a));
    const servers = findPlaced(lines.filter(({ a }) => a === id).map(({ b }) => b));
    const getXs = (spots) => spots.map((spot) => spot.x);
    if (model.by === "host") {
      const [gateway] = findPlaced(model.groups.get(id).gateways ?? []);
      // A route stands in its gateway's column, towards the outside. A large ring has no columns.
      if (gateway && !this.shape.isRing) return { x: gateway.x, y: gateway.y + (gateway.y > 0 ? 1 : -1) };
      // Any other satellite stands outside the ring, on the side of its gateway or its client.
      const near = gateway ?? clients[0];
      const ring = getXs([...this.spots.values()].filter((spot) => spot.isInRing).concat(this.#free, { x: 0 }));
      const x = near?.x < 0 ? Math.min(...ring) - SATELLITE_STEP : Math.max(...ring) + SATELLITE_STEP;
      return { x, y: near?.y ?? 0 };
    }
    if (clients.length > 0) return { x: Math.max(...getXs(clients)) + step, y: clients[0].y };
    if (servers.length > 0) return { x: Math.min(...getXs(servers)) - step, y: servers[0].y };
    const x = Math.max(...getXs(placed));
    return { x, y: Math.max(...placed.filter((spot) => x - spot.x < BLOCK_WIDTH).map((spot) => spot.y)) };
  }

  /** Take an unused ring position, or else that of a removed host. */
  #takeFreePoint(model) {
    if (this.#free.length > 0) return this.#free.shift();
    const [id, spot] = [...this.spots].find(([each, { isInRing }]) => isInRing && !model.groups.has(each)) ?? [];
    this.spots.delete(id);
    return spot;
  }

  #arrange(model, calls, { width, height }) {
    const groups = [...model.groups.values()];
    const satellites = groups.filter((group) => isSatellite(group, model.by));
    const count = groups.length - satellites.length;
    const isFew = count <= FEW_GROUPS;
    this.shape = { maxRows: getMaxRows(count), isRing: model.by === "host" && !isFew };
    this.spots = new Map(groups.map(({ id }) => [id, { slots: [] }]));
    for (const group of groups) this.#assignSlots(this.spots.get(group.id), group);
    if (model.by === "host") {
      const hosts = groups.filter((group) => !satellites.includes(group)).map(({ id }) => this.spots.get(id));
      // Reserve a spare row, so that adding a container moves nothing.
      const room = Math.max(0, ...hosts.map((spot) => spot.height)) + ROW_HEIGHT;
      const aspect = Math.min(2.6, Math.max(0.7, (width - BLOCK_WIDTH) / Math.max(1, height - room)));
      const { points, step } = (isFew ? layoutSmallRing : layoutLargeRing)(count, aspect, room);
      this.shape.step = step;
      this.#free = points.map((point) => ({ ...point, room }));
      for (const spot of hosts) Object.assign(spot, this.#free.shift(), { isArranged: true, isInRing: true });
      this.#addAll(satellites, hosts, model);
    } else {
      const heights = new Map([...this.spots].map(([id, spot]) => [id, spot.height]));
      const { points, step } = layoutColumns(heights, calls, width / height, isFew);
      this.shape.step = step;
      for (const [id, spot] of this.spots) Object.assign(spot, points.get(id), { room: spot.height, isArranged: true });
      this.#edgeCount = calls.length;
    }
    this.#hasChanged = true;
  }

  #serialise() {
    return { spots: [...this.spots], free: this.#free, calls: this.#edgeCount, shape: this.shape };
  }

  #restore({ spots, free, calls, shape }) {
    this.spots = new Map(spots);
    this.shape = shape;
    this.#free = free;
    this.#edgeCount = calls;
  }
}

/** Return the {a, b} of the lines that the layout should point to the right, the most important first. */
function getCalls({ by, edges, failures }) {
  return by === "host" ? [] : [...edges, ...failures].filter(({ a, b }) => a !== b);
}

function hasOverlap(spots) {
  const gap = spots.length <= FEW_GROUPS ? MIN_LANE_GAP : 0;
  const outgrown = spots.filter((spot) => spot.height > spot.room);
  return outgrown.some((spot) => spots.some((other) => other !== spot && overlaps(spot, other, gap)));
}

/** Validate a stored layout, which another release may have written. */
function isValidLayout(stored) {
  const isPoint = (point) => [point.x, point.y, point.room].every(Number.isFinite);
  try {
    const isSpot = ([, spot]) => isPoint(spot) && Array.isArray(spot.slots);
    const { step, maxRows } = stored.shape;
    return step > 0 && maxRows > 0 && stored.free.every(isPoint) && stored.spots.every(isSpot);
  } catch {
    return false;
  }
}
