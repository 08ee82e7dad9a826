// Selects the lines to draw: the overview, search results, and the highlight of the selected or hovered item.
//
// A line is {key, ids, stops, level, words, isDirected} and what routing.js adds. `ids` are the selectable items that
// it stands for, and `words` the parts of its label. A traffic line also has `rate`, `share` (its rate relative to the
// highest), `isIdle` and `flows`; a failure's line has `isFailure`, `failures`, `hasEnded` and `isMinor`.

import { formatPercent, formatPort, formatRate } from "./format.js";
import { FEW_GROUPS, ROW_HEIGHT } from "./layout.js";
import { isDown } from "./levels.js";
import { byRateDescending } from "./mesh.js";
import { routeLines, samplePoints } from "./routing.js";
import { getWorseLevel } from "./severity.js";

// More traffic lines add clutter, not information. Failures and unhealthy links are exempt.
const MAX_LINES = 100;
// Up to this number of flows, each is drawn between its cells at any zoom level.
const FEW_FLOWS = 24;
// Otherwise, individual flows are drawn from this row height in pixels.
const MIN_FLOW_ROW_HEIGHT = 26;
// The cells of these groupings are replicas, whose flows would repeat one another.
const REPLICA_GROUPINGS = ["service", "image", "workload"];
const MAX_PORTS = 2;
// Hit testing, in pixels: the tolerance, and the distance between sampled points.
const HIT_TOLERANCE = 7;
const HIT_STEP = 6;

const sumRates = (items) => items.reduce((sum, item) => sum + item.rate, 0);
const touches = (item, ids) => ids.has(item.from) || ids.has(item.to);

function groupBy(items, getKey) {
  const groups = new Map();
  for (const item of items) {
    const key = getKey(item);
    if (!groups.has(key)) groups.set(key, []);
    groups.get(key).push(item);
  }
  return [...groups];
}

/** Return the stop at the one cell that `ids` name, or else at the whole block. */
function findStop(scene, block, ids) {
  const cell = new Set(ids).size === 1 && scene.cells.get(ids[0]);
  if (cell?.block === block) return { block, anchor: cell };
  // A service's header is reserved for the traffic through its VIP.
  return { block, anchor: block.group.service ? block.body : block };
}

const getHeaderStop = (block) => ({ block, anchor: block.header });

function describeTraffic(flows, rate) {
  const ports = [...new Set(flows.map(formatPort))].sort();
  const named = ports.length > MAX_PORTS ? `${ports[0]} +${ports.length - 1}` : ports.join(", ");
  const isIdle = flows.every((flow) => flow.isIdle);
  const activeRate = flows.reduce((sum, flow) => sum + flow.activeRate, 0);
  return { flows, rate, isIdle, level: "", words: [named, isIdle ? "idle" : formatRate(activeRate)] };
}

function buildEdgeLine(scene, edge) {
  const [client, server] = [scene.blocks.get(edge.a), scene.blocks.get(edge.b)];
  const { flows } = edge;
  // An edge between hosts stands for both directions.
  const isDirected = scene.by !== "host";
  const isThroughVip = flows.some((flow) => flow.toGroup === edge.b);
  const stops = [findStop(scene, client, []), isThroughVip ? getHeaderStop(server) : findStop(scene, server, [])];
  return { ...describeTraffic(flows, edge.rate), key: edge.id, ids: [edge.id], stops, isDirected, hasDots: isDirected };
}

/** Build one line for each pair of ends. The flows through a VIP share the service's header as their end. */
function buildFlowLines(scene, flows) {
  const findEnd = (id) => (scene.cells.has(id) ? id : scene.findBlock(id).id);
  const findServer = (flow) => (scene.blocks.has(flow.toGroup) ? `VIP ${flow.toGroup}` : findEnd(flow.to));
  // A collapsed block hides the flows within it.
  const visible = flows.filter((flow) => findEnd(flow.from) !== findServer(flow));
  return groupBy(visible, (flow) => `${findEnd(flow.from)} ${findServer(flow)}`).map(([key, merged]) => {
    const { from, to, toGroup } = merged[0];
    const service = scene.blocks.get(toGroup);
    const end = service ? getHeaderStop(service) : findStop(scene, scene.findBlock(to), [to]);
    const stops = [findStop(scene, scene.findBlock(from), [from]), end];
    const traffic = describeTraffic(merged, sumRates(merged));
    return { ...traffic, key, ids: [], stops, isFlow: true, isDirected: true, hasDots: true };
  });
}

/** Build the lines within blocks. The members of a cluster all talk to each other, so their flows share one loop. */
function buildInnerLines(scene, inner) {
  return groupBy(inner, (flow) => scene.findBlock(flow.from)).flatMap(([block, flows]) => {
    const lines = buildFlowLines(scene, flows);
    const areDistinct = inner.length <= FEW_FLOWS && !REPLICA_GROUPINGS.includes(scene.by);
    if (lines.length <= 1 || areDistinct) return lines;
    const stops = [getHeaderStop(block), getHeaderStop(block)];
    return { ...lines[0], ...describeTraffic(flows, sumRates(flows)), key: block.id, stops };
  });
}

/** Build the line of an unhealthy link. It joins the hosts' headers and names them, as it concerns no container. */
function buildLinkLine(scene, { id, a, b, via, level, link }) {
  const stops = [a, ...via, b].filter((each) => scene.blocks.has(each)).map((each) => scene.blocks.get(each));
  const detour = link.path === "tcp" ? "over TCP" : "relayed";
  const degradation = link.lossy ? `${formatPercent(link.loss)} loss` : detour;
  const problem = link.state === "established" ? degradation : "link down";
  const words = [problem, `${stops[0].group.name} – ${stops.at(-1).group.name}`];
  return { key: id, ids: [id], stops: stops.map(getHeaderStop), level, words, isDirected: false };
}

/** Build the failures' lines. Equal failures between two blocks share a line. */
function buildFailureLines(scene) {
  const getKey = ({ a, b, from, to, text }) => JSON.stringify([a, b, text, a === b && scene.cells.has(from) && to]);
  return groupBy(scene.failures, getKey).map(([key, failures]) => {
    const { a, b, text } = failures[0];
    const [client, server] = [scene.blocks.get(a), scene.blocks.get(b)];
    const pluck = (field) => failures.map((failure) => failure[field]);
    const end = pluck("to").some(Boolean) ? findStop(scene, server, pluck("to")) : getHeaderStop(server);
    const stops = [findStop(scene, client, pluck("from")), end];
    const level = pluck("level").reduce(getWorseLevel);
    const hasEnded = !pluck("isActive").includes(true);
    // The row of a server that is down already states the cause.
    const isMinor = hasEnded || pluck("to").every((id) => isDown(scene.cells.get(id)?.endpoint));
    const line = { key, ids: pluck("id"), stops, level, words: hasEnded ? [text, "ended"] : [text] };
    return { ...line, failures, hasEnded, isMinor, isFailure: true, isDirected: true };
  });
}

/** Limit and route traffic lines. Return {lines, shown, all, share, areFlows}. */
function limitLines(scene, candidates, { areFlows, troubled = [] }) {
  const busiest = candidates.sort(byRateDescending).slice(0, MAX_LINES);
  const traffic = busiest.map((each) => (each.stops ? each : buildEdgeLine(scene, each)));
  for (const line of traffic) line.share = line.rate / (traffic[0].rate || 1);
  const lines = routeLines(scene, [...traffic, ...troubled]);
  const share = sumRates(busiest) / sumRates(candidates);
  return { lines, shown: busiest.length, all: candidates.length, share, areFlows };
}

const hasTraffic = (edge) => edge.flows.length > 0 && edge.a !== edge.b;

/** Build the lines of the whole graph: the busiest traffic, and all failures and unhealthy links. */
export function buildOverview(scene) {
  const links = scene.edges.filter((edge) => edge.level).map((edge) => buildLinkLine(scene, edge));
  const troubled = [...links, ...buildFailureLines(scene)];
  if (scene.flows.length <= FEW_FLOWS && !REPLICA_GROUPINGS.includes(scene.by)) {
    return limitLines(scene, buildFlowLines(scene, scene.flows), { areFlows: true, troubled });
  }
  const inner = scene.flows.filter((flow) => scene.findBlock(flow.from) === scene.findBlock(flow.to));
  const isFew = scene.present.length <= FEW_GROUPS;
  const innerLines = scene.isRing || (inner.length > FEW_FLOWS && !isFew) ? [] : buildInnerLines(scene, inner);
  return limitLines(scene, [...scene.edges.filter(hasTraffic), ...innerLines], { areFlows: false, troubled });
}

/** Select the lines for the current search and viewport. Return {lines, shown, all, share, areFlows}. */
export function selectBaseLines(scene, overview, camera, foundIds) {
  if (foundIds) return selectFoundLines(scene, overview, foundIds);
  const isZoomedIn = !camera.autoFit && ROW_HEIGHT * camera.scale >= MIN_FLOW_ROW_HEIGHT;
  // The copy tells the caller that the lines were selected again.
  if (!isZoomedIn || scene.flows.length <= FEW_FLOWS) return { ...overview };
  const visible = new Set(scene.present.filter((block) => camera.intersects(block)));
  const flows = scene.flows.filter((flow) => {
    const [from, to] = [scene.findBlock(flow.from), scene.findBlock(flow.to)];
    return from !== to && (visible.has(from) || visible.has(to));
  });
  const selected = limitLines(scene, buildFlowLines(scene, flows), { areFlows: true });
  selected.lines.push(...overview.lines.filter((line) => line.level));
  return selected;
}

/** Select the traffic and the failures of the search results. */
function selectFoundLines(scene, overview, foundIds) {
  const isFound = (item) => touches(item, foundIds);
  const restrict = (edge) => {
    const flows = edge.flows.filter(isFound);
    return { ...edge, flows, rate: sumRates(flows) };
  };
  const { areFlows } = overview;
  const candidates = areFlows
    ? buildFlowLines(scene, scene.flows.filter(isFound))
    : scene.edges.map(restrict).filter(hasTraffic);
  const selected = limitLines(scene, candidates, { areFlows });
  selected.lines.push(...overview.lines.filter((line) => line.failures?.some(isFound)));
  return selected;
}

/** Compute the highlight for `id` and its `related` ids, or null if it is not drawn. `service` outlines replicas. */
export function computeHighlight(scene, overview, id, related) {
  const highlight = { id, blocks: new Set(), endpoints: new Set(), lines: [], service: "" };
  const add = (each) => {
    if (scene.cells.has(each)) highlight.endpoints.add(each);
    if (scene.findBlock(each)) highlight.blocks.add(scene.findBlock(each).id);
  };
  [id, ...related].forEach(add);
  const isOwn = (item) => item.from === id || item.to === id;
  const isEndpoint = !scene.blocks.has(id) && scene.findBlock(id);
  const troubled = overview.lines.filter((line) => line.level);
  if (isEndpoint) {
    if (scene.by === "host") highlight.service = scene.cells.get(id)?.endpoint.service;
    const flows = scene.flows.filter(isOwn);
    flows.flatMap((flow) => [flow.from, flow.to]).forEach(add);
    const traffic = overview.areFlows
      ? overview.lines.filter((line) => line.flows?.some(isOwn))
      : limitLines(scene, buildFlowLines(scene, flows), {}).lines;
    highlight.lines = [...traffic, ...troubled.filter((line) => line.failures?.some(isOwn))];
  } else {
    const edges = scene.edges.filter((edge) => edge.id === id || edge.a === id || edge.b === id);
    const flows = new Set(edges.flatMap((edge) => edge.flows));
    const traffic =
      overview.shown === overview.all
        ? overview.lines.filter((line) => line.flows?.some((flow) => flows.has(flow)))
        : limitLines(scene, edges.filter(hasTraffic), {}).lines;
    const isNamed = (line) =>
      line.ids.includes(id) ||
      line.stops.some(({ block }) => block.id === id) ||
      line.failures?.some(({ items }) => items.some((item) => item.id === id));
    highlight.lines = [...traffic, ...troubled.filter(isNamed)];
  }
  for (const { stops, failures = [] } of highlight.lines) {
    for (const { block } of stops) add(block.id);
    const own = scene.blocks.has(id) ? [] : failures.filter((failure) => !isEndpoint || isOwn(failure));
    own.flatMap((failure) => [failure.from, failure.to]).forEach(add);
  }
  return highlight.blocks.size > 0 ? highlight : null;
}

/** Return the id of the selectable line nearest to `point`, or null if none is within tolerance. */
export function findLineAt(lines, point, scale) {
  let nearest = { id: null, distance: HIT_TOLERANCE / scale };
  for (const { ids, legs } of lines.filter((line) => line.ids.length > 0)) {
    for (const { x, y } of samplePoints(legs.flat(), HIT_STEP / scale)) {
      const distance = Math.hypot(x - point.x, y - point.y);
      if (distance < nearest.distance) nearest = { id: ids[0], distance };
    }
  }
  return nearest.id;
}
