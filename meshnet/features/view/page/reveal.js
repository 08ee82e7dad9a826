// Computes the options under which the graph shows a given item.

import { Filter } from "./filter.js";
import { groupMesh } from "./groups.js";
import { getGrouping, getSelectableId, parseGhostId, parseGroupId, parseTroubleId } from "./ids.js";

/** Return true if the item with this id does not depend on the grouping. */
export function isInEveryGrouping({ endpoints, failures }, id) {
  return endpoints.has(id) || failures.has(id) || parseGhostId(id) !== null || parseTroubleId(id) !== null;
}

/** Return `options` with `id` selected, and with a grouping, filter and collapsed groups that do not hide it. */
export function revealItem(mesh, options, id) {
  const on = getSelectableId(mesh, id);
  const by = isInEveryGrouping(mesh, on) ? options.by : getGrouping(on);
  const revealed = relaxFilter(mesh, { ...options, on, by }, id);
  if (!mesh.endpoints.has(id)) return revealed;
  const groups = [...groupMesh(mesh, revealed).groups.values()];
  const group = groups.find(({ endpoints }) => endpoints.some((endpoint) => endpoint.id === id));
  return group.isCollapsed ? { ...revealed, collapsed: toggle(options.collapsed, group.id) } : revealed;
}

export function toggle(items, item) {
  return items.includes(item) ? items.filter((each) => each !== item) : [...items, item];
}

/** Drop the dimensions of the filter that remove `id`, and keep the others. */
function relaxFilter(mesh, options, id) {
  const removes = (part) => new Filter(mesh, part).removes(id);
  if (!removes(options)) return options;
  const getTerms = (by) => options.only.filter((term) => parseGroupId(term).by === by);
  const only = options.only.filter((term) => !removes({ only: getTerms(parseGroupId(term).by) }));
  const system = removes({ system: options.system }) ? "" : options.system;
  // A host may match each dimension through a different container.
  return { ...options, system, only: removes({ only, system }) ? [] : only };
}
