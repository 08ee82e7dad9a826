// Widgets shared by the details panel, the list and the tooltip: property lists, tables, states and link paths.

import { formatPercent, formatPort } from "./format.js";
import { isIndirect, isReady } from "./levels.js";
import { button, html } from "./markup.js";
import { isContainer } from "./mesh.js";
import { icon } from "./severity.js";

const COLLAPSED_ROWS = 8;
// Every row is re-rendered on each delta.
const MAX_ROWS = 300;

const KINDS = new Map([
  ["container", "Container"],
  ["process", "Process"],
  ["host", "Host address"],
  ["address", "Unregistered address"],
  ["routed", "Routed address"],
]);

export const formatKind = (endpoint) => KINDS.get(endpoint.kind) ?? endpoint.kind;

export function formatStatus(endpoint) {
  return endpoint.status || endpoint.health || (isContainer(endpoint) ? "running" : "");
}

export function formatReadiness({ backends }) {
  return backends.length > 0 ? `${backends.filter(isReady).length} of ${backends.length} ready` : "no backend";
}

/** Format a service's port, followed by the backends' port if that differs: "tcp/80 → 8080". */
export function formatServicePort(port) {
  return port.target > 0 && port.target !== port.port ? `${formatPort(port)} → ${port.target}` : formatPort(port);
}

/** Render `content` with a second, smaller line if `note` is not empty. */
export const withNote = (content, note) => [content, note && html` <small class="note-line">${note}</small>`];

/** Render [name, value] rows as a definition list, omitting rows without a value. */
export function propertyList(rows) {
  const known = rows.filter(([, value]) => (Array.isArray(value) ? value.length > 0 : value));
  return html`<dl>${known.map(([name, value]) => html`<div><dt>${name}</dt><dd>${value}</dd></div>`)}</dl>`;
}

export const onePerLine = (texts) => texts.map((text) => html`<div>${text}</div>`);

export const textColumn = (heading, cell, css = "") => ({ heading, cell, css });
export const numberColumn = (heading, cell) => ({ heading, cell, css: "number" });

/** Render a table, collapsed to its first rows unless `title` is in `expanded`. Falsy columns are omitted. */
export function table({ expanded }, title, items, allColumns) {
  if (items.length === 0) return "";
  const columns = allColumns.filter(Boolean);
  const shown = items.slice(0, expanded.has(title) ? MAX_ROWS : COLLAPSED_ROWS);
  const headings = columns.map(({ heading, css }) => html`<th scope="col" class="${css}">${heading}</th>`);
  const row = (item) => html`<tr>${columns.map(({ cell, css }) => html`<td class="${css}">${cell(item)}</td>`)}</tr>`;
  const rest = items.length > shown.length && `and ${items.length - shown.length} more`;
  const more = expanded.has(title) ? html`<p class="muted">${rest}</p>` : button("expand", title, rest, "link more");
  return html`<section><h3>${title} <span>${items.length}</span></h3>
    <table aria-label="${title}"><thead><tr>${headings}</tr></thead><tbody>${shown.map(row)}</tbody></table>
    ${rest && more}</section>`;
}

export function formatPath(mesh, link) {
  if (link.state !== "established") return link.state;
  if (link.path === "tcp") return "over TCP";
  if (link.path !== "relay") return link.path || "–";
  return link.via.length > 0 ? `via ${link.via.map((id) => mesh.name(id)).join(", ")}` : "relayed";
}

export function renderPath(mesh, link) {
  return [isIndirect(link) && [icon("note", 11), " "], formatPath(mesh, link)];
}

export function formatCipher(link) {
  if (link.state !== "established") return "–";
  return link.encrypted ? link.cipher || "encrypted" : "not encrypted";
}

export function renderLoss({ loss, level }) {
  const text = formatPercent(loss);
  return level === "warn" ? html`<strong class="warn">${icon("warn", 11)} ${text}</strong>` : text;
}
