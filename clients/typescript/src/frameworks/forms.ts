/**
 * The forms in which messages of `useChat` are stored, with the store's marks in their metadata.
 */

import { generateId, isToolUIPart, type UIMessage } from "ai";
import type { Context } from "../context.js";
import { findChanges, snapshot } from "../deltas.js";
import { Conflict, NotFound } from "../errors.js";

/** The field in the metadata of a message that is still being written. */
export const MARK = "unfinished";
/**
 * The field with a random value of the request that writes an answer. It stays only while texts
 * grow, so no form equals an earlier one.
 */
export const WRITER = "writer";
/** The field with the seq and the siblings of a loaded message. It is never stored. */
export const STORED = "stored";

/** An answer that is still being written. `last` is its form before, if this request wrote it. */
export function unfinished(answer: UIMessage, last?: any): object {
  const by = (writer: string) => {
    const form = marked(storable(answer), { [MARK]: true, [WRITER]: writer });
    return snapshot({ ...form, open: true }).form;
  };
  const grown = last && by(last.metadata[WRITER]);
  return grown && findChanges(last, grown) ? grown : by(generateId());
}

/** A message with more metadata. */
export function marked(message: UIMessage, marks: object): UIMessage {
  return {
    ...message,
    metadata: { ...(message.metadata as object), ...marks },
  };
}

/** A message without these fields of its metadata. */
export function without(message: UIMessage, ...names: string[]): UIMessage {
  const { metadata, ...others } = message;
  if (typeof metadata !== "object" || !metadata) return message;
  const kept = Object.entries(metadata).filter(([name]) => !names.includes(name));
  return kept.length ? { ...others, metadata: Object.fromEntries(kept) } : others;
}

/** An answer has no part before its first word, but a stored message needs one. */
export function storable(answer: UIMessage): UIMessage {
  return answer.parts.length ? answer : { ...answer, parts: [{ type: "step-start" }] };
}

/** The next question ends an answer that is still being written. So does a purge of its chat. */
export function unlessEnded(error: unknown): void {
  const isPurged = error instanceof NotFound && error.code === "context_not_found";
  if (!(error instanceof Conflict || isPurged)) throw error;
}

/** End the newest message, if it is an answer. With `ifSeq`, a later answer is not ended. */
export async function endNewest(chat: Context, ifSeq?: number): Promise<void> {
  const page = await chat.page({ limit: 1, format: "ai-sdk", media: "reference" });
  const [newest] = page.messages;
  if (newest?.role !== "assistant" || page.last_seq !== (ifSeq ?? page.last_seq)) return;
  await end(chat, newest).catch(unlessEnded);
}

/** End an answer that is still being written, or waits for an approval. */
async function end(chat: Context, answer: UIMessage): Promise<void> {
  const isWritten = (answer.metadata as any)?.[MARK];
  const isWaiting = (part: UIMessage["parts"][number]) =>
    isToolUIPart(part) && !part.state.startsWith("output-");
  if (!isWritten && !answer.parts.some(isWaiting)) return;
  const parts = answer.parts.map((part) =>
    isWaiting(part)
      ? { ...part, approval: undefined, state: "output-error", errorText: "It was cancelled." }
      : part,
  );
  await chat.append({ ...without(answer, MARK, WRITER), parts });
}
