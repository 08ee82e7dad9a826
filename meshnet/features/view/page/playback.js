// Playback of the last 15 minutes: fetches the snapshot for the time that the user selected.

import { RequestCoalescer } from "./api.js";
import { Mesh } from "./mesh.js";

export const RETENTION_S = 900;
export const STEP_S = 5;

// Throttles requests while the slider moves, because each response is a full snapshot.
const THROTTLE_MS = 200;
// For a time that has expired, the server returns its oldest snapshot.
const MAX_OFFSET_S = 2 * STEP_S;

export class Playback {
  /** The requested time, or null when live. */
  time = null;
  /** The last snapshot received, which is displayed until the next arrives. */
  mesh = null;
  /** True if the mesh at the requested time is unknown. */
  hasNoData = false;
  /** True if the last request failed, so that the server may still have the data. */
  hasFailed = false;
  #windowS = null;
  #requests;

  constructor(onChange) {
    this.#requests = new RequestCoalescer("v1/live/at", THROTTLE_MS, (snapshot, { t }) => {
      this.hasFailed = !snapshot;
      this.hasNoData = this.hasFailed || snapshot.hosts.length === 0 || Math.abs(snapshot.at - t) > MAX_OFFSET_S;
      if (!this.hasNoData) this.mesh = new Mesh(snapshot);
      onChange();
    });
  }

  goTo(time) {
    this.time = time;
    this.#requests.request({ t: Math.round(time), window: this.#windowS });
  }

  retryFailedRequest() {
    if (this.hasFailed) this.goTo(this.time);
  }

  setWindow(windowS) {
    if (windowS === this.#windowS) return;
    this.#windowS = windowS;
    if (this.time !== null) this.goTo(this.time);
  }

  leave() {
    this.#requests.cancel();
    this.time = null;
    this.mesh = null;
    this.hasNoData = false;
    this.hasFailed = false;
  }
}
