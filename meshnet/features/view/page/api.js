// HTTP requests to the view server. URLs are relative, so that the page works under a reverse proxy's prefix.

const TIMEOUT_MS = 15_000;

/** Build the URL for `path` with the page's token, omitting null parameters. */
export function buildUrl(path, parameters = {}) {
  const token = new URLSearchParams(location.search).get("token");
  const entries = Object.entries({ ...parameters, token }).filter(([, value]) => value != null);
  // URLSearchParams would encode a space as "+", which not every server decodes.
  const query = entries.map(([name, value]) => `${name}=${encodeURIComponent(value)}`);
  return `${path}?${query.join("&")}`;
}

/** Fetch JSON, or return null on failure. The stream fails for the same reasons and reports them. */
async function fetchJson(path, parameters) {
  try {
    const response = await fetch(buildUrl(path, parameters), { signal: AbortSignal.timeout(TIMEOUT_MS) });
    return response.ok ? await response.json() : null;
  } catch {
    return null;
  }
}

/** Return {status, error} if the server rejects `path`, else null. EventSource does not expose these. */
export async function fetchRejection(path) {
  try {
    const response = await fetch(buildUrl(path), { signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (response.ok) {
      await response.body.cancel();
      return null;
    }
    // A proxy's error page is not JSON.
    const { error } = await response.json().catch(() => ({}));
    return { status: response.status, error };
  } catch {
    return null;
  }
}

/** Sends only the latest request, one at a time, which keeps responses in order and skips intermediate values. */
export class RequestCoalescer {
  #pending = null;
  #isBusy = false;

  /** `onResponse(response, parameters)` receives null if a request fails. */
  constructor(path, throttleMs, onResponse) {
    this.path = path;
    this.throttleMs = throttleMs;
    this.onResponse = onResponse;
  }

  request(parameters) {
    this.#pending = parameters;
    if (!this.#isBusy) this.#send();
  }

  /** Drop the pending request, and the response to any request in flight. */
  cancel() {
    this.#pending = null;
  }

  async #send() {
    const sent = this.#pending;
    this.#isBusy = true;
    const response = await fetchJson(this.path, sent);
    setTimeout(() => {
      this.#isBusy = false;
      if (this.#pending && this.#pending !== sent) this.#send();
    }, this.throttleMs);
    if (this.#pending) this.onResponse(response, sent);
  }
}
