// The details of a container, pod, process or other address.

import { renderContainerUsage, renderTrafficChart } from "./charts.js";
import { getValue } from "./dimensions.js";
import { compareNames, formatDuration, formatMs, formatNumber, formatPort } from "./format.js";
import { groupId } from "./ids.js";
import { html } from "./markup.js";
import { isContainer } from "./mesh.js";
import { describePort, getRateColumns, linkTo, renderFailures, renderLabels, renderReason } from "./sections.js";
import { renderError } from "./sections.js";
import { icon } from "./severity.js";
import { formatKind, formatStatus, numberColumn, onePerLine, propertyList, renderPath } from "./widgets.js";
import { table, textColumn, withNote } from "./widgets.js";

const HOST_OMITTED = "The graph omits its host, and therefore its flows.";
const PEERS_OMITTED = "Its traffic with hosts that the graph omits appears only in the chart.";
const LOOPBACK = /^(::ffff:)?127\.|^::1$/;

export function describeEndpoint(context, endpoint) {
  const { mesh } = context;
  const { id, hostItem } = endpoint;
  // Only an endpoint that its host has inspected has a restart count.
  const contents = endpoint.restarts !== undefined && context.series.getDetails(id, context.playbackTime);
  const error = contents?.error || (isContainer(endpoint) && hostItem?.usage_error);
  const body = [
    hostItem?.blind && renderReason("Its host does not sample traffic", hostItem.blind),
    error && renderError("Usage data is incomplete", error),
    renderTrafficChart(context, endpoint),
    renderContainerUsage(context, endpoint),
    renderProperties(context, endpoint),
    mesh.omitted.hosts > 0 && html`<p class="muted">${endpoint.isOmitted ? HOST_OMITTED : PEERS_OMITTED}</p>`,
    renderFailures(context, (failure) => failure.from === id || failure.to === id),
    contents && renderListeners(context, contents),
    renderPeers(context, "Outbound", id, "from", "to"),
    renderPeers(context, "Inbound", id, "to", "from"),
    contents && renderProcesses(context, contents),
    renderLabels(context, endpoint),
  ];
  return { kind: endpoint.namespace ? "Pod" : formatKind(endpoint), name: endpoint.fullName ?? endpoint.name, body };
}

function renderProperties(context, endpoint) {
  const { mesh } = context;
  const { health, restarts, since } = endpoint;
  const group = (by) => {
    if (!endpoint[by] || endpoint.isOmitted) return endpoint[by];
    return linkTo(context, groupId(by, getValue(endpoint, by)), endpoint[by]);
  };
  const status = formatStatus(endpoint);
  // The last reported health of a container on an unreachable host is stale.
  const isRunning = isContainer(endpoint) && endpoint.state === "up" && endpoint.hostItem?.state !== "gone";
  return propertyList([
    ["Status", status && [icon(endpoint.level, 11), " ", status]],
    ["Health", isRunning && health !== status && health],
    ["Uptime", isRunning && since > 0 && formatDuration(mesh.at - since)],
    ["Restarts", restarts !== undefined && formatNumber(restarts)],
    ["Address", onePerLine(endpoint.addresses)],
    ["DNS name", endpoint.names && onePerLine(endpoint.names)],
    [endpoint.kind === "routed" ? "Gateway" : "Host", mesh.hosts.has(endpoint.host) && linkTo(context, endpoint.host)],
    ["Project", group("project")],
    ["Namespace", group("namespace")],
    ["Workload", group("workload")],
    [endpoint.kind === "routed" ? "Route" : "Service", group("service")],
    ["Image", group("image")],
  ]);
}

/** Render the flows whose end `near` is the endpoint `id`. */
function renderPeers(context, title, id, near, far) {
  const { mesh } = context;
  const path = ({ client, server }) => {
    const link = mesh.linkBetween(client.host, server.host);
    if (link) return withNote(renderPath(mesh, link), link.rtt_ms != null && `RTT ${formatMs(link.rtt_ms)}`);
    return client.hostItem && client.hostItem === server.hostItem ? "same host" : "–";
  };
  const flows = mesh.traffic.filter((flow) => flow[near] === id);
  return table(context, title, flows, [
    textColumn("Name", (flow) => withNote(linkTo(context, flow[far]), describePort(context, flow))),
    textColumn("Path", path, "short"),
    ...getRateColumns(context),
  ]);
}

function renderListeners(context, { listeners }) {
  if (!listeners) return "";
  if (listeners.length === 0) return html`<p class="muted">It listens on no port.</p>`;
  const addressesByPort = new Map();
  for (const listener of listeners) {
    const port = formatPort(listener);
    addressesByPort.set(port, [...(addressesByPort.get(port) ?? []), listener.address]);
  }
  const ports = [...addressesByPort].sort(([one], [other]) => compareNames(one, other));
  const describe = ([, addresses]) => [
    addresses.join(", "),
    addresses.every((address) => LOOPBACK.test(address)) && html` <strong class="warn">loopback only</strong>`,
  ];
  const columns = [textColumn("Port", ([port]) => port, "short"), textColumn("Address", describe)];
  return table(context, "Listening ports", ports, columns);
}

function renderProcesses(context, { processes }) {
  return table(context, "Processes", processes ?? [], [
    textColumn("Name", (process) => process.name),
    numberColumn("Count", (process) => formatNumber(process.count)),
  ]);
}
