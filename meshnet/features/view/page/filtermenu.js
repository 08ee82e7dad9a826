// The menu that edits the filter, and the notice that says what the filter removes.

import { getNoun, getTitle, getValue, listDimensions } from "./dimensions.js";
import { compareNames, formatNumber, pluralise } from "./format.js";
import { groupId, parseGroupId } from "./ids.js";
import { button, element, html, render, setText } from "./markup.js";
import { isCounted } from "./mesh.js";
import { describeDimension, drawSelect } from "./pickers.js";

// A label may have one value per container.
const MAX_VALUES = 100;
// Above this number of values, the menu has a field that narrows them.
const FEW_VALUES = 10;

const formatValue = (by, name) => name || `no ${getNoun(by)}`;

/** Render the menu, if it is open. Its dimension and its query are not part of the view's state. */
export function drawFilterMenu({ mesh, options }) {
  const hasSystem = [...mesh.endpoints.values(), ...mesh.services.values()].some((item) => item.system);
  element("system-option").hidden = !hasSystem && !options.system;
  element("system").checked = options.system === "hide";
  if (!element("filter").open) return;

  const terms = options.only.map(parseGroupId);
  const by = element("filter-by").value || (terms[0]?.by ?? options.by);
  const dimensions = listDimensions(mesh, [by, ...terms.map((term) => term.by)]);
  drawSelect("filter-by", dimensions.map(describeDimension), by);

  const counts = countValues(mesh, by);
  for (const { name } of terms.filter((term) => term.by === by && !counts.has(term.name))) counts.set(name, 0);
  const field = element("filter-query");
  field.hidden = counts.size <= FEW_VALUES && !field.value;
  const query = field.value.trim().toLowerCase();
  const names = [...counts.keys()].filter((name) => formatValue(by, name).toLowerCase().includes(query));
  names.sort((one, other) => !one - !other || compareNames(one, other));

  const renderValue = (name) => {
    const id = groupId(by, name);
    return html`<button role="checkbox" aria-checked="${String(options.only.includes(id))}"
      data-action="toggleFilter" data-value="${id}"><span>${formatValue(by, name)}</span>
      <small aria-hidden="true">${formatNumber(counts.get(name))}</small></button>`;
  };
  render(element("filter-values"), names.slice(0, MAX_VALUES).map(renderValue));
  const rest = names.length > MAX_VALUES ? `Type to find the other ${formatNumber(names.length - MAX_VALUES)}.` : "";
  setText(element("filter-rest"), names.length === 0 ? "No value matches." : rest);
}

/** Return the number of containers for each value of a dimension. A host or a service may have none. */
function countValues(mesh, by) {
  const counts = new Map();
  if (by === "host") for (const host of mesh.hosts.values()) if (host.drawn !== false) counts.set(host.name, 0);
  if (by === "service") for (const service of mesh.services.values()) counts.set(service.group, 0);
  for (const endpoint of mesh.endpoints.values()) {
    const value = getValue(endpoint, by);
    counts.set(value, (counts.get(value) ?? 0) + Number(isCounted(endpoint)));
  }
  return counts;
}

export function drawFilterNotice({ mesh, options, filter }) {
  element("filtered").hidden = !filter.isActive;
  render(element("filtered"), filter.isActive && renderNotice(mesh, options, filter));
}

function renderNotice(mesh, options, filter) {
  const renderTerm = (action, value, text) => html`<button class="term" data-action="${action}" data-value="${value}"
    aria-label="Remove filter ${text}"><span>${text}</span> ×</button>`;
  const terms = options.only.map((id) => {
    const { by, name } = parseGroupId(id);
    return renderTerm("toggleFilter", id, name ? `${getTitle(by)}: ${name}` : formatValue(by, name));
  });
  if (options.system) terms.push(renderTerm("toggleSystem", "", "System containers hidden"));
  const shown = [...mesh.endpoints.values()].filter((each) => isCounted(each) && filter.hasEndpoint(each)).length;
  const total = pluralise(mesh.containers - mesh.omitted.things, "container");
  const scope = mesh.omitted.hosts > 0 && ", not counting the omitted hosts";
  const outside = [...mesh.troubles.values()].filter(({ about }) => filter.removes(about[0] ?? "")).length;
  const troubles = outside > 0 && ` ${pluralise(outside, "trouble is", "troubles are")} outside it.`;
  return html`<p>The filter shows <b>${formatNumber(shown)}</b> of ${total}${scope}.${troubles}</p>
    ${terms}${terms.length > 1 && button("clearFilter", "", "Clear filter", "link more")}`;
}
