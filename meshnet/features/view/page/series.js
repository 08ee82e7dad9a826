// Fetches and caches what the details panel shows beyond the stream: 15-minute series, processes and listeners.

import { RequestCoalescer } from "./api.js";

// Nodes add one value per step.
const MAX_AGE_MS = 5000;
// Throttles requests while an arrow key repeats.
const THROTTLE_MS = 150;
const MAX_CACHED = 50;

/** Each getter returns the cached response, if any, and requests a new one if that is stale. */
export class SeriesCache {
  #traffic;
  #details;
  #pastDetails;

  /** `now()` returns the live mesh's time, which may differ from the browser's clock. */
  constructor(now, onChange) {
    this.now = now;
    this.#traffic = new ResponseCache("v1/live/series", now, onChange);
    this.#details = new ResponseCache("v1/live/details", now, onChange);
    this.#pastDetails = new ResponseCache("v1/live/details", now, onChange);
  }

  /** Return {step, until, values} for the id of an endpoint, host or group. */
  getTraffic(id) {
    return this.#traffic.get(id, null);
  }

  /** Return {step, until, cpu, memory, pressure, processes, listeners, error} at `time`, which is null for now. */
  getDetails(id, time) {
    return time === null ? this.#details.get(id, null) : this.#pastDetails.get(id, Math.round(time));
  }
}

/** The latest response of one route for each id. */
class ResponseCache {
  #entries = new Map();
  #pending = null;
  #requests;

  constructor(path, now, onChange) {
    this.#requests = new RequestCoalescer(path, THROTTLE_MS, (response, request) => {
      const { of: id, until } = request;
      // A failed refresh keeps the live data, but the data of another past time would be wrong.
      const fallback = until === null ? this.#entries.get(id)?.data : undefined;
      const data = response ? { until: until ?? now(), ...response } : fallback;
      if (request === this.#pending) this.#pending = null;
      this.#entries.delete(id);
      this.#entries.set(id, { data, until, receivedAt: performance.now() });
      if (this.#entries.size > MAX_CACHED) this.#entries.delete(this.#entries.keys().next().value);
      onChange();
    });
  }

  get(id, until) {
    const entry = this.#entries.get(id);
    const isFinal = until !== null && entry?.data;
    const isFresh = entry?.until === until && (isFinal || performance.now() - entry.receivedAt < MAX_AGE_MS);
    if (!isFresh && !(this.#pending?.of === id && this.#pending.until === until)) {
      this.#pending = { of: id, until };
      this.#requests.request(this.#pending);
    }
    return entry?.data;
  }
}
