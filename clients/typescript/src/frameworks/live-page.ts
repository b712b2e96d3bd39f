/** Keeps a page of messages current in a browser, through the app's route (docs/api/pages.md). */

import type { UIMessage } from "ai";
import { Events, SILENCE_MS } from "../following.js";
import { fileLinks, withQuery } from "./forms.js";
import type { ChatPage } from "./history.js";
import { EMPTY, oldestSeq, withEvent, withOlder } from "./page-events.js";

/** The pause after a stream has ended, and the longest one after a failure. */
const RECONNECT_MS = 250;
const RETRY_MS = 3_000;
/** One failure is no outage, because a deploy causes it too. */
const FAILURES_UNTIL_OFFLINE = 2;

export interface LiveState {
  page: ChatPage;
  /** Whether the page has followed the route without a gap since it was read. */
  isCurrent: boolean;
  isOffline: boolean;
}

export class LivePage {
  state: LiveState;
  private readonly listeners = new Set<() => void>();
  /** Names the state of the chat while `page` has exactly that. */
  private lastEventId = "";

  constructor(
    private readonly url: string,
    first: ChatPage,
    private readonly fetch: typeof globalThis.fetch,
  ) {
    this.state = { page: first, isCurrent: false, isOffline: false };
  }

  readonly subscribe = (listener: () => void) => {
    this.listeners.add(listener);
    return () => void this.listeners.delete(listener);
  };

  /** Follow the chat in the background. Returns a function that ends this. */
  connect(): () => void {
    const closed = new AbortController();
    this.lastEventId = "";
    void this.keepFollowing(closed.signal);
    return () => {
      closed.abort();
      this.set({ isCurrent: false });
    };
  }

  /** Add the messages before the oldest one, and return them. Throws if the route fails. */
  readonly loadOlder = async (): Promise<UIMessage[]> => {
    const { previous } = this.state.page;
    if (previous === null) return [];
    const older = await this.read(previous);
    if (this.state.page.previous !== previous) return [];
    this.set({ page: withOlder(this.state.page, older) });
    return older.messages;
  };

  private async keepFollowing(closed: AbortSignal): Promise<void> {
    let failures = 0;
    let refusals = 0;
    while (!closed.aborted) {
      const outcome = await this.follow(closed).catch(() => "failed" as const);
      if (closed.aborted || outcome === "deleted") return;
      failures = outcome === "failed" ? failures + 1 : 0;
      refusals = outcome === "refused" ? refusals + 1 : 0;
      if (failures >= FAILURES_UNTIL_OFFLINE) this.set({ isOffline: true });
      const backoffMs = Math.min(RETRY_MS, RECONNECT_MS * 2 ** failures);
      const pauseMs = refusals ? RETRY_MS * Math.min(refusals, 10) : backoffMs;
      await new Promise((done) => setTimeout(done, pauseMs));
    }
  }

  /** Apply the events of one connection. Throws if it brings nothing, or if a read fails. */
  private async follow(closed: AbortSignal): Promise<"ended" | "refused" | "deleted"> {
    const connection = new AbortController();
    const signal = AbortSignal.any([closed, connection.signal]);
    const watch = () => setTimeout(() => connection.abort(), SILENCE_MS);
    let timer = watch();
    try {
      const headers = this.lastEventId ? { "Last-Event-ID": this.lastEventId } : undefined;
      const response = await this.send("", { headers, signal });
      signal.throwIfAborted();
      if ([403, 404].includes(response.status)) {
        // It has not begun, is deleted, or is not this user's.
        this.lastEventId = "";
        this.set({ page: EMPTY, isCurrent: true, isOffline: false });
        return "refused";
      }
      if (!response.ok || !response.headers.get("Content-Type")?.includes("text/event-stream")) {
        throw new Error(`GET ${this.url} gives no events. Its status is ${response.status}.`);
      }
      const reader = response.body!.pipeThrough(new TransformStream(), { signal }).getReader();
      const events = new Events();
      // Hosts cut long responses, which is no failure.
      const next = () => reader.read().catch(() => ({ value: undefined }));
      let { value } = await next();
      if (!value) throw new Error(`GET ${this.url} has ended without an event.`);
      for (; value; { value } = await next()) {
        clearTimeout(timer);
        timer = watch();
        if (this.state.isOffline) this.set({ isOffline: false });
        for (const [event, data, id] of events.in(value)) {
          await this.apply(event, JSON.parse(data), signal);
          this.lastEventId = id ?? this.lastEventId;
          if (event === "deleted") return "deleted";
        }
      }
      return "ended";
    } finally {
      clearTimeout(timer);
      connection.abort();
    }
  }

  private async apply(event: string, data: unknown, signal: AbortSignal): Promise<void> {
    let page = withEvent(this.state.page, event, data);
    // A new page has only the newest messages, and none that is shown may vanish.
    while (event === "page" && (page.previous ?? 0) > oldestSeq(this.state.page)) {
      page = withOlder(page, await this.read(page.previous!, signal));
    }
    signal.throwIfAborted();
    this.set({ page, isCurrent: true });
  }

  private async read(before: number, signal?: AbortSignal): Promise<ChatPage> {
    const response = await this.send(`before=${before}&`, { signal });
    if (!response.ok) throw new Error(`GET ${this.url} has the status ${response.status}.`);
    return response.json();
  }

  private send(query: string, init: RequestInit): Promise<Response> {
    // Behind a proxy, the server may know its route under another URL.
    const files = `files=${encodeURIComponent(fileLinks(this.url))}`;
    return this.fetch(withQuery(this.url, query + files), init);
  }

  private set(change: Partial<LiveState>): void {
    this.state = { ...this.state, ...change };
    this.listeners.forEach((listener) => listener());
  }
}
