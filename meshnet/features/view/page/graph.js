// The graph view. It combines scene, camera and gestures, and draws only on a change or during an animation.

import { Camera } from "./camera.js";
import { MIN_TOGGLE_HEADER_HEIGHT, drawBlocks, getBlockBrightness, getCellBrightness } from "./drawblocks.js";
import { drawLines, drawStubs } from "./drawlines.js";
import { watchGestures } from "./gestures.js";
import { drawLabels, findLabelAt, getLabelRoom, placeLabels } from "./labels.js";
import { HEADER_HEIGHT } from "./layout.js";
import { LineLayer } from "./linelayer.js";
import { buildOverview, computeHighlight, findLineAt } from "./lines.js";
import { Painter, readTheme } from "./painter.js";
import { Placement } from "./placement.js";
import { Scene, getCentre } from "./scene.js";

// The dot animation stops after this time, so that an idle page draws only when data arrives.
const DOTS_MS = 5000;
// Time constant of the exponential easing, which is independent of the frame rate.
const EASING_MS = 75;
// A gesture counts as ongoing for this long after its last event.
const GESTURE_MS = 120;
// Above this number of lines, animated dots would be clutter.
const MAX_DOTTED_LINES = 12;
const MIN_READABLE_HEADER_HEIGHT = 12;
// From this scale on, cells show their names.
const MIN_NAMED_SCALE = 1.05;

const reducedMotion = matchMedia("(prefers-reduced-motion: reduce)");

export class GraphView {
  stats = { frames: 0, ms: 0 };
  #camera = new Camera();
  #lineLayer = new LineLayer();
  #scene = null;
  #overview = null;
  /** The placed labels, and the base lines and the highlight for which they were placed. */
  #labels = { placed: [] };
  #placementsByKey = new Map();
  /** A filtered graph would be mostly gaps in the stored layout, so it has a temporary one. */
  #filteredPlacement = null;
  #painter;
  #theme;
  #props = null;
  #model = null;
  #hovered = null;
  #highlight = null;
  #highlightedAt = 0;
  #movedAt = -Infinity;
  #drawnAt = 0;
  #isQueued = false;
  #showsAll = false;

  /** `handlers` has select(id or null), hover(id or null, event), onToggle(id), getRelatedIds(id) and drawn(lines). */
  constructor(canvas, handlers) {
    this.handlers = handlers;
    this.#painter = new Painter(canvas);
    this.#watchTheme(canvas);
    new ResizeObserver(() => this.#update()).observe(canvas);
    watchGestures(canvas, {
      hover: (pixel, event) => this.#hover(pixel && this.#idAt(pixel), event),
      tap: (pixel) => this.#tap(pixel),
      doubleTap: (pixel) => this.#findToggleAt(pixel) || this.zoom(2, pixel),
      toggle: () => this.#toggleSelection(),
      drag: (dx, dy) => this.#move(() => this.#camera.drag(dx, dy)),
      zoom: (factor, pixel) => this.zoom(factor, pixel),
    });
  }

  /** Display {model, network, isLive, isNarrow, foundIds, selected}, where `model` comes from groups.js. */
  show(props) {
    if (props.selected !== this.#props?.selected) this.#hovered = null;
    this.#props = props;
    this.#update();
  }

  /** Show the whole graph, even if its names become too small. */
  showAll() {
    this.#showsAll = true;
    this.fit();
  }

  fit() {
    this.#camera.autoFit = true;
    if (this.#scene?.present.length > 0) {
      const boxes = [...this.#scene.present, ...getLabelRoom(this.#overview.lines)];
      const { isNarrow } = this.#props;
      const minScale = isNarrow && !this.#showsAll ? MIN_NAMED_SCALE : undefined;
      this.#camera.animateTo(boxes, { minScale, maxScale: 2.7, margin: 26, alignsTop: isNarrow });
    }
    this.#queueFrame();
  }

  zoom(factor, pixel) {
    this.#move(() => this.#camera.zoom(factor, pixel));
  }

  /** Pan and zoom just enough to make the given items visible and readable. */
  bringIntoView(ids) {
    const camera = this.#camera;
    const ends = this.#scene?.failures.filter(({ id }) => ids.includes(id)).flatMap(({ a, b }) => [a, b]) ?? [];
    const blocks = [...new Set([...ids, ...ends].map((id) => this.#scene?.findBlock(id)))].filter(Boolean);
    const isReadable = HEADER_HEIGHT * camera.scale > MIN_READABLE_HEADER_HEIGHT;
    const areVisible = camera.autoFit || blocks.every((block) => camera.encloses(block));
    if (blocks.length === 0 || (isReadable && areVisible)) return;
    camera.autoFit = false;
    camera.animateTo(blocks, { maxScale: 1.8, margin: Math.min(90, camera.width / 8, camera.height / 8) });
    this.#queueFrame();
  }

  findNeighbour(id, direction) {
    return this.#scene?.findNeighbour(id, direction);
  }

  getChild(id) {
    return this.#scene?.getFirstCell(id);
  }

  getParent(id) {
    return this.#scene?.cells.get(id)?.block.id;
  }

  /** Return {name: [x, y]} for all blocks, for tests, which cannot inspect a canvas. */
  getPositions() {
    const blocks = this.#scene?.present ?? [];
    return Object.fromEntries(blocks.map(({ group, x, y }) => [group.name, [Math.round(x), Math.round(y)]]));
  }

  /** Return {name, slot, pixel, isBright} for each block and cell, for tests. */
  getContents() {
    const frame = { highlight: this.#highlight, foundIds: this.#props?.foundIds };
    const describe = (box, name, brightness) => {
      const pixel = this.#camera.toScreen(box.group ? { x: box.x, y: box.top + HEADER_HEIGHT / 2 } : getCentre(box));
      return { name, slot: box.slot, pixel, isBright: brightness === 1 };
    };
    const describeBlock = (block) => describe(block, block.group.name, getBlockBrightness(frame, block));
    const describeCell = (cell) =>
      describe(cell, cell.endpoint.name, getBlockBrightness(frame, cell.block) * getCellBrightness(frame, cell));
    return {
      blocks: (this.#scene?.present ?? []).map(describeBlock),
      cells: [...(this.#scene?.cells.values() ?? [])].map(describeCell),
    };
  }

  #watchTheme(canvas) {
    this.#theme = readTheme(canvas);
    for (const query of ["(prefers-color-scheme: dark)", "(forced-colors: active)"]) {
      matchMedia(query).addEventListener("change", () => {
        this.#theme = readTheme(canvas);
        this.#update();
      });
    }
  }

  #update() {
    const { clientWidth: width, clientHeight: height } = this.#painter.canvas;
    if (!this.#props || width === 0 || height === 0) return;
    const { model } = this.#props;
    const isNew = model.by !== this.#model?.by || model.filterKey !== this.#model.filterKey;
    this.#camera.resize(width, height);
    if (isNew) {
      this.#scene = new Scene(model.by);
      this.#filteredPlacement = model.filterKey ? new Placement() : null;
    }
    if (model !== this.#model) {
      this.#model = model;
      const placement = this.#getPlacement();
      placement.assign(model, { width, height });
      this.#scene.update(model, placement);
      this.#overview = buildOverview(this.#scene);
    }
    if (isNew || this.#camera.autoFit) this.fit();
    if (isNew) this.#camera.animate(1);
    this.#lineLayer.invalidate();
    this.#updateHighlight();
  }

  #getPlacement() {
    const { model, network, isLive } = this.#props;
    const key = `${model.by} ${network}`;
    if (!this.#placementsByKey.has(key)) this.#placementsByKey.set(key, Placement.load(network, model.by));
    const placement = this.#filteredPlacement ?? this.#placementsByKey.get(key);
    return isLive ? placement : placement.copy();
  }

  #idAt(pixel) {
    if (!this.#scene) return null;
    const point = this.#camera.toGraph(pixel);
    return (
      this.#scene.at(point) ??
      findLabelAt(this.#labels.placed, point, this.#camera.scale) ??
      findLineAt(this.#lineLayer.drawn.lines, point, this.#camera.scale)
    );
  }

  #findToggleAt(pixel) {
    const isDrawn = HEADER_HEIGHT * this.#camera.scale > MIN_TOGGLE_HEADER_HEIGHT;
    return isDrawn && this.#scene?.findToggleAt(this.#camera.toGraph(pixel));
  }

  #tap(pixel) {
    const toggled = this.#findToggleAt(pixel);
    if (toggled) this.handlers.onToggle(toggled);
    else this.handlers.select(this.#idAt(pixel));
  }

  #toggleSelection() {
    const block = this.#scene?.findBlock(this.#props.selected);
    if (block?.group.endpoints.length > 0) this.handlers.onToggle(block.id);
  }

  #hover(id, event) {
    this.#painter.canvas.classList.toggle("hovering", Boolean(id));
    this.handlers.hover(id, event);
    if (id === this.#hovered) return;
    this.#hovered = id;
    this.#updateHighlight();
  }

  #move(change) {
    change();
    this.#movedAt = performance.now();
    this.#queueFrame();
  }

  #updateHighlight() {
    const id = this.#hovered ?? this.#props.selected;
    if (id !== this.#highlight?.id) this.#highlightedAt = performance.now();
    this.#highlight = id ? computeHighlight(this.#scene, this.#overview, id, this.handlers.getRelatedIds(id)) : null;
    this.#queueFrame();
  }

  #queueFrame() {
    if (this.#isQueued || !this.#scene) return;
    this.#isQueued = true;
    requestAnimationFrame(() => {
      this.#isQueued = false;
      const startedAt = performance.now();
      const needsFrame = this.#drawFrame(startedAt);
      this.#drawnAt = startedAt;
      this.stats.frames++;
      this.stats.ms += performance.now() - startedAt;
      if (needsFrame) this.#queueFrame();
    });
  }

  /** Draw one frame. Return true if an animation needs another. */
  #drawFrame(now) {
    const step = reducedMotion.matches ? 1 : 1 - Math.exp(-Math.min(100, now - this.#drawnAt) / EASING_MS);
    let isFading = false;
    const fade = (item, key, target) => {
      const next = (item[key] ?? target) * (1 - step) + target * step;
      const isDone = Math.abs(target - next) < 0.02;
      isFading ||= !isDone;
      return (item[key] = isDone ? target : next);
    };
    const { foundIds, selected } = this.#props;
    const highlight = this.#highlight;
    const [painter, camera, scene] = [this.#painter, this.#camera, this.#scene];
    const frame = { painter, camera, scene, overview: this.#overview, highlight, foundIds, selected, fade };

    const isAnimating = this.#camera.animate(step);
    const linesBefore = this.#lineLayer.drawn;
    this.#painter.begin(this.#camera, this.#theme);
    const isExact = this.#lineLayer.draw(frame, this.#theme, isAnimating || now - this.#movedAt < GESTURE_MS);
    drawBlocks(frame);
    drawStubs(frame, this.#lineLayer.drawn.lines);
    const isDotted = highlight?.lines.length <= MAX_DOTTED_LINES && highlight.lines.some((line) => line.hasDots);
    const hasDots = isDotted && !reducedMotion.matches && now - this.#highlightedAt < DOTS_MS;
    if (highlight) drawLines(frame, highlight.lines, { isHighlighted: true, dotsAt: hasDots ? now : null });
    drawLabels(frame, this.#getLabels(frame));
    if (this.#lineLayer.drawn !== linesBefore) this.handlers.drawn(this.#lineLayer.drawn);
    return isAnimating || isFading || hasDots || !isExact;
  }

  #getLabels(frame) {
    const { highlight } = frame;
    const { drawn } = this.#lineLayer;
    const { base, placed } = this.#labels;
    if (drawn === this.#labels.drawn && highlight === this.#labels.highlight) return placed;
    const own = drawn === this.#labels.drawn ? base : placeLabels(frame, drawn.lines);
    // A label keeps its place while it is highlighted, so that it stays under the pointer.
    const kept = own.filter(({ line }) => !highlight || line.level || highlight.lines.includes(line));
    const added = highlight ? placeLabels(frame, highlight.lines, kept) : [];
    this.#labels = { drawn, highlight, base: own, placed: [...kept, ...added] };
    return this.#labels.placed;
  }
}
