// The toolbar above the graph or list: grouping, colouring, window, collapsing, and the filter.

import { listDimensions } from "./dimensions.js";
import { drawFilterMenu, drawFilterNotice } from "./filtermenu.js";
import { METRICS, listMetrics } from "./heat.js";
import { element, setText } from "./markup.js";
import { CHOICES } from "./options.js";
import { describeDimension, drawRadios, drawSelect } from "./pickers.js";

/** Return the groupings to offer: those for which the mesh has values, and the chosen one. */
export const listGroupings = (mesh, options) => listDimensions(mesh, [options.by]);

/** Render the toolbar. `model` is the graph's, and null in the list view. */
export function drawToolbar(state, model) {
  const { mesh, options } = state;
  drawRadios("rows", options.rows);
  drawSelect("window", Object.entries(CHOICES.window), options.window);
  drawFilterMenu(state);
  drawFilterNotice(state);
  if (!model) return;

  drawSelect("by", listGroupings(mesh, options).map(describeDimension), options.by);
  const metrics = listMetrics(mesh, options.colour).map((name) => [name, METRICS.get(name).title]);
  drawSelect("colour", [["", "None"], ...metrics], options.colour);
  setText(element("collapse"), areAllCollapsed(model) ? "Expand all" : "Collapse all");
}

export function areAllCollapsed({ groups }) {
  const collapsible = [...groups.values()].filter((group) => group.endpoints.length > 0);
  return collapsible.length > 0 && collapsible.every((group) => group.isCollapsed);
}
