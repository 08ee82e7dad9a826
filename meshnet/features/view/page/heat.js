// The metrics that can colour the graph. Each yields {share, text}, where `share` ranges from 0 to 1.

import { compareNames, formatBytes, formatCores, formatLoad, pluralise } from "./format.js";

const HEALTH_SHARES = new Map([
  ["healthy", 0],
  ["starting", 0.5],
  ["unhealthy", 1],
]);

const getHealth = ({ health }) => HEALTH_SHARES.has(health) && { share: HEALTH_SHARES.get(health), text: health };

/** Return a count's heat, relative to the highest count in the mesh, but to at least `minFullScale`. */
function scaleCount(mesh, getCount, minFullScale, format) {
  let fullScale = minFullScale;
  for (const endpoint of mesh.endpoints.values()) fullScale = Math.max(fullScale, getCount(endpoint) ?? 0);
  return (item) => getCount(item) != null && { share: getCount(item) / fullScale, text: format(item) };
}

const scale = (value, limit, format) =>
  value != null && { share: limit > 0 ? Math.min(1, value / limit) : 0, text: format(value) };

function scaleVersions(mesh) {
  const versions = [...new Set([...mesh.hosts.values()].map((host) => host.version).filter(Boolean))];
  versions.sort(compareNames).reverse();
  const oldest = Math.max(1, versions.length - 1);
  return ({ version }) => version && { share: versions.indexOf(version) / oldest, text: version };
}

function formatPorts({ ports }) {
  if (ports.length === 0) return "no port";
  return ports.length === 1 ? ports[0] : pluralise(ports.length, "port");
}

const ofHost = (host) => ({ host, endpoint: ({ hostItem }) => hostItem && host(hostItem) });

/**
 * `build(mesh)` returns the functions {endpoint, host}, which return a falsy value if the metric is unknown. `scale`
 * says what the strongest colour means.
 */
export const METRICS = new Map([
  ["health", { title: "Health", scale: "unhealthy", build: () => ({ endpoint: getHealth }) }],
  [
    "restarts",
    {
      title: "Restarts",
      scale: "most restarts",
      build: (mesh) => ({
        endpoint: scaleCount(mesh, ({ restarts }) => restarts, 3, ({ restarts }) => pluralise(restarts, "restart")),
      }),
    },
  ],
  [
    "cpu",
    {
      title: "CPU",
      scale: "at its limit, or one core without a limit",
      build: () => ({
        endpoint: ({ usage, cpu_limit: limit }) => scale(usage?.cpu, limit || 1, formatCores),
        host: ({ usage, cpus }) => scale(usage?.cpu, cpus, formatCores),
      }),
    },
  ],
  [
    "memory",
    {
      title: "Memory",
      scale: "at its limit, or the largest without a limit",
      build(mesh) {
        let largest = 0;
        for (const { usage } of mesh.endpoints.values()) largest = Math.max(largest, usage?.memory ?? 0);
        return {
          endpoint: ({ usage, memory_limit: limit }) => scale(usage?.memory, limit || largest, formatBytes),
          host: ({ usage, memory }) => scale(usage?.memory, memory, formatBytes),
        };
      },
    },
  ],
  [
    "processes",
    {
      title: "Processes",
      scale: "most processes",
      build(mesh) {
        const format = ({ processes }) => pluralise(processes, "process", "processes");
        return { endpoint: scaleCount(mesh, ({ processes }) => processes, 5, format) };
      },
    },
  ],
  [
    "ports",
    {
      title: "Listening ports",
      scale: "most ports",
      build: (mesh) => ({ endpoint: scaleCount(mesh, ({ ports }) => ports?.length, 3, formatPorts) }),
    },
  ],
  [
    "load",
    {
      title: "Host load",
      scale: "a load of 1 per CPU",
      build: () => ofHost(({ usage, cpus }) => scale(usage?.pressure, cpus, (load) => `load ${formatLoad(load)}`)),
    },
  ],
  ["version", { title: "Host version", scale: "oldest", build: (mesh) => ofHost(scaleVersions(mesh)) }],
]);

/** Return {endpoint(item), host(item)} for a metric, or for none if `colour` is "". Both may return undefined. */
export function buildHeat(mesh, colour) {
  const { endpoint, host } = METRICS.get(colour)?.build(mesh) ?? {};
  return { endpoint: (item) => endpoint?.(item) || undefined, host: (item) => host?.(item) || undefined };
}

/** Return the names of the metrics that are known for an item of the mesh, plus the `chosen` one. */
export function listMetrics(mesh, chosen) {
  const [endpoints, hosts] = [[...mesh.endpoints.values()], [...mesh.hosts.values()]];
  return [...METRICS.keys()].filter((name) => {
    const heat = buildHeat(mesh, name);
    return name === chosen || endpoints.some(heat.endpoint) || hosts.some(heat.host);
  });
}
