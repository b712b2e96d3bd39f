/** The route through which a page follows a chat, so that browsers need no access to the store. */

import type { Context, Page } from "../context.js";
import { checkOptions } from "../options.js";
import { LEASE } from "./forms.js";
import { findChat, type LoadOptions, TIMEOUT_MS } from "./history.js";

/** A page of messages, as the `follow` route returns it to the browser. */
export type ChatPage = Page & {
  /** The seq of the last message hidden by `clear`; 0 if there is none. */
  clearedSeq: number;
  /** Whether the chat is deleted, in which case `messages` is empty. */
  isDeleted: boolean;
};

export type FollowRouteOptions = LoadOptions & {
  /** Number of messages in a page; by default 50. */
  limit?: number;
};

/** A stream ends after this time, so that the app checks again whether its user may still read. */
const STREAM_MS = 60_000;

const EVENT_HEADERS = {
  "Content-Type": "text/event-stream",
  "Cache-Control": "no-store, no-transform", // Next.js would compress, and so delay, the events.
  "X-Accel-Buffering": "no",
};

/**
 * Respond to the hooks `useLiveChat` and `useMessages`, with a page of messages or with the chat's
 * live stream.
 *
 *     export const GET = async (request) => follow(await openChat(request), request);
 *
 * @param chat - Check yourself who may read it. They get all its messages with their metadata,
 *   unless `openChat` has opened it for a visitor.
 * @throws `Unavailable` if the store does not respond within `timeoutMs`.
 */
export async function follow(
  chat: Context,
  request: Request,
  options: FollowRouteOptions = {},
): Promise<Response> {
  checkOptions(options, ["limit", "media", "timeoutMs"]);
  const query = new URL(request.url).searchParams;
  const [cursor, before] = [query.get("cursor"), query.get("before")];
  if (![cursor, before].every((seq) => /^\d{1,15}$/.test(seq ?? "0"))) {
    return new Response("cursor and before are numbers.", { status: 400 });
  }
  if (cursor) return relay(chat, cursor, request.signal, options);
  const format = query.get("format") === "ai-sdk" ? "ai-sdk" : "parts";
  const page = await readPage(chat, { ...options, beforeSeq: Number(before) || undefined }, format);
  return Response.json(page, { headers: { "Cache-Control": "no-store" } });
}

/** The newest messages as `useMessages` takes them, for a page that your server renders. */
export function loadPage(chat: Context, options: FollowRouteOptions = {}): Promise<ChatPage> {
  checkOptions(options, ["limit", "media", "timeoutMs"]);
  return readPage(chat, options, "parts");
}

async function readPage(
  chat: Context,
  { timeoutMs = TIMEOUT_MS, ...options }: FollowRouteOptions & { beforeSeq?: number },
  format: "parts" | "ai-sdk",
): Promise<ChatPage> {
  chat = chat.within(timeoutMs);
  const [info, read] = await Promise.all([findChat(chat), chat.page({ ...options, format })]);
  const isDeleted = info?.status === "tombstoned";
  const page = isDeleted ? await chat.page({ beforeSeq: 1 }) : read;
  // A writer's token is of no use without an API key, but it has no business in a page either.
  const ofMessages = page.messages.map(({ metadata }) => metadata);
  for (const each of [...ofMessages, ...Object.values(page.metadata)]) delete each?.[LEASE];
  const messages = page.messages.map((message: any, index) => {
    const seq = page.seqs[index]!;
    return { seq, inserted_at: page.times[seq], hidden: page.hidden.includes(seq), ...message };
  });
  return { ...page, messages, clearedSeq: info?.cleared_seq ?? 0, isDeleted };
}

async function relay(
  chat: Context,
  cursor: string,
  signal: AbortSignal,
  { media = "inline", timeoutMs = TIMEOUT_MS }: LoadOptions,
): Promise<Response> {
  const info = await findChat(chat.within(timeoutMs)); // It also finds a node that responds.
  const { exchange } = chat.shared;
  const url = exchange.leaderUrl(chat.path) ?? exchange.urls[exchange.current];
  // The chat may be purged at any moment, and another user may take its id.
  const incarnation = chat.incarnation ?? info?.incarnation;
  const query = new URLSearchParams({
    cursor,
    media,
    ...chat.view,
    ...(incarnation && { incarnation }),
  });
  const { ok, body, status } = await exchange.runtime.fetch(`${url}${chat.path}/stream?${query}`, {
    headers: { ...exchange.headers, Accept: "text/event-stream" },
    signal,
    cache: "no-store",
  });
  if (!ok) return new Response(body, { status });
  const events = body!.pipeThrough(info?.status === "active" ? forSomeTime() : untilFirstEvent());
  return new Response(events, { headers: EVENT_HEADERS });
}

/** Pass events through for `STREAM_MS`, then end. The browser gets the rest when it reconnects. */
function forSomeTime(): TransformStream<Uint8Array, Uint8Array> {
  const endsAt = Date.now() + STREAM_MS;
  return new TransformStream({
    transform: (bytes, controller) =>
      Date.now() < endsAt ? controller.enqueue(bytes) : controller.terminate(),
  });
}

/**
 * Pass heartbeats through, and at the first event tell the browser to start again. The app cannot
 * check who owns a chat that does not exist yet, so it must check a new request.
 */
function untilFirstEvent(): TransformStream<Uint8Array, Uint8Array> {
  return new TransformStream({
    transform(bytes, controller) {
      const isHeartbeat = /^(:.*\n+)+$/.test(new TextDecoder().decode(bytes));
      if (isHeartbeat) return controller.enqueue(bytes);
      controller.enqueue(new TextEncoder().encode("event: purged\ndata: {}\n\n"));
      controller.terminate();
    },
  });
}
