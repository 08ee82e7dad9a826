// Client-side ids for groups, inter-group traffic and troubles, which have none from the server. Names may contain any
// character, so the parsers never split on a separator.

import { FIXED_DIMENSIONS, getLabelKey, labelDimension } from "./dimensions.js";

/** The id of the block for endpoints whose host is unknown. */
export const NO_HOST = "host:";

export function groupId(by, name) {
  const key = getLabelKey(by);
  return key === null ? `${by}:${name}` : `label:${JSON.stringify([key, name])}`;
}

/** Return the id under which the page selects an item. A service is selected as its group. */
export function getSelectableId({ services }, id) {
  return services.has(id) ? groupId("service", services.get(id).group) : id;
}

export const trafficId = (from, to) => `traffic:${JSON.stringify([from, to])}`;
export const troubleId = (trouble) => `trouble:${trouble.id}`;
/** Return the id of the group for a name or address that only failures refer to. */
export const ghostId = (target) => `target:${target}`;

function after(prefix, id) {
  return id.startsWith(prefix) ? id.slice(prefix.length) : null;
}

/** Parse the JSON pair of strings that follows `prefix`, or return null. The id may be arbitrary text from the URL. */
function parsePair(prefix, id) {
  if (!id.startsWith(prefix)) return null;
  try {
    const [first, second] = JSON.parse(after(prefix, id));
    return typeof first === "string" && typeof second === "string" ? [first, second] : null;
  } catch {
    return null;
  }
}

/** Parse the result of `groupId` into {by, name}, or return null. */
export function parseGroupId(id) {
  const label = parsePair("label:", id);
  if (label) return label[0] ? { by: labelDimension(label[0]), name: label[1] } : null;
  const by = FIXED_DIMENSIONS.find((each) => id.startsWith(`${each}:`));
  return by ? { by, name: after(`${by}:`, id) } : null;
}

/** Parse a traffic id into [from, to], or return null. */
export const parseTrafficId = (id) => parsePair("traffic:", id);
export const parseTroubleId = (id) => after("trouble:", id);
export const parseGhostId = (id) => after("target:", id);

/** Resolve an id from a link that names a service without its project or namespace: "service:web" for "web.shop". */
export function qualifyId(mesh, id) {
  const ends = parseTrafficId(id);
  if (ends) return trafficId(...ends.map((end) => qualifyId(mesh, end)));
  const name = after("service:", id);
  const endpoints = [...mesh.endpoints.values()];
  const names = [...endpoints.map(({ service }) => service), ...[...mesh.services.values()].map(({ group }) => group)];
  if (name === null || names.includes(name)) return id;
  const member = endpoints.find(({ service, namespace, project }) => service === `${name}.${namespace || project}`);
  return member ? groupId("service", member.service) : id;
}

/** Return the grouping in which the given group or inter-group traffic is visible. */
export function getGrouping(id) {
  return parseGroupId(parseTrafficId(id)?.[0] ?? id)?.by ?? "host";
}
