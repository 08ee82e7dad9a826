// The legend explains what the graph or list omits. An empty view has three causes that look alike: there is no
// traffic, a host is not sampling, or the search hides it.

import { getHeatOpacity } from "./drawblocks.js";
import { formatNumber, formatRate, joinList, pluralise } from "./format.js";
import { METRICS } from "./heat.js";
import { element, html, render, renderCode } from "./markup.js";
import { GRAPH_VIEW } from "./options.js";
import { icon } from "./severity.js";

const MAX_NAMED_HOSTS = 3;
const MAX_REASONS = 3;

/** Render the legend. `lines` describes the lines that the graph has drawn, and is null in the list view. */
export function drawLegend({ mesh, live, view, options, found }, lines) {
  const cause = found ? describeEmptySearch(mesh, found, view) : describeNoTraffic(mesh);
  const reasons = [...describeUnsampledHosts(mesh), cause];
  const notes = [
    describeOmitted(mesh, found, { view, rows: options.rows, isLive: mesh === live }),
    describeOmittedLinks(mesh),
    lines && describeLines(lines, found),
    lines && describeHeat(METRICS.get(options.colour)),
  ];
  render(element("legend"), [
    reasons.filter(Boolean).map((reason) => html`<p class="reason">${reason}</p>`),
    notes.filter(Boolean).map((note) => html`<p>${note}</p>`),
  ]);
}

function describeHeat(metric) {
  if (!metric) return "";
  const steps = [0, 1, 2, 3, 4].map(
    (step) => html`<rect x="${14 * step}" width="14" height="10" fill-opacity="${getHeatOpacity(step / 4, false)}"/>`,
  );
  const ramp = html`<svg class="ramp" width="70" height="10" aria-hidden="true">${steps}</svg>`;
  return html`<b>${metric.title}</b> ${ramp} Strongest colour: ${metric.scale}`;
}

const getUpHosts = (mesh) => [...mesh.hosts.values()].filter((host) => host.state === "up");

function describeUnsampledHosts(mesh) {
  const namesByReason = new Map();
  for (const { blind, name } of getUpHosts(mesh)) {
    if (!blind) continue;
    if (!namesByReason.has(blind)) namesByReason.set(blind, []);
    namesByReason.get(blind).push(name);
  }
  const all = [...namesByReason];
  const lines = all.slice(0, MAX_REASONS).map(([reason, names]) => {
    const named = names.slice(0, MAX_NAMED_HOSTS).map((name) => html`<b>${name}</b>`);
    if (names.length > named.length) named.push(`${names.length - named.length} more`);
    return html`${icon("warn")} Traffic is not sampled on ${joinList(named)}. ${renderCode(reason)}`;
  });
  const others = all.slice(MAX_REASONS).flatMap(([, names]) => names).length;
  if (others > 0) lines.push(`Also not sampled on ${pluralise(others, "other host")}: see their details.`);
  return lines;
}

function describeNoTraffic(mesh) {
  const hosts = getUpHosts(mesh);
  const sampling = hosts.filter((host) => !host.blind).length;
  if (mesh.total > 0 || mesh.traffic.length > 0 || mesh.failures.size > 0 || sampling === 0) return "";
  const where = sampling < hosts.length ? " on the hosts that sample" : "";
  return `No traffic${where}. Send packets to a mesh address to see them here.`;
}

function describeEmptySearch(mesh, found, view) {
  if (found.serverStatus === "pending") return "";
  const remedy = "Clear the search to see everything.";
  const isListed = view === "list" && found.services.length + found.failures.length > 0;
  if (found.ids.size === 0 && !isListed) return `No name, address or label matches “${found.query}”. ${remedy}`;
  if (mesh.total === 0) return describeNoTraffic(mesh);
  const isFound = (flow) => found.ids.has(flow.from) || found.ids.has(flow.to);
  if (view === "list" || mesh.traffic.some(isFound)) return "";
  return `The search results in the graph have no traffic. ${remedy}`;
}

function describeOmittedLinks({ omitted: { links } }) {
  return links > 0 && `Omitted: ${pluralise(links, "connection")} between hosts, the healthy and idle ones first.`;
}

function describeOmitted(mesh, found, { view, rows, isLive }) {
  const { hosts, things: endpoints, flows, rate } = mesh.omitted;
  if (hosts === 0) return flows > 0 && `Omitted: the ${formatNumber(flows)} smallest flows, ${formatRate(rate)} total.`;
  if (found?.serverStatus === "failed") return "The search of the omitted hosts failed.";
  if (found?.serverStatus === "truncated") {
    const total = pluralise(found.containers, "container");
    return `Showing ${formatNumber(found.endpoints.length)} of ${total}: refine the search.`;
  }
  const drawn = `the ${formatNumber(mesh.hosts.size - hosts)} hosts with the most traffic or a trouble`;
  const traffic = rate > 0 ? formatRate(rate) : "no traffic";
  const rest = `${pluralise(hosts, "host")} with ${pluralise(endpoints, "container")} and ${traffic}`;
  const message = `The graph shows ${drawn}, and omits ${rest}.`;
  if (view === GRAPH_VIEW) return found?.serverStatus ? `${message} The list shows all search results.` : message;
  if (rows === "hosts" || (rows === "things" && found?.serverStatus)) return message;
  return `${message} So does this list${rows === "things" && isLive ? "; the search finds the rest" : ""}.`;
}

function describeLines({ shown, all, share, areFlows }, found) {
  if (found) return shown > 0 ? "Showing the traffic of the search results" : "";
  if (shown === all) return "";
  const busiest = `Showing the ${shown} busiest of ${formatNumber(all)}`;
  const part = `${Math.round(share * 100)} % of the traffic`;
  if (areFlows) return `${busiest} flows in view, ${part}.`;
  return `${busiest} connections, ${part}. Cell shading shows traffic.`;
}
