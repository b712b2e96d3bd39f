/** A live stream of messages over server-sent events, through any number of connections. */

import type { MessageMetadataResponse, TurnView } from "./api.js";
import { changed, type Delta } from "./deltas.js";
import { Unavailable } from "./errors.js";
import { type Exchange, lost, RetryBudget, responseError, retryAfterMs } from "./exchange.js";
import { withBytes } from "./messages.js";
import { Events, SILENCE_MS } from "./sse.js";
import type { Format, Formatted } from "./window.js";

/** Maximum number of growing messages whose revisions are tracked. A node resends at most 100. */
const REVISIONS_MAX = 256;

/** The messages that are hidden from the model. */
export interface Hiding {
  /** The first and last seq of each hidden range, including messages hidden by `clear`. */
  hidden: [number, number][];
  /** The seq of the last message hidden by `clear`; 0 if there is none. */
  cleared_seq: number;
}

export interface FollowOptions<F extends Format = "parts"> {
  /** The last message that you have, 0 for none. -1 begins with the next new one. */
  afterSeq?: number;
  /** By default `parts`: the messages as stored. */
  format?: F;
  /** `reference` gives the paths of files instead of their contents. */
  media?: "inline" | "reference";
  /** Ends the stream. */
  signal?: AbortSignal;
  /** Called with each delta before the updated message is yielded. Not every update has a delta. */
  onDelta?: (delta: Delta) => void;
  /**
   * Called when the branch changes. Drop your messages after `keep_seq`; the new branch follows.
   */
  onBranch?: (event: { head_seq: number; keep_seq: number; version: number }) => void;
  /**
   * Gets all metadata of a message after each patch. Each connection first repeats that of the
   * patched messages up to its cursor.
   */
  onMetadata?: (patched: MessageMetadataResponse) => void;
  /** Gets the seq of each erased message. After a new connection a seq may come again. */
  onErased?: (seq: number) => void;
  /** Called with all hidden ranges once the stream has caught up, and whenever they change. */
  onHidden?: (hiding: Hiding) => void;
  /** Gets the chat's newest turn once the stream has caught up, and whenever its state changes. */
  onTurn?: (turn: TurnView) => void;
  /** @internal Gets the name of each event, and a function that decodes its data. */
  onEvent?: (event: string, data: () => any) => void;
}

export const FOLLOW_OPTIONS = [
  "afterSeq",
  "format",
  "media",
  "signal",
  "onDelta",
  "onBranch",
  "onMetadata",
  "onErased",
  "onHidden",
  "onTurn",
  "onEvent",
] as const;

/**
 * Stream the messages of the context at `path`, reconnecting as needed. A message that grows is
 * yielded again with its next revision. Without an API key, `ticket` authorizes each connection.
 */
export async function* follow<F extends Format>(
  exchange: Exchange,
  path: string,
  ticket: (() => Promise<string>) | undefined,
  options: FollowOptions<F>,
  view: Record<string, string> = {},
): AsyncGenerator<Formatted<F>, void, undefined> {
  const { format, media, signal, onDelta, onBranch, onMetadata, onErased, onHidden } = options;
  /** The highest seq that the app has. */
  let cursor = options.afterSeq ?? 0;
  /** By seq, the revision that the app has of a message that may grow. */
  const revisions = new Map<number, number>();
  /** Messages up to this one never grow again, unless `revisions` has them. */
  let sealedSeq = 0;
  let newest: any;
  /** The context that is meant. After its purge, another user may take its id. */
  let { incarnation } = view;
  /** What `onHidden` got last, as JSON. */
  let reported = "";
  const { runtime, headers, timeoutMs, urls } = exchange;
  const retries = new RetryBudget(exchange);
  // The leader has live text first. If that connection fails, any node will do.
  for (let leader = exchange.leaderUrl(path); !signal?.aborted; leader = undefined) {
    const node = exchange.current;
    const connection = new AbortController();
    const close = () => connection.abort(new Error("timeout"));
    const within = async <T>(ms: number, promise: Promise<T>): Promise<T> => {
      const timer = setTimeout(close, ms);
      try {
        return await promise;
      } finally {
        clearTimeout(timer);
      }
    };
    signal?.addEventListener("abort", close);
    let failure: Unavailable | undefined;
    let busyMs = 0;
    try {
      const query = new URLSearchParams({
        cursor: `${cursor}`,
        format: format ?? "parts",
        ...view,
      });
      if (incarnation) query.set("incarnation", incarnation);
      if (media) query.set("media", media);
      if (ticket) query.set("ticket", await ticket());
      const response = await within(
        timeoutMs,
        runtime.fetch(`${leader ?? urls[node]}${path}/stream?${query}`, {
          headers: { ...headers, Accept: "text/event-stream" },
          signal: connection.signal,
          cache: "no-store",
        }),
      );
      if (!response.ok && leader) continue;
      if (!response.ok) {
        const error = responseError(response, await within(timeoutMs, response.text()));
        // A stream waits for a context that does not exist yet. So these errors mean that the
        // context was purged, and its id may have been reused.
        if (error.code === "context_not_found" || error.code === "cursor_ahead") return;
        if (!(error instanceof Unavailable)) throw new Fatal(error);
        busyMs = retryAfterMs(response);
        throw error;
      }
      const reader = response.body!.getReader();
      const events = new Events();
      reading: for (;;) {
        const { done, value } = await within(SILENCE_MS, reader.read());
        if (done) throw new Error("the stream ended");
        retries.renew();
        for (const [event, text] of events.in(value)) {
          options.onEvent?.(event, () => JSON.parse(text));
          if (event === "message" || event === "delta") {
            const data = JSON.parse(text);
            newest = event === "delta" ? data.changes.reduce(changed, newest) : data;
            const { seq, revision = 0 } = data;
            const known = revisions.get(seq) ?? (seq <= sealedSeq ? revision : 0);
            // Live text is not saved yet, so it comes without a new revision.
            const isLive = newest.live && data.changes?.length !== 0;
            if (seq <= cursor && revision <= known && !isLive) continue;
            cursor = Math.max(cursor, seq);
            if (revision) revisions.set(seq, revision);
            if (revisions.size > REVISIONS_MAX) revisions.delete(revisions.keys().next().value!);
            if (event === "delta") report(onDelta, JSON.parse(text));
            const message = structuredClone(newest); // The app may change what it gets.
            if (format && format !== "parts") yield* withBytes(message, format).messages;
            else yield message;
          } else if (event === "branch") {
            const data = JSON.parse(text);
            cursor = data.keep_seq;
            sealedSeq = Math.min(sealedSeq, cursor);
            report(onBranch, data);
          } else if (event === "context" || event === "compaction") {
            const state = JSON.parse(text);
            const { head_seq, open_seqs, open_revision, hidden, cleared_seq, turn } = state;
            incarnation ??= state.incarnation;
            if (cursor < 0) {
              cursor = sealedSeq = head_seq;
              for (const seq of open_seqs) revisions.set(seq, seq === head_seq ? open_revision : 0);
            }
            const hiding = JSON.stringify({ hidden, cleared_seq });
            // A purged context has no state.
            if (hidden && hiding !== reported) report(onHidden, { hidden, cleared_seq });
            reported = hiding;
            if (turn && event === "context") report(options.onTurn, turn);
          } else if (event === "turn") {
            report(options.onTurn, JSON.parse(text));
          } else if (event === "metadata") {
            report(onMetadata, JSON.parse(text));
          } else if (event === "erased") {
            report(onErased, JSON.parse(text).seq);
          } else if (event === "gap") {
            break reading; // The server has skipped messages. A new connection brings them.
          } else if (event === "purged") {
            return;
          }
        }
      }
    } catch (error) {
      if (error instanceof Fatal) throw error.reason;
      failure = error instanceof Unavailable ? error : lost(urls[node]!, error);
    } finally {
      signal?.removeEventListener("abort", close);
      close();
    }
    if (failure && !leader && !signal?.aborted) {
      await runtime.sleep(retries.after(node, failure, busyMs), signal);
    }
  }
}

/** Run one of the app's callbacks. If it throws, the stream ends with that error. */
function report<T>(callback: ((event: T) => void) | undefined, event: T): void {
  try {
    callback?.(event);
  } catch (error) {
    throw new Fatal(error as Error);
  }
}

/** Wraps an error that reconnecting would not fix. */
class Fatal {
  constructor(readonly reason: Error) {}
}
