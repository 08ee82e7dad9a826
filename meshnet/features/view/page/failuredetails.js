// The details of a failed connection or DNS look-up, and of a target that only failures refer to.

import { formatOutcome } from "./failures.js";
import { formatAge, formatDuration, formatNumber, formatPort, formatTime } from "./format.js";
import { linkTo, renderBackends, renderFailures } from "./sections.js";
import { icon } from "./severity.js";
import { formatServicePort, onePerLine, propertyList, withNote } from "./widgets.js";

const EXPLANATIONS = new Map([
  ["refused", "The target rejected the connection."],
  ["unanswered", "The client received no reply."],
  ["denied", "A network policy blocked the connection."],
  ["no-backend", "The service had no ready backend."],
  ["lookup", "The DNS server returned an error."],
]);

export function describeFailedAttempt(context, failure) {
  const { mesh } = context;
  const { outcome, detail, from, to, target, backend, backend_port: backendPort } = failure;
  const isLookup = outcome === "lookup";
  const [server, service] = [mesh.endpoints.get(to), mesh.services.get(to)];
  const ports = (mesh.endpoints.get(backend) ?? server)?.ports ?? service?.ports.map(formatServicePort) ?? [];
  const hasSameEnds = (other) => other.from === from && (other.to || other.target) === (to || target);
  const body = [
    propertyList([
      ["Outcome", [icon(failure.level, 11), " ", withNote(formatOutcome(failure), EXPLANATIONS.get(outcome))]],
      ["Client", linkWithHost(context, from)],
      ["Target", server ? linkWithHost(context, to) : service && linkTo(context, to)],
      [isLookup ? "Name" : "Address", target],
      ["Port", !isLookup && formatPort(failure)],
      ["Backend", backend && withNote(linkWithHost(context, backend), formatPort({ ...failure, port: backendPort }))],
      [isLookup ? "Response" : "Policy", detail],
      ["Count", `${formatNumber(failure.count)} within ${formatDuration(mesh.window)}`],
      ["Last", `${formatTime(failure.last)}, ${formatAge(mesh.at - failure.last)}`],
      ["Target status", !server?.isAffected && server?.status],
      ["Target ports", !isLookup && onePerLine(ports)],
    ]),
    service && renderBackends(context, service),
    renderFailures(context, (other) => other !== failure && hasSameEnds(other), "Other failures between them"),
  ];
  return { kind: isLookup ? "Failed look-up" : "Failed connection", name: mesh.name(failure.id), body };
}

function linkWithHost(context, id) {
  const { name, kind, hostItem } = context.mesh.endpoints.get(id) ?? {};
  return hostItem && kind !== "host" ? linkTo(context, id, `${name} on ${hostItem.name}`) : linkTo(context, id);
}

/** Describe the name or address `target`, or return null if no failure refers to it. */
export function describeTarget(context, target) {
  const matches = (failure) => failure.target === target;
  const failures = [...context.mesh.failures.values()].filter(matches);
  if (failures.length === 0) return null;
  const holder = failures.find((failure) => context.mesh.has(failure.to));
  const body = [
    holder && propertyList([["Belongs to", linkTo(context, holder.to)]]),
    renderFailures(context, matches),
  ];
  const kind = failures[0].outcome === "lookup" ? "Unresolved name" : "Address";
  return { kind, name: target, body, related: new Set(failures.map((failure) => failure.id)) };
}
