// Caches the base lines on an offscreen canvas, because curves are the slowest shapes to draw without a GPU. A
// highlight change only copies the cache, and a camera move translates and scales it.

import { drawLines } from "./drawlines.js";
import { selectBaseLines } from "./lines.js";
import { Painter } from "./painter.js";

// The maximum fraction of time spent on re-rendering while the camera moves.
const MAX_RENDER_FRACTION = 0.15;
const MAX_STALE_MS = 400;

export class LineLayer {
  /** The result of `selectBaseLines` for the cached lines. */
  drawn = { lines: [], shown: 0, all: 0 };
  #painter = new Painter(document.createElement("canvas"));
  /** The camera position, time and duration of the last render. */
  #rendered = null;

  invalidate() {
    this.#rendered = null;
  }

  /** Copy the cached lines to the frame. Return false if the copy is approximate and needs another frame. */
  draw(frame, theme, isMoving) {
    const { painter, camera, highlight } = frame;
    const isExact = () => ["x", "y", "scale"].every((key) => this.#rendered[key] === camera[key]);
    if (!this.#rendered || !(isExact() || (isMoving && this.#isRecent()))) this.#render(frame, theme);

    const { x, y, scale } = this.#rendered;
    const zoom = camera.scale / scale;
    const [width, height] = [camera.width * zoom, camera.height * zoom];
    const [left, top] = [camera.screenX(x) - width / 2, camera.screenY(y) - height / 2];
    painter.context.globalAlpha = highlight ? 0.3 : 1;
    painter.context.imageSmoothingEnabled = false;
    painter.context.drawImage(this.#painter.canvas, left, top, width, height);
    this.#rendered.tookMs ??= performance.now() - this.#rendered.at;
    return isExact();
  }

  #isRecent() {
    return performance.now() - this.#rendered.at < Math.min(MAX_STALE_MS, this.#rendered.tookMs / MAX_RENDER_FRACTION);
  }

  #render(frame, theme) {
    const { camera, scene, overview, foundIds } = frame;
    // The browser rasterises lazily, so `tookMs` is known only after the first copy.
    this.#rendered = { x: camera.x, y: camera.y, scale: camera.scale, at: performance.now() };
    this.drawn = selectBaseLines(scene, overview, camera, foundIds);
    this.#painter.begin(camera, theme);
    drawLines({ ...frame, painter: this.#painter }, this.drawn.lines, { isHighlighted: false });
  }
}
