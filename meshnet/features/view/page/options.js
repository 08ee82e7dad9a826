// The user's view options, mirrored in the URL fragment so that a view can be shared.

import { isDimension } from "./dimensions.js";
import { METRICS } from "./heat.js";
import { parseGroupId } from "./ids.js";

export const GRAPH_VIEW = "picture";
/** The enumerated options, with a label for each URL value. */
export const CHOICES = {
  view: { [GRAPH_VIEW]: "Graph", list: "List" },
  rows: { things: "Containers", hosts: "Hosts", links: "Connections", services: "Services", failures: "Failures" },
  window: { 15: "15 s", 60: "1 min", 300: "5 min", 900: "15 min" },
};

// If `view` or `by` is unset, the page chooses it to suit the screen and the mesh. An array is a repeatable option.
const DEFAULTS = {
  view: "",
  by: "",
  rows: "things",
  window: "60",
  colour: "",
  system: "",
  only: [],
  collapsed: [],
  on: "",
  find: "",
  sort: [],
  at: "",
};

const VALIDATORS = new Map([
  ["at", (value) => /^\d{1,10}$/.test(value)],
  ["by", isDimension],
  ["colour", (value) => METRICS.has(value)],
  ["system", (value) => value === "hide"],
  ["only", (value) => parseGroupId(value) !== null],
]);

function isValid(name, value) {
  if (VALIDATORS.has(name)) return VALIDATORS.get(name)(value);
  return Object.hasOwn(CHOICES, name) ? Object.hasOwn(CHOICES[name], value) : Object.hasOwn(DEFAULTS, name);
}

/**
 * Parse the options from the URL. `on` is the selected id, `find` the search query, `only` the filter, and `at` the
 * replayed time. `sort` has ROWS.HEADING.asc or ROWS.HEADING.desc for each list that the user has sorted.
 */
export function readOptions(url = location.href) {
  const options = { ...DEFAULTS };
  for (const [name, value] of new URLSearchParams(new URL(url).hash.slice(1))) {
    if (!isValid(name, value)) continue;
    options[name] = Array.isArray(DEFAULTS[name]) ? [...new Set([...options[name], value])] : value;
  }
  return { ...options, find: options.find.trim() };
}

function formatUrl(options, defaultGrouping) {
  const defaults = { ...DEFAULTS, by: defaultGrouping };
  const entries = Object.entries(options).flatMap(([name, value]) => [value].flat().map((each) => [name, each]));
  const changed = entries.filter(([name, value]) => value !== defaults[name]);
  const hash = changed.length > 0 ? `#${new URLSearchParams(changed)}` : "";
  return location.origin + location.pathname + location.search + hash;
}

/** True while the page is leaving the history entry of details that the user has closed. */
let isGoingBack = false;

/** Write the options to the URL. Details that cover the page get a history entry, so that Back closes them. */
export function writeOptions(options, defaultGrouping, isCovered) {
  if (isGoingBack) return;
  const url = formatUrl(options, defaultGrouping);
  const hasEntry = history.state === "details";
  if (isCovered && !hasEntry) {
    history.replaceState(null, "", formatUrl({ ...options, on: "" }, defaultGrouping));
    history.pushState("details", "", url);
  } else if (!isCovered && hasEntry) {
    isGoingBack = true;
    history.back();
  } else if (url !== location.href) {
    history.replaceState(history.state, "", url);
  }
}

/** Call `onChange(options)` when the user navigates, and `onReturn()` when the page has left an entry itself. */
export function watchOptions(onChange, onReturn) {
  addEventListener("hashchange", ({ newURL }) => {
    const wasGoingBack = isGoingBack;
    isGoingBack = false;
    if (wasGoingBack) onReturn();
    // A redraw may have rewritten the location since the event was queued.
    else onChange(readOptions(newURL));
  });
}
