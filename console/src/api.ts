/** Calls to the node that served this page. */

import type {
  components,
  ContextResponse,
  ContextsResponse,
  Message,
  MessagesResponse,
  PolicyPreviewResponse,
  SearchResponse,
  SearchResult,
  WindowResponse,
} from "../../clients/typescript/src/api.js";

export type { ContextResponse, Message, PolicyPreviewResponse, WindowResponse };
export type { ContextsResponse, SearchResponse, SearchResult };
export type Explained = components["schemas"]["Explained"];
export type Item = components["schemas"]["WindowItem"];
export type UsageRow = components["schemas"]["UsageRow"];
export type UsageResponse = components["schemas"]["UsageResponse"];
export type Part = components["schemas"]["Part"];

const KEY = "contextstore.key";
/** Files are loaded one by one, when they are shown. */
const media = "reference";

/** The API key lives as long as the tab. If a node refuses it, the page gets the event `keyrefused`. */
export const key = {
  get: () => sessionStorage.getItem(KEY) ?? "",
  set: (value: string) => sessionStorage.setItem(KEY, value),
};

/** An error as the API reports it. `status` is 0 if the node does not respond. */
export class ApiError extends Error {
  constructor(
    readonly status: number,
    message: string,
    readonly code = "",
    readonly details: Record<string, any> = {},
  ) {
    super(message);
  }
}

type Query = Record<string, string | number | boolean | null | undefined>;

interface Options {
  query?: Query;
  body?: object;
}

/** The JSON of a response. Throws `ApiError`. */
export async function call<T>(method: string, path: string, options?: Options): Promise<T> {
  const response = await send(method, path, options);
  return response.status === 204 ? (undefined as T) : response.json().catch(() => ({}));
}

/** A successful response, whose body is not read yet. Throws `ApiError`. */
export async function send(method: string, path: string, { query = {}, body }: Options = {}) {
  const given = Object.entries(query).filter(([, value]) => value != null && value !== "");
  const search = given.length ? `?${new URLSearchParams(given as [string, string][])}` : "";
  const headers: Record<string, string> = {};
  const sent = key.get();
  if (sent) headers.Authorization = `Bearer ${sent}`;
  if (body) headers["Content-Type"] = "application/json";
  const request = { method, headers, body: body && JSON.stringify(body) };
  const response = await fetch(`/v1${path}${search}`, request).catch(() => {
    throw new ApiError(0, "The node does not respond.");
  });
  if (response.ok) return response;
  // Someone may have entered another key since.
  if (response.status === 401 && sent === key.get()) {
    dispatchEvent(new Event("keyrefused"));
  }
  const { error, message, details } = await response.json().catch(() => ({}));
  throw new ApiError(response.status, message ?? `Status ${response.status}`, error, details);
}

export const pathOf = (id: string) => `/contexts/${encodeURIComponent(id)}`;

/** The beginning of all ids that the key can use. */
export const getPrefix = async () => (await call<{ prefix: string }>("GET", "/key")).prefix;

export const getContext = (id: string) => call<ContextResponse>("GET", pathOf(id));

/** Messages in chronological order, by default the newest. */
export function getPage(id: string, query: Query) {
  const path = "before_seq" in query || "after_seq" in query ? "messages" : "tail";
  return call<MessagesResponse>("GET", `${pathOf(id)}/${path}`, { query: { ...query, media } });
}

/** Where to go from a version that is gone, as most of those of a streamed answer are. */
export type Side = "earlier" | "later";

export const getWindow = (id: string, version: number | null, side: Side, explain = true) =>
  call<WindowResponse>("GET", `${pathOf(id)}/context`, {
    query: { at_version: version, nearest: version === null ? null : side, explain, media },
  });

export const getRequest = (id: string, format: string, version: number | null) =>
  call<Record<string, unknown>>("GET", `${pathOf(id)}/context`, {
    query: { at_version: version, nearest: version === null ? null : "earlier", format },
  });

/** The words of the list's search field. Those like `user=42` and `attention:poor_cache` select. */
export function parseSearch(search: string) {
  const words: string[] = [];
  const metadata: Query = {};
  let attention: string | undefined;
  let turn: string | undefined;
  for (const word of search.split(/\s+/).filter(Boolean)) {
    const [name, ...value] = word.split("=");
    if (name && value.length) metadata[`metadata.${name}`] = value.join("=");
    else if (/^attention:(over_budget|failing_summaries|poor_cache)$/.test(word))
      attention = word.split(":")[1];
    else if (
      /^turn:(,?(waiting|running|paused|completed|length|step_limit|stopped|failed|abandoned))+$/.test(word)
    )
      turn = word.split(":")[1];
    else words.push(word);
  }
  return { words: words.join(" "), metadata, attention, turn };
}

/** Contexts by their last message. A word of `search` is the beginning of their ids. */
export async function listContexts(search: string, cursor?: string): Promise<ContextsResponse> {
  const { words, metadata, attention, turn } = parseSearch(search);
  if (!/^[\w.:~@-]{0,256}$/.test(words)) return { contexts: [], next_cursor: null };
  const query = { order: "-last_message_at", limit: 50, cursor, prefix: words, ...metadata };
  return call("GET", "/contexts", { query: { ...query, attention, turn } });
}

/** The messages with the words of `search`, in all contexts that it selects. */
export function searchContexts(search: string) {
  const { words, metadata } = parseSearch(search);
  return call<SearchResponse>("GET", "/search", { query: { q: words, ...metadata } });
}

export const searchContext = (id: string, q: string) =>
  call<SearchResponse>("GET", `${pathOf(id)}/search`, { query: { q, limit: 50 } });

export const listForks = (id: string) =>
  call<ContextsResponse>("GET", "/contexts", {
    query: { "metadata.forked_from": id, order: "-last_message_at", limit: 50 },
  });

/**
 * Follow the events of a context after a seq while the page is visible. A lost stream is opened
 * again. Returns a function that ends it.
 */
export function follow(
  id: string,
  cursor: number,
  on: {
    message: (message: Message) => void;
    /** The metadata of a message was patched, or it was erased. */
    changed: (seq: number) => void;
    /** The stream is open. It does not repeat the changes from before. */
    opened: () => void;
    window: () => void;
    /** The first and last seqs of all that is hidden from the model. */
    hidden: (ranges: [number, number][]) => void;
    /** Messages were skipped, another branch is active, or the context is gone. */
    gap: () => void;
    lost: (isLost: boolean) => void;
  },
): () => void {
  let source: EventSource | undefined;
  let timer: ReturnType<typeof setTimeout> | undefined;
  let attempts = 0;
  const close = () => {
    attempts += 1;
    clearTimeout(timer);
    source?.close();
  };
  const lose = () => {
    on.lost(true);
    timer = setTimeout(open, 2_000);
  };
  const open = async () => {
    close();
    // All tabs together have six connections to a node, and a stream takes one.
    if (document.hidden) return;
    const attempt = attempts;
    try {
      const path = `${pathOf(id)}/stream-ticket`;
      const { ticket } = await call<{ ticket: string }>("POST", path);
      if (attempt !== attempts) return;
      const query = new URLSearchParams({ cursor: `${cursor}`, ticket, media });
      source = new EventSource(`/v1${pathOf(id)}/stream?${query}`);
    } catch {
      if (attempt === attempts) lose();
      return;
    }
    let newest: Message;
    source.addEventListener("message", (event) => {
      newest = JSON.parse(event.data);
      cursor = Math.max(cursor, newest.seq);
      on.message(newest);
    });
    source.addEventListener("delta", (event) => {
      newest = structuredClone(newest);
      for (const { path, text, value } of JSON.parse(event.data).changes) {
        const name = path.pop();
        const holder = path.reduce((outer: any, step: string) => outer[step], newest);
        holder[name] = text === undefined ? value : holder[name] + text;
      }
      on.message(newest);
    });
    for (const name of ["metadata", "erased"]) {
      source.addEventListener(name, (event) => on.changed(JSON.parse(event.data).seq));
    }
    source.addEventListener("context", on.opened);
    for (const name of ["context", "compaction"]) {
      source.addEventListener(name, (event) => on.hidden(JSON.parse(event.data).hidden ?? []));
      source.addEventListener(name, on.window);
    }
    source.addEventListener("tombstoned", on.window);
    source.addEventListener("purged", on.gap);
    source.addEventListener("gap", on.gap);
    source.addEventListener("branch", on.gap);
    source.onopen = () => on.lost(false);
    source.onerror = () => (source!.readyState === EventSource.CLOSED ? lose() : on.lost(true));
  };
  document.addEventListener("visibilitychange", open);
  open();
  return () => {
    document.removeEventListener("visibilitychange", open);
    close();
  };
}
