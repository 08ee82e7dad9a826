// The server-sent event stream of snapshots and deltas, with reconnection on errors and timeouts.

import { buildUrl, fetchRejection } from "./api.js";

const PATH = "v1/live";
// A delta arrives every 2 s. A buffering proxy or a powered-off host causes no error, only a timeout.
const IDLE_TIMEOUT_MS = 8000;
// Retry quickly at first, because the most common cause is a node restart.
const BACKOFF_S = [2, 4, 8];
const FORBIDDEN = 403;

export class LiveStream {
  /** {waitS, isTimeout, isForbidden, reason} while disconnected. `waitS` counts down to the next attempt. */
  outage = null;
  #source = null;
  #windowS = null;
  #lastEventId = null;
  #failures = 0;
  #timer = 0;

  /** `handlers` has snapshot(message), delta(message), and outage(), which is called when `outage` changes. */
  constructor(handlers) {
    this.handlers = handlers;
  }

  /** Subscribe to the stream of this window, unless that is the current one. */
  subscribe(windowS) {
    if (windowS === this.#windowS) return;
    this.#windowS = windowS;
    // An event id is valid only within the stream of one window.
    this.#lastEventId = null;
    this.#source?.close();
    this.open();
  }

  open() {
    this.#source = new EventSource(buildUrl(PATH, { window: this.#windowS, last_event_id: this.#lastEventId }));
    this.#source.addEventListener("snapshot", (event) => this.#receive(event));
    this.#source.addEventListener("delta", (event) => this.#receive(event));
    this.#source.addEventListener("error", () => this.#disconnect({ isTimeout: false }));
    this.#resetIdleTimer();
  }

  #receive(event) {
    this.#lastEventId = event.lastEventId || null;
    this.#failures = 0;
    this.outage = null;
    this.#resetIdleTimer();
    this.handlers[event.type](JSON.parse(event.data));
  }

  #resetIdleTimer() {
    this.#setTimer(IDLE_TIMEOUT_MS, () => this.#disconnect({ isTimeout: true }));
  }

  #disconnect({ isTimeout }) {
    const wasRejected = this.#source.readyState === EventSource.CLOSED;
    // EventSource would retry invisibly, and not at all after an HTTP error.
    this.#source.close();
    const waitS = BACKOFF_S[Math.min(this.#failures++, BACKOFF_S.length - 1)];
    this.outage = { waitS, isTimeout, reason: wasRejected ? this.outage?.reason : "" };
    this.#countDown();
    if (wasRejected) this.#fetchReason();
  }

  #countDown() {
    if (this.outage.waitS === 0) {
      this.open();
    } else {
      this.#setTimer(1000, () => {
        this.outage.waitS--;
        this.#countDown();
      });
    }
    this.handlers.outage();
  }

  async #fetchReason() {
    const rejection = await fetchRejection(PATH);
    if (!rejection || !this.outage) return;
    this.outage.reason = rejection.error;
    if (rejection.status === FORBIDDEN) {
      // Retrying cannot fix an invalid token.
      this.outage.isForbidden = true;
      clearTimeout(this.#timer);
      this.#source.close();
    }
    this.handlers.outage();
  }

  #setTimer(delayMs, action) {
    clearTimeout(this.#timer);
    this.#timer = setTimeout(action, delayMs);
  }
}
