// The details of a host, and of a link between two hosts.

import { renderHostUsage, renderTrafficChart } from "./charts.js";
import { formatMs, formatRate, formatRole, pluralise } from "./format.js";
import { button, html } from "./markup.js";
import { byRateDescending } from "./mesh.js";
import { formatStateAge, linkTo, renderFailures, renderFlows, renderLabels, renderMembers } from "./sections.js";
import { renderError, renderReason } from "./sections.js";
import { bySeverity } from "./severity.js";
import { formatCipher, numberColumn, onePerLine, propertyList, renderLoss, renderPath } from "./widgets.js";
import { table, textColumn } from "./widgets.js";

export function describeHost(context, host) {
  const { mesh } = context;
  const listLabel = `List its ${pluralise(host.count, "container")}`;
  const isLocal = (id) => mesh.endpoints.get(id)?.host === host.id;
  const body = [
    host.blind && renderReason("Traffic is not sampled", host.blind),
    host.usage_error && renderError("Usage data is incomplete", host.usage_error),
    host.state === "up" && !(host.blind && host.rate === 0) && renderTrafficChart(context, host),
    renderHostUsage(context, host),
    propertyList([
      ["State", formatStateAge(context, host)],
      ["Role", formatRole(host.role)],
      ["Overlay", onePerLine(host.overlay)],
      ["Underlay", onePerLine(host.underlay)],
      ["Routes", host.routes && onePerLine(host.routes)],
      ["Peer", html`<span title="${host.id}">${host.id.slice(0, 8)}…</span>`],
      ["Version", host.version],
      ["Kernel", host.kernel],
    ]),
    host.drawn === false &&
      html`<p class="muted">The graph omits this host.
        ${host.count > 0 && button("listEndpoints", host.name, listLabel)}</p>`,
    renderFailures(context, (failure) => isLocal(failure.from) || isLocal(failure.to)),
    renderLinks(context, host),
    renderMembers(
      context,
      host.endpoints,
      textColumn("Image", (endpoint) => endpoint.image),
    ),
    renderLabels(context, host),
  ];
  return { kind: host.id === mesh.self ? "Host, serving this page" : "Host", name: host.name, body };
}

function renderLinks(context, host) {
  const { mesh } = context;
  const links = mesh.getLinks(host.id).sort((one, other) => bySeverity(one, other) || byRateDescending(one, other));
  const columns = [
    textColumn("To", (link) => linkTo(context, link.id, mesh.name(link.a === host.id ? link.b : link.a))),
    textColumn("Path", (link) => renderPath(mesh, link)),
    numberColumn("RTT", (link) => formatMs(link.rtt_ms)),
    numberColumn("Loss", renderLoss),
    numberColumn("Traffic", (link) => formatRate(link.rate)),
  ];
  return [table(context, "Connections", links, columns), summariseEncryption(links)];
}

function summariseEncryption(links) {
  const established = links.filter((link) => link.state === "established");
  const encrypted = established.filter((link) => link.encrypted);
  if (established.length === 0) return "";
  if (encrypted.length === 0) return html`<p class="muted">None is encrypted.</p>`;
  const ciphers = [...new Set(encrypted.map((link) => link.cipher).filter(Boolean))].join(" or ");
  const which = encrypted.length === established.length ? "All" : `${encrypted.length} of ${established.length}`;
  return html`<p class="muted">${which} encrypted${ciphers && ` with ${ciphers}`}.</p>`;
}

export function describeLink(context, link) {
  const { mesh } = context;
  const flows = mesh.traffic.filter((flow) => mesh.linkBetween(flow.client.host, flow.server.host) === link);
  const body = [
    link.reason && renderReason(getReasonHeading(link), link.reason),
    propertyList([
      ["State", formatStateAge(context, link)],
      ["Path", [renderPath(mesh, link), link.path === "fastpath" && " (kernel offload)"]],
      ["Cipher", formatCipher(link)],
      ["RTT", formatMs(link.rtt_ms)],
      ["Loss", renderLoss(link)],
      ["MTU", link.mtu],
      ["Traffic", formatRate(link.rate)],
      ["Hosts", [linkTo(context, link.a), ", ", linkTo(context, link.b)]],
    ]),
    renderFlows(context, flows),
  ];
  return { kind: "Connection", name: mesh.name(link.id), body };
}

function getReasonHeading(link) {
  if (link.path === "relay") return "Reason for relaying";
  if (link.state !== "established") return "Reason for failure";
  return link.cause === "probe_loss" ? "Packet loss" : "Reason";
}
