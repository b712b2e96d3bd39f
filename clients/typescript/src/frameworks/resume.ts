/** Streams a stored answer to another tab, or to a browser that lost its connection. */

import { createUIMessageStreamResponse, type UIMessage, type UIMessageChunk } from "ai";
import type { Message } from "../api.js";
import type { Context } from "../context.js";
import type { Ending } from "../endings.js";
import { ENDING, forPage, LEASE, marked, markOf, STORED, UNFINISHED, without } from "./forms.js";
import { isActive, type Stored, storedField, TIMEOUT_MS } from "./history.js";
import { chunksBetween, isBehind, lastChunk } from "./replay.js";

/** Number of the newest messages among which `resume` looks for an answer. */
const RESUMED_MAX = 10;
/** How long a stopped answer is followed for the words that only its writer has so far. */
const HAND_IN_MS = 2_000;

/**
 * Respond to `useChat` with `resume: true`, or to its `resumeStream`.
 *
 * The page gets the newest answer that is being written, or else the one that ends the chat: it
 * may have lost its connection at any time before. Without an answer, the response is 204.
 */
export async function resume(chat: Context): Promise<Response> {
  if (!(await isActive(chat.within(TIMEOUT_MS)))) return new Response(null, { status: 204 });
  const page = await chat.page({ limit: RESUMED_MAX, media: "reference" });
  const answer = page.messages.findLast((each) => markOf(each, UNFINISHED)) ?? page.messages.at(-1);
  // Answers of 0.2 have no ending, but only those of the AI SDK begin with this part.
  const wasStreamed = (each: Message) =>
    markOf(each, UNFINISHED) || markOf(each, ENDING) || each.parts[0]?.type === "step-start";
  if (!answer || !wasStreamed(answer)) return new Response(null, { status: 204 });
  // The replay replaces the loaded message, so it needs all of that message's metadata.
  const stream = replayed(chat, answer, undefined, storedField(page, answer.seq));
  return createUIMessageStreamResponse({ stream });
}

/**
 * Stream a stored answer until it ends. `shown` is what the browser already has of it. `field` is
 * sent as the answer's `metadata.stored`, with the time of its latest save.
 */
export function replayed(
  chat: Context,
  answer: Message | undefined,
  shown?: UIMessage,
  field?: Stored,
): ReadableStream<UIMessageChunk> {
  const end = new AbortController();
  const forms = answer?.role === "assistant" ? formsOf(chat, answer, end, field) : [];
  const chunks = replay(forms, shown);
  return new ReadableStream<UIMessageChunk>({
    async pull(controller) {
      const { done, value } = await chunks.next();
      if (done) controller.close();
      else controller.enqueue(value);
    },
    cancel() {
      end.abort();
      return chunks.return().then(() => {});
    },
  });
}

async function* replay(
  forms: AsyncIterable<UIMessage> | UIMessage[],
  shown: UIMessage | undefined,
): AsyncGenerator<UIMessageChunk, void, undefined> {
  // If nothing new was sent, a normal finish would make `sendAutomaticallyWhen` loop forever.
  let [ending, hasNews]: [Ending, boolean] = ["stopped", false];
  for await (const stored of forms) {
    const form = without(forPage(stored), UNFINISHED);
    if (!markOf(stored, UNFINISHED)) ending = markOf(stored, ENDING) ?? "completed";
    else if (shown && isBehind(form, shown)) continue; // A new leader has only the saved text.
    for (const chunk of chunksBetween(shown, form)) {
      hasNews ||= chunk.type !== "message-metadata";
      yield chunk;
    }
    shown = form;
  }
  yield lastChunk(hasNews ? ending : "stopped");
}

/** Yield snapshots of an answer until it ends, is erased or leaves the active branch. */
async function* formsOf(
  chat: Context,
  { seq, parent = seq - 1, metadata }: Message,
  end: AbortController,
  field: Stored | undefined,
): AsyncGenerator<UIMessage> {
  const savedAt = (time: string, form: UIMessage) =>
    field ? marked(form, { [STORED]: { ...field, time } }) : form;
  const onEvent = (event: string, data: () => any) => {
    const isOver =
      event === "tombstoned" ||
      (event === "erased" && data().seq === seq) ||
      (event === "branch" && data().keep_seq < seq) ||
      (event === "metadata" && data().seq === seq && !markOf(data(), UNFINISHED)) ||
      (event === "context" && !data().open_seqs?.includes(seq));
    if (isOver) end.abort();
  };
  const options = { afterSeq: parent, signal: end.signal, onEvent };
  let timer: ReturnType<typeof setTimeout> | undefined;
  for await (const message of metadata[UNFINISHED] ? chat.follow(options) : []) {
    if (message.seq !== seq) {
      if ((message.parent ?? message.seq - 1) === parent) break; // It stands in the answer's place.
      continue;
    }
    if (message.erased) return;
    if (markOf(message, UNFINISHED)) yield savedAt(message.inserted_at, asStreaming(message));
    else if (markOf(message, LEASE)) timer ??= setTimeout(() => end.abort(), HAND_IN_MS);
    else break;
  }
  clearTimeout(timer);
  const range = { afterSeq: seq - 1, limit: 1, branch: "all", format: "ai-sdk" } as const;
  const { messages, times } = await chat.page(range);
  yield* (messages as UIMessage[]).map((form) => savedAt(times[seq]!, form));
}

/** Return a draft as a UI message. That of a `Turn` has no id, and its text has no state. */
function asStreaming({ seq, id = `seq-${seq}`, role, parts, metadata }: Message): UIMessage {
  const streaming = parts.map((part) =>
    part.type === "text" ? { state: "streaming", ...part } : part,
  );
  return { id, role, parts: streaming, metadata } as UIMessage;
}
