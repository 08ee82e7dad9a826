// Maps clicks, key presses and input events to the actions in app.js.

import { announce, element } from "./markup.js";
import { load, save } from "./storage.js";

const COPIED_MS = 1200;
const PAGE_ROWS = 20;

const ARROWS = new Map([
  ["ArrowLeft", { x: -1, y: 0 }],
  ["ArrowRight", { x: 1, y: 0 }],
  ["ArrowUp", { x: 0, y: -1 }],
  ["ArrowDown", { x: 0, y: 1 }],
]);
const ROW_STEPS = new Map([
  ["ArrowUp", -1],
  ["ArrowDown", 1],
  ["PageUp", -PAGE_ROWS],
  ["PageDown", PAGE_ROWS],
  ["Home", -Infinity],
  ["End", Infinity],
]);

export function watchControls(actions) {
  document.addEventListener("click", (event) => {
    const control = event.target.closest("[data-action]");
    if (!control) return;
    const { action, value, choice } = control.dataset;
    if (action === "copy") copy(control, value);
    else if (action === "setOption") actions.setOption(choice, value);
    else actions[action](value);
  });

  element("find").addEventListener("input", (event) => actions.find(event.target.value));
  element("search").addEventListener("submit", (event) => {
    event.preventDefault();
    actions.revealResults();
  });
  for (const choice of ["by", "colour", "window"]) {
    element(choice).addEventListener("change", (event) => actions.setOption(choice, event.target.value));
  }
  watchFilterMenu(actions);
  element("scrub").addEventListener("input", (event) => actions.seek(-event.target.valueAsNumber));

  element("shortcuts").checked = load("letters") !== false;
  element("shortcuts").addEventListener("change", (event) => save("letters", event.target.checked));
  document.addEventListener("keydown", (event) => {
    if (event.ctrlKey || event.metaKey || event.altKey || element("help").open) return;
    const handler = document.body.dataset.state !== "loading" && getKeyHandler(event, actions);
    if (!handler) return;
    event.preventDefault();
    handler();
  });
}

function watchFilterMenu(actions) {
  const menu = element("filter");
  element("system").addEventListener("change", actions.toggleSystem);
  menu.addEventListener("toggle", actions.redraw);
  element("filter-query").addEventListener("input", actions.redraw);
  element("filter-by").addEventListener("change", () => {
    element("filter-query").value = "";
    actions.redraw();
  });
  // On a phone the menu is in the flow, so closing it on pointerdown would move the target of the tap.
  for (const type of ["click", "keyup"]) {
    document.addEventListener(type, (event) => (menu.open &&= event.composedPath().includes(menu)));
  }
}

function closeFilterMenu() {
  element("filter").open = false;
  element("filter").querySelector("summary").focus();
}

/** Return the handler for a key press, or a falsy value to leave the key to the browser. */
function getKeyHandler({ key, target }, actions) {
  const isTyping = target === element("find");
  if (key === "Escape" && element("filter").open) return closeFilterMenu;
  if (key === "Escape") return isTyping && !target.value ? actions.blurSearch : actions.escape;
  // A drop-down list selects an entry by its first letters.
  if (target.matches("[type=search], select")) return null;
  if (key === "?") return () => element("help").showModal();
  // Single-character shortcuts can be disabled, because speech input triggers them accidentally.
  if (key.length === 1) return element("shortcuts").checked && getShortcutHandler(key, actions);

  const arrow = ARROWS.get(key);
  if (target === element("graph")) {
    if (key === "Enter") return actions.descend;
    return arrow && (() => actions.selectNeighbour(arrow));
  }
  const { role, dataset } = target;
  if (role === "radio") return arrow && (() => actions.cycleOption(dataset.choice, arrow.x + arrow.y, true));
  if (target.closest("#list tbody") && ROW_STEPS.has(key)) return () => actions.moveInList(ROW_STEPS.get(key));
  return null;
}

function getShortcutHandler(key, actions) {
  const search = () => {
    element("find").focus();
    element("find").select();
  };
  return {
    "/": search,
    v: () => actions.cycleOption("view", 1),
    g: actions.nextGrouping,
    "+": actions.zoomIn,
    "=": actions.zoomIn,
    "-": actions.zoomOut,
    0: actions.fit,
  }[key];
}

async function copy(control, text) {
  try {
    await navigator.clipboard.writeText(text);
  } catch {
    // The Clipboard API is unavailable over plain HTTP.
    getSelection().selectAllChildren(control.closest(".command")?.querySelector("code") ?? control);
    announce("Selected: press Control C to copy");
    return;
  }
  announce("Copied");
  control.classList.add("done");
  setTimeout(() => control.classList.remove("done"), COPIED_MS);
}
