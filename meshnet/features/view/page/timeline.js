// The timeline: total traffic over the last 15 minutes, with event markers.

import { getTime } from "./charts.js";
import { formatAge, formatMinute, formatTime } from "./format.js";
import { element, html, render, setText } from "./markup.js";
import { RETENTION_S } from "./playback.js";
import { getWorseLevel, icon } from "./severity.js";

const TICK_S = 300;
// A tick label closer to either end would overflow.
const MARGIN_S = 25;

/** Convert a series to SVG points in a RETENTION_S × 100 box whose right edge is the time `end`. */
function toSvgPoints(series, end) {
  const { values } = series;
  const top = Math.max(...values, 1);
  const points = values.map((value, index) => [RETENTION_S - (end - getTime(series, index)), 98 - (value / top) * 90]);
  // Extend the last value to the right edge.
  points.push([RETENTION_S, points.at(-1)?.[1] ?? 98]);
  return points.map(([x, y]) => `${x.toFixed(0)},${y.toFixed(1)}`).join(" ");
}

function areaUnder(points) {
  return html`<polygon points="0,100 ${points} ${RETENTION_S},100"/>`;
}

export function drawTimeline(live, playback, isStopped) {
  drawHistory(live);
  const isPast = playback.time !== null;
  const agoS = isPast ? live.at - playback.time : 0;
  const label = isPast ? `${formatTime(playback.time)}, ${formatAge(agoS)}` : formatTime(live.at);
  setText(element("timestamp"), label);
  element("scrub").value = -agoS;
  element("scrub").ariaValueText = isPast ? formatTime(playback.time) : "now";

  const state = element("live");
  if (isPast) setText(state, "Back to live");
  else setText(state, isStopped ? "Disconnected" : "Live");
  state.disabled = !isPast;
  state.classList.toggle("stopped", isStopped && !isPast);
  document.body.classList.toggle("playback", isPast);
}

/**
 * Merge the chronological `marks` whose buttons would overlap into {at, level, lines, replayAt}, with their worst
 * level.
 * `replayAt` follows the last mark of that level.
 */
function mergeMarks(marks) {
  const buttonWidth = parseFloat(getComputedStyle(element("markers")).getPropertyValue("--target"));
  const minDistanceS = (RETENTION_S * (buttonWidth + 1)) / element("markers").clientWidth;
  const merged = [];
  for (const { at, level, text } of marks) {
    if (merged.length === 0 || at - merged.at(-1).at >= minDistanceS) merged.push({ at, level, lines: [] });
    const marker = merged.at(-1);
    marker.level = getWorseLevel(marker.level, level);
    // The times are rounded, so the event may be up to half a second later.
    if (level === marker.level) marker.replayAt = at + 1;
    marker.lines.push(`${formatMinute(at)} ${text}`);
  }
  return merged;
}

function drawHistory({ history, at: now }) {
  const { total: values, step, until, marks } = history;
  const area = areaUnder(toSvgPoints({ values, step, until }, now));
  render(element("chart"), html`<svg viewBox="0 0 ${RETENTION_S} 100" preserveAspectRatio="none">${area}</svg>`);

  const events = mergeMarks(marks.filter(({ at }) => at > now - RETENTION_S)).map(
    ({ at, level, lines, replayAt }) => html`<button data-at="${at}" data-action="replay" data-value="${replayAt}"
      title="${lines.join("\n")}" aria-label="Replay ${lines.join(", ")}">${icon(level, 11)}</button>`,
  );
  const ticks = [];
  for (let at = Math.floor((now - MARGIN_S) / TICK_S) * TICK_S; at > now - RETENTION_S + MARGIN_S; at -= TICK_S) {
    ticks.push(html`<u data-at="${at}" aria-hidden="true">${formatMinute(at)}</u>`);
  }
  render(element("markers"), [events, ticks]);
  // The Content Security Policy forbids inline style attributes.
  for (const node of element("markers").children) {
    node.style.left = `${Math.min(100, 100 * (1 - (now - node.dataset.at) / RETENTION_S))}%`;
  }
}
