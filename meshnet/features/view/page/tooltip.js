// The tooltip for the graph item under the pointer.

import { describeFailure } from "./failures.js";
import { formatMs, formatPercent, formatRate, formatState, pluralise } from "./format.js";
import { parseTrafficId } from "./ids.js";
import { element, html, render } from "./markup.js";
import { formatKind, renderPath } from "./widgets.js";

const MARGIN = 8;

export function hideTooltip() {
  element("tooltip").hidden = true;
}

export function showTooltip(mesh, id, { clientX, clientY }) {
  const tooltip = element("tooltip");
  tooltip.hidden = false;
  render(tooltip, renderContent(mesh, id));
  const x = Math.min(clientX + 14, innerWidth - tooltip.offsetWidth - MARGIN);
  const fitsBelow = clientY + 18 + tooltip.offsetHeight <= innerHeight;
  const y = fitsBelow ? clientY + 18 : clientY - tooltip.offsetHeight - MARGIN;
  tooltip.style.transform = `translate(${x}px, ${y}px)`;
}

function renderContent(mesh, id) {
  const name = html`<b>${mesh.name(id)}</b>`;
  const endpoint = mesh.endpoints.get(id);
  if (endpoint) {
    const where = endpoint.hostItem && endpoint.fullName === endpoint.name && ` on ${endpoint.hostItem.name}`;
    const kind = endpoint.image || formatKind(endpoint);
    return html`${name} ${endpoint.status || formatRate(endpoint.rate)}<br>${kind}${where}<br>${endpoint.addresses[0]}`;
  }
  const host = mesh.hosts.get(id);
  if (host) {
    const status = host.state === "up" ? formatRate(host.rate) : formatState(host.state);
    return html`${name} ${status}<br>${pluralise(host.count, "container")}`;
  }
  const link = mesh.links.get(id);
  if (link) {
    const quality = `${formatMs(link.rtt_ms)}, loss ${formatPercent(link.loss)}`;
    return html`${name} ${formatRate(link.rate)}<br>${renderPath(mesh, link)}, ${quality}`;
  }
  const failure = mesh.failures.get(id);
  if (failure) return html`${name}<br>${describeFailure(failure)}, ${pluralise(failure.count, "time")}`;
  const ends = parseTrafficId(id);
  return ends ? html`<b>${mesh.name(ends[0])} → ${mesh.name(ends[1])}</b>` : name;
}
