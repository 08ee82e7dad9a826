// Pointer and touch gestures on the canvas: hover, tap, drag, pinch and wheel.

// A press that moves at most this many pixels is a tap.
const TAP_SLOP = 4;
const PIXELS_PER_WHEEL_LINE = 32;

/**
 * Dispatch gestures to `handlers`: hover(pixel or null, event), tap(pixel), doubleTap(pixel), drag(dx, dy),
 * zoom(factor, pixel), and toggle() for the space bar.
 */
export function watchGestures(canvas, handlers) {
  const pressed = new Map();
  let travelled = 0;

  const getPixel = (event) => {
    const { left, top } = canvas.getBoundingClientRect();
    return { x: event.clientX - left, y: event.clientY - top };
  };
  const distance = (one, other) => Math.hypot(one.x - other.x, one.y - other.y);

  canvas.addEventListener("pointerdown", (event) => {
    if (event.button !== 0) return;
    canvas.setPointerCapture(event.pointerId);
    pressed.set(event.pointerId, getPixel(event));
    travelled = pressed.size > 1 ? Infinity : 0;
  });

  canvas.addEventListener("pointermove", (event) => {
    const pixel = getPixel(event);
    const before = pressed.get(event.pointerId);
    if (!before) {
      handlers.hover(pixel, event);
      return;
    }
    pressed.set(event.pointerId, pixel);
    travelled += distance(pixel, before);
    const other = [...pressed.values()].find((each) => each !== pixel);
    if (other) {
      handlers.zoom(distance(pixel, other) / distance(before, other) || 1, other);
    } else if (travelled > TAP_SLOP) {
      handlers.hover(null, event);
      handlers.drag(pixel.x - before.x, pixel.y - before.y);
    }
  });

  canvas.addEventListener("pointerup", (event) => {
    if (pressed.delete(event.pointerId) && travelled <= TAP_SLOP) handlers.tap(getPixel(event));
  });
  canvas.addEventListener("pointercancel", (event) => pressed.delete(event.pointerId));
  canvas.addEventListener("pointerleave", (event) => handlers.hover(null, event));
  canvas.addEventListener("dblclick", (event) => handlers.doubleTap(getPixel(event)));
  canvas.addEventListener("keydown", (event) => {
    if (event.key !== " ") return;
    event.preventDefault();
    handlers.toggle();
  });

  const onWheel = (event) => {
    event.preventDefault();
    const pixels = event.deltaY * (event.deltaMode === WheelEvent.DOM_DELTA_PIXEL ? 1 : PIXELS_PER_WHEEL_LINE);
    // A touchpad pinch arrives as Ctrl+wheel events with smaller deltas.
    handlers.zoom(Math.exp(-pixels * (event.ctrlKey ? 0.01 : 0.0016)), getPixel(event));
  };
  canvas.addEventListener("wheel", onWheel, { passive: false });
}
