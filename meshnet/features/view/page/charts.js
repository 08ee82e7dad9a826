// The sparklines of the details panel. All end now, and have a cursor at the playback time.

import { formatBytes, formatCores, formatLoad, formatMinute, formatPercent, formatRate, pluralise } from "./format.js";
import { html } from "./markup.js";
import { RETENTION_S } from "./playback.js";
import { icon } from "./severity.js";

// The fraction of throttled CFS periods from which a container is at its CPU limit, as in findings.py.
const THROTTLING_THRESHOLD = 0.25;

const CPU = { key: "cpu", title: "CPU", format: formatCores };
const MEMORY = { key: "memory", title: "Memory", format: formatBytes };
const THROTTLED = { key: "pressure", title: "Throttled", format: formatPercent, limit: 1, note: "of periods" };
const LOAD = { key: "pressure", title: "Load", format: formatLoad };

/** Render the traffic of an endpoint, host or group. */
export function renderTrafficChart(context, { id, rate }, hasSparkline = true) {
  const series = hasSparkline && context.series.getTraffic(id);
  const top = series ? Math.max(...series.values) : 0;
  const topAt = top > 0 && getTime(series, series.values.lastIndexOf(top));
  const peak = top > 0 && `peak ${formatRate(top)} at ${formatMinute(topAt)}`;
  const current = rate > 0 ? formatRate(rate) : "No traffic";
  return html`<figure><figcaption><b>${current}</b><span>${peak}</span></figcaption>
    ${hasSparkline && renderSparkline(context, "Traffic", series, 0)}</figure>`;
}

export function renderContainerUsage(context, endpoint) {
  const { usage, cpu_limit: cpuLimit = 0, memory_limit: memoryLimit = 0 } = endpoint;
  if (!usage) return "";
  const describe = (limit, format) => (limit > 0 ? `limit ${format(limit)}` : "no limit");
  return renderUsage(context, endpoint, [
    { ...CPU, limit: cpuLimit, note: describe(cpuLimit, formatCores) },
    { ...MEMORY, limit: memoryLimit, note: describe(memoryLimit, formatBytes) },
    (cpuLimit > 0 || usage.pressure > 0) && { ...THROTTLED, isHigh: usage.pressure >= THROTTLING_THRESHOLD },
  ]);
}

export function renderHostUsage(context, host) {
  const { usage, cpus = 0, memory = 0 } = host;
  if (!usage) return "";
  const of = (total, format) => total > 0 && `of ${format(total)}`;
  return renderUsage(context, host, [
    { ...CPU, limit: cpus, note: of(cpus, formatCores) },
    { ...MEMORY, limit: memory, note: of(memory, formatBytes) },
    { ...LOAD, limit: cpus, ...(cpus > 0 && { note: `on ${pluralise(cpus, "CPU")}`, isHigh: usage.pressure > cpus }) },
  ]);
}

function renderUsage(context, { id, usage }, metrics) {
  const { series, playbackTime } = context;
  let details = series.getDetails(id, null);
  // The live state has no history of a container that has since been removed.
  if (playbackTime !== null && details?.pressure.every((value) => value === null)) {
    details = series.getDetails(id, playbackTime);
  }
  const known = metrics.filter((metric) => metric && usage[metric.key] !== null);
  const figures = known.map(({ key, title, format, limit, note, isHigh }) => {
    const values = details && { ...details, values: details[key] };
    return html`<figure><figcaption><span class="metric">${title}</span>
      <b>${isHigh && [icon("warn"), " "]}${format(usage[key])}</b><span>${note}</span></figcaption>
      ${renderSparkline(context, title, values, limit)}</figure>`;
  });
  return html`<div class="usage">${figures}</div>`;
}

export const getTime = ({ values, step, until }, index) => until - (values.length - 1 - index) * step;

/** Render a series, which may still be loading, on a scale that includes `limit`. Null values leave a gap. */
function renderSparkline({ series: cache, playbackTime }, title, series, limit) {
  let drawing = "";
  if (series) {
    const top = Math.max(limit, ...series.values) || 1;
    const end = Math.max(series.until, playbackTime === null ? 0 : cache.now());
    const toX = (time) => Math.round(RETENTION_S - (end - time));
    const toY = (value) => (98 - (value / top) * 90).toFixed(1);
    const runs = findRuns(series.values).map(([first, last]) => {
      const [left, right] = [toX(getTime(series, first) - series.step), toX(getTime(series, last))];
      const values = series.values.slice(first, last + 1);
      const points = values.map((value, index) => `${toX(getTime(series, first + index))},${toY(value)}`);
      const line = `${left},${toY(values[0])} ${points.join(" ")}`;
      return html`<polygon points="${left},100 ${line} ${right},100"/><polyline points="${line}"/>`;
    });
    drawing = [
      limit > 0 && html`<line x2="${RETENTION_S}" y1="${toY(limit)}" y2="${toY(limit)}"/>`,
      runs,
      playbackTime !== null && html`<path d="M${toX(playbackTime)} 0V100"/>`,
    ];
  }
  return html`<svg class="sparkline" viewBox="0 0 ${RETENTION_S} 100" preserveAspectRatio="none" role="img"
    aria-label="${title} over the last 15 minutes">${drawing}</svg>`;
}

/** Return the [first, last] indices of each run of known values. */
function findRuns(values) {
  const runs = [];
  values.forEach((value, index) => {
    if (value === null) return;
    if (runs.at(-1)?.[1] === index - 1) runs.at(-1)[1] = index;
    else runs.push([index, index]);
  });
  return runs;
}
