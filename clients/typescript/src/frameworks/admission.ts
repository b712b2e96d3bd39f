/** Admits a call of `respond`: checks its user, lets a shutdown wait for it, and words its refusals. */

import type { Context } from "../context.js";
import {
  Conflict,
  ContextStoreError,
  LimitReached,
  NotFound,
  TooLarge,
  Unavailable,
} from "../errors.js";
import { userId } from "../users.js";
import type { CommonOptions } from "./answer-options.js";
import { type Asking, isFromPage } from "./requests.js";

const NO_SUCH_CHAT = "There is no such chat.";

/** An answer that has begun. `stored` resolves when this request has nothing more to write. */
export interface Started {
  stored?: Promise<unknown>;
}

/** A page's request that has stored nothing. */
export class Refused {
  constructor(
    readonly response: Response,
    readonly error: ContextStoreError,
  ) {}
}

/**
 * Call `start` with the chat of the asking user. A refusal is returned for a page, and thrown for
 * any other request, because nobody would read its status.
 */
export async function admit<T extends Started>(
  chat: Context,
  request: Asking,
  options: CommonOptions,
  start: (chat: Context) => Promise<T>,
): Promise<T | Refused> {
  if (options.guard !== undefined && typeof options.guard !== "function")
    throw new TypeError("guard must be a function, which throws Rejected to refuse a message.");
  const { worker } = chat.shared;
  const hasPage = isFromPage(chat, request);
  const isTakeover = worker.takeovers.has(request);
  if (worker.isClosed) {
    const error = new Unavailable("The server is shutting down.");
    // A takeover that is not begun goes to another worker.
    if (!hasPage && !isTakeover) throw error;
    return new Refused(new Response(error.message, { status: 503 }), error);
  }
  if ("owner" in options) {
    const user = userId(options.owner);
    if (`${chat.checked?.user ?? user}` !== `${user}`) {
      const error = new NotFound(NO_SUCH_CHAT, "context_not_found", 404);
      if (!hasPage && !isTakeover) throw error;
      return new Refused(responseFor(error)!, error);
    }
    chat = Object.assign(chat.checkedFor(chat.checked ?? { user }), { seen: chat.seen });
  }
  const starting = start(chat);
  const ended = worker.track(starting.then(({ stored }) => stored));
  if (isTakeover) worker.takeovers.set(request, ended);
  options.waitUntil?.(ended); // The page may close before the response begins.
  try {
    return await starting;
  } catch (error) {
    if (!(hasPage && error instanceof ContextStoreError)) throw error;
    const response = responseFor(error);
    if (!response) throw error;
    return new Refused(response, error);
  }
}

/** Return the response for an error that the page's request has caused. */
function responseFor(error: ContextStoreError): Response | undefined {
  const { message, details, status } = error;
  if (error.code === "context_not_found") return new Response(NO_SUCH_CHAT, { status: 404 });
  if (error instanceof Conflict) return new Response(message, { status: 409 });
  // A page takes the node's 403 for the loss of its chat.
  if (error instanceof LimitReached) return new Response(message, { status: 429 });
  if (details.field === "recovery") return undefined; // The app has given too much `data`.
  if (error instanceof TooLarge) return new Response(message, { status: 413 });
  const isAboutRequest = details.sha256 || /^(request|message|id)\b/.test(details.field ?? "");
  if (isAboutRequest) return new Response(message, { status: 400 });
  // The message has the tenant's usage, which is not for its users.
  return status === 429 ? new Response("A limit of the app is reached.", { status }) : undefined;
}
