/** A React hook that follows a chat through the app's own route, so all tabs show the same. */

import { useEffect, useRef, useState, useSyncExternalStore } from "react";
import type { Message } from "../api.js";
import { Exchange } from "../exchange.js";
import { follow, type Hiding } from "../following.js";
import { checkOptions } from "../options.js";
import type { ChatPage as Page } from "./follow.js";

export interface MessagesOptions {
  /** What `loadPage` has returned on your server. It is shown until the route responds. */
  first?: Page;
  /** Your own `fetch`, for example to add a token. */
  fetch?: typeof fetch;
  /** While it is true, nothing is read. */
  isPaused?: boolean;
  /** `ai-sdk` converts the messages that other SDKs have written. By default they are as stored. */
  format?: "parts" | "ai-sdk";
}

/** The tombstone of an erased message. */
const ERASED: Partial<Message> = { parts: [], metadata: {}, erased: true };
const EMPTY: Page = {
  ...{ messages: [], seqs: [], erased: [], hidden: [], metadata: {}, times: {}, siblings: {} },
  ...{ previous: null, next: null, head_seq: 0, last_seq: 0, clearedSeq: 0, isDeleted: false },
};
/** The pause after a failure. */
const RETRY_MS = 3_000;
const CONNECT_MS = 10_000;

/**
 * The stored messages of a chat, with the live text of its answers, for a page without `useChat`.
 *
 *     const { messages, previous, loadOlder } = useMessages(`/api/chat/${id}/live`);
 *
 * @param url - Your route, whose `GET` calls `follow`. After the status 403, the chat is empty.
 * @returns The fields of a page, and `isOffline`. `isCurrent` is false until the route has
 *   responded. `loadOlder` adds earlier messages, if `previous` is not null.
 */
export function useMessages(url: string, options: MessagesOptions = {}) {
  checkOptions(options, ["first", "fetch", "isPaused", "format"]);
  const { first = EMPTY, format = "parts" } = options;
  // A browser has only six connections to a host over HTTP/1.1, so hidden tabs give theirs up.
  const isHidden = useSyncExternalStore(
    onVisibility,
    () => document.visibilityState === "hidden",
    () => false,
  );
  const isPaused = isHidden || Boolean(options.isPaused);
  const [state, setState] = useState({ url, page: first, isCurrent: false });
  const [isOffline, setOffline] = useState(false);
  const own = useRef(options.fetch);
  own.current = options.fetch;
  if (state.url !== url) setState({ url, page: first, isCurrent: false });
  else if (isPaused && state.isCurrent) setState({ ...state, isCurrent: false });

  const send = (query: string, init?: RequestInit) =>
    (own.current ?? fetch)(`${url}${url.includes("?") ? "&" : "?"}${query}`, init);
  const update = (change: (old: Page) => Page, isCurrent?: true) =>
    setState((old) =>
      old.url === url
        ? { url, page: change(old.page), isCurrent: isCurrent ?? old.isCurrent }
        : old,
    );

  async function read(before = 0, signal?: AbortSignal): Promise<Page> {
    const response = await send(`format=${format}&before=${before}`, { signal });
    if (response.status === 403) return EMPTY; // It has not begun, is deleted, or is not this user's.
    if (!response.ok) throw new Error(`GET ${url} has the status ${response.status}.`);
    return response.json();
  }

  /** Apply live updates to a page of messages, until a change requires reading the page again. */
  async function followPage(page: Page, closed: AbortSignal) {
    const outdated = new AbortController();
    const relay: typeof fetch = (path, init) => send(`${path}`.split("?")[1]!, init);
    const exchange = new Exchange(
      [new URL(url, document.baseURI).origin],
      {},
      CONNECT_MS,
      0,
      { fetch: relay },
      false,
    );
    const messages = follow(exchange, "", undefined, {
      afterSeq: page.head_seq,
      signal: AbortSignal.any([closed, outdated.signal]),
      onEvent: (event) => ["branch", "tombstoned"].includes(event) && outdated.abort(),
      onErased: (seq) => update((old) => withChange(old, seq, ERASED)),
      onMetadata: ({ seq, metadata }) => update((old) => withChange(old, seq, { metadata })),
      onHidden: (hiding) => update((old) => withHiding(old, hiding)),
    });
    const drafts = new Set(page.messages.map(({ seq, metadata }) => metadata?.unfinished && seq));
    for await (const message of messages as AsyncIterable<Message>) {
      const isForeign = format !== "parts" && (message.source?.format ?? format) !== format;
      // A message that names its parent may be a new version, and only a page has the siblings.
      const needsPage = message.seq > page.head_seq && ("parent" in message || isForeign);
      // A turn's draft has no format until the model's output takes its place.
      const isFilled = isForeign && drafts.has(message.seq) && !message.metadata.unfinished;
      if (outdated.signal.aborted || closed.aborted || needsPage || isFilled) return;
      if (!isForeign || message.parts.every(({ type }) => type === "text")) {
        update((old) => withMessage(old, message));
      }
    }
  }

  useEffect(() => {
    if (isPaused) return;
    const closed = new AbortController();
    const { signal } = closed;
    (async () => {
      for (let refusals = 0; !signal.aborted;) {
        const beganAt = performance.now();
        try {
          const page = await read(0, signal);
          if (signal.aborted) return;
          update((old) => joined(old, page), true);
          setOffline(false);
          if (page.isDeleted) return;
          refusals = page === EMPTY ? refusals + 1 : 0;
          await (refusals ? sleep(RETRY_MS * Math.min(refusals, 10)) : followPage(page, signal));
        } catch {
          // Hosts end long responses. That is no outage, unless the next request fails too.
          const hasLasted = performance.now() - beganAt > CONNECT_MS;
          if (signal.aborted || hasLasted) continue;
          setOffline(true);
          await sleep(RETRY_MS);
        }
      }
    })();
    return () => closed.abort();
  }, [url, format, isPaused]);

  async function loadOlder(): Promise<void> {
    const { previous } = state.page;
    if (previous === null) return;
    const older = await read(previous);
    update((old) => (old.previous === previous ? prepended(older, old) : old));
  }

  return { ...state.page, isCurrent: state.isCurrent, isOffline, loadOlder };
}

const sleep = (ms: number) => new Promise((done) => setTimeout(done, ms));

function onVisibility(notify: () => void): () => void {
  document.addEventListener("visibilitychange", notify);
  return () => document.removeEventListener("visibilitychange", notify);
}

function withChange(shown: Page, seq: number, fields: Partial<Message>): Page {
  const changed = (each: Message) => (each.seq === seq ? { ...each, ...fields } : each);
  return { ...shown, messages: shown.messages.map(changed) };
}

/** Append a new message to the page, or update a known message in place. */
function withMessage(shown: Page, message: Message): Page {
  const isNew = message.seq > (shown.messages.at(-1)?.seq ?? 0);
  const messages = isNew
    ? [...shown.messages, message]
    : shown.messages.map((each) => (each.seq === message.seq ? message : each));
  return { ...shown, messages };
}

function withHiding(shown: Page, { hidden: ranges, cleared_seq }: Hiding): Page {
  const messages = shown.messages.map((each) => {
    const hidden = ranges.some(([first, last]) => first <= each.seq && each.seq <= last);
    return hidden === Boolean(each.hidden) ? each : { ...each, hidden };
  });
  return { ...shown, messages, clearedSeq: cleared_seq };
}

/** Join a freshly read page to the older messages already shown, if they are on its branch. */
function joined(shown: Page, page: Page): Page {
  const index = shown.messages.findIndex(({ seq }) => seq === page.messages[0]?.seq);
  return index > 0 ? prepended({ ...shown, messages: shown.messages.slice(0, index) }, page) : page;
}

function prepended(older: Page, page: Page): Page {
  const messages = [...older.messages, ...page.messages];
  const siblings = { ...older.siblings, ...page.siblings };
  return { ...older, messages, siblings, clearedSeq: page.clearedSeq };
}
