// Row sources and column definitions of the lists.

import { describeFailure, formatOutcome } from "./failures.js";
import { formatAge, formatBytes, formatCores, formatDuration, formatLoad, formatMs, formatNumber } from "./format.js";
import { abbreviateList, formatPercent, formatPort, formatRate, formatRole, formatState, pluralise } from "./format.js";
import { formatCipher, formatKind, formatPath, formatReadiness, formatServicePort, formatStatus } from "./widgets.js";

// Column classes. Phones hide all three, and a narrow list hides first the minor columns and then the secondary ones.
const EXTRA = "extra";
const SECONDARY = "extra secondary";
const MINOR = "extra minor";
const MAX_LISTED_PORTS = 2;

/** Define a text column that shows and sorts by `value(item, mesh)`. */
function textColumn(heading, value, cssClass = "") {
  return { heading, value, text: (item, mesh) => value(item, mesh) || "–", cssClass, isNumber: false };
}

/** Define a numeric column, in which unknown values sort lowest. */
function numberColumn(heading, get, format, cssClass = "") {
  const text = (item, mesh) => (get(item) == null ? "–" : format(get(item), mesh));
  return { heading, value: (item) => get(item) ?? -1, text, cssClass: `number ${cssClass}`, isNumber: true };
}

/** Show a column only while an item of the mesh's collection `kind` has a value in it. */
function optional(kind, column) {
  const isShown = (mesh) => {
    for (const item of mesh[kind].values()) if (![-1, ""].includes(column.value(item, mesh))) return true;
    return false;
  };
  return { ...column, isShown };
}

const formatPorts = (ports = []) => abbreviateList(ports, MAX_LISTED_PORTS);

/** Return copies of `services` with the rate and the clients of the flows to their VIPs and backends. */
function addRates(services, mesh) {
  const totals = new Map(services.map((service) => [service.id, { ...service, rate: 0, clients: new Set() }]));
  for (const flow of mesh.traffic) {
    const total = totals.get(flow.service || flow.server.service_id);
    if (!total) continue;
    total.rate += flow.activeRate;
    total.clients.add(flow.from);
  }
  return [...totals.values()];
}

const name = (item) => item.name;
const rate = (item) => item.rate || 0;
const cpu = (item) => item.usage?.cpu;
const memory = (item) => item.usage?.memory;
const imageOrKind = (item) => item.image || (item.kind === "container" ? "" : formatKind(item).toLowerCase());

/** The first column is the row header. On a phone, `summary` appears under it in place of the extra columns. */
export const LISTS = {
  things: {
    caption: "Containers",
    items: (mesh, found) => found?.endpoints ?? [...mesh.endpoints.values()],
    summary: (item) => [item.status, imageOrKind(item), item.addresses[0]].filter(Boolean).join(", "),
    sortedBy: "Traffic",
    columns: [
      textColumn("Container", name),
      textColumn("Status", formatStatus, EXTRA),
      textColumn("Service", (endpoint) => endpoint.service, SECONDARY),
      textColumn("Image", imageOrKind, MINOR),
      textColumn("Host", (endpoint, mesh) => mesh.name(endpoint.host)),
      textColumn("Address", (endpoint) => endpoint.addresses[0] ?? "", SECONDARY),
      optional("endpoints", textColumn("Ports", (endpoint) => formatPorts(endpoint.ports), MINOR)),
      optional("endpoints", numberColumn("Processes", (endpoint) => endpoint.processes, formatNumber, MINOR)),
      optional("endpoints", numberColumn("Restarts", (endpoint) => endpoint.restarts, formatNumber, SECONDARY)),
      optional("endpoints", numberColumn("CPU", cpu, formatCores, EXTRA)),
      optional("endpoints", numberColumn("Memory", memory, formatBytes, EXTRA)),
      numberColumn("Flows", (endpoint) => endpoint.flowCount, formatNumber, MINOR),
      numberColumn("Traffic", rate, formatRate),
    ],
  },
  hosts: {
    caption: "Hosts",
    items: (mesh, found) => found?.hosts ?? [...mesh.hosts.values()],
    summary: (host) => pluralise(host.count, "container"),
    sortedBy: "Host",
    columns: [
      textColumn("Host", name),
      textColumn("State", (host) => (host.blind && host.state === "up" ? "up, not sampled" : formatState(host.state))),
      optional("hosts", textColumn("Role", (host) => formatRole(host.role), EXTRA)),
      textColumn("Site", (host) => host.labels.site ?? "", SECONDARY),
      textColumn("Overlay", (host) => host.overlay[0] ?? "", SECONDARY),
      textColumn("Underlay", (host) => host.underlay[0] ?? "", MINOR),
      textColumn("Version", (host) => host.version, MINOR),
      optional("hosts", numberColumn("Load", (host) => host.usage?.pressure, formatLoad, EXTRA)),
      optional("hosts", numberColumn("CPU", cpu, formatCores, EXTRA)),
      optional("hosts", numberColumn("Memory", memory, formatBytes, EXTRA)),
      numberColumn("Containers", (host) => host.count, formatNumber, EXTRA),
      numberColumn("Traffic", rate, formatRate),
    ],
  },
  links: {
    caption: "Connections between hosts",
    items: (mesh, found) => {
      const isFound = (link) => !found || found.ids.has(link.a) || found.ids.has(link.b);
      return [...mesh.links.values()].filter(isFound);
    },
    summary: (link) => `${formatCipher(link)}, ${formatRate(link.rate)}`,
    sortedBy: "Traffic",
    columns: [
      textColumn("Between", (link, mesh) => `${mesh.name(link.a)} – ${mesh.name(link.b)}`),
      textColumn("State", (link) => link.state, EXTRA),
      textColumn("Path", (link, mesh) => formatPath(mesh, link)),
      textColumn("Cipher", formatCipher, EXTRA),
      numberColumn("RTT", (link) => link.rtt_ms, formatMs),
      numberColumn("Loss", (link) => link.loss, formatPercent),
      numberColumn("Traffic", rate, formatRate, EXTRA),
    ],
  },
  services: {
    caption: "Services",
    items: (mesh, found) => addRates(found?.services ?? [...mesh.services.values()], mesh),
    summary: (service) => [service.addresses[0], formatPorts(service.ports.map(formatPort))].filter(Boolean).join(", "),
    sortedBy: "Service",
    columns: [
      textColumn("Service", (service) => service.group),
      textColumn("Backends", formatReadiness),
      optional("services", textColumn("Scope", (service) => service.scope, SECONDARY)),
      textColumn("VIP", (service) => service.addresses[0] ?? "", EXTRA),
      textColumn("Ports", (service) => formatPorts(service.ports.map(formatServicePort)), EXTRA),
      numberColumn("Clients", (service) => service.clients.size, formatNumber, EXTRA),
      numberColumn("Traffic", rate, formatRate),
    ],
  },
  failures: {
    caption: "Failures",
    items: (mesh, found) => found?.failures ?? [...mesh.failures.values()],
    formatScope: (mesh) => `within the last ${formatDuration(mesh.window)}`,
    summary: describeFailure,
    sortedBy: "Count",
    columns: [
      textColumn("Client", (failure, mesh) => mesh.name(failure.from)),
      textColumn("Target", (failure, mesh) => mesh.nameTarget(failure)),
      textColumn("Outcome", formatOutcome, EXTRA),
      textColumn("Port", (failure) => (failure.outcome === "lookup" ? "" : formatPort(failure)), EXTRA),
      textColumn("Policy or response", (failure) => failure.detail, EXTRA),
      numberColumn("Count", (failure) => failure.count, formatNumber),
      numberColumn("Last", (failure) => failure.last, (last, mesh) => formatAge(mesh.at - last), EXTRA),
    ],
  },
};
