// Notices for a lost stream, for a time without data, and for a mesh that has only one host.

import { formatTime, joinList } from "./format.js";
import { button, element, html, render, renderCode } from "./markup.js";
import { RETENTION_S } from "./playback.js";
import { icon } from "./severity.js";

const MAX_OTHER_PAGES = 3;

/** Render the outage banner. `live` is the last received state, if any. */
export function drawOutage(outage, live) {
  element("outage").hidden = !outage;
  render(element("outage"), outage && html`${icon("bad", 15)} <p>${renderOutage(outage, live)}</p>`);
}

function renderOutage({ waitS, isTimeout, isForbidden, reason }, live) {
  if (isForbidden) {
    return html`<b>The token in the URL is missing or invalid.</b>
      Open the full URL that <code>meshnet view</code> prints.
      ${live && `Showing data from ${formatTime(live.at)}.`}`;
  }
  // Hide the countdown from screen readers, which would read the alert again every second.
  const retry = html`<span aria-hidden="true">Retrying ${waitS > 0 ? `in ${waitS} s` : "now"}.</span>`;
  const detail = reason && html`<span class="muted">${renderCode(reason)}</span>`;
  if (!live) {
    const hint = isTimeout && "If it is behind a proxy, disable response buffering.";
    return html`<b>This host is not responding.</b> ${hint} ${retry} ${detail}`;
  }
  return html`<b>${live.name(live.self)}</b>, which serves this page, has not responded since ${formatTime(live.at)}.
    Showing data from that time. ${retry} ${renderOtherViews(live)} ${detail}`;
}

function renderOtherViews(live) {
  // The URL is untrusted: a "javascript:" URL would run in this origin.
  const hasPage = (host) => host.id !== live.self && host.state === "up" && /^https?:\/\//.test(host.page);
  const hosts = [...live.hosts.values()].filter(hasPage).slice(0, MAX_OTHER_PAGES);
  const links = hosts.map((host) => html`<a href="${host.page}" rel="noreferrer">${host.name}</a>`);
  if (links.length === 0) return html`Run <code>meshnet view</code> on any other host for the same view.`;
  return html`The same view is available on ${joinList(links)};
    <code>meshnet view --lasting</code> there prints its token.`;
}

/** Replace the mesh with a notice while the page has no data for the replayed time. */
export function drawHistoryGap(live, { hasNoData, hasFailed, time }) {
  document.body.classList.toggle("no-data", hasNoData);
  element("gap").hidden = !hasNoData;
  if (!hasNoData) return;
  if (hasFailed) {
    render(element("gap"), html`<b>The page could not load ${formatTime(time)}.</b>
      It repeats the request as soon as ${live.name(live.self)} responds.`);
    return;
  }
  const isRecent = live.since > live.at - RETENTION_S && time > live.at - RETENTION_S;
  const reason = isRecent
    ? `Its node started at ${formatTime(live.since)}. Another host's view may have that time.`
    : "It keeps the last 15 minutes.";
  render(element("gap"), html`<b>${live.name(live.self)} has no data for ${formatTime(time)}.</b> ${reason}`);
}

/** Render the instructions for adding a second host, if the mesh has only one. */
export function drawOnboarding(mesh) {
  const isSingleHost = mesh.hosts.size === 1 && Boolean(mesh.join?.command);
  element("onboarding").hidden = !isSingleHost;
  if (!isSingleHost) return;
  const self = mesh.name(mesh.self);
  const { file, note, command } = mesh.join;
  const copyStep = renderCode(note) || (file && html`Copy <code>${file}</code> from ${self} to the second host.`);
  const firstStep = !mesh.isLocked && copyStep;
  const where = mesh.isLocked ? "an admin" : "the second host";
  // Allow line breaks between arguments, but not at the hyphens of an option.
  const words = command.split(" ").map((word, index) => html`${index > 0 && " "}<span>${word}</span>`);
  const steps = html`<h2>${self} is the only host so far</h2>
    <ol>${firstStep && html`<li>${firstStep}</li>`}
      <li>Run on ${where}, as root:
        <div class="command"><code>${words}</code>${button("copy", command, "Copy", "")}</div></li>
      ${mesh.isLocked && html`<li>Run the command that it prints on the second host, as root.</li>`}</ol>
    <p>The new host appears here within a few seconds.</p>`;
  render(element("onboarding"), steps);
}
