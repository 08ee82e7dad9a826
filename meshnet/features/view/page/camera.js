// The graph's viewport: pan, zoom, and conversion between graph and screen coordinates.

const MIN_SCALE = 0.05;
const MAX_SCALE = 8;

export class Camera {
  /** The graph point at the centre of the canvas, and the pixels per graph unit. */
  x = 0;
  y = 0;
  scale = 1;
  /** The canvas size in CSS pixels. */
  width = 0;
  height = 0;
  /** The camera fits the whole graph until the user pans or zooms. */
  autoFit = true;
  #target = null;

  screenX(x) {
    return (x - this.x) * this.scale + this.width / 2;
  }

  screenY(y) {
    return (y - this.y) * this.scale + this.height / 2;
  }

  toScreen({ x, y }) {
    return { x: this.screenX(x), y: this.screenY(y) };
  }

  toGraph({ x, y }) {
    return { x: (x - this.width / 2) / this.scale + this.x, y: (y - this.height / 2) / this.scale + this.y };
  }

  intersects({ left, top, width, height }) {
    const isInsideX = this.screenX(left + width) > 0 && this.screenX(left) < this.width;
    return isInsideX && this.screenY(top + height) > 0 && this.screenY(top) < this.height;
  }

  encloses({ left, top, width, height }) {
    const isInsideX = this.screenX(left) >= 0 && this.screenX(left + width) <= this.width;
    return isInsideX && this.screenY(top) >= 0 && this.screenY(top + height) <= this.height;
  }

  /** Resize the viewport around its top left corner, so that nothing jumps when the panel opens. */
  resize(width, height) {
    this.x += (width - this.width) / 2 / this.scale;
    this.y += (height - this.height) / 2 / this.scale;
    this.width = width;
    this.height = height;
  }

  /** Move to `boxes`. If they do not fit at `minScale`, show their left part. */
  animateTo(boxes, { minScale = MIN_SCALE, maxScale, margin, alignsTop = false }) {
    const left = Math.min(...boxes.map((box) => box.left));
    const right = Math.max(...boxes.map((box) => box.left + box.width));
    const top = Math.min(...boxes.map((box) => box.top));
    const bottom = Math.max(...boxes.map((box) => box.top + box.height));
    const legendHeight = 16;
    const scaleX = (this.width - 2 * margin) / (right - left);
    const scaleY = (this.height - 2 * margin - legendHeight) / (bottom - top);
    const scale = Math.max(minScale, Math.min(maxScale, scaleX, scaleY));
    const x = scale > scaleX ? left + (this.width / 2 - margin) / scale : (left + right) / 2;
    const y = alignsTop ? top + (this.height / 2 - margin) / scale : (top + bottom + legendHeight / scale) / 2;
    this.#target = { x, y, scale };
  }

  /** Move the given fraction of the remaining distance to the target. Return true while still moving. */
  animate(fraction) {
    const target = this.#target;
    if (!target) return false;
    for (const key of ["x", "y", "scale"]) this[key] += (target[key] - this[key]) * fraction;
    const pixelsOff = Math.hypot(target.x - this.x, target.y - this.y) * this.scale;
    if (pixelsOff >= 0.5 || Math.abs(target.scale / this.scale - 1) >= 0.002) return true;
    Object.assign(this, target);
    this.#target = null;
    return false;
  }

  drag(dx, dy) {
    this.#stopAutoFit();
    this.x -= dx / this.scale;
    this.y -= dy / this.scale;
  }

  /** Zoom by `factor` around the screen position `pixel`. */
  zoom(factor, pixel = { x: this.width / 2, y: this.height / 2 }) {
    this.#stopAutoFit();
    const before = this.toGraph(pixel);
    this.scale = Math.min(MAX_SCALE, Math.max(MIN_SCALE, this.scale * factor));
    const after = this.toGraph(pixel);
    this.x += before.x - after.x;
    this.y += before.y - after.y;
  }

  #stopAutoFit() {
    this.#target = null;
    this.autoFit = false;
  }
}
