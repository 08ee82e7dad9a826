// The banner of troubles (health warnings). It starts with a one-line health summary if none of them is a fault.

import { formatAge, formatDuration, formatNumber, pluralise } from "./format.js";
import { getSelectableId, troubleId } from "./ids.js";
import { announce, button, element, html, render, renderCode } from "./markup.js";
import { bySeverity, icon, isFault } from "./severity.js";

// Above this number, the last slot becomes a button that shows the rest.
const MAX_SHOWN = 5;
// More symptoms beneath a headline would take the height that the graph needs.
const MAX_SYMPTOMS = 2;
// A resolved trouble stays visible for this long, struck through.
const RESOLVED_MS = 10_000;
const PLACEHOLDER = /(\{\{|\}\}|\{ago\}|\{\d+\})/;

// Only nodes put commands in backticks. In any other trouble, a backtick is part of a name.
const renderText = ({ kind }, text) => (kind ? renderCode(text) : text);

/** Expand a trouble's text template. Doubled braces are escapes, because the text includes untrusted input. */
export function renderMessage(mesh, trouble) {
  return trouble.text.split(PLACEHOLDER).map((part, index) => {
    const isPlaceholder = index % 2 === 1;
    if (!isPlaceholder) return renderText(trouble, part);
    if (part === "{{" || part === "}}") return part[0];
    if (part === "{ago}") return formatDuration(mesh.at - trouble.since);
    const id = trouble.about[Number(part.slice(1, -1))];
    return id === undefined ? part : html`<b>${mesh.name(id)}</b>`;
  });
}

/** Render a trouble's remedy. Failures that have stopped need none, and show when they last occurred. */
export function renderRemedy(mesh, trouble) {
  const { command, on, ended } = trouble;
  const todo = renderText(trouble, trouble.todo);
  if (ended) return `Ended: the last failure was ${formatAge(mesh.at - ended)}.`;
  if (!command) return todo;
  return html`${todo} <button class="copy" data-action="copy" data-value="${command}" title="Copy">${command}</button>
    ${on && html`<span>on ${on}</span>`}`;
}

/** Return the id that a click on the trouble selects: its subject if that exists, else the trouble itself. */
export function getSubject(mesh, trouble) {
  return mesh.has(trouble.about[0]) ? getSelectableId(mesh, trouble.about[0]) : troubleId(trouble);
}

/** Return the troubles whose subject is `id`, followed by those that only mention it. */
export function findTroubles(mesh, id) {
  const all = [...mesh.troubles.values()].sort(byRankThenAge);
  const own = all.filter((trouble) => getSubject(mesh, trouble) === id || troubleId(trouble) === id);
  const mentions = ({ about }) => about.some((each) => getSelectableId(mesh, each) === id);
  return [...own, ...all.filter((trouble) => mentions(trouble) && !own.includes(trouble))];
}

export function byRankThenAge(one, other) {
  return (one.rank ?? 0) - (other.rank ?? 0) || bySeverity(one, other) || other.since - one.since;
}

/** Return the troubles that are not symptoms of another one. */
export const listHeadlines = (mesh) => [...mesh.troubles.values()].filter((trouble) => !trouble.cause);

const listSymptoms = (mesh, { id }) => [...mesh.troubles.values()].filter(({ cause }) => cause === id);

/** Return true for one problem under two ids. An id changes with the hosts or failures that its trouble merges. */
function isSameProblem(one, other) {
  if ((one.kind ?? one.mark) !== (other.kind ?? other.mark)) return false;
  // A failure's trouble is about the failure, its client and its server.
  if (!one.kind && !one.condition) return one.about[1] && [1, 2].every((at) => one.about[at] === other.about[at]);
  return one.about.includes(other.about[0]) || other.about.includes(one.about[0]);
}

/** Return the ids of the hosts from whose records the view learns that a trouble continues. */
function listWitnesses(mesh, { about }) {
  const hostIds = about.flatMap((id) => {
    const link = mesh.links.get(id);
    if (link) return [link.a, link.b];
    const endpoint = mesh.endpoints.get(mesh.failures.get(id)?.from ?? id);
    if (endpoint) return [endpoint.host];
    // Other hosts report the troubles about a lost or refused host.
    return mesh.hosts.get(id)?.state === "up" ? [id] : [];
  });
  return [mesh.self, ...hostIds];
}

/** Return true if a host streams its record, and its node has run since `time`. A new node raises troubles late. */
const isReporting = (host, time) => host?.state === "up" && !host.silent && host.since <= time;

export class TroubleBanner {
  isExpanded = false;
  /** The ids of the headlines that list all their symptoms. */
  unfolded = [];
  /** The active troubles with their expanded text, because a subject may disappear along with its trouble. */
  #active = null;
  #resolved = new Map();
  #windowS = null;

  constructor(onChange) {
    this.onChange = onChange;
  }

  /** Announce new troubles and retain resolved ones. Call this on every change of the live mesh. */
  update(live) {
    // A trouble that a change of the window adds or removes is neither new nor resolved.
    const before = live.window === this.#windowS ? this.#active : null;
    this.#windowS = live.window;
    this.#active = new Map();
    for (const trouble of listHeadlines(live)) {
      // Unless a node reported the cause, a remaining symptom succeeds its headline.
      const ids = [trouble, ...(trouble.kind ? [] : listSymptoms(live, trouble))].map(({ id }) => id);
      const [message, witnesses] = [renderMessage(live, trouble), listWitnesses(live, trouble)];
      this.#active.set(trouble.id, { ...trouble, ids, message, witnesses, seenAt: live.at });
    }
    const all = [...live.troubles.values()];
    const persists = (trouble) => all.some((each) => trouble.ids.includes(each.id) || isSameProblem(trouble, each));
    for (const trouble of this.#resolved.values()) {
      if (persists(trouble)) this.#resolved.delete(trouble.id);
    }
    if (!before) return;
    const added = [...this.#active.values()].filter((trouble) => !before.has(trouble.id));
    if (added.length > 0) announce(`New trouble: ${added.map((trouble) => trouble.mark).join(", ")}`);
    for (const trouble of before.values()) {
      const isKnown = trouble.witnesses.every((id) => isReporting(live.hosts.get(id), trouble.seenAt));
      if (isKnown && !persists(trouble)) this.#retainResolved({ ...trouble, isResolved: true });
    }
  }

  #retainResolved(trouble) {
    this.#resolved.set(trouble.id, trouble);
    setTimeout(() => {
      // The trouble may have recurred and been resolved again.
      if (this.#resolved.get(trouble.id) !== trouble) return;
      this.#resolved.delete(trouble.id);
      this.onChange();
    }, RESOLVED_MS);
  }

  draw({ mesh, live, options }) {
    const active = listHeadlines(mesh);
    // Resolved troubles never displace active ones.
    const capacity = this.isExpanded ? Infinity : Math.max(0, MAX_SHOWN - active.length);
    const resolved = mesh === live ? [...this.#resolved.values()].slice(0, capacity) : [];
    const all = [...active.sort(byRankThenAge), ...resolved.sort(byRankThenAge)];
    const hasFault = active.some(isFault);
    // Beside a fault, the notes are folded away.
    const eligible = hasFault ? all.filter(isFault) : all;
    const isLong = all.length > MAX_SHOWN || eligible.length < all.length;
    const shown = isLong && !this.isExpanded ? eligible.slice(0, MAX_SHOWN - 1) : all;
    const renderActive = (each) => renderItem(mesh, each, options.on, this.unfolded.includes(each.id));
    const items = shown.map((each) => (each.isResolved ? renderResolved(each) : renderActive(each)));
    const hidden = all.filter((each) => !shown.includes(each));
    const rest = hidden.some(isFault) ? `${hidden.length} more` : pluralise(hidden.length, "note");
    const more = this.isExpanded ? "show fewer" : `and ${rest}`;
    if (isLong) items.push(html`<li>${button("toggleTroubles", "", more, "link more")}</li>`);
    const omitted = describeOmittedFailures(mesh);
    render(element("troubles"), [
      !hasFault && !omitted && renderHealth(mesh),
      items.length > 0 && html`<ol class="${hidden.length > 0 && "truncated"}">${items}</ol>`,
      omitted && html`<p>${omitted}</p>`,
    ]);
  }
}

function describeOmittedFailures({ omitted: { failures } }) {
  return failures > 0 && `The page omits ${pluralise(failures, "failure")} of connections or look-ups.`;
}

function renderItem(mesh, trouble, selected, isUnfolded) {
  const [message, remedy] = [renderMessage(mesh, trouble), renderRemedy(mesh, trouble)];
  const isSelected = getSubject(mesh, trouble) === selected;
  return html`<li class="${trouble.ended ? "ended" : trouble.level}" aria-current="${String(isSelected)}">
    ${icon(trouble.level, 15)}
    <div>${button("goToTrouble", trouble.id, message, "message")}${remedy && html`<p>${remedy}</p>`}
      ${renderSymptoms(mesh, trouble, isUnfolded)}</div>
  </li>`;
}

function renderSymptoms(mesh, headline, isUnfolded) {
  const all = listSymptoms(mesh, headline).sort(byRankThenAge);
  if (all.length === 0) return "";
  const shown = isUnfolded ? all : all.filter(({ ended }) => !ended).slice(0, MAX_SYMPTOMS);
  const count = pluralise(all.length, headline.ended ? "other failure" : "symptom");
  return html`<div class="symptoms"><button class="link" data-action="toggleSymptoms" data-value="${headline.id}"
    aria-expanded="${String(isUnfolded)}">${count}</button>
    <div>${shown.map((each) => button("goToTrouble", each.id, renderMessage(mesh, each), "symptom"))}</div></div>`;
}

function renderResolved(trouble) {
  return html`<li class="resolved">${icon(trouble.level, 15)}
    <div><s>${trouble.message}</s><p>Resolved.</p></div></li>`;
}

function renderHealth(mesh) {
  const silent = [...mesh.hosts.values()].filter((host) => host.silent);
  if (silent.length === 0) return html`<p><b>Healthy</b>${summariseHealth(mesh)}</p>`;
  const hosts = silent.length === 1 ? silent[0].name : pluralise(silent.length, "host");
  return html`<p><b>No known faults</b>, but the view has no report from ${hosts}.</p>`;
}

/** Continue the word "Healthy" with a summary of the links, which exist only between hosts that communicate. */
function summariseHealth(mesh) {
  const isUp = (id) => mesh.hosts.get(id)?.state === "up";
  const up = [...mesh.hosts.keys()].filter(isUp).length;
  const gone = [...mesh.hosts.values()].filter((host) => host.state === "gone");
  const departures = gone.length > 0 ? ` ${pluralise(gone.length, "host has", "hosts have")} left.` : "";
  const links = [...mesh.links.values()].filter((link) => isUp(link.a) && isUp(link.b));
  if (links.length === 0) return `.${departures}`;

  const established = links.filter((link) => link.state === "established");
  const direct = established.filter((link) => link.path === "direct" || link.path === "fastpath").length;
  const unencrypted = established.filter((link) => !link.encrypted).length;

  let subject = mesh.omitted.hosts > 0 ? "the communicating hosts in the graph" : "the communicating hosts";
  if (links.length === (up * (up - 1)) / 2) subject = up === 2 ? "both hosts" : `all ${up} hosts`;
  let paths = `${subject} reach each other directly`;
  if (direct < links.length) paths = `${formatShare(direct, links.length)} direct`;

  let encryption = "";
  if (unencrypted === links.length) encryption = ", and no traffic between them is encrypted";
  else if (unencrypted > 0) encryption = `, and ${formatShare(unencrypted, links.length)} not encrypted`;
  else if (established.length === links.length) encryption = ", and all traffic between them is encrypted";
  return `: ${paths}${encryption}.${departures}`;
}

function formatShare(count, all) {
  return `${formatNumber(count)} of ${pluralise(all, "connection")} between hosts ${count === 1 ? "is" : "are"}`;
}
