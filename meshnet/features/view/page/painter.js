// Canvas drawing in the style sheet's colours and font: truncated text and severity icons.

import { ICONS } from "./severity.js";

const COLOURS = ["bg", "surface", "fg", "fg-2", "line-2", "accent", "bad", "warn", "note", "heat"];
// The width in pixels of one letter and an ellipsis.
const MIN_TEXT_WIDTH = 14;
const MAX_CACHED_WIDTHS = 10_000;

const PATHS = Object.fromEntries(
  Object.entries(ICONS).map(([level, { shape, sign }]) => [level, [new Path2D(shape), sign && new Path2D(sign)]]),
);

/** Return {colours, family} from computed styles, because only the browser can resolve forced system colours. */
export function readTheme(canvas) {
  const colours = {};
  for (const name of COLOURS) {
    canvas.style.color = `var(--${name})`;
    colours[name] = getComputedStyle(canvas).color;
  }
  return { colours, family: getComputedStyle(canvas).fontFamily };
}

export class Painter {
  #family = "";
  #font = "";
  #widths = new Map();

  constructor(canvas) {
    this.canvas = canvas;
    // An opaque canvas is copied instead of blended, which matters without a GPU.
    this.context = canvas.getContext("2d", { alpha: false });
  }

  /** Clear the canvas and set its units to CSS pixels. */
  begin({ width, height }, { colours, family }) {
    const { canvas, context } = this;
    const [sizeX, sizeY] = [Math.round(width * devicePixelRatio), Math.round(height * devicePixelRatio)];
    if (canvas.width !== sizeX || canvas.height !== sizeY) Object.assign(canvas, { width: sizeX, height: sizeY });
    this.colours = colours;
    this.#family = family;
    this.#font = "";
    context.setTransform(sizeX / width, 0, 0, sizeY / height, 0, 0);
    context.globalAlpha = 1;
    context.fillStyle = colours.bg;
    context.fillRect(0, 0, width, height);
  }

  /** Draw `text`, truncated to `maxWidth` pixels (or omitted, with `noTruncate`). Return the width used. */
  drawText(text, x, y, maxWidth, { size, weight = 400, colour = "fg", align = "left", noTruncate = false }) {
    if (maxWidth < MIN_TEXT_WIDTH) return 0;
    this.#setFont(size, weight);
    if (noTruncate && this.#measure(text) > maxWidth) return 0;
    const fitting = this.#truncate(text, maxWidth);
    this.context.textAlign = align;
    this.context.fillStyle = this.colours[colour];
    this.context.fillText(fitting, x, y, maxWidth);
    return Math.min(maxWidth, this.#measure(fitting));
  }

  measure(text, { size, weight = 400 }) {
    this.#setFont(size, weight);
    return this.#measure(text);
  }

  drawIcon(level, x, y, size) {
    const { context, colours } = this;
    const [shape, sign] = PATHS[level];
    context.save();
    context.translate(x - size / 2, y - size / 2);
    context.scale(size / 16, size / 16);
    Object.assign(context, { lineWidth: 2, lineJoin: "round", lineCap: "round" });
    context.fillStyle = sign ? colours[level] : colours.surface;
    context.fill(shape);
    context.strokeStyle = sign ? colours.surface : colours[level];
    context.stroke(sign ?? shape);
    context.restore();
  }

  #setFont(size, weight) {
    // Quantise the size, or zooming would rasterise and measure a new font on every frame.
    const font = `${weight} ${Math.round(size * 2) / 2}px ${this.#family}`;
    if (font !== this.#font) this.context.font = this.#font = font;
  }

  #measure(text) {
    const key = `${this.#font} ${text}`;
    if (this.#widths.size > MAX_CACHED_WIDTHS) this.#widths.clear();
    if (!this.#widths.has(key)) this.#widths.set(key, this.context.measureText(text).width);
    return this.#widths.get(key);
  }

  /** Truncate in the middle ("catalog-17" to "cat…-17"), because the suffix distinguishes replicas. */
  #truncate(text, maxWidth) {
    const width = this.#measure(text);
    if (width <= maxWidth) return text;
    const [tail] = /[-:.]\w{1,5}$|\w{0,2}$/.exec(text.slice(-6));
    const head = [...text.slice(0, text.length - tail.length)];
    let length = Math.min(head.length - 1, Math.ceil((text.length * maxWidth) / width));
    const cut = () => `${head.slice(0, length).join("")}…${tail}`;
    while (length > 1 && this.#measure(cut()) > maxWidth) length--;
    if (length > 0 && this.#measure(cut()) <= maxWidth) return cut();
    // The canvas would otherwise condense the text to fit.
    let end = [...(length > 0 ? tail : text)];
    while (end.length > 0 && this.#measure(`…${end.join("")}`) > maxWidth) end = end.slice(1);
    return `…${end.join("")}`;
  }
}
