/**
 * The forms in which messages of `useChat` are stored, with the store's marks in their metadata.
 */

import { isToolUIPart, type UIMessage } from "ai";
import type { Context } from "../context.js";
import { Conflict, NotFound } from "../errors.js";
import { unlessUnsupported } from "../lease.js";

type Part = UIMessage["parts"][number];

/** The field in the metadata of a message that is still being written. */
export const UNFINISHED = "unfinished";
/** The field that says how an answer has ended. */
export const ENDING = "ending";
/** The fields that name the request which writes an answer. Clients of 0.2 use the second. */
export const WRITER = ["lease", "writer"];
/** The field with the seq and the siblings of a loaded message. It is never stored. */
export const STORED = "stored";
/** The result of a tool call whose answer was stopped. */
export const CANCELLED = "It was cancelled.";

/** Number of the newest messages that can be open. */
const OPEN_MAX = 101;

/** A message with more metadata. */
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

/** A stored message as a page has it. A completed answer is the same as without a store. */
export function forPage(message: UIMessage): UIMessage {
  return without(message, ...WRITER, ...(markOf(message, ENDING) === "completed" ? [ENDING] : []));
}

/** An answer has no part before its first word, but a stored message needs one. */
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

/** An answer whose calls no longer wait, so that it can be sealed. */
export function cancelled(answer: UIMessage): UIMessage {
  const error = { approval: undefined, state: "output-error", errorText: CANCELLED };
  const parts = answer.parts.map((part) => (isWaiting(part) ? { ...part, ...error } : part));
  return { ...answer, parts: parts as Part[] };
}

/** Throws an error, unless it says that an answer is sealed or that its chat is purged. */
export function unlessEnded(error: unknown): void {
  const isPurged = error instanceof NotFound && error.code === "context_not_found";
  if (!(error instanceof Conflict || isPurged)) throw error;
}

/**
 * End the answers from `fromSeq` on that are being written, and the last message if a page could
 * continue it. With `ifSeq`, nothing is ended once a later message exists.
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
