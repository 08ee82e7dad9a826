// The filter, which removes items from the graph and the lists. Values of one dimension are alternatives, and every
// dimension must match.

import { getLabel, getLabelKey, getValue } from "./dimensions.js";
import { parseGroupId } from "./ids.js";

export class Filter {
  #valuesByDimension = new Map();
  #hidesSystem;

  /** `only` holds group ids, and `system` is "hide" to remove system containers. */
  constructor(mesh, { only = [], system = "" }) {
    this.mesh = mesh;
    this.#hidesSystem = system === "hide";
    for (const { by, name } of only.map(parseGroupId)) {
      this.#valuesByDimension.set(by, [...(this.#valuesByDimension.get(by) ?? []), name]);
    }
    this.isActive = this.#hidesSystem || only.length > 0;
    this.key = this.isActive ? JSON.stringify([only, system]) : "";
  }

  hasEndpoint(endpoint) {
    if (this.#hidesSystem && endpoint.system) return false;
    for (const [by, values] of this.#valuesByDimension) {
      if (!values.includes(getValue(endpoint, by))) return false;
    }
    return true;
  }

  /** Return true if the host matches by its own name and labels, or runs an endpoint that matches. */
  hasHost(host) {
    const getOwn = (by) => (by === "host" ? host.name : getLabelKey(by) && getLabel(host, getLabelKey(by)));
    return this.#matches(getOwn) || host.endpoints.some((endpoint) => this.hasEndpoint(endpoint));
  }

  /** Return true if the service matches by its own name and scope, or has a backend that matches. */
  hasService(service) {
    if (this.#hidesSystem && service.system) return false;
    const scope = service.kubernetes ? "namespace" : "project";
    const getOwn = (by) => (by === "service" ? service.group : by === scope && service.scope);
    return this.#matches(getOwn) || service.backends.some(({ thing }) => this.#hasEndpointId(thing));
  }

  hasLink(link) {
    const hasEnd = (id) => !this.mesh.hosts.has(id) || this.hasHost(this.mesh.hosts.get(id));
    return hasEnd(link.a) && hasEnd(link.b);
  }

  /** Return true if the failure's client matches, whatever its target is. */
  hasFailure(failure) {
    return this.#hasEndpointId(failure.from);
  }

  /** Return true if the filter removes the item with this id. */
  removes(id) {
    const { hosts, endpoints, services, links, failures } = this.mesh;
    if (!this.isActive) return false;
    if (hosts.has(id)) return !this.hasHost(hosts.get(id));
    if (endpoints.has(id)) return !this.hasEndpoint(endpoints.get(id));
    if (services.has(id)) return !this.hasService(services.get(id));
    if (links.has(id)) return !this.hasLink(links.get(id));
    if (failures.has(id)) return !this.hasFailure(failures.get(id));
    const group = parseGroupId(id);
    return group !== null && !this.#hasGroup(group);
  }

  #hasGroup({ by, name }) {
    const { endpoints, hosts, services } = this.mesh;
    if ([...endpoints.values()].some((each) => getValue(each, by) === name && this.hasEndpoint(each))) return true;
    if ([...hosts.values()].some((each) => each.gateway_of?.includes(name) && this.hasHost(each))) return true;
    return by === "service" && [...services.values()].some((each) => each.group === name && this.hasService(each));
  }

  #hasEndpointId(id) {
    return this.mesh.endpoints.has(id) && this.hasEndpoint(this.mesh.endpoints.get(id));
  }

  #matches(getOwn) {
    return [...this.#valuesByDimension].every(([by, values]) => values.includes(getOwn(by)));
  }
}
