// Entry point of the live view. Stream events and user actions update the state here, and `draw` renders it.

import { watchControls } from "./controls.js";
import { Filter } from "./filter.js";
import { GraphView } from "./graph.js";
import { ALL_GROUPS, groupMesh } from "./groups.js";
import { drawHeader } from "./header.js";
import { getGrouping, getSelectableId, qualifyId } from "./ids.js";
import { drawLegend } from "./legend.js";
import { ListView } from "./list.js";
import { announce, element } from "./markup.js";
import { Mesh, isInDeclaredService } from "./mesh.js";
import { drawHistoryGap, drawOnboarding, drawOutage } from "./notices.js";
import { CHOICES, GRAPH_VIEW, readOptions, watchOptions, writeOptions } from "./options.js";
import { DetailsPanel } from "./panel.js";
import { Playback, STEP_S } from "./playback.js";
import { isInEveryGrouping, revealItem, toggle } from "./reveal.js";
import { Search } from "./search.js";
import { SeriesCache } from "./series.js";
import { LiveStream } from "./stream.js";
import { drawTimeline } from "./timeline.js";
import { areAllCollapsed, drawToolbar, listGroupings } from "./toolbar.js";
import { hideTooltip, showTooltip } from "./tooltip.js";
import { TroubleBanner, findTroubles, getSubject } from "./troubles.js";

const ZOOM_STEP = 1.4;
// A starting node changes its host's addresses, which makes a browser on that host abort its requests.
const RELOAD_DELAY_MS = 5000;
// Must match the breakpoint in media.css.
const narrowScreen = matchMedia("(max-width: 760px)");

/** The current mesh, or null until the first snapshot. */
let live = null;
/** Identifies the page's files on the server, as of the first snapshot. */
let build = null;
let options = readOptions();
/** The default view, chosen once from the first snapshot and the screen width. */
let defaultView = null;
/** The default grouping, also chosen once, so that a new service does not rearrange the graph. */
let defaultGrouping = null;
let state = null;
let model = null;
let drawnLines = null;

const playback = new Playback(draw);
const search = new Search(draw);
const banner = new TroubleBanner(draw);
const list = new ListView();
const panel = new DetailsPanel(new SeriesCache(() => live.at, draw));

const graph = new GraphView(element("graph"), {
  select: (id) => select(id),
  getRelatedIds,
  onToggle: (id) => actions.toggleGroup(id),
  hover(id, event) {
    if (id && event.pointerType !== "touch") showTooltip(state.mesh, id, event);
    else hideTooltip();
  },
  drawn(lines) {
    drawnLines = lines;
    if (state.view === GRAPH_VIEW) drawLegend(state, lines);
  },
});

const stream = new LiveStream({
  snapshot(snapshot) {
    // The server has been upgraded. The URL preserves the view's state.
    if (snapshot.build !== (build ??= snapshot.build)) setTimeout(() => location.reload(), RELOAD_DELAY_MS);
    const isFirst = !live;
    live = new Mesh(snapshot);
    if (isFirst) {
      completeOptions();
      applyTime();
    }
    update();
  },
  delta(delta) {
    live.apply(delta);
    update();
  },
  outage: drawConnection,
});

/** Resolve the options from the URL that depend on the mesh. */
function completeOptions() {
  const hasServices = [...live.endpoints.values()].some(isInDeclaredService);
  // The graph of a large mesh omits hosts, and would therefore show only parts of its services.
  defaultGrouping ??= hasServices && live.omitted.hosts === 0 ? "service" : "host";
  options.on = qualifyId(live, options.on);
  const needsGrouping = options.on && !isInEveryGrouping(live, options.on);
  options.by ||= needsGrouping ? getGrouping(options.on) : defaultGrouping;
}

function applyWindow() {
  stream.subscribe(options.window);
  playback.setWindow(options.window);
}

/** Replay the time in the URL, or return to the present if it has none. */
function applyTime() {
  if (options.at) playback.goTo(Number(options.at));
  else playback.leave();
}

function update() {
  banner.update(live);
  playback.retryFailedRequest();
  const isLarge = live.omitted.hosts > 0;
  defaultView ??= isLarge || narrowScreen.matches ? "list" : GRAPH_VIEW;
  draw();
}

function draw() {
  if (!live) return;
  const mesh = playback.mesh ?? live;
  const isLive = mesh === live;
  const view = options.view || defaultView;
  const filter = new Filter(mesh, options);
  const found = search.find(mesh, options.find, { isLive, filter });
  const playbackTime = isLive ? null : mesh.at;
  state = { mesh, live, view, options, found, filter, playbackTime, isNarrow: narrowScreen.matches };

  document.body.dataset.view = view;
  drawConnection();
  drawHeader(state);
  banner.draw(state);
  drawHistoryGap(live, playback);
  drawOnboarding(mesh);
  panel.draw(playback.hasNoData ? { ...state, options: { ...options, on: "" } } : state);
  drawLegend(state, view === GRAPH_VIEW ? drawnLines : null);
  if (view === "list") {
    list.draw(state);
  } else {
    model = groupMesh(mesh, options);
    const { isNarrow } = state;
    graph.show({ model, network: mesh.network, isLive, isNarrow, foundIds: found?.ids, selected: options.on });
  }
  drawToolbar(state, view === GRAPH_VIEW ? model : null);
  options.at = playback.time === null ? "" : String(Math.round(playback.time));
  writeOptions(options, defaultGrouping, state.isNarrow && Boolean(panel.shown));
}

function drawConnection() {
  const { outage } = stream;
  document.body.dataset.state = live ? "live" : "loading";
  document.body.classList.toggle("disconnected", Boolean(outage));
  drawOutage(outage, live);
  if (live) drawTimeline(live, playback, Boolean(outage));
}

/** Return the ids to highlight with `id`: the ends of a link, and everything that its troubles refer to. */
function getRelatedIds(id) {
  const { mesh } = state;
  const link = mesh.links.get(id);
  const own = findTroubles(mesh, id).filter(({ about }) => mesh.endpoints.has(id) || !about.slice(1).includes(id));
  const ids = [...(link ? [link.a, link.b] : []), ...own.flatMap((trouble) => trouble.about)];
  return ids.map((each) => getSelectableId(mesh, each));
}

/** Return the id under which the graph draws an item. All failures between the same ends share one edge. */
function getDrawnId(id) {
  return model.failures.find(({ items }) => items.some((failure) => failure.id === id))?.id ?? id;
}

function select(id, { reveal = false } = {}) {
  options.on = id ?? "";
  hideTooltip();
  draw();
  if (id && reveal && state.view === GRAPH_VIEW) graph.bringIntoView([getDrawnId(id), ...getRelatedIds(id)]);
  if (!panel.shown) return;
  announce(`${panel.shown.kind} ${panel.shown.name}`);
  if (narrowScreen.matches) panel.focus();
}

function setQuery(query) {
  element("find").value = query;
  actions.find(query);
}

const viewElement = () => element(state.view === GRAPH_VIEW ? "graph" : "list");

const actions = {
  select: (id) => select(id),
  close: () => select(null),

  /** Select `id`, after changing the options that hide it. */
  goTo(id) {
    options = revealItem(state.mesh, options, id);
    select(options.on, { reveal: true });
  },
  goToTrouble: (id) => actions.goTo(getSubject(state.mesh, state.mesh.troubles.get(id))),
  selectNeighbour: (direction) => select(graph.findNeighbour(options.on, direction), { reveal: true }),
  descend: () => select(graph.getChild(options.on) ?? options.on),

  /** Handle Escape: clear the search, the selection, the playback time or the zoom, one per key press. */
  escape() {
    const isInGraph = document.activeElement === element("graph");
    const isCovered = narrowScreen.matches && panel.shown;
    if (element("find").value && !isCovered) setQuery("");
    else if (options.on) select(isInGraph ? graph.getParent(options.on) : null);
    else if (playback.time !== null) actions.goLive();
    else graph.fit();
  },

  setOption(choice, value) {
    const hadFocus = viewElement().contains(document.activeElement);
    options[choice] = value;
    applyWindow();
    if (choice === "by" && !isInEveryGrouping(state.mesh, options.on)) options.on = "";
    hideTooltip();
    draw();
    if (hadFocus) viewElement().focus({ preventScroll: true });
  },
  cycleOption(choice, step, movesFocus = false) {
    const values = choice === "by" ? listGroupings(state.mesh, options) : Object.keys(CHOICES[choice]);
    const index = values.indexOf(choice === "view" ? state.view : options[choice]);
    actions.setOption(choice, values.at((index + step) % values.length));
    if (movesFocus) document.querySelector(`[data-choice=${choice}][aria-checked=true]`).focus();
  },
  nextGrouping: () => actions.cycleOption(state.view === GRAPH_VIEW ? "by" : "rows", 1),

  toggleGroup(id) {
    options.collapsed = toggle(options.collapsed, id);
    draw();
  },
  toggleAllGroups: () => actions.setOption("collapsed", areAllCollapsed(model) ? [] : [ALL_GROUPS]),

  toggleFilter: (id) => actions.setOption("only", toggle(options.only, id)),
  toggleSystem: () => actions.setOption("system", options.system ? "" : "hide"),
  clearFilter() {
    Object.assign(options, { only: [], system: "" });
    draw();
  },
  toggleOptions() {
    element("disclose").ariaExpanded = String(element("disclose").ariaExpanded !== "true");
  },
  redraw: draw,

  find(query) {
    options.find = query.trim();
    draw();
  },
  revealResults() {
    const { found } = state;
    if (!found) return;
    if (found.ids.size === 1) actions.goTo([...found.ids][0]);
    else if (state.view === GRAPH_VIEW) graph.bringIntoView([...found.ids]);
  },
  blurSearch: () => viewElement().focus({ preventScroll: true }),
  listEndpoints(query) {
    Object.assign(options, { view: "list", rows: "things", on: "" });
    setQuery(query);
  },

  seek(seconds) {
    if (seconds < STEP_S) playback.leave();
    else playback.goTo(live.at - seconds);
    // The full redraw follows when the snapshot arrives.
    if (playback.time === null) draw();
    else drawConnection();
  },
  replay(time) {
    playback.goTo(Math.min(Number(time), live.at));
    drawConnection();
  },
  goLive() {
    // The button is about to be disabled.
    if (document.activeElement === element("live")) element("scrub").focus();
    actions.seek(0);
  },

  sortBy(heading) {
    options.sort = list.sortBy(heading, options);
    draw();
  },
  moveInList: (step) => list.moveFocus(step),
  expand(title) {
    panel.expanded.add(title);
    draw();
  },
  toggleSymptoms(id) {
    banner.unfolded = toggle(banner.unfolded, id);
    draw();
  },
  toggleTroubles() {
    banner.isExpanded = !banner.isExpanded;
    draw();
  },

  zoomIn: () => graph.zoom(ZOOM_STEP),
  zoomOut: () => graph.zoom(1 / ZOOM_STEP),
  fit: () => graph.showAll(),
};

watchControls(actions);
narrowScreen.addEventListener("change", draw);
watchOptions((changed) => {
  options = changed;
  if (live) completeOptions();
  applyWindow();
  if (live) applyTime();
  setQuery(options.find);
}, draw);
element("find").value = options.find;
applyWindow();

// Hooks for browser tests and benchmarks.
window.liveView = { graph, stream, mesh: () => state?.mesh, model: () => model };
