// The tables that several kinds of details share: flows, failures, members, backends and labels.

import { labelDimension } from "./dimensions.js";
import { byActiveThenRecent, describeFailure } from "./failures.js";
import { compareNames, formatAge, formatCores, formatDuration, formatNumber, formatPort } from "./format.js";
import { formatRate, formatState, pluralise } from "./format.js";
import { groupId } from "./ids.js";
import { isReady } from "./levels.js";
import { button, html, renderCode } from "./markup.js";
import { isContainer } from "./mesh.js";
import { bySeverity, icon } from "./severity.js";
import { numberColumn, table, textColumn, withNote } from "./widgets.js";

// The labels that Compose, podman, image builders and Kubernetes controllers add for their own use.
const RUNTIME_PREFIXES = [
  "com.docker.",
  "desktop.docker.io/",
  "io.buildah.",
  "io.kubernetes.",
  "io.podman.",
  "org.opencontainers.",
  "PODMAN_",
];
const RUNTIME_KEYS = /(^|\/)(controller-(revision-hash|uid)|pod-template-(hash|generation)|meshnet\.workload)$/;
const DIGEST = /^(sha256:)?[0-9a-f]{32,}$/;
const RUNTIME_LABELS = "Runtime labels";

export const linkTo = ({ mesh }, id, text = mesh.name(id)) => button("goTo", id, text);

export const renderReason = (heading, reason) => html`<p class="reason"><b>${heading}</b> ${renderCode(reason)}</p>`;

/** Render a node's error message, which is a lower-case clause, as a sentence. */
export function renderError(heading, text) {
  return renderReason(heading, text.replace(/^./, (first) => first.toUpperCase()).replace(/\.?$/, "."));
}

export function formatStateAge({ mesh }, { state, since }) {
  return since > 0 ? `${formatState(state)} for ${formatDuration(mesh.at - since)}` : formatState(state);
}

/** Return the port that a flow's client uses, and the service if that port belongs to a VIP. */
export function describePort({ mesh }, flow) {
  const service = mesh.services.get(flow.service);
  return service ? `${formatPort(flow)} via ${service.group}` : formatPort(flow);
}

export function getRateColumns({ mesh }) {
  const formatCurrent = ({ isIdle, idleSince, current }) =>
    isIdle ? html`<small>idle ${formatDuration(mesh.at - idleSince)}</small>` : formatRate(current);
  return [numberColumn("Mean", (flow) => formatRate(flow.mean)), numberColumn("Now", formatCurrent)];
}

export function renderFlows(context, flows) {
  return table(context, "Traffic", flows, [
    textColumn("From", (flow) => linkTo(context, flow.from)),
    textColumn("To", (flow) => withNote(linkTo(context, flow.to), describePort(context, flow))),
    ...getRateColumns(context),
  ]);
}

/** Render the failures for which `matches` is true. */
export function renderFailures(context, matches, title = "Failures") {
  const { mesh } = context;
  const describe = (failure) => [
    icon(failure.level, 11),
    " ",
    withNote(linkTo(context, failure.id, describeFailure(failure)), mesh.name(failure.id)),
  ];
  return table(context, title, [...mesh.failures.values()].filter(matches).sort(byActiveThenRecent), [
    textColumn("Outcome", describe),
    numberColumn("Count", (failure) => formatNumber(failure.count)),
    numberColumn("Last", (failure) => formatAge(mesh.at - failure.last)),
  ]);
}

/** Render the containers and other addresses of a host or group. `column` tells namesakes apart. */
export function renderMembers(context, endpoints, column) {
  const sorted = [...endpoints].sort((one, other) => bySeverity(one, other) || other.rate - one.rate);
  const name = textColumn("Name", ({ id, name, level, status }) => [
    icon(level, 11),
    " ",
    withNote(linkTo(context, id, name), status),
  ]);
  const cpu = sorted.some(({ usage }) => usage) && numberColumn("CPU", ({ usage }) => formatCores(usage?.cpu));
  const traffic = numberColumn("Traffic", (endpoint) => formatRate(endpoint.rate));
  const addresses = sorted.filter((endpoint) => !isContainer(endpoint));
  return [
    table(context, "Containers", sorted.filter(isContainer), [name, column, cpu, traffic]),
    table(context, "Other addresses", addresses, [name, column, traffic]),
  ];
}

export function renderBackends(context, { backends }) {
  if (backends.length === 0) return renderReason("No backends", "No container matches this service.");
  const name = ({ thing, address }) =>
    context.mesh.endpoints.has(thing) ? withNote(linkTo(context, thing), address) : address;
  const state = (backend) => [!isReady(backend) && [icon("warn", 11), " "], withNote(backend.state, backend.reason)];
  const sorted = [...backends].sort((one, other) => isReady(one) - isReady(other));
  return table(context, "Backends", sorted, [textColumn("Backend", name), textColumn("State", state)]);
}

function isRuntimeLabel([key, value]) {
  return RUNTIME_PREFIXES.some((prefix) => key.startsWith(prefix)) || RUNTIME_KEYS.test(key) || DIGEST.test(value);
}

/** Render an item's labels, with the runtime's folded away. A container's values link to the group with that label. */
export function renderLabels(context, { id, labels }) {
  const all = Object.entries(labels).sort(([one], [other]) => compareNames(one, other));
  const [own, runtime] = [all.filter((label) => !isRuntimeLabel(label)), all.filter(isRuntimeLabel)];
  const key = textColumn("Key", ([key]) => key.split(/(?<=[./])/).map((part) => html`${part}<wbr>`), "key");
  const isGrouped = context.mesh.endpoints.has(id);
  const link = ([key, value]) =>
    isGrouped && key && value ? linkTo(context, groupId(labelDimension(key), value), value) : value;
  const unfold = button("expand", RUNTIME_LABELS, `Show ${pluralise(runtime.length, "runtime label")}`, "link more");
  return [
    table(context, "Labels", own, [key, textColumn("Value", link)]),
    context.expanded.has(RUNTIME_LABELS)
      ? table(context, RUNTIME_LABELS, runtime, [key, textColumn("Value", ([, value]) => value)])
      : runtime.length > 0 && html`<p class="folded">${unfold}</p>`,
  ];
}
