/** Helpers for storing `useChat` messages, and the metadata fields that track an answer's state. */

import { isToolUIPart, type UIMessage } from "ai";
import type { Context } from "../context.js";
import { Conflict, NotFound } from "../errors.js";
import { unlessUnsupported } from "../lease.js";

type Part = UIMessage["parts"][number];

/** The field in the metadata of a message that is still being written. */
export const UNFINISHED = "unfinished";
/** The field that says how an answer has ended. */
export const ENDING = "ending";
/** The metadata fields that identify the request writing an answer. 0.2 clients use `writer`. */
export const WRITER = ["lease", "writer"];
/** The field with the seq and the siblings of a loaded message. It is never stored. */
export const STORED = "stored";
/** The result of a tool call whose answer was stopped. */
export const CANCELLED = "It was cancelled.";

/** How many of the newest messages may still be streaming. */
const OPEN_MAX = 101;

/** Return a copy of the message with `marks` added to its metadata. */
export function marked(message: UIMessage, marks: object): UIMessage {
  return { ...message, metadata: { ...(message.metadata as object), ...marks } };
}

/** A message without these fields of its metadata. */
export function without(message: UIMessage, ...names: string[]): UIMessage {
  const { metadata, ...others } = message;
  if (typeof metadata !== "object" || !metadata) return message;
  const kept = Object.entries(metadata).filter(([name]) => !names.includes(name));
  return kept.length ? { ...others, metadata: Object.fromEntries(kept) } : others;
}

/** A field of a message's metadata. */
export function markOf({ metadata }: { metadata?: any }, name: string): any {
  return metadata?.[name];
}

/**
 * Remove internal metadata for the browser. A completed answer looks as it would without a store.
 */
export function forPage(message: UIMessage): UIMessage {
  return without(message, ...WRITER, ...(markOf(message, ENDING) === "completed" ? [ENDING] : []));
}

/** Give an empty answer a `step-start` part, because a stored message needs at least one part. */
export function storable(answer: UIMessage): UIMessage {
  return answer.parts.length ? answer : { ...answer, parts: [{ type: "step-start" }] };
}

/** The tool calls of an answer's last step. If it has any, a later request may continue it. */
export function lastCalls({ parts }: UIMessage) {
  const isStart = (part: Part) => part?.type === "step-start";
  const said = parts.slice(0, parts.findLastIndex((part) => !isStart(part)) + 1);
  return said
    .slice(said.findLastIndex(isStart) + 1)
    .filter((part) => typeof part?.type === "string")
    .filter(isToolUIPart)
    .filter((part) => !part.providerExecuted || isWaiting(part));
}

/** Whether a part is a tool call without a result. */
export function isWaiting(part: Part): boolean {
  return isToolUIPart(part) && !part.state?.startsWith("output-");
}

/** Return the answer with its pending tool calls marked as cancelled, so that it can be closed. */
export function cancelled(answer: UIMessage): UIMessage {
  const error = { approval: undefined, state: "output-error", errorText: CANCELLED };
  const parts = answer.parts.map((part) => (isWaiting(part) ? { ...part, ...error } : part));
  return { ...answer, parts: parts as Part[] };
}

/** Rethrow an error, unless it is a conflict (the answer has ended) or the chat was purged. */
export function unlessEnded(error: unknown): void {
  const isPurged = error instanceof NotFound && error.code === "context_not_found";
  if (!(error instanceof Conflict || isPurged)) throw error;
}

/**
 * Stop the streaming answers from `fromSeq` on, and close the last answer if a browser could still
 * continue it. Does nothing if `ifSeq` is given and is no longer the last seq.
 */
export async function endAnswers(chat: Context, fromSeq = 0, ifSeq?: number): Promise<void> {
  const options = { branch: "all", format: "ai-sdk", media: "reference" } as const;
  const { messages, seqs, head_seq, last_seq } = await chat.page({ limit: OPEN_MAX, ...options });
  if (last_seq !== (ifSeq ?? last_seq)) return;
  const end = async (answer: UIMessage, seq: number) => {
    if (answer.role !== "assistant" || seq < fromSeq) return;
    if (markOf(answer, UNFINISHED)) {
      // The node asks the writer, which has more text than is saved.
      const stopping = chat.send("POST", "/stop", { body: { seq } });
      if (!(await stopping.catch(unlessUnsupported))) await seal(chat, answer);
    } else if (seq === head_seq && (answer.parts.some(isWaiting) || markOf(answer, "lease"))) {
      await seal(chat, answer);
    }
  };
  await Promise.all(
    messages.map((each, at) => end(each as UIMessage, seqs[at]!).catch(unlessEnded)),
  );
}

async function seal(chat: Context, answer: UIMessage): Promise<void> {
  const isCut = markOf(answer, UNFINISHED) || answer.parts.some(isWaiting);
  const last = without(cancelled(answer), UNFINISHED, ...WRITER);
  await chat.append(isCut ? marked(last, { [ENDING]: "stopped" }) : last, { create: false });
}
