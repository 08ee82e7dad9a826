// Text for failed connections and DNS look-ups.

import { formatPort, pluralise } from "./format.js";

const OUTCOMES = new Map([
  ["no-backend", "no backend"],
  ["lookup", "lookup failed"],
]);

export const formatOutcome = ({ outcome }) => OUTCOMES.get(outcome) ?? outcome;

/** Return a failure's short description, such as "refused tcp/6380" or "lookup failed: NXDOMAIN". */
export function describeFailure(failure) {
  const { outcome, detail, to } = failure;
  // If the name belongs to a stopped or unhealthy target, NXDOMAIN would suggest a misspelling.
  if (outcome === "lookup") return [formatOutcome(failure), !to && detail].filter(Boolean).join(": ");
  const policies = outcome === "denied" && detail && `by ${detail}`;
  return [formatOutcome(failure), formatPort(failure), policies].filter(Boolean).join(" ");
}

/** Return one description for several failures between the same ends. Active ones take precedence. */
export function summariseFailures(failures) {
  const active = failures.filter((failure) => failure.active);
  const relevant = active.length > 0 ? active : failures;
  const texts = [...new Set(relevant.map(describeFailure))];
  if (texts.length === 1) return texts[0];
  // The port follows the last outcome, and a lookup has none.
  const lookupsFirst = [...relevant].sort((one, other) => (other.outcome === "lookup") - (one.outcome === "lookup"));
  const outcomes = [...new Set(lookupsFirst.map(formatOutcome))].join(", ");
  const ports = [...new Set(relevant.filter((failure) => failure.outcome !== "lookup").map(formatPort))];
  return `${outcomes} ${ports.length > 1 ? pluralise(ports.length, "port") : ports.join("")}`.trim();
}

/** Order active failures by id, because their last times would reorder them on every delta. */
export function byActiveThenRecent(one, other) {
  return other.active - one.active || (one.active ? one.id.localeCompare(other.id) : other.last - one.last);
}
