// Assigns each item its severity level and status. The level is that of the item's trouble, so that the graph, the
// lists and the headline agree. Failures and services arrive with theirs.

import { bySeverity, getWorseLevel, isFault } from "./severity.js";

// The status for a trouble's `condition`. The first one that applies is displayed.
const CONDITIONS = new Map([
  ["unhealthy", "unhealthy"],
  ["memory-limit", "memory limit"],
  ["cpu-limit", "CPU limit"],
  ["restarted", "restarted"],
]);

export const isIndirect = ({ path }) => path === "relay" || path === "tcp";

export const isReady = (backend) => backend.state === "ready";

/** Return true for an endpoint that has stopped, or whose host is unreachable. */
export const isDown = (endpoint) => endpoint?.state === "stopped" || endpoint?.hostItem?.state === "gone";

export function assignLevels({ hosts, endpoints, links, services, failures, troubles }) {
  const levels = new Map();
  for (const { about, level } of troubles.values()) {
    for (const id of about) levels.set(id, getWorseLevel(levels.get(id) ?? "", level));
  }
  for (const host of hosts.values()) {
    const hasLeftCleanly = host.left && !levels.has(host.id);
    host.level = host.state === "up" || hasLeftCleanly ? "" : "bad";
  }
  for (const link of links.values()) link.level = getLinkLevel(link, levels.get(link.id));
  for (const service of services.values()) service.status = service.backends.some(isReady) ? "" : "no backend";
  // If a dead host's clients were marked too, every member of a cluster would look broken.
  const unexplained = [...failures.values()].filter(({ to }) => !isDown(endpoints.get(to)));
  const findings = indexFindings([...troubles.values()], unexplained);
  for (const [id, endpoint] of endpoints) Object.assign(endpoint, assessEndpoint(endpoint, findings.get(id)));
}

/** Return one {level, status, isAffected?} by endpoint id. A container's own condition precedes its failures. */
function indexFindings(troubles, failures) {
  const conditions = [...CONDITIONS].flatMap(([condition, status]) =>
    troubles.filter((each) => each.condition === condition).map(({ about, level }) => ({ ids: about, level, status })),
  );
  const clients = failures.map(({ from, level, outcome }) => {
    const status = outcome === "lookup" ? "cannot resolve" : "cannot connect";
    return { ids: [from], level, status, isAffected: true };
  });
  const ordered = [...conditions.filter(isFault), ...clients.filter(isFault).sort(bySeverity), ...conditions];
  return new Map(ordered.reverse().flatMap(({ ids, ...finding }) => ids.map((id) => [id, finding])));
}

/** Return an endpoint's {level, status, isAffected}. `isAffected` marks a client whose target is at fault. */
export function assessEndpoint({ state, health, hostItem }, finding) {
  const own = (level, status) => ({ level, status, isAffected: false });
  if (state === "stopped") return own("bad", "stopped");
  if (hostItem?.state === "gone") return hostItem.level ? own("bad", "host down") : own("", "host left");
  if (state !== "up") return own("bad", state);
  if (health === "unhealthy") return own("warn", health);
  return { ...own("", health === "starting" ? health : ""), ...finding };
}

function getLinkLevel(link, troubleLevel) {
  if (link.state !== "established") return troubleLevel ? "bad" : "";
  if (link.lossy) return troubleLevel === "note" ? "note" : "warn";
  return isIndirect(link) ? "note" : "";
}
