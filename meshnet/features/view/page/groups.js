// Groups the endpoints that pass the filter, and aggregates the traffic and the failures between the groups.

import { getValue } from "./dimensions.js";
import { summariseFailures } from "./failures.js";
import { Filter } from "./filter.js";
import { compareNames, formatPort } from "./format.js";
import { buildHeat } from "./heat.js";
import { NO_HOST, ghostId, groupId, trafficId } from "./ids.js";
import { byRateDescending, findRepeatedNames, isContainer } from "./mesh.js";
import { getWorseLevel } from "./severity.js";

/** In the option `collapsed`, this entry collapses all groups, and turns the other entries into exceptions. */
export const ALL_GROUPS = "*";
const MAX_CACHED = 4;
const NAMESPACED_GROUPINGS = ["service", "namespace", "workload"];

const cache = new WeakMap();

/**
 * Return {by, filterKey, groups, edges, flows, failures} in drawing order, cached per mesh version.
 *
 * - `groups` maps ids to {id, name, note, state, level, endpoints, rate, isCollapsed, isGhost, service?, heat?}. Its
 *   endpoints are copies with `label`, `shortLabel` and `heat?`, sorted by label. A subnet route also has `gateways`.
 * - An edge is {id, a, b, rate, isIdle, ports, flows}, plus `link` and its `level` and `via` if by host.
 * - A flow through a VIP has `toGroup` if by service.
 * - A failure is {id, a, b, from, to?, level, isActive, text, items}, for all failures from one client to one target.
 */
export function groupMesh(mesh, { by, only = [], system = "", collapsed = [], colour = "" }) {
  if (cache.get(mesh)?.version !== mesh.version) cache.set(mesh, { version: mesh.version, models: new Map() });
  const { models } = cache.get(mesh);
  const key = JSON.stringify([by, only, system, collapsed, colour]);
  if (!models.has(key)) {
    if (models.size >= MAX_CACHED) models.clear();
    models.set(key, new ModelBuilder(mesh, { by, only, system, collapsed, colour }).build());
  }
  return models.get(key);
}

class ModelBuilder {
  #groups = new Map();
  #groupByEndpoint = new Map();

  constructor(mesh, options) {
    this.mesh = mesh;
    this.by = options.by;
    this.filter = new Filter(mesh, options);
    this.heat = buildHeat(mesh, options.colour);
    this.collapsed = new Set(options.collapsed);
    this.edges = new EdgeSet(mesh, options.by);
  }

  build() {
    const { mesh, by } = this;
    if (by === "host") this.#addHosts();
    if (by === "host" || by === "service") this.#addRoutes();
    this.#addEndpoints();
    if (by === "service") {
      for (const service of mesh.services.values()) if (this.filter.hasService(service)) this.#addService(service);
    }
    const flows = this.#addFlows();
    if (by === "host") this.#addLinks();
    const failures = this.#addFailures();
    const byName = [...this.#groups].sort(([, one], [, other]) => compareNames(one.name, other.name));
    const edges = this.edges.all.sort(byRateDescending);
    return { by, filterKey: this.filter.key, groups: new Map(byName), edges, flows, failures };
  }

  #getGroup(id, name) {
    if (!this.#groups.has(id)) {
      const isCollapsed = this.collapsed.has(ALL_GROUPS) !== this.collapsed.has(id);
      const group = { id, name: name ?? shortenGroupName(this.mesh.name(id), this.by), isCollapsed, isGhost: false };
      this.#groups.set(id, { ...group, note: "", state: "up", level: "", endpoints: [], rate: 0 });
    }
    return this.#groups.get(id);
  }

  #addHosts() {
    for (const host of this.mesh.hosts.values()) {
      if (host.drawn === false || !this.filter.hasHost(host)) continue;
      const { id, name, state, level, labels, blind } = host;
      Object.assign(this.#getGroup(id, name), { state, level, blind, site: labels.site, heat: this.heat.host(host) });
    }
  }

  #addRoutes() {
    for (const host of this.mesh.hosts.values()) {
      if (host.drawn === false || !this.filter.hasHost(host)) continue;
      for (const prefix of host.gateway_of ?? []) {
        const group = this.#getGroup(groupId("service", prefix), prefix);
        group.gateways = [...(group.gateways ?? []), host.id];
        group.note = `via ${group.gateways.map((id) => this.mesh.name(id)).join(", ")}`;
      }
    }
  }

  #addEndpoints() {
    const { by } = this;
    for (const endpoint of this.mesh.endpoints.values()) {
      if (!this.filter.hasEndpoint(endpoint)) continue;
      const hostId = this.#groups.has(endpoint.host) ? endpoint.host : NO_HOST;
      const route = endpoint.kind === "routed" && this.#groups.get(groupId("service", endpoint.service));
      const group = route || this.#getGroup(by === "host" ? hostId : groupId(by, getValue(endpoint, by)));
      group.endpoints.push({ ...endpoint, label: formatLabel(endpoint, by), heat: this.heat.endpoint(endpoint) });
      if (by !== "host" && !endpoint.isAffected) group.level = getWorseLevel(group.level, endpoint.level);
      this.#groupByEndpoint.set(endpoint.id, group);
    }
    for (const { endpoints } of this.#groups.values()) {
      if (by !== "host") labelNamesakes(endpoints);
      addShortLabels(endpoints.filter(isContainer), by);
      endpoints.sort((one, other) => compareNames(one.label, other.label));
    }
  }

  #addService(service) {
    const group = this.#getGroup(groupId("service", service.group), service.group);
    group.service = service;
    group.level = getWorseLevel(group.level, service.level);
    group.note = service.status || (service.addresses[0] ?? "");
    return group;
  }

  #addFlows() {
    const flows = [];
    for (let flow of this.mesh.traffic) {
      const from = this.#groupByEndpoint.get(flow.from);
      let to = this.#groupByEndpoint.get(flow.to);
      if (!from || !to) continue;
      const service = this.by === "service" && this.mesh.services.get(flow.service);
      if (service) {
        to = this.#addService(service);
        flow = { ...flow, toGroup: to.id };
      }
      flows.push(flow);
      from.rate += flow.activeRate;
      if (from === to) continue;
      to.rate += flow.activeRate;
      this.edges.add(from.id, to.id, flow);
    }
    return flows;
  }

  #addLinks() {
    const { mesh, filter } = this;
    for (const group of this.#groups.values()) {
      if (!filter.isActive) group.rate = mesh.hosts.get(group.id)?.rate || group.rate;
    }
    for (const link of mesh.links.values()) {
      if (!link.level || !filter.hasLink(link)) continue;
      const via = link.path === "relay" ? link.via : [];
      Object.assign(this.edges.between(link.a, link.b), { level: link.level, via });
    }
  }

  #addFailures() {
    const edges = new Map();
    for (const failure of this.mesh.failures.values()) {
      const { id, from } = failure;
      if (!this.#groupByEndpoint.has(from)) continue;
      const to = this.#groupByEndpoint.has(failure.to) ? failure.to : undefined;
      const [a, b] = [this.#groupByEndpoint.get(from).id, this.#getTargetGroup(failure).id];
      const key = JSON.stringify([from, to ?? b]);
      if (!edges.has(key)) edges.set(key, { id, a, b, from, to, level: "", isActive: false, items: [] });
      const edge = edges.get(key);
      edge.items.push(failure);
      edge.level = getWorseLevel(edge.level, failure.level);
      edge.isActive ||= failure.active;
    }
    return [...edges.values()].map((edge) => ({ ...edge, text: summariseFailures(edge.items) }));
  }

  #getTargetGroup(failure) {
    const { mesh } = this;
    if (this.#groupByEndpoint.has(failure.to)) return this.#groupByEndpoint.get(failure.to);
    if (mesh.services.has(failure.to)) return this.#addService(mesh.services.get(failure.to));
    const isFiltered = mesh.endpoints.has(failure.to);
    const group = this.#getGroup(ghostId(failure.target), isFiltered ? mesh.name(failure.to) : failure.target);
    const unknown = failure.outcome === "lookup" ? "not resolved" : "unknown address";
    const level = getWorseLevel(group.level, failure.level);
    const note = isFiltered ? "filtered out" : unknown;
    return Object.assign(group, { isGhost: true, isCollapsed: false, level, note });
  }
}

/** Append the host to the label of each endpoint whose name repeats among `endpoints`. */
function labelNamesakes(endpoints) {
  const repeated = findRepeatedNames(endpoints);
  for (const endpoint of endpoints) {
    if (repeated.has(endpoint.name)) endpoint.label = endpoint.fullName;
  }
}

/** Set each endpoint's `shortLabel`, which omits the leading words that all labels of the block share. */
function addShortLabels(containers, by) {
  const [first, second] = containers;
  // Only a service's header identifies its replicas. Other containers lose only their Compose project.
  const name = second && by === "service" ? `${first.name} ` : `${first?.project}-`;
  const prefixes = [...name.matchAll(/[-_ ]/g)].map(({ index }) => name.slice(0, index + 1));
  const shared = prefixes.findLast((prefix) => containers.every(({ label }) => label.startsWith(prefix))) ?? "";
  for (const each of containers) each.shortLabel = each.label.slice(shared.length).replace(/^\d+( |$)/, "#$&");
}

/** Return an endpoint's name without a pod's template hash, and without a namespace that its block already shows. */
function formatLabel({ name, namespace, labels }, by) {
  const hash = labels["pod-template-hash"];
  const label = hash ? name.replace(`-${hash}-`, "-") : name;
  const isRepeated = namespace && NAMESPACED_GROUPINGS.includes(by) && label.endsWith(`.${namespace}`);
  return isRepeated ? label.slice(0, -namespace.length - 1) : label;
}

/** Strip the registry from an image name, which would not fit in a block. */
function shortenGroupName(name, by) {
  return (by === "image" && name.split("/").at(-1)) || name;
}

/** The edges between groups: undirected between hosts, and directed between all other groups. */
class EdgeSet {
  all = [];
  #byEnds = new Map();

  constructor(mesh, by) {
    this.mesh = mesh;
    this.isByHost = by === "host";
  }

  add(a, b, flow) {
    const edge = this.between(a, b);
    edge.isIdle = flow.isIdle && (edge.isIdle || edge.flows.length === 0);
    edge.rate += flow.rate;
    edge.flows.push(flow);
    const port = formatPort(flow);
    if (!edge.ports.includes(port)) edge.ports.push(port);
  }

  between(a, b) {
    if (this.isByHost && a > b) return this.between(b, a);
    if (!this.#byEnds.has(a)) this.#byEnds.set(a, new Map());
    const fromA = this.#byEnds.get(a);
    if (!fromA.has(b)) {
      const link = this.mesh.linkBetween(a, b);
      const id = link?.id ?? trafficId(a, b);
      fromA.set(b, { id, a, b, link, rate: 0, isIdle: false, ports: [], flows: [], level: "", via: [] });
      this.all.push(fromA.get(b));
    }
    return fromA.get(b);
  }
}
