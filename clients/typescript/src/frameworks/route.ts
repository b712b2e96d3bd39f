/** Sends a page's requests to its app, and reads what the responses mean (docs/api/streams.md). */

import { fileLinks, withQuery } from "./links.js";

/**
 * Whether a page may use its chat.
 *
 * - `open`: it may. The chat need not exist yet.
 * - `deleted`: the chat was deleted while the page knew it.
 * - `denied`: the route responds with 403 or 404.
 * - `signed-out`: the route responds with 401, or redirects to a web page.
 * - `other-user`: somebody else has signed in to this browser.
 */
export type Access = "open" | "deleted" | "denied" | "signed-out" | "other-user";

/** A request has failed. Its `message` is for the page's user. */
export class RouteError extends Error {
  override name = "RouteError";

  /**
   * @param access - Set if the page may not use its chat.
   * @param isUncertain - Whether a write may have taken effect all the same, or still may.
   */
  constructor(
    message: string,
    readonly access?: Access,
    readonly isUncertain = false,
  ) {
    super(message);
  }
}

/** The route has refused what was posted, so the reason holds in every tab. */
export class Refused extends RouteError {}

export const NO_CONNECTION = "There is no connection.";

const REFUSALS = {
  deleted: "This chat was deleted.",
  denied: "This chat cannot be opened.",
  "signed-out": "You are signed out.",
  "other-user": "Another user has signed in.",
};

export const refusal = (access: keyof typeof REFUSALS) => new RouteError(REFUSALS[access], access);

export class Route {
  constructor(
    private readonly url: string,
    private readonly postUrl: string,
    private readonly fetch: typeof globalThis.fetch,
  ) {}

  get(query: string, init: RequestInit): Promise<Response> {
    // Behind a proxy, the server may know its route under another URL.
    const files = `files=${encodeURIComponent(fileLinks(this.url))}`;
    return this.request(withQuery(this.url, query + files), init);
  }

  async post(body: string, signal: AbortSignal): Promise<void> {
    const headers = { "Content-Type": "application/json" };
    const response = await this.request(this.postUrl, { method: "POST", headers, body, signal });
    void response.body?.cancel(); // All tabs get the answer as events, this one too.
  }

  async stop(signal: AbortSignal): Promise<void> {
    await this.request(this.url, { method: "DELETE", signal });
  }

  /** Throws `RouteError` unless the request has succeeded. */
  async request(url: string, init: RequestInit): Promise<Response> {
    const lost = (message: string) => new RouteError(message, undefined, Boolean(init.method));
    const response = await this.fetch(url, init).catch(() => {
      throw lost(NO_CONNECTION);
    });
    const { ok, status, redirected } = response;
    const type = response.headers.get("Content-Type") ?? "";
    if (status === 401 || (redirected && type.startsWith("text/html"))) throw refusal("signed-out");
    if (ok) return response;
    if (status === 403 || status === 404) throw refusal("denied");
    // A proxy explains this in HTML, and a node names one of its settings.
    if (status === 413) throw new Refused("This message is too large.");
    if (status >= 500) throw lost("The chat is not available at the moment.");
    const reason = type.startsWith("text/plain") && (await response.text().catch(() => ""));
    throw new Refused(reason || `The request was refused with the status ${status}.`);
  }
}
